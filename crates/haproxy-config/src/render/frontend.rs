//! A frontend's section: binds, what is known of a request, then the spec's `raw` lines, then who may ask, redirects, routes
//! and the default. Issuers of certificates are answered, and blocked clients refused, before all that decides.
//!
//! `raw` comes before what decides, because the first rule that matches does: so raw rules can take precedence, and what they
//! leave goes the structured way.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{Bind, BindAddress, BindTls, Frontend, Mode};

use super::beside::{Beside, CertificateList, FileBeside, ON_THE_LINE, pages};
use super::condition::remember_host;
use super::forwarded::Scheme;
use super::given::Purpose;
use super::lines::{Line, Lines};
use super::lists::Lists;
use super::{
    Families, access, early, expect_name, forwarded, headers, http3, process, redirect,
    request_log, routing,
};
use crate::certificates::Held;

/// Where a frontend is rendered for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) families: Families,
    pub(super) held: &'a Held,
    /// Whether certificates are to come while HAProxy runs, with the services that they are for.
    pub(super) takes_certificates: bool,
    /// Whether the defaults have requests logged, in a form that mode tcp does not know.
    pub(super) is_logged: bool,
    /// The port at which browsers that name ports find TLS.
    pub(super) tls_port: u16,
    /// Whether issuers of certificates look for proofs here.
    pub(super) answers_issuers: bool,
    /// Addresses that the machine has at times.
    pub(super) moving: &'a BTreeSet<IpAddr>,
    /// The spec's own backends.
    pub(super) backends: &'a BTreeSet<&'a str>,
}

/// Writes the section of `frontend`, which stands at `path` in the spec, and those that its rules name. What stands beside the
/// configuration goes to `beside`.
pub(super) fn frontend(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    place: Place<'_>,
    beside: &mut Beside,
) {
    expect_name(lines, &format!("{path}.name"), &frontend.name);
    lines.section(path, "frontend").word(&frontend.name).end();
    lines
        .line(&format!("{path}.mode"), "mode")
        .fixed(frontend.mode.as_str())
        .end();
    if frontend.mode == Mode::Tcp {
        // The defaults have it, and HAProxy warns of it where no requests are read.
        lines.line(path, "no option idle-close-on-response").end();
        if place.is_logged && frontend.log.is_none() {
            lines.line(path, "option tcplog").end();
        }
    }
    for (index, item) in frontend.binds.iter().enumerate() {
        let origin = format!("{path}.binds[{index}]");
        let certificates = match &item.tls {
            Some(tls) => certificates(lines, &origin, tls, (&frontend.name, index), place),
            None => Certificates::OnTheLine(Vec::new()),
        };
        bind(lines, &origin, item, frontend.mode, place, &certificates);
        if item.http3 {
            http3::bind(lines, &origin, item, place, &certificates);
        }
        if let Certificates::InAList(file, changeable) = certificates {
            beside.files.push(file);
            beside.certificate_lists.extend(changeable);
        }
    }
    http3::tell(lines, path, frontend);
    if let Some(maxconn) = frontend.maxconn {
        lines
            .line(&format!("{path}.maxconn"), "maxconn")
            .changeable(maxconn)
            .end();
    }
    process::timeouts(lines, path, &frontend.timeouts);
    pages(lines, path, &frontend.name, &frontend.error_pages, beside);
    if let Some(item) = &frontend.compression {
        headers::compression(lines, path, item);
    }
    let mut lists = Lists::new(&frontend.name);
    if let Some(item) = &frontend.log {
        request_log::log(lines, path, frontend.mode, item);
    }
    if let Some(item) = &frontend.forwarded {
        forwarded::forwarded(lines, path, item, &mut lists);
    }
    forwarded::client_headers(lines, path, frontend);
    if early::raw(lines, path, frontend, place.answers_issuers) {
        beside.counting.push(frontend.name.clone());
    }
    rules(lines, path, frontend, place.tls_port, &mut lists);
    routing::routes(lines, path, frontend, place, &mut lists, beside);
    if let Some(name) = &frontend.default_backend {
        let origin = format!("{path}.default_backend");
        expect_name(lines, &origin, name);
        lines.line(&origin, "default_backend").word(name).end();
    }
    access::sections(lines, path, frontend);
    beside.maps.extend(lists.into_maps());
}

/// Writes what is done with requests before a backend is chosen. A password is asked for behind the redirects, so that nobody
/// says it before TLS is spoken.
fn rules(lines: &mut Lines, path: &str, frontend: &Frontend, tls_port: u16, lists: &mut Lists<'_>) {
    let hosts = [
        frontend.access.iter().any(|item| item.host.is_some()),
        frontend.rate_limits.iter().any(|item| item.host.is_some()),
        frontend
            .redirects
            .iter()
            .any(|item| item.host.is_some() || !item.except_hosts.is_empty()),
    ];
    if hosts.contains(&true) {
        remember_host(lines, path);
    }
    access::by_network(lines, path, frontend, lists);
    if let Some(item) = &frontend.cors {
        headers::cors(lines, path, item);
    }
    access::limits(lines, path, frontend, lists);
    let mut clear = frontend.binds.iter().filter(|bind| bind.tls.is_none());
    let tls_port = clear.any(|bind| bind.port != 80).then_some(tls_port);
    for (index, item) in frontend.redirects.iter().enumerate() {
        let path = format!("{path}.redirects[{index}]");
        redirect::redirect(lines, &path, item, Scheme::of(frontend), tls_port);
    }
    access::by_password(lines, path, frontend, lists);
    headers::headers(lines, path, frontend);
}

/// Where the certificates of a bind are named.
pub(super) enum Certificates {
    OnTheLine(Vec<String>),
    /// With what is in it, if that can change while HAProxy runs.
    InAList(FileBeside, Option<CertificateList>),
}

impl Certificates {
    pub(super) fn name<'l>(&self, line: Line<'l>) -> Line<'l> {
        match self {
            Self::OnTheLine(files) => {
                let files = files.iter();
                files.fold(line, |line, file| line.fixed("crt").word(file))
            }
            Self::InAList(file, None) => line.fixed("crt-list").file_beside(&file.file_name),
            Self::InAList(file, Some(list)) => {
                // It is shown to clients that name no host, and HAProxy keeps it for that.
                let first = list.files.first().map_or("", String::as_str);
                line.fixed("crt-list")
                    .changeable_file_beside(&file.file_name, first)
            }
        }
    }
}

fn certificates(
    lines: &mut Lines,
    path: &str,
    tls: &BindTls,
    (frontend, index): (&str, usize),
    place: Place<'_>,
) -> Certificates {
    let dir = &place.node.certificate_dir;
    let files = tls.certificates.iter();
    let files: Vec<_> = files.map(|file| place.held.resolve(file, dir)).collect();
    let can_change = place.takes_certificates && files.iter().all(|file| place.held.has_file(file));
    let fits = files.len() <= ON_THE_LINE;
    if fits && !can_change {
        return Certificates::OnTheLine(files);
    }
    let name = format!("{frontend}.{index}");
    match FileBeside::crt_list(&name, &files) {
        Ok(file) => {
            Certificates::InAList(file, can_change.then_some(CertificateList { name, files }))
        }
        Err(_) if fits => Certificates::OnTheLine(files),
        Err(file) => {
            let message = format!(
                "more than {ON_THE_LINE} certificates require a crt-list, which cannot contain \
                 {file:?}: use a path without spaces, brackets, # or \\"
            );
            lines.fault(&format!("{path}.tls.certificates"), message);
            Certificates::OnTheLine(Vec::new())
        }
    }
}

fn bind(
    lines: &mut Lines,
    path: &str,
    bind: &Bind,
    mode: Mode,
    place: Place<'_>,
    certificates: &Certificates,
) {
    let port = bind.port;
    let address = match bind.address {
        BindAddress::Any => None,
        BindAddress::Node => Some(place.node.address),
        BindAddress::Ip(address) => Some(address),
    };
    let line = lines.line(path, "bind");
    // `*` alone would be IPv4 only, and with `v4v6` applications would see IPv4 clients in an IPv6 form (Configuration Manual,
    // section 5.1).
    let line = match (address, place.families) {
        (None, Families::Both) => {
            let both = format!("0.0.0.0:{port},[::]:{port}");
            line.word(both).fixed("v6only")
        }
        (None, Families::Ipv4) => line.word(format!("0.0.0.0:{port}")),
        (Some(IpAddr::V4(v4)), _) => line.word(format!("{v4}:{port}")),
        // `::` written by hand means IPv6 only, so that `0.0.0.0` may stand beside it.
        (Some(IpAddr::V6(v6)), _) => line
            .word(format!("[{v6}]:{port}"))
            .flag("v6only", v6.is_unspecified()),
    };
    let line = line.flag("accept-proxy", bind.accept_proxy);
    // It listens there before the address comes.
    let moves = address.is_some_and(|address| place.moving.contains(&address));
    let line = line.flag("transparent", moves);
    let line = match &bind.tls {
        Some(tls) => bind_tls(line, tls, mode, place, certificates),
        None => line,
    };
    line.end();
}

fn bind_tls<'l>(
    line: Line<'l>,
    tls: &BindTls,
    mode: Mode,
    place: Place<'_>,
    certificates: &Certificates,
) -> Line<'l> {
    let line = certificates.name(line.fixed("ssl"));
    let alpn = match (&tls.alpn, mode) {
        (Some(protocols), _) => protocols.join(","),
        (None, Mode::Http) => "h2,http/1.1".to_owned(),
        (None, Mode::Tcp) => String::new(),
    };
    let line = line
        .option("alpn", Some(alpn).filter(|alpn| !alpn.is_empty()))
        .fixed("ssl-min-ver")
        .fixed(tls.min_version.as_str())
        .option("ciphers", tls.ciphers.as_ref());
    of_clients(line, tls, place)
}

/// Whether clients have to show a certificate.
pub(super) fn of_clients<'l>(line: Line<'l>, tls: &BindTls, place: Place<'_>) -> Line<'l> {
    let dir = &place.node.certificate_dir;
    match &tls.client_ca {
        Some(file) => line
            .fixed("ca-file")
            .file(file, Purpose::Once, format!("{dir}/{file}"))
            .fixed("verify")
            .fixed(tls.client_verify.as_str()),
        None => line,
    }
}

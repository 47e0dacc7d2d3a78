//! Renders a `frontend` section.
//!
//! The order is: binds, logging and forwarded headers, the spec's `raw` lines, access control, redirects, routes and
//! the default backend. ACME challenges and the blocklist are handled before any other rule that decides on a request.
//!
//! The first matching rule wins, so `raw` rules take precedence, and the structured rules handle the remaining
//! requests.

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

/// The inputs for rendering a frontend, other than its own spec.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) families: Families,
    pub(super) held: &'a Held,
    /// Whether certificates should be added at runtime, together with their backends.
    pub(super) takes_certificates: bool,
    /// Whether `defaults` enables `option httplog`, which mode tcp does not support.
    pub(super) is_logged: bool,
    /// The HTTPS port for redirecting requests whose host includes a port.
    pub(super) tls_port: u16,
    pub(super) answers_issuers: bool,
    /// The fleet's VIPs, which this machine holds only at times.
    pub(super) moving: &'a BTreeSet<IpAddr>,
    /// The names of the structured backends.
    pub(super) backends: &'a BTreeSet<&'a str>,
}

/// Writes the section for `frontend`, whose spec path is `path`, and the sections that its rules refer to. Generated
/// files are added to `aux_files`.
pub(super) fn frontend(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    context: Place<'_>,
    aux_files: &mut Beside,
) {
    expect_name(lines, &format!("{path}.name"), &frontend.name);
    lines.section(path, "frontend").word(&frontend.name).end();
    lines
        .line(&format!("{path}.mode"), "mode")
        .fixed(frontend.mode.as_str())
        .end();
    if frontend.mode == Mode::Tcp {
        // `defaults` sets this option, and HAProxy warns about it in mode tcp.
        lines.line(path, "no option idle-close-on-response").end();
        if context.is_logged && frontend.log.is_none() {
            lines.line(path, "option tcplog").end();
        }
    }
    for (index, bind_spec) in frontend.binds.iter().enumerate() {
        let origin = format!("{path}.binds[{index}]");
        let certificates = match &bind_spec.tls {
            Some(tls) => certificates(lines, &origin, tls, (&frontend.name, index), context),
            None => Certificates::OnTheLine(Vec::new()),
        };
        bind(lines, &origin, bind_spec, frontend.mode, context, &certificates);
        if bind_spec.http3 {
            http3::bind(lines, &origin, bind_spec, context, &certificates);
        }
        if let Certificates::InAList(file, runtime_list) = certificates {
            aux_files.files.push(file);
            aux_files.certificate_lists.extend(runtime_list);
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
    pages(lines, path, &frontend.name, &frontend.error_pages, aux_files);
    if let Some(compression) = &frontend.compression {
        headers::compression(lines, path, compression);
    }
    let mut lists = Lists::new(&frontend.name);
    if let Some(log) = &frontend.log {
        request_log::log(lines, path, frontend.mode, log);
    }
    if let Some(forwarding) = &frontend.forwarded {
        forwarded::forwarded(lines, path, forwarding, &mut lists);
    }
    forwarded::client_headers(lines, path, frontend);
    if early::raw(lines, path, frontend, context.answers_issuers) {
        aux_files.counting.push(frontend.name.clone());
    }
    rules(lines, path, frontend, context.tls_port, &mut lists);
    routing::routes(lines, path, frontend, context, &mut lists, aux_files);
    if let Some(name) = &frontend.default_backend {
        let origin = format!("{path}.default_backend");
        expect_name(lines, &origin, name);
        lines.line(&origin, "default_backend").word(name).end();
    }
    access::sections(lines, path, frontend);
    aux_files.maps.extend(lists.into_maps());
}

/// Writes the rules that run before a backend is selected. Authentication follows the redirects, so that clients send
/// no password before they have switched to TLS.
fn rules(lines: &mut Lines, path: &str, frontend: &Frontend, tls_port: u16, lists: &mut Lists<'_>) {
    let uses_host = [
        frontend.access.iter().any(|rule| rule.host.is_some()),
        frontend.rate_limits.iter().any(|limit| limit.host.is_some()),
        frontend
            .redirects
            .iter()
            .any(|rule| rule.host.is_some() || !rule.except_hosts.is_empty()),
    ];
    if uses_host.contains(&true) {
        remember_host(lines, path);
    }
    access::by_network(lines, path, frontend, lists);
    if let Some(cors) = &frontend.cors {
        headers::cors(lines, path, cors);
    }
    access::limits(lines, path, frontend, lists);
    let mut plaintext_binds = frontend.binds.iter().filter(|bind| bind.tls.is_none());
    let tls_port = plaintext_binds.any(|bind| bind.port != 80).then_some(tls_port);
    for (index, rule) in frontend.redirects.iter().enumerate() {
        let path = format!("{path}.redirects[{index}]");
        redirect::redirect(lines, &path, rule, Scheme::of(frontend), tls_port);
    }
    access::by_password(lines, path, frontend, lists);
    headers::headers(lines, path, frontend);
}

/// How a bind references its certificates.
pub(super) enum Certificates {
    OnTheLine(Vec<String>),
    /// A crt-list file, with its entries if they can change at runtime.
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
                // The first entry is the default for clients without SNI, and HAProxy does not allow removing it.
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
    context: Place<'_>,
) -> Certificates {
    let dir = &context.node.certificate_dir;
    let files = tls.certificates.iter();
    let files: Vec<_> = files.map(|file| context.held.resolve(file, dir)).collect();
    let can_change = context.takes_certificates && files.iter().all(|file| context.held.has_file(file));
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
    context: Place<'_>,
    certificates: &Certificates,
) {
    let port = bind.port;
    let address = match bind.address {
        BindAddress::Any => None,
        BindAddress::Node => Some(context.node.address),
        BindAddress::Ip(address) => Some(address),
    };
    let line = lines.line(path, "bind");
    // `*` alone would be IPv4 only, and with `v4v6` applications would see IPv4-mapped IPv6 addresses (Configuration
    // Manual, section 5.1).
    let line = match (address, context.families) {
        (None, Families::Both) => {
            let both = format!("0.0.0.0:{port},[::]:{port}");
            line.word(both).fixed("v6only")
        }
        (None, Families::Ipv4) => line.word(format!("0.0.0.0:{port}")),
        (Some(IpAddr::V4(v4)), _) => line.word(format!("{v4}:{port}")),
        // An explicit `::` means IPv6 only, so that `0.0.0.0` can be bound as well.
        (Some(IpAddr::V6(v6)), _) => line
            .word(format!("[{v6}]:{port}"))
            .flag("v6only", v6.is_unspecified()),
    };
    let line = line.flag("accept-proxy", bind.accept_proxy);
    // `transparent` lets HAProxy bind a VIP that this node does not hold yet.
    let is_vip = address.is_some_and(|address| context.moving.contains(&address));
    let line = line.flag("transparent", is_vip);
    let line = match &bind.tls {
        Some(tls) => bind_tls(line, tls, mode, context, certificates),
        None => line,
    };
    line.end();
}

fn bind_tls<'l>(
    line: Line<'l>,
    tls: &BindTls,
    mode: Mode,
    context: Place<'_>,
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
    of_clients(line, tls, context)
}

/// Appends the options that verify client certificates.
pub(super) fn of_clients<'l>(line: Line<'l>, tls: &BindTls, context: Place<'_>) -> Line<'l> {
    let dir = &context.node.certificate_dir;
    match &tls.client_ca {
        Some(file) => line
            .fixed("ca-file")
            .file(file, Purpose::Once, format!("{dir}/{file}"))
            .fixed("verify")
            .fixed(tls.client_verify.as_str()),
        None => line,
    }
}

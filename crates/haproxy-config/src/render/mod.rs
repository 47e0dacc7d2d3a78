//! From a spec to the configuration of one node's HAProxy: pure, total and deterministic.
//!
//! The same spec and node give the same bytes, so that equal digests mean equal behaviour. Each line remembers the
//! spec path that it came from, so that what HAProxy says of a line can be said of the spec; and values that HAProxy can
//! change while it runs are known apart from the rest.
//! Nothing here reads a file or asks the machine, though templates are expanded elsewhere ([`TemplateEngine`]); hafleet's own
//! `global` section is added only when a file is written ([`Prelude`]).

mod access;
mod acme;
mod admin;
mod backend;
mod beside;
mod changeable_servers;
mod condition;
mod early;
mod forwarded;
mod frontend;
mod given;
mod headers;
mod http3;
mod kinds;
mod lines;
mod listener;
mod lists;
mod prelude;
mod process;
mod raw_servers;
mod redirect;
mod reload_signature;
mod rendered;
mod request_log;
mod routes;
mod routing;
mod server;
mod server_keys;
mod strip;
mod template;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{BindAddress, Finding, Findings, Frontend, Mode};
use hafleet_model::{Digest, Spec};

use crate::certificates::Held;
use crate::template::TemplateEngine;
use crate::text::is_name;
use crate::version::Version;

pub use crate::text::quote_word;
pub use access::SharedRate;
pub use acme::ANSWER_TO_ISSUERS;
pub use backend::{RenderedBackend, algorithm};
pub use beside::CertificateList;
pub use changeable_servers::{
    ChangeableBackend, ChangeableBackends, ChangeableServer, without_empty_slots,
};
pub use early::{BLOCKS, REFUSAL_OF_BLOCKED};
pub use given::{GIVEN_DIR, GivenFile};
pub use hafleet_model::overrides::AdminState;
pub use listener::{Listener, by_line as listeners_by_line, in_line as listeners_in_line};
pub use prelude::{MAPS, Prelude, UnspeakablePath};
pub use raw_servers::RawServer;
pub use reload_signature::ReloadSignature;
pub use rendered::Rendered;
pub use routes::{RenderedMap, deciding_route};
pub use server::RenderedServer;
pub use server_keys::KnownBy;

pub(crate) use early::is_about_blocks;

use beside::Beside;
use given::Names;
use kinds::Kinds;
use lines::Lines;

/// The servers of a configuration that somebody wrote, in its order.
pub fn servers_in_text(text: &str) -> Vec<RawServer> {
    raw_servers::in_text(text, &[])
}

/// Which address families a wildcard bind can listen on. A property of the machine, not of the spec.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Families {
    /// IPv4 and IPv6, each on a socket of its own: on one that has both, IPv4 clients look like `::ffff:192.0.2.1`.
    #[default]
    Both,
    /// IPv4 only: the kernel was started without IPv6, where opening an IPv6 socket fails.
    Ipv4,
}

/// Whether HAProxy, unless told otherwise, asks TLS servers for the name that its clients ask for, and wants their certificates to have it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AutomaticSni {
    /// Up to 3.2, which ask for none.
    #[default]
    Never,
    /// 3.3: servers of the file only, and `add server` does not take the words that forbid it.
    InFile,
    /// From 3.4 on.
    Always,
}

impl AutomaticSni {
    fn of(version: Version) -> Self {
        match (version.major, version.minor).cmp(&(3, 3)) {
            Ordering::Less => Self::Never,
            Ordering::Equal => Self::InFile,
            Ordering::Greater => Self::Always,
        }
    }
}

/// The first version in which `add server` takes a cookie.
const WITH_COOKIES: Version = Version::new(3, 0, 0);
/// The first version in which `add backend` and `del backend` can be relied on: 3.4.0 has them, and ends itself at times.
pub const WITH_BACKENDS: Version = Version::new(3, 4, 4);

/// What a configuration depends on besides the spec and the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Machine {
    /// The kernel's address families.
    pub families: Families,
    /// What HAProxy does of itself.
    pub automatic_sni: AutomaticSni,
    /// How it knows servers where hashing is consistent.
    pub known_by: KnownBy,
    /// Whether servers with cookies can come while HAProxy runs.
    pub takes_cookies: bool,
    /// Whether backends can, and certificates with them.
    pub takes_backends: bool,
}

impl Machine {
    /// That of a machine with `families` whose HAProxy has `version`, if it has one.
    pub fn new(families: Families, version: Option<Version>) -> Self {
        Self {
            families,
            automatic_sni: version.map(AutomaticSni::of).unwrap_or_default(),
            known_by: version.map(KnownBy::of).unwrap_or_default(),
            takes_cookies: version.is_some_and(|version| version >= WITH_COOKIES),
            takes_backends: version.is_some_and(|version| version >= WITH_BACKENDS),
        }
    }
}

/// A spec that cannot be rendered for a node, and where its faults are. Permanent: it fails until the spec changes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct RenderError(#[from] pub Findings);

/// The configuration of `spec` for `node`, on a machine with both address families. A template is expanded in `engine`.
///
/// # Errors
/// What cannot be written: a value with control characters, a host or path with no meaning, or a fault in the template.
pub fn render(
    spec: &Spec,
    node: &NodeContext,
    engine: &dyn TemplateEngine,
) -> Result<Rendered, RenderError> {
    render_on(spec, node, Machine::default(), engine)
}

/// The configuration of `spec` for `node` on `machine`.
///
/// # Errors
/// As [`render`].
pub fn render_on(
    spec: &Spec,
    node: &NodeContext,
    machine: Machine,
    engine: &dyn TemplateEngine,
) -> Result<Rendered, RenderError> {
    render_with(spec, node, machine, &Held::default(), engine, None)
}

/// The configuration of `spec` for `node`, which holds certificates of the fleet. What is as in the `last` one of this node is taken
/// from there.
pub fn render_with(
    spec: &Spec,
    node: &NodeContext,
    machine: Machine,
    held: &Held,
    engine: &dyn TemplateEngine,
    last: Option<&Rendered>,
) -> Result<Rendered, RenderError> {
    let (mut rendered, names) = render_text(spec, node, machine, held, engine, last)?;
    if acme::is_asked(spec) {
        if let Some(fault) = acme::fault(rendered.frame()) {
            return Err(Findings::from(fault).into());
        }
        rendered.look_up(acme::map(spec, held));
    }
    let given = names.into_files(spec, rendered.frame(), held, last)?;
    if !given.is_empty() {
        rendered.take(given);
    }
    let lists = rendered.files.iter().map(|file| file.text.as_str());
    let given = rendered.given.iter();
    let given = given.filter(|file| file.is_certificate_list());
    let lists = lists.chain(given.map(|file| &**file.text()));
    let texts: Vec<_> = lists.chain([rendered.frame.as_str()]).collect();
    rendered.certificates = held.used_in(&texts);
    if let Some(limit) = spec.global.hard_stop_after {
        rendered.patience = match limit.duration() {
            Duration::ZERO => Duration::MAX,
            limit => limit,
        };
    }
    Ok(rendered)
}

fn render_text(
    spec: &Spec,
    node: &NodeContext,
    machine: Machine,
    held: &Held,
    engine: &dyn TemplateEngine,
    last: Option<&Rendered>,
) -> Result<(Rendered, Names), RenderError> {
    let mut names = Names::of(spec);
    let mut whole = |origin: &str, text: &str| {
        no_nul(origin, text)?;
        let rendered = Rendered::from_text(&names.resolve(text), origin);
        Ok((rendered, std::mem::take(&mut names)))
    };
    if let Some(text) = &spec.haproxy_cfg {
        return whole("haproxy_cfg", text);
    }
    if let Some(source) = &spec.template {
        let text = template::expand(source, spec, node, held, engine)?;
        return whole("template", &text);
    }
    no_double_bind(spec, node)?;
    let authorities = names.of_authorities(spec);
    let mut lines = Lines::naming(names);
    process::global(&mut lines, &spec.global, http3::needs_right(spec));
    let defaults = process::defaults(&mut lines, &spec.global, &spec.defaults);
    let mut kinds = match machine.takes_backends {
        true => Kinds::inheriting(&lines, defaults, &spec.defaults.raw),
        false => Kinds::default(),
    };
    let names = spec
        .backends
        .iter()
        .map(|backend| backend.name.as_str())
        .collect();
    let mut beside = Beside::default();
    let tls_port = tls_port(spec);
    let moving = spec.virtual_routers().map(|(address, _)| address).collect();
    for (index, item) in spec.frontends.iter().enumerate() {
        let place = frontend::Place {
            node,
            families: machine.families,
            held,
            takes_certificates: machine.takes_backends,
            is_logged: process::is_logged(&spec.global, &spec.defaults),
            tls_port,
            answers_issuers: acme::is_asked(spec),
            moving: &moving,
            backends: &names,
        };
        let path = format!("frontends[{index}]");
        frontend::frontend(&mut lines, &path, item, place, &mut beside);
    }
    let stripped = strip::lengths(&spec.frontends);
    let frontends = spec.frontends.iter();
    let led_to = frontends.flat_map(Frontend::backends).collect();
    let mut backends = Vec::new();
    let last = last.into_iter().flat_map(|last| last.backends.iter());
    let last: BTreeMap<_, _> = last.map(|last| (last.name.as_str(), last)).collect();
    let has_agent = |raw: &[String]| raw.iter().any(|line| line.contains("agent-"));
    let is_agent_default = has_agent(&spec.defaults.raw);
    let default_lines = spec.defaults.raw.iter().flat_map(|text| text.lines());
    let has_default_server = default_lines
        .map(str::trim_start)
        .any(|line| line.starts_with("default-server"));
    for (index, item) in spec.backends.iter().enumerate() {
        let context = backend::Context {
            node,
            machine,
            has_agent_check: is_agent_default || has_agent(&item.raw),
            has_default_server,
            stripped: &stripped,
            led_to: &led_to,
            authorities: &authorities,
            last: last.get(item.name.as_str()).copied(),
        };
        let path = format!("backends[{index}]");
        backends.push(backend::backend(
            &mut lines,
            &path,
            item,
            context,
            &mut beside,
            &mut kinds,
        ));
    }
    if let Some(text) = &spec.raw {
        lines.verbatim("raw", "", "\n");
        lines.verbatim("raw", "", text);
    }
    kinds.write(&mut lines);
    let mut built = lines.finish().map_err(Findings)?;
    let names = std::mem::take(&mut built.names);
    let frontends = spec.frontends.iter();
    // A raw line has the last word.
    let frontends = frontends.filter(|item| !item.raw.iter().any(|line| line.contains("maxconn")));
    let limits = frontends.filter_map(|item| Some((item.name.clone(), item.maxconn?)));
    let mut rendered = Rendered::from_built(built, backends, beside);
    rendered.frontend_limits = limits.collect();
    let frontends = spec.frontends.iter();
    rendered.shared_rates = frontends.flat_map(SharedRate::all_of).collect();
    Ok((rendered, names))
}

/// One digest for the body, the maps and the files that came with the spec, if there are any.
fn digest(body: &str, maps: &[RenderedMap], given: &[GivenFile]) -> Digest {
    let mut all = Cow::Borrowed(body);
    for map in maps {
        all.to_mut()
            .push_str(&format!("\0{}\0{}", map.name, map.text()));
    }
    for file in given {
        all.to_mut()
            .push_str(&format!("\0{}\0{}", file.name(), file.digest()));
    }
    Digest::of(all.as_bytes())
}

/// The port at which browsers are to speak TLS: 443 where that is bound or none is, or else the first that is.
fn tls_port(spec: &Spec) -> u16 {
    const USUAL: u16 = 443;
    let frontends = spec.frontends.iter();
    let frontends = frontends.filter(|frontend| frontend.mode == Mode::Http);
    let binds = frontends.flat_map(|frontend| &frontend.binds);
    let ports: Vec<_> = binds
        .filter(|bind| bind.tls.is_some())
        .map(|bind| bind.port)
        .collect();
    let first = ports.first().filter(|_| !ports.contains(&USUAL));
    first.copied().unwrap_or(USUAL)
}

/// Refuses two binds that are one on this node, since `node` stands for an address that another bind names. HAProxy
/// would take both and spread connections over the two frontends.
fn no_double_bind(spec: &Spec, node: &NodeContext) -> Result<(), RenderError> {
    let mut taken = BTreeMap::new();
    for (index, frontend) in spec.frontends.iter().enumerate() {
        for (bind_index, bind) in frontend.binds.iter().enumerate() {
            let path = format!("frontends[{index}].binds[{bind_index}]");
            let address = match bind.address {
                BindAddress::Any => continue,
                BindAddress::Node => node.address,
                BindAddress::Ip(address) => address,
            };
            if let Some(first) = taken.insert((address, bind.port), path.clone()) {
                let message = format!(
                    "on node {} this bind resolves to {address} port {}, which {first} already binds",
                    node.id, bind.port
                );
                return Err(Findings::from(Finding::new(path, message)).into());
            }
        }
    }
    Ok(())
}

fn no_nul(path: &str, text: &str) -> Result<(), RenderError> {
    if text.contains('\0') {
        let message = "contains a NUL character, which HAProxy cannot parse";
        return Err(Findings::from(Finding::new(path, message)).into());
    }
    Ok(())
}

/// Notes a `text` at `path` that is no name. Names also stand where HAProxy reads more than a word, so that quoting
/// alone would not do.
fn expect_name(lines: &mut Lines, path: &str, text: &str) {
    if !is_name(text) {
        lines.fault(
            path,
            format!("{text:?} is not a valid name: use A-Z, a-z, 0-9, '-', '_', '.' and ':'"),
        );
    }
}

#[cfg(test)]
#[path = "render_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "values_tests.rs"]
mod values_tests;

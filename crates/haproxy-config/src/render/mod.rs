//! Renders a spec as the HAProxy configuration of one node.
//!
//! Rendering is deterministic: the same spec and node produce the same bytes, so equal digests imply equal behaviour.
//! Each line records the spec path that it came from, so that HAProxy's errors can be reported against the spec. Values
//! that the Runtime API can change are left out of the [`ReloadSignature`].
//!
//! This module does no I/O, and delegates template expansion to a [`TemplateEngine`]. hafleet's own `global` section,
//! the [`Prelude`], is added only when the file is written.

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

/// Returns the servers that a configuration text defines, in order.
pub fn servers_in_text(text: &str) -> Vec<RawServer> {
    raw_servers::in_text(text, &[])
}

/// The address families that a wildcard bind listens on. They depend on the machine, not on the spec.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Families {
    /// IPv4 and IPv6, on separate sockets. A dual-stack socket would report IPv4 clients as `::ffff:192.0.2.1`.
    #[default]
    Both,
    /// IPv4 only, because IPv6 is disabled in the kernel and opening an IPv6 socket would fail.
    Ipv4,
}

/// Whether HAProxy by default forwards the client's host name to TLS servers as SNI, and verifies their certificates
/// against it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AutomaticSni {
    /// HAProxy 3.2 and older send no SNI by default.
    #[default]
    Never,
    /// HAProxy 3.3 does so only for servers in the configuration file, and `add server` rejects the keywords that
    /// disable it.
    InFile,
    /// HAProxy 3.4 and newer do so for all servers.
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

/// The first version whose `add server` accepts a cookie.
const WITH_COOKIES: Version = Version::new(3, 0, 0);
/// The first version with reliable `add backend` and `del backend`. 3.4.0 has both commands, but sometimes crashes.
pub const WITH_BACKENDS: Version = Version::new(3, 4, 4);

/// The properties of a machine and its HAProxy that affect rendering.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Machine {
    pub families: Families,
    pub automatic_sni: AutomaticSni,
    /// How consistent hashing identifies servers.
    pub known_by: KnownBy,
    /// Whether servers with cookies can be added at runtime.
    pub takes_cookies: bool,
    /// Whether backends can be added at runtime. This also enables adding certificates at runtime.
    pub takes_backends: bool,
}

impl Machine {
    /// Derives the properties from the HAProxy `version`, which is `None` if HAProxy is not installed.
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

/// The reasons why a spec cannot be rendered for a node. The error is permanent: only a change of the spec fixes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct RenderError(#[from] pub Findings);

/// Renders `spec` for `node`, assuming the default [`HaproxyPlatform`].
///
/// # Errors
/// Fails if a value contains control characters, a host or path is invalid, or the template cannot be expanded.
pub fn render(
    spec: &Spec,
    node: &NodeContext,
    engine: &dyn TemplateEngine,
) -> Result<Rendered, RenderError> {
    render_on(spec, node, Machine::default(), engine)
}

/// Renders `spec` for `node` on `platform`.
///
/// # Errors
/// See [`render`].
pub fn render_on(
    spec: &Spec,
    node: &NodeContext,
    platform: Machine,
    engine: &dyn TemplateEngine,
) -> Result<Rendered, RenderError> {
    render_with(spec, node, platform, &Held::default(), engine, None)
}

/// Renders `spec` for `node` with the fleet's `certificates`, reusing the unchanged parts of the node's `previous`
/// rendering.
pub fn render_with(
    spec: &Spec,
    node: &NodeContext,
    platform: Machine,
    certificates: &Held,
    engine: &dyn TemplateEngine,
    previous: Option<&Rendered>,
) -> Result<Rendered, RenderError> {
    let (mut rendered, file_registry) = render_text(spec, node, platform, certificates, engine, previous)?;
    if acme::is_asked(spec) {
        if let Some(diagnostic) = acme::fault(rendered.frame()) {
            return Err(Findings::from(diagnostic).into());
        }
        rendered.look_up(acme::map(spec, certificates));
    }
    let spec_files = file_registry.into_files(spec, rendered.frame(), certificates, previous)?;
    if !spec_files.is_empty() {
        rendered.take(spec_files);
    }
    let lists = rendered.files.iter().map(|file| file.text.as_str());
    let spec_files = rendered.given.iter();
    let spec_files = spec_files.filter(|file| file.is_certificate_list());
    let lists = lists.chain(spec_files.map(|file| &**file.text()));
    let texts: Vec<_> = lists.chain([rendered.frame.as_str()]).collect();
    rendered.certificates = certificates.used_in(&texts);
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
    platform: Machine,
    certificates: &Held,
    engine: &dyn TemplateEngine,
    previous: Option<&Rendered>,
) -> Result<(Rendered, Names), RenderError> {
    let mut file_registry = Names::of(spec);
    let mut render_verbatim = |origin: &str, text: &str| {
        no_nul(origin, text)?;
        let rendered = Rendered::from_text(&file_registry.resolve(text), origin);
        Ok((rendered, std::mem::take(&mut file_registry)))
    };
    if let Some(text) = &spec.haproxy_cfg {
        return render_verbatim("haproxy_cfg", text);
    }
    if let Some(source) = &spec.template {
        let text = template::expand(source, spec, node, certificates, engine)?;
        return render_verbatim("template", &text);
    }
    no_double_bind(spec, node)?;
    let ca_files = file_registry.of_authorities(spec);
    let mut lines = Lines::naming(file_registry);
    process::global(&mut lines, &spec.global, http3::needs_right(spec));
    let defaults = process::defaults(&mut lines, &spec.global, &spec.defaults);
    let mut backend_templates = match platform.takes_backends {
        true => Kinds::inheriting(&lines, defaults, &spec.defaults.raw),
        false => Kinds::default(),
    };
    let backend_names = spec
        .backends
        .iter()
        .map(|backend| backend.name.as_str())
        .collect();
    let mut aux_files = Beside::default();
    let tls_port = tls_port(spec);
    let vips = spec.virtual_routers().map(|(address, _)| address).collect();
    for (index, frontend) in spec.frontends.iter().enumerate() {
        let context = frontend::Place {
            node,
            families: platform.families,
            held: certificates,
            takes_certificates: platform.takes_backends,
            is_logged: process::is_logged(&spec.global, &spec.defaults),
            tls_port,
            answers_issuers: acme::is_asked(spec),
            moving: &vips,
            backends: &backend_names,
        };
        let path = format!("frontends[{index}]");
        frontend::frontend(&mut lines, &path, frontend, context, &mut aux_files);
    }
    let strip_lengths = strip::lengths(&spec.frontends);
    let frontends = spec.frontends.iter();
    let routed_backends = frontends.flat_map(Frontend::backends).collect();
    let mut backends = Vec::new();
    let previous = previous.into_iter().flat_map(|previous| previous.backends.iter());
    let previous: BTreeMap<_, _> = previous.map(|previous| (previous.name.as_str(), previous)).collect();
    let has_agent = |raw: &[String]| raw.iter().any(|line| line.contains("agent-"));
    let has_default_agent_check = has_agent(&spec.defaults.raw);
    let default_lines = spec.defaults.raw.iter().flat_map(|text| text.lines());
    let has_default_server = default_lines
        .map(str::trim_start)
        .any(|line| line.starts_with("default-server"));
    for (index, backend) in spec.backends.iter().enumerate() {
        let context = backend::Context {
            node,
            machine: platform,
            has_agent_check: has_default_agent_check || has_agent(&backend.raw),
            has_default_server,
            stripped: &strip_lengths,
            led_to: &routed_backends,
            authorities: &ca_files,
            last: previous.get(backend.name.as_str()).copied(),
        };
        let path = format!("backends[{index}]");
        backends.push(backend::backend(
            &mut lines,
            &path,
            backend,
            context,
            &mut aux_files,
            &mut backend_templates,
        ));
    }
    if let Some(text) = &spec.raw {
        lines.verbatim("raw", "", "\n");
        lines.verbatim("raw", "", text);
    }
    backend_templates.write(&mut lines);
    let mut built = lines.finish().map_err(Findings)?;
    let file_registry = std::mem::take(&mut built.names);
    let frontends = spec.frontends.iter();
    // A `maxconn` in a raw line overrides the field.
    let frontends = frontends.filter(|frontend| !frontend.raw.iter().any(|line| line.contains("maxconn")));
    let limits = frontends.filter_map(|frontend| Some((frontend.name.clone(), frontend.maxconn?)));
    let mut rendered = Rendered::from_built(built, backends, aux_files);
    rendered.frontend_limits = limits.collect();
    let frontends = spec.frontends.iter();
    rendered.shared_rates = frontends.flat_map(SharedRate::all_of).collect();
    Ok((rendered, file_registry))
}

/// Returns a digest that covers the body, the maps and the spec files.
fn digest(body: &str, maps: &[RenderedMap], spec_files: &[GivenFile]) -> Digest {
    let mut input = Cow::Borrowed(body);
    for map in maps {
        input.to_mut()
            .push_str(&format!("\0{}\0{}", map.name, map.text()));
    }
    for file in spec_files {
        input.to_mut()
            .push_str(&format!("\0{}\0{}", file.name(), file.digest()));
    }
    Digest::of(input.as_bytes())
}

/// Returns the port for HTTPS redirects: 443 if it has a TLS bind or no TLS bind exists, otherwise the first TLS port.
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

/// Rejects two binds that resolve to the same address on this node, because one says `node` and the other gives the
/// node's address. HAProxy would accept both and split the connections between the two frontends.
fn no_double_bind(spec: &Spec, node: &NodeContext) -> Result<(), RenderError> {
    let mut bound = BTreeMap::new();
    for (index, frontend) in spec.frontends.iter().enumerate() {
        for (bind_index, bind) in frontend.binds.iter().enumerate() {
            let path = format!("frontends[{index}].binds[{bind_index}]");
            let address = match bind.address {
                BindAddress::Any => continue,
                BindAddress::Node => node.address,
                BindAddress::Ip(address) => address,
            };
            if let Some(first) = bound.insert((address, bind.port), path.clone()) {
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

/// Reports an error at `path` unless `text` is a valid name. Quoting is not enough, because names also appear inside
/// HAProxy expressions.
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

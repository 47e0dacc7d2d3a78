//! Renders a `server` line, and the equivalent arguments for the Runtime API's `add server`.
//!
//! The *reload signature* covers the parts of a configuration that only a reload can change. `runtime_value` and
//! `outside_signature` write words that are left out of it, because the Runtime API can change them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{
    HealthCheck, HealthCheckType, Mode, Proto, Server, ServerLimit, ServerTls, TimeSpan,
};

use super::lines::{Line, Lines, ServerLine};
use super::server_keys::ServerHashKey;
use super::spec_files::FilePurpose;
use super::{AutomaticSni, validate_name};
use crate::render::AdminState;
use crate::text::{is_host_name, is_name, split};

/// Makes the health check of a TLS server use plaintext.
const NO_CHECK_SSL: &str = "no-check-ssl";
/// Resolves a host name at startup. If that fails, the server stays down but HAProxy still starts.
const INIT_ADDR: &str = "init-addr last,libc,none";
/// Disables automatic SNI for traffic and health checks.
const NO_AUTO_SNI: &str = "no-sni-auto no-check-sni-auto";

/// A rendered server that does not come from a `raw` field, for comparison with the running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenderedServer {
    pub backend: Arc<str>,
    /// Unique within the backend.
    pub name: Arc<str>,
    /// `None` for a UNIX socket, or a host name that HAProxy resolves.
    pub address: Option<IpAddr>,
    pub port: u16,
    /// The load-balancing weight, from 0 to 256.
    pub weight: u16,
    /// Whether hafleet can set the weight through the Runtime API. It cannot with static algorithms (Configuration
    /// Manual, section 4.2, `balance`), or if HAProxy's `agent-check` may have set the weight.
    pub can_set_weight: bool,
    /// The operator's override; `ready` by default.
    pub admin: AdminState,
    /// The options that cannot change at runtime, in HAProxy syntax. This is everything except the IP address, port,
    /// weight, `maxconn`, admin state and `check_options`.
    pub fixed_options: Arc<str>,
    pub is_checked: bool,
    /// The health check options, if the Runtime API can enable and disable the check. Otherwise they are part of
    /// `fixed_options`.
    pub check_options: Arc<str>,
    /// The health check port, if it differs from `port`.
    pub check_port: Option<u16>,
    pub maxconn: Option<u32>,
    /// How long the server's weight ramps up after it recovers.
    pub slow_start: Option<Duration>,
    /// Whether the Runtime API can add and remove the server, in HAProxy versions with dynamic servers.
    pub is_dynamic: bool,
    /// Whether [`NO_AUTO_SNI`] is valid only in the configuration file. In HAProxy 3.3, `add server` rejects it.
    is_auto_sni_file_only: bool,
    pub(super) source: Arc<Server>,
    pub(super) line: ServerLine,
}

impl RenderedServer {
    pub fn uses_tls(&self) -> bool {
        self.source.tls.is_some()
    }

    /// Returns the host name, if the server has one instead of an IP address or socket.
    pub fn host_name(&self) -> Option<&str> {
        let is_named = self.address.is_none() && self.source.socket().is_none();
        is_named.then_some(&*self.source.address)
    }

    /// Returns the arguments of `add server` that follow the server's name (Management Guide, section 9.3), or `None`
    /// if the server is not dynamic. That command neither resolves host names nor expands [`super::MAPS_DIR_VAR`].
    pub fn args(&self) -> Option<Vec<String>> {
        if !self.is_dynamic {
            return None;
        }
        let mut options = split(&self.fixed_options);
        let endpoint = match self.address {
            Some(address) => SocketAddr::new(address, self.port).to_string(),
            None => {
                // Remove the leading `host:port` and `INIT_ADDR`.
                let init_addr_words = INIT_ADDR.split(' ').count();
                options.drain(..=init_addr_words);
                format!("{}:{}", self.source.address, self.port)
            }
        };
        let mut words = vec![endpoint, "weight".to_owned(), self.weight.to_string()];
        words.extend(options.into_iter().filter(|word| {
            !(self.is_auto_sni_file_only && NO_AUTO_SNI.split(' ').any(|keyword| keyword == word))
        }));
        if let Some(maxconn) = self.maxconn {
            words.extend(["maxconn".to_owned(), maxconn.to_string()]);
        }
        words.extend(split(&self.check_options));
        // A server that is added at runtime checks in plaintext by default, and `add server` rejects this keyword.
        words.retain(|word| word != NO_CHECK_SSL);
        Some(words)
    }
}

/// The backend settings that affect how its servers are rendered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerSettings {
    pub(super) backend: Arc<str>,
    pub(super) mode: Mode,
    pub(super) proto: Option<Proto>,
    pub(super) automatic_sni: AutomaticSni,
    pub(super) health_check: Option<HealthCheck>,
    pub(super) has_cookie: bool,
    /// Set if the backend uses consistent hashing.
    pub(super) hash_key: Option<ServerHashKey>,
    pub(super) can_set_weight: bool,
    pub(super) is_dynamic: bool,
    /// Whether health checks can be enabled and disabled at runtime.
    pub(super) can_toggle_checks: bool,
    /// The spec files that servers use as CA files.
    pub(super) ca_files: Arc<BTreeSet<String>>,
}

/// Renders `server`, whose spec path is `path`. `id` places it on the hash ring, if the backend hashes by server ID. To
/// save memory, option strings that equal those of `neighbour` share its allocation.
pub(super) fn render_server(
    lines: &mut Lines,
    path: &str,
    (server, id): (&Arc<Server>, Option<u32>),
    settings: &ServerSettings,
    node: &NodeContext,
    neighbour: Option<&RenderedServer>,
) -> RenderedServer {
    validate_name(lines, &format!("{path}.name"), &server.name);
    let port = server.port;
    let address: Option<IpAddr> = server.address.parse().ok();
    let socket = server.socket();
    if address.is_none() && socket.is_none() && !is_host_name(&server.address) {
        let message = format!(
            "{:?} is neither an IP address nor a host name",
            server.address
        );
        lines.report_error(&format!("{path}.address"), message);
    }
    if let Some(name) = server.tls.as_ref().and_then(|tls| tls.server_name.as_ref()) {
        validate_name(lines, &format!("{path}.tls.server_name"), name);
    }

    // Write the line, and record offsets so that `fixed_options` can be cut out of it afterwards.
    let line = lines.line(path, "server").word(&server.name);
    let name_end = line.text().len();
    let line = match (address, socket) {
        // `id_slot` marks the position at which an `id` option can be inserted later.
        (Some(address), _) => line.runtime_value(SocketAddr::new(address, port)).id_slot(),
        (None, Some(socket)) => line.word(format!("unix@{socket}")),
        (None, None) => line
            .word(format!("{}:{port}", server.address))
            .literal(INIT_ADDR),
    };
    let address_end = line.text().len();
    let line = line.literal("weight");
    let line = if settings.can_set_weight {
        line.runtime_value(server.weight)
    } else {
        line.word(server.weight)
    };
    let weight_end = line.text().len();
    let line = line
        .option("id", id)
        .flag(
            "hash-key addr-port",
            settings.hash_key == Some(ServerHashKey::Address),
        )
        .flag("backup", server.backup);
    let maxconn = server.maxconn.map(ServerLimit::per_node);
    let maxconn_start = line.text().len();
    let line = line
        .outside_signature(true)
        .option("maxconn", maxconn)
        .outside_signature(false);
    let maxconn_end = line.text().len();
    let line = line
        .flag("send-proxy", server.send_proxy)
        .flag("send-proxy-v2", server.send_proxy_v2);
    // `slowstart` is kept out of `check_options`, because disabling the check at runtime would not undo it.
    let check = settings.health_check.as_ref().filter(|_| server.check);
    let slow_start = check.and_then(|check| check.slow_start);
    let line = line.option("slowstart", slow_start);
    let line = line.option("cookie", settings.has_cookie.then_some(&server.name));
    let line = match &server.tls {
        Some(tls) => append_tls_options(line, tls, settings, node),
        None => line,
    };
    let line = match (settings.proto, &server.tls) {
        (Some(Proto::H2), Some(_)) => line.literal("alpn h2"),
        (Some(Proto::H2), None) => line.literal("proto h2"),
        (None, _) => line,
    };
    let check_start = line.text().len();
    let line = match check {
        Some(check) => {
            let line = line.outside_signature(settings.can_toggle_checks);
            append_check_options(line, check, server, settings.proto)
        }
        None => line,
    };

    // `fixed_options` is the line without the name, IP address, weight, `maxconn` and `check_options`.
    let text = line.text();
    let address_range = match address {
        Some(_) => 0..0,
        None => name_end..address_end,
    };
    let kept_ranges = [
        address_range,
        weight_end..maxconn_start,
        maxconn_end..text.len(),
    ];
    let kept_parts = kept_ranges.map(|part| text.get(part).unwrap_or_default());
    let options = kept_parts.concat();
    let check_options = text
        .get(check_start..)
        .filter(|_| settings.can_toggle_checks);
    let check_options = check_options.unwrap_or_default();
    let fixed_options = options.strip_suffix(check_options).unwrap_or(&options);
    let is_dynamic = settings.is_dynamic && socket.is_none();
    RenderedServer {
        backend: Arc::clone(&settings.backend),
        name: server.name.as_str().into(),
        address,
        port,
        weight: server.weight,
        can_set_weight: settings.can_set_weight,
        admin: AdminState::Ready,
        fixed_options: intern(
            fixed_options.trim_start(),
            neighbour.map(|server| &server.fixed_options),
        ),
        is_checked: check.is_some(),
        check_options: intern(
            check_options.trim_start(),
            neighbour.map(|server| &server.check_options),
        ),
        check_port: check.and_then(|check| check.port),
        maxconn,
        slow_start: slow_start.map(TimeSpan::duration),
        is_dynamic,
        is_auto_sni_file_only: settings.automatic_sni == AutomaticSni::ConfigFileOnly,
        source: Arc::clone(server),
        line: line.into_server_line(is_dynamic),
    }
}

/// Returns `existing` if it equals `text`, and a new allocation otherwise.
fn intern(text: &str, existing: Option<&Arc<str>>) -> Arc<str> {
    match existing.filter(|existing| &***existing == text) {
        Some(existing) => Arc::clone(existing),
        None => text.into(),
    }
}

/// Appends the health check options.
///
/// They are repeated on each server, because servers that are added at runtime do not inherit `default-server`. Such
/// servers also do not infer `check-ssl` from `ssl`, so it is written out (Configuration Manual, section 5.2, `check`).
/// As in HAProxy, a separate check port is checked in plaintext unless the check enables TLS.
fn append_check_options<'l>(
    line: Line<'l>,
    check: &HealthCheck,
    server: &Server,
    proto: Option<Proto>,
) -> Line<'l> {
    let is_tls_by_default = server.tls.is_some() && check.port.is_none();
    let checks_over_tls = check.tls.unwrap_or(is_tls_by_default);
    let tls = server.tls.as_ref().filter(|_| checks_over_tls);
    let sends_proxy = server.send_proxy || server.send_proxy_v2;
    let line = line
        .literal("check inter")
        .word(check.interval)
        .literal("rise")
        .word(check.rise)
        .literal("fall")
        .word(check.fall)
        .option("port", check.port)
        .flag("check-ssl", checks_over_tls)
        // A plaintext server has no CA setting with which to verify its certificate.
        .flag("verify none", checks_over_tls && tls.is_none())
        .flag(NO_CHECK_SSL, is_tls_by_default && !checks_over_tls)
        .option("check-sni", tls.and_then(sni_name))
        // A server that is added at runtime does not infer `check-send-proxy` either.
        .flag("check-send-proxy", sends_proxy && check.port.is_none());
    if check.check_type != HealthCheckType::Http {
        return line;
    }
    let Some(Proto::H2) = proto else {
        return line;
    };
    match (&server.tls, check.port) {
        (Some(_), None) if checks_over_tls => line.literal("check-alpn h2"),
        (Some(_), _) => line,
        (None, None) => line.literal("check-proto h2"),
        // Assume that a dedicated check port speaks HTTP/1.
        (None, Some(_)) => line.literal("check-proto h1"),
    }
}

/// Appends the TLS options. Without a `server_name`, no SNI is sent, in every HAProxy version.
fn append_tls_options<'l>(
    line: Line<'l>,
    tls: &ServerTls,
    settings: &ServerSettings,
    node: &NodeContext,
) -> Line<'l> {
    let line = line.literal("ssl");
    let line = match (tls.verify, &tls.ca) {
        (false, _) => line.literal("verify none"),
        (true, None) => line.literal("verify required ca-file @system-ca"),
        (true, Some(file)) => {
            let line = line.literal("verify required ca-file");
            let local_path = format!("{}/{file}", node.certificate_dir);
            line.file(file, FilePurpose::StaticData, local_path)
        }
    };
    let Some(name) = sni_name(tls) else {
        return match settings.automatic_sni {
            AutomaticSni::Never => line,
            AutomaticSni::ConfigFileOnly | AutomaticSni::Always => line.literal(NO_AUTO_SNI),
        };
    };
    line.literal("sni")
        .word(format!("str({name})"))
        .option("verifyhost", tls.verify.then_some(name))
}

/// Returns the SNI to send, if it is a valid name.
fn sni_name(tls: &ServerTls) -> Option<&str> {
    tls.server_name.as_deref().filter(|name| is_name(name))
}

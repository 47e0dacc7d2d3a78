//! Renders a `server` line, and the equivalent arguments for the Runtime API's `add server`.
//!
//! The *reload signature* covers the parts of a configuration that only a reload can change. Words that the Runtime API
//! can change are left out of the signature with [`Line::runtime_value`] or [`Line::outside_signature`].

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::NodeContext;
use hafleet_model::spec::{
    HealthCheck, HealthCheckType, Proto, Server, ServerLimit, ServerTls, TimeSpan, WebSocketProto,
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
/// Disables *automatic SNI* for traffic and health checks. Since 3.3, HAProxy by default sends the client's host name
/// as SNI to TLS servers.
const NO_AUTO_SNI: &str = "no-sni-auto no-check-sni-auto";

/// A server from a backend's `servers` list, with the settings that are compared with the running HAProxy.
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
    /// Whether hafleet can set the weight through the Runtime API. This is false for static balancing algorithms
    /// (Configuration Manual, section 4.2, `balance`), and if HAProxy's `agent-check` may have set the weight.
    pub can_set_weight: bool,
    /// The operator's override; `ready` by default.
    pub admin: AdminState,
    /// The options that cannot change at runtime, in HAProxy syntax. This is the `server` line without the name, IP
    /// address and port, weight, `maxconn` and `check_options`.
    pub fixed_options: Arc<str>,
    pub is_checked: bool,
    /// The health check options, if the Runtime API can enable and disable the check. Otherwise this field is empty,
    /// and those options are part of `fixed_options`.
    pub check_options: Arc<str>,
    /// The health check port, if it differs from `port`.
    pub check_port: Option<u16>,
    pub maxconn: Option<u32>,
    /// Whether the server has no `maxconn` of its own, but gets one from a raw `default-server` line.
    pub inherits_maxconn: bool,
    /// How long the server's weight ramps up after it recovers.
    pub slow_start: Option<Duration>,
    /// Whether the Runtime API can add and remove this server, provided that the HAProxy version has those commands.
    pub is_dynamic: bool,
    /// Whether [`NO_AUTO_SNI`] is valid only in the configuration file. In HAProxy 3.3, `add server` rejects it.
    is_auto_sni_file_only: bool,
    /// The server in the spec.
    pub(super) source: Arc<Server>,
    pub(super) line: ServerLine,
}

impl RenderedServer {
    /// Returns whether the spec marks the server as a backup, as opposed to `prefer_own_zone` making it one.
    pub fn is_explicit_backup(&self) -> bool {
        self.source.is_explicit_backup()
    }

    /// Returns whether the server is an explicit backup in a backend with `prefer_own_zone`, and has a weight above 0
    /// in the spec. Such a server is rendered with weight 0.
    pub(super) fn is_last_resort(&self) -> bool {
        self.weight == 0 && self.source.weight > 0
    }

    /// Returns 0 for an active server, 1 for a backup and 2 for a last resort, or `None` for weight 0 in the spec.
    pub fn tier(&self) -> Option<u8> {
        (self.source.weight > 0)
            .then(|| u8::from(self.source.backup) + u8::from(self.is_last_resort()))
    }

    /// Returns whether discovery keeps the server although no source lists it.
    pub fn is_unlisted(&self) -> bool {
        self.source.is_unlisted
    }

    /// Returns whether slow start limits the server's connections, and not only its weight. HAProxy scales `maxconn`
    /// down to as little as 1 (Configuration Manual, section 5.2, `slowstart`).
    pub fn is_limited_by_slow_start(&self) -> bool {
        self.slow_start.is_some() && self.maxconn.is_some()
    }

    /// Returns the host name, if the server has one instead of an IP address or socket.
    pub fn host_name(&self) -> Option<&str> {
        let is_named = self.address.is_none() && self.source.socket().is_none();
        is_named.then_some(&*self.source.address)
    }

    /// Returns the arguments of `add server` that follow the server's name (Management Guide, section 9.3), or `None`
    /// if the server is not dynamic. The arguments may contain a host name or [`super::MAPS_DIR_VAR`]. The caller must
    /// resolve both before it sends the command, because `add server` resolves neither.
    pub fn args(&self) -> Option<Vec<String>> {
        if !self.is_dynamic {
            return None;
        }
        let mut options = split(&self.fixed_options);
        let endpoint = match self.address {
            Some(address) => SocketAddr::new(address, self.port).to_string(),
            None => {
                // A server with a host name has `host:port` and `INIT_ADDR` at the start of its options. Remove both.
                let init_addr_words = INIT_ADDR.split(' ').count();
                options.drain(..=init_addr_words);
                format!("{}:{}", self.source.address, self.port)
            }
        };
        let mut words = vec![endpoint, "weight".to_owned(), self.weight.to_string()];
        if self.is_auto_sni_file_only {
            options.retain(|word| !NO_AUTO_SNI.split(' ').any(|keyword| keyword == word));
        }
        words.extend(options);
        if let Some(maxconn) = self.maxconn {
            words.extend(["maxconn".to_owned(), maxconn.to_string()]);
        }
        words.extend(split(&self.check_options));
        // `add server` rejects `no-check-ssl`. Servers added at runtime are checked in plaintext by default anyway.
        words.retain(|word| word != NO_CHECK_SSL);
        Some(words)
    }
}

/// The backend settings that affect how its servers are rendered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerSettings {
    pub(super) backend: Arc<str>,
    pub(super) proto: Option<Proto>,
    pub(super) websocket_proto: Option<WebSocketProto>,
    pub(super) automatic_sni: AutomaticSni,
    pub(super) health_check: Option<HealthCheck>,
    pub(super) has_cookie: bool,
    pub(super) close_when_down: bool,
    /// Whether the backend has `prefer_own_zone`. HAProxy's `backup` flag then marks the servers in other zones. The
    /// servers that the spec itself marks as backups (*explicit* backups) are selected by `use-server` rules instead.
    pub(super) has_zone_failover: bool,
    /// Set if the backend uses consistent hashing.
    pub(super) hash_key: Option<ServerHashKey>,
    pub(super) can_set_weight: bool,
    pub(super) is_dynamic: bool,
    /// Whether health checks can be enabled and disabled at runtime.
    pub(super) can_toggle_checks: bool,
    /// Whether a raw `default-server` line limits connections.
    pub(super) has_default_maxconn: bool,
    /// The spec files that servers use as CA files.
    pub(super) ca_files: Arc<BTreeSet<String>>,
}

/// Renders `server`.
///
/// - `path` is the server's field path in the spec.
/// - `id` places the server on the hash ring, if the backend hashes by server ID.
/// - `neighbour` is any server that was already rendered. To save memory, the two servers share equal option strings.
pub(super) fn render_server(
    lines: &mut Lines,
    path: &str,
    (server, id): (&Arc<Server>, Option<u32>),
    settings: &ServerSettings,
    node: &NodeContext,
    neighbour: Option<&RenderedServer>,
) -> RenderedServer {
    validate_server(lines, path, server);
    let port = server.port;
    let address: Option<IpAddr> = server.address.parse().ok();
    let socket = server.socket();

    // With `prefer_own_zone`, an explicit backup gets weight 0, so that only a `use-server` rule can select it. It also
    // gets no cookie, because sticky clients would stay on it after the other servers recover.
    let is_last_resort = settings.has_zone_failover && server.is_explicit_backup();
    let weight = if is_last_resort { 0 } else { server.weight };
    let has_cookie = settings.has_cookie && !is_last_resort;
    let maxconn = server.maxconn.map(ServerLimit::per_node);
    let check = if server.check {
        settings.health_check.as_ref()
    } else {
        None
    };
    let slow_start = match check {
        Some(check) if !is_last_resort => check.slow_start,
        _ => None,
    };

    // Write the line, and record offsets so that `fixed_options` can be cut out of it afterwards.
    let line = lines.line(path, "server").word(&server.name);
    let name_end = line.text().len();
    let line = match (address, socket) {
        (Some(address), _) => line.runtime_value(SocketAddr::new(address, port)).id_slot(),
        (None, Some(socket)) => line.word(format!("unix@{socket}")),
        (None, None) => line
            .word(format!("{}:{port}", server.address))
            .literal(INIT_ADDR),
    };
    let address_end = line.text().len();
    let line = line.literal("weight");
    let line = if settings.can_set_weight {
        line.runtime_value(weight)
    } else {
        line.word(weight)
    };
    let weight_end = line.text().len();
    let line = line
        .option("id", id)
        .flag(
            "hash-key addr-port",
            settings.hash_key == Some(ServerHashKey::Address),
        )
        .flag("backup", server.backup);
    let maxconn_start = line.text().len();
    let line = append_maxconn(line, maxconn, settings);
    let maxconn_end = line.text().len();
    let line = line
        .flag("send-proxy", server.send_proxy)
        .flag("send-proxy-v2", server.send_proxy_v2);
    // `slowstart` is kept out of `check_options`, because disabling the check at runtime would not undo it.
    let line = line.option("slowstart", slow_start);
    let line = line.option("cookie", has_cookie.then_some(&server.name));
    let line = append_protocol_options(line, server, settings, node);
    let closes_when_down = check.is_some() && settings.close_when_down;
    let line = line.flag("on-marked-down shutdown-sessions", closes_when_down);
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
    let check_options_start = match settings.can_toggle_checks {
        true => check_start,
        false => text.len(),
    };
    let check_options = text.get(check_options_start..).unwrap_or_default();
    // A host name or socket path cannot change at runtime, so it is a fixed option.
    let fixed_address = match address {
        Some(_) => 0..0,
        None => name_end..address_end,
    };
    let fixed_ranges = [
        fixed_address,
        weight_end..maxconn_start,
        maxconn_end..check_options_start,
    ];
    let fixed_options = fixed_ranges
        .map(|range| text.get(range).unwrap_or_default())
        .concat();
    let is_dynamic = settings.is_dynamic && socket.is_none();
    RenderedServer {
        backend: Arc::clone(&settings.backend),
        name: server.name.as_str().into(),
        address,
        port,
        weight,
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
        inherits_maxconn: maxconn.is_none() && settings.has_default_maxconn,
        slow_start: slow_start.map(TimeSpan::duration),
        is_dynamic,
        is_auto_sni_file_only: settings.automatic_sni == AutomaticSni::ConfigFileOnly,
        source: Arc::clone(server),
        line: line.into_server_line(is_dynamic),
    }
}

fn validate_server(lines: &mut Lines, path: &str, server: &Server) {
    validate_name(lines, &format!("{path}.name"), &server.name);
    let is_ip_address = server.address.parse::<IpAddr>().is_ok();
    if !is_ip_address && server.socket().is_none() && !is_host_name(&server.address) {
        let message = format!(
            "{:?} is neither an IP address nor a host name",
            server.address
        );
        lines.report_error(&format!("{path}.address"), message);
    }
    if let Some(name) = server.tls.as_ref().and_then(|tls| tls.server_name.as_ref()) {
        validate_name(lines, &format!("{path}.tls.server_name"), name);
    }
}

fn intern(text: &str, existing: Option<&Arc<str>>) -> Arc<str> {
    match existing.filter(|existing| &***existing == text) {
        Some(existing) => Arc::clone(existing),
        None => text.into(),
    }
}

fn append_maxconn<'l>(line: Line<'l>, maxconn: Option<u32>, settings: &ServerSettings) -> Line<'l> {
    match maxconn {
        // Here the server's `maxconn` overrides a limit from `default-server`. If a later spec removes the override,
        // only a reload can restore that limit. The keyword is therefore part of the reload signature, but its value
        // is not.
        Some(limit) if settings.has_default_maxconn => line.literal("maxconn").runtime_value(limit),
        _ => line
            .outside_signature(true)
            .option("maxconn", maxconn)
            .outside_signature(false),
    }
}

fn append_protocol_options<'l>(
    line: Line<'l>,
    server: &Server,
    settings: &ServerSettings,
    node: &NodeContext,
) -> Line<'l> {
    let line = match &server.tls {
        Some(tls) => append_tls_options(line, tls, settings, node),
        None => line,
    };
    match (settings.proto, &server.tls) {
        (Some(Proto::H2), Some(_)) => line.literal("alpn h2"),
        (Some(Proto::H2), None) => line.literal("proto h2"),
        (None, _) => line,
    }
    .flag(
        "ws h1",
        settings.websocket_proto == Some(WebSocketProto::H1),
    )
}

/// Appends the health check options.
///
/// Servers that are added at runtime neither inherit `default-server` nor infer `check-ssl` from `ssl`. Every server
/// line therefore spells out all check options (Configuration Manual, section 5.2, `check`). As in HAProxy, a check on
/// a separate port uses plaintext unless the check enables TLS.
fn append_check_options<'l>(
    line: Line<'l>,
    check: &HealthCheck,
    server: &Server,
    proto: Option<Proto>,
) -> Line<'l> {
    let is_tls_by_default = server.tls.is_some() && check.port.is_none();
    let checks_over_tls = check.tls.unwrap_or(is_tls_by_default);
    let check_sni = match &server.tls {
        Some(tls) if checks_over_tls => sni_name(tls),
        _ => None,
    };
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
        // If only the check uses TLS, there is no `tls.ca` against which to verify the certificate.
        .flag("verify none", checks_over_tls && server.tls.is_none())
        .flag(NO_CHECK_SSL, is_tls_by_default && !checks_over_tls)
        .option("check-sni", check_sni)
        // A server that is added at runtime does not infer `check-send-proxy` from `send-proxy`.
        .flag("check-send-proxy", sends_proxy && check.port.is_none());
    // A gRPC check writes its own HTTP/2 frames, whatever protocol the server's traffic uses.
    if check.check_type == HealthCheckType::Grpc {
        return line.flag("check-alpn h2", checks_over_tls);
    }
    // Only an HTTP check of an HTTP/2 server needs an explicit protocol.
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

fn sni_name(tls: &ServerTls) -> Option<&str> {
    tls.server_name.as_deref().filter(|name| is_name(name))
}

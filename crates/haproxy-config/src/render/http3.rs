//! HTTP/3: a QUIC listener on the same address and port as a TLS bind.

use std::net::IpAddr;

use hafleet_model::spec::{Bind, BindAddress, Frontend, Spec};

use super::AddressFamilies;
use super::frontend::{BindCertificates, FrontendContext, append_client_auth, is_ipv6_only};
use super::lines::Lines;

/// How long clients cache `Alt-Svc`. After HTTP/3 is disabled, clients may still try HTTP/3 first for this long.
const ALT_SVC_MAX_AGE_SECONDS: u32 = 3600;
/// Binding a lower port requires root or `CAP_NET_BIND_SERVICE`.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Writes the QUIC `bind` line for `bind`, whose spec path is `path`.
pub(super) fn write_bind(
    lines: &mut Lines,
    path: &str,
    bind: &Bind,
    context: FrontendContext<'_>,
    certificates: &BindCertificates,
) {
    let port = bind.port;
    let address = match bind.address {
        BindAddress::Any => None,
        BindAddress::Node => Some(context.node.address),
        BindAddress::Ip(address) => Some(address),
    };
    let line = lines.line(&format!("{path}.http3"), "bind");
    let line = match (address, context.families) {
        (None, AddressFamilies::Both) => {
            let both = format!("quic4@0.0.0.0:{port},quic6@[::]:{port}");
            line.word(both).literal("v6only")
        }
        (None, AddressFamilies::Ipv4) => line.word(format!("quic4@0.0.0.0:{port}")),
        (Some(IpAddr::V4(v4)), _) => line.word(format!("quic4@{v4}:{port}")),
        (Some(IpAddr::V6(v6)), _) => line
            .word(format!("quic6@[{v6}]:{port}"))
            .flag("v6only", is_ipv6_only(bind, v6)),
    };
    // `transparent` lets HAProxy bind a VIP that this node does not hold yet.
    let is_vip = address.is_some_and(|address| context.vips.contains(&address));
    let line = line.flag("transparent", is_vip);
    if let Some(tls) = &bind.tls {
        // Raw options may restrict clients, so they apply to QUIC too.
        let line = line.literal("ssl").raw_bind_options(path, &bind.raw);
        let line = certificates.append_to(line).literal("alpn h3");
        append_client_auth(line, tls, context).end();
    }
}

/// Writes the `Alt-Svc` header (RFC 7838) that advertises HTTP/3 to clients, which first connect over TCP.
pub(super) fn write_alt_svc(lines: &mut Lines, path: &str, frontend: &Frontend) {
    for (index, bind) in frontend.binds.iter().enumerate() {
        if bind.http3 {
            let port = bind.port;
            lines
                .line(
                    &format!("{path}.binds[{index}].http3"),
                    "http-after-response",
                )
                .literal("set-header alt-svc")
                .word(format!("h3=\":{port}\"; ma={ALT_SVC_MAX_AGE_SECONDS}"))
                .literal("if { ssl_fc } { dst_port")
                .word(port)
                .literal("}")
                .end();
        }
    }
}

/// Returns whether HAProxy must keep `CAP_NET_BIND_SERVICE` after dropping root. A QUIC connection survives a reload
/// only if HAProxy can bind a separate socket for it (Configuration Manual, section 3.1, `setcap`).
pub(super) fn needs_bind_capability(spec: &Spec) -> bool {
    let mut binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    binds.any(|bind| bind.http3 && bind.port < FIRST_UNPRIVILEGED_PORT)
}

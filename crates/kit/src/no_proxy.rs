//! Matches hosts against `NO_PROXY` by the rules of Go programs, such as kubectl.

use std::net::IpAddr;

const HTTPS_PORT: u16 = 443;

/// Returns whether an entry of `no_proxy` matches the HTTPS server at `host` and `port`. CIDRs are left to the caller.
pub fn lists_host(no_proxy: &str, host: &str, port: Option<u16>) -> bool {
    let (no_proxy, host) = (no_proxy.to_ascii_lowercase(), host.to_ascii_lowercase());
    let parse_ip = |text: &str| text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let ip = parse_ip(&host);
    let port_suffix = format!(":{}", port.unwrap_or(HTTPS_PORT));
    no_proxy.split(',').map(str::trim).any(|entry| {
        let name = entry.strip_suffix(&port_suffix).unwrap_or(entry);
        match (ip, name.trim_start_matches('*')) {
            _ if entry == "*" => true,
            (Some(_), _) => parse_ip(name) == ip,
            (None, "") => false,
            (None, subdomains) if subdomains.starts_with('.') => host.ends_with(subdomains),
            (None, _) => host == name || host.ends_with(&format!(".{name}")),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_and_ports_are_matched() {
        for (no_proxy, host, port, expected) in [
            ("a.test, *.Corp.test", "ca.corp.test", None, true),
            ("*.corp.test", "notcorp.test", None, false),
            ("ca.test:8443", "ca.test", Some(8443), true),
            ("ca.test:8443", "ca.test", None, false),
            ("*", "192.0.2.1", None, true),
            ("", "ca.test", None, false),
        ] {
            assert_eq!(
                lists_host(no_proxy, host, port),
                expected,
                "{no_proxy} {host}"
            );
        }
    }
}

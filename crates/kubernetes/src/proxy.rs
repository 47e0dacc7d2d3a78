//! Selects the proxy for an API server by kubectl's rules.

use std::net::IpAddr;

use hafleet_kit::no_proxy::lists_host;
use http::Uri;
use ipnet::IpNet;

/// Returns the proxy for `server`. `configured` is the kubeconfig's `proxy-url`, to which `NO_PROXY` does not apply.
/// `variable` reads the environment. Errors omit the proxy's URL, which may contain a password.
pub(crate) fn select(
    server: &Uri,
    configured: Option<String>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Uri>, String> {
    let first_set = |names: [&str; 2]| {
        let mut values = names.into_iter().filter_map(&variable);
        values.find(|value| !value.is_empty())
    };
    let no_proxy = first_set(["NO_PROXY", "no_proxy"]).unwrap_or_default();
    let inherited = first_set(["HTTPS_PROXY", "https_proxy"]);
    let (origin, url) = match (configured.filter(|url| !url.is_empty()), inherited) {
        (Some(url), _) => ("its `proxy-url`", url),
        (None, Some(url)) if !is_exempt(server, &no_proxy) => ("the agent's HTTPS_PROXY", url),
        _ => return Ok(None),
    };
    let url = match url.contains("://") {
        true => url.parse::<Uri>(),
        false => format!("http://{url}").parse(),
    };
    match url {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(Some(url)),
        _ => Err(format!(
            "{origin} is not an HTTP proxy: use a URL such as http://proxy.example.com:3128; SOCKS is not supported"
        )),
    }
}

/// Returns whether `server` is on loopback or matches an entry of `no_proxy`. Malformed entries match nothing.
fn is_exempt(server: &Uri, no_proxy: &str) -> bool {
    let host = server.host().unwrap_or_default().to_ascii_lowercase();
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let mut networks = no_proxy
        .split(',')
        .filter_map(|entry| entry.trim().parse::<IpNet>().ok());
    host == "localhost"
        || ip.is_some_and(|ip| ip.is_loopback() || networks.any(|network| network.contains(&ip)))
        || lists_host(no_proxy, &host, server.port_u16())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(host: &str, configured: Option<&str>, no_proxy: &str) -> Option<String> {
        let variable = |name: &str| match name {
            "HTTPS_PROXY" => Some(String::new()),
            "https_proxy" => Some("inherited:3128".to_owned()),
            "NO_PROXY" => Some(no_proxy.to_owned()),
            _ => None,
        };
        let server = format!("https://{host}").parse().unwrap();
        let proxy = select(&server, configured.map(str::to_owned), variable);
        proxy.unwrap().map(|url| url.to_string())
    }

    #[test]
    fn no_proxy_is_matched_as_by_kubectl() {
        for (host, no_proxy, is_direct) in [
            ("192.0.2.1:6443", "192.0.2.0/24,", true),
            ("192.0.2.1:6443", "a b, ,192.0.2.1", true),
            ("192.0.2.1:6443", "192.0.2.1:6443", true),
            ("192.0.2.1:6443", "other,*", true),
            (
                "192.0.2.1:6443",
                "192.0.2.1:443,2.1,198.51.100.0/24,",
                false,
            ),
            ("[2001:db8::1]:6443", "2001:db8::/32", true),
            ("[2001:db8::1]:6443", "[2001:db8::1]:6443", true),
            ("api.Example.com", "example.COM", true),
            ("api.example.com", "*.example.com:443", true),
            ("example.com", ".example.com,ample.com,", false),
            ("example.com.", ",", false),
            ("127.0.0.1:6443", "", true),
            ("localhost:6443", "", true),
        ] {
            let expected = (!is_direct).then(|| "http://inherited:3128/".to_owned());
            assert_eq!(proxy(host, None, no_proxy), expected, "{host} {no_proxy}");
        }
    }

    #[test]
    fn proxy_url_ignores_the_environment() {
        let url = "https://configured/";
        assert_eq!(proxy("localhost", Some(url), "*").as_deref(), Some(url));
    }
}

//! A preflight check that a CA's HTTP-01 requests would reach this fleet.
//!
//! CAs limit failed validations, whereas this check can be repeated freely. Its result is only a hint, because the
//! leader may see another DNS view or network path than the CA.
//!
//! HAProxy responds to any challenge token with `TOKEN.THUMBPRINT`, where the thumbprint identifies the fleet's ACME
//! account key. The check therefore requests a dummy token from each name, and looks for that response.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_identity::ExternalTrust;
use hafleet_model::Digest;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use url::{Host, Url};

use crate::error::{AcmeError, AcmeErrorKind, NameFailure};
use crate::resolver::Resolver;

/// The dummy challenge token that the check requests.
const PROBE_TOKEN: &str = "hafleet";
/// The timeout for one address, including redirects.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of addresses to probe per name.
const MAX_ADDRESSES: usize = 8;
/// Let's Encrypt follows at most this many redirects, and only to `REDIRECT_PORTS`.
const MAX_REDIRECTS: usize = 10;
const REDIRECT_PORTS: [u16; 2] = [80, 443];
/// A refused connection is retried, because HAProxy may be about to open the port.
const REFUSED_RETRIES: u32 = 4;
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of checking all names of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreflightOutcome {
    /// Every name leads to this fleet.
    Confirmed,
    /// No name failed, but some were unreachable from this node. A CA may still reach them. For example, a fleet behind
    /// a router without hairpin NAT is reachable only from outside.
    ///
    /// `digest` is a hash of the unreachable names and their addresses.
    Inconclusive { digest: String },
    /// Some names do not lead to this fleet. The message lists them.
    Failed(String),
    /// A DNS lookup failed or the check timed out, which says nothing about the names.
    Unknown,
}

impl PreflightOutcome {
    pub fn from_failures(failures: &[NameFailure]) -> Self {
        Self::Failed(AcmeError::for_names(AcmeErrorKind::ChallengeFailed, failures).message)
    }

    /// Returns a short string for comparing outcomes. All `Failed` outcomes have the same summary.
    pub(crate) fn summary(&self) -> &str {
        match self {
            Self::Confirmed => "confirmed",
            Self::Inconclusive { digest } => digest,
            Self::Failed(_) => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// The result of probing a name or one of its addresses. The variants are ordered by increasing significance, and a
/// name gets the most significant result of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeResult {
    /// The lookup or the connection failed. A CA may still get through, or fall back from IPv6 to IPv4.
    NoResponse,
    /// The host refused the TCP connection.
    Refused,
    ReachesFleet,
    /// A CA would fail to validate the name, for this reason.
    Failed(String),
}

/// Checks that each of `names` returns the challenge response that HAProxy derives from `thumbprint`.
pub async fn check_http(names: &BTreeSet<String>, thumbprint: &str) -> PreflightOutcome {
    let Some(resolver) = Resolver::system() else {
        return PreflightOutcome::Unknown;
    };
    let prober = Prober {
        resolver,
        expected_body: format!("{PROBE_TOKEN}.{thumbprint}"),
    };
    let results = join_all(names.iter().map(|name| prober.check_name(name))).await;
    let (mut failures, mut unconfirmed) = (Vec::new(), Vec::new());
    for (name, (probe, addresses)) in names.iter().zip(results) {
        match probe {
            ProbeResult::ReachesFleet => {}
            ProbeResult::NoResponse | ProbeResult::Refused => unconfirmed.push((name, addresses)),
            ProbeResult::Failed(reason) => {
                let name = name.clone();
                failures.push(NameFailure { name, reason });
            }
        }
    }

    if !failures.is_empty() {
        return PreflightOutcome::from_failures(&failures);
    }
    if unconfirmed.is_empty() {
        return PreflightOutcome::Confirmed;
    }
    // An unconfirmed name has no addresses only if its DNS lookup failed.
    let has_failed_lookup = unconfirmed
        .iter()
        .any(|(_, addresses)| addresses.is_empty());
    if has_failed_lookup {
        return PreflightOutcome::Unknown;
    }
    let digest = Digest::of(format!("{unconfirmed:?}").as_bytes()).short();
    PreflightOutcome::Inconclusive { digest }
}

struct Prober {
    resolver: Resolver,
    /// The body with which this fleet responds to [`PROBE_TOKEN`].
    expected_body: String,
}

impl Prober {
    /// Resolves and probes `name`. Returns the result and the probed addresses.
    ///
    /// If the probe does not reach the fleet, the cause may be a stale DNS cache. The name is then looked up at its
    /// authoritative name servers. If they return different addresses, those addresses are probed instead.
    async fn check_name(&self, name: &str) -> (ProbeResult, BTreeSet<IpAddr>) {
        let Some(cached) = self.resolver.addresses(name).await else {
            return (ProbeResult::NoResponse, BTreeSet::new());
        };
        let mut probe = self.probe_addresses(name, &cached).await;
        let is_dns_name = name.parse::<IpAddr>().is_err();
        if probe != ProbeResult::ReachesFleet
            && is_dns_name
            && let Some(current) = self.resolver.authoritative_addresses(name).await
            && !current.is_empty()
            && current != cached
        {
            return (self.probe_addresses(name, &current).await, current);
        }

        for _ in 0..REFUSED_RETRIES {
            if probe == ProbeResult::Refused {
                sleep(REFUSED_RETRY_DELAY).await;
                probe = self.probe_addresses(name, &cached).await;
            }
        }
        (probe, cached)
    }

    /// Probes `addresses` concurrently, and returns the most significant result.
    async fn probe_addresses(&self, name: &str, addresses: &BTreeSet<IpAddr>) -> ProbeResult {
        let probes = addresses
            .iter()
            .take(MAX_ADDRESSES)
            .map(|address| async move {
                match timeout(PROBE_TIMEOUT, self.probe_address(name, *address)).await {
                    Ok(Ok(probe)) => probe,
                    Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                        ProbeResult::Refused
                    }
                    Ok(Err(_)) | Err(_) => ProbeResult::NoResponse,
                }
            });
        let most_significant = join_all(probes).await.into_iter().max();
        most_significant
            .unwrap_or_else(|| ProbeResult::Failed("the name has no A or AAAA record".to_owned()))
    }

    /// Requests the dummy token from `address`, and follows redirects as a CA does (RFC 8555, section 8.3).
    async fn probe_address(&self, name: &str, address: IpAddr) -> io::Result<ProbeResult> {
        let is_ipv6_address = name.contains(':');
        let host = if is_ipv6_address {
            format!("[{name}]")
        } else {
            name.to_owned()
        };
        let url = format!("http://{host}/.well-known/acme-challenge/{PROBE_TOKEN}");
        let mut url = Url::parse(&url).map_err(io::Error::other)?;
        let mut addresses = BTreeSet::from([address]);
        let failed = |what: String| {
            Ok(ProbeResult::Failed(format!(
                "it resolves to {address}, which {what}"
            )))
        };
        for _ in 0..=MAX_REDIRECTS {
            let response = get(&url, &addresses).await?;
            if response.contains(&self.expected_body) {
                return Ok(ProbeResult::ReachesFleet);
            }
            let Some(target) = redirect_target(&url, &response) else {
                let status = status_code(&response).map_or_else(
                    || "invalid HTTP".to_owned(),
                    |code| format!("status {code}"),
                );
                return failed(format!(
                    "is not an HAProxy of this fleet or does not have this spec yet ({url} responded with {status})"
                ));
            };
            if !ca_would_follow(&url, &target) {
                return failed(format!(
                    "redirects to {target}, a redirect that CAs do not follow"
                ));
            }
            if target.host() != url.host() {
                let resolved = self
                    .resolver
                    .addresses(target.host_str().unwrap_or_default())
                    .await;
                addresses = resolved.unwrap_or_default();
            }
            url = target;
        }
        failed("redirects in a loop".to_owned())
    }
}

/// Fetches `url` from the first of `addresses` that accepts a connection, and returns the start of the raw response.
async fn get(url: &Url, addresses: &BTreeSet<IpAddr>) -> io::Result<String> {
    let port = url.port_or_known_default().unwrap_or_default();
    let sockets: Vec<_> = addresses
        .iter()
        .map(|address| SocketAddr::new(*address, port))
        .collect();
    let stream = TcpStream::connect(sockets.as_slice()).await?;
    // `Url` has encoded the host and the path, so a redirect cannot inject headers.
    let host = url.host_str().unwrap_or_default();
    let path = &url[url::Position::BeforePath..url::Position::AfterQuery];
    let read_until_closed = |_: &[u8]| false;
    let no_headers = "";
    if url.scheme() == "http" {
        return hafleet_kit::http::get(stream, host, path, no_headers, read_until_closed).await;
    }
    // CAs accept any certificate here, because the right one may not have been issued yet.
    let trust = ExternalTrust::insecure().map_err(io::Error::other)?;
    let stream = trust.connect(stream, host.trim_matches(['[', ']'])).await;
    hafleet_kit::http::get(
        stream.map_err(io::Error::other)?,
        host,
        path,
        no_headers,
        read_until_closed,
    )
    .await
}

fn status_code(response: &str) -> Option<u16> {
    response
        .strip_prefix("HTTP/")?
        .split(' ')
        .nth(1)?
        .parse()
        .ok()
}

/// Returns the URL to which `response` redirects a request for `url`.
fn redirect_target(url: &Url, response: &str) -> Option<Url> {
    status_code(response).filter(|code| (300..400).contains(code))?;
    let headers = response.lines().take_while(|line| !line.is_empty());
    let mut headers = headers.filter_map(|line| line.split_once(':'));
    let (_, location) = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"))?;
    url.join(location.trim()).ok()
}

/// Returns whether a CA would follow a redirect from `url` to `target`. These rules also prevent a third-party server
/// from redirecting this node to arbitrary ports or IP addresses.
fn ca_would_follow(url: &Url, target: &Url) -> bool {
    let is_allowed_host =
        matches!(target.host(), Some(Host::Domain(_))) || target.host() == url.host();
    let port = target.port_or_known_default();
    ["http", "https"].contains(&target.scheme())
        && port.is_some_and(|port| REDIRECT_PORTS.contains(&port))
        && is_allowed_host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_follows_the_same_redirects_as_a_ca() {
        let url = Url::parse("http://a.example/.well-known/acme-challenge/x").unwrap();
        let followed = |location: &str| {
            let response = format!("HTTP/1.1 301 Moved\r\nLOCATION: {location}\r\n\r\n");
            let target = redirect_target(&url, &response);
            target
                .filter(|target| ca_would_follow(&url, target))
                .map(String::from)
        };
        assert_eq!(
            followed("https://b.example/x").unwrap(),
            "https://b.example/x"
        );
        assert_eq!(followed("/a b").unwrap(), "http://a.example/a%20b");
        // Not followed: another port, another scheme, and an IP address.
        for location in [
            "https://b.example:8443/",
            "ftp://b.example:80/",
            "http://192.0.2.1/",
        ] {
            assert_eq!(followed(location), None, "{location}");
        }
    }
}

//! A preflight check that a CA's HTTP-01 requests would reach this fleet.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hafleet_kit::escape_control;
use tokio::net::TcpStream;

/// The port of HTTP-01 validation (RFC 8555, section 8.3).
const PORT: u16 = 80;
/// The dummy token that is requested instead of a CA's.
const PROBE_TOKEN: &str = "hafleet";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of probing the names of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreflightOutcome {
    /// The names reach this fleet, or the probe timed out. Behind some routers, the fleet is reachable only from
    /// outside.
    Passed,
    /// The connection to an address failed, possibly because HAProxy is about to start.
    PortClosed,
    /// A name does not resolve, has an unreachable IPv6 address, or reaches another server. The string gives the
    /// details.
    Failed(String),
}

impl fmt::Display for PreflightOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.write_str("the names reach this fleet"),
            Self::PortClosed => f.write_str("the port is closed"),
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

/// Probes every address of `names`, expecting the challenge response that HAProxy derives from `thumbprint`.
pub async fn check(names: &[String], thumbprint: &str) -> PreflightOutcome {
    let mut outcome = PreflightOutcome::Passed;
    for name in names {
        match check_name(name, thumbprint).await {
            Ok(true) => {}
            Ok(false) => outcome = PreflightOutcome::PortClosed,
            Err(reason) => return PreflightOutcome::Failed(reason),
        }
    }
    outcome
}

/// Probes every address of `name`. Returns `Ok(false)` if an IPv4 connection fails, and `Err` with the details for
/// [`PreflightOutcome::Failed`].
async fn check_name(name: &str, thumbprint: &str) -> Result<bool, String> {
    let lookup = tokio::time::timeout(PROBE_TIMEOUT, tokio::net::lookup_host((name, PORT)));
    let addresses: Vec<SocketAddr> = match lookup.await {
        Ok(Ok(addresses)) => addresses.collect(),
        Ok(Err(error)) => return Err(format!("cannot resolve {name}: {error}")),
        // A DNS timeout is inconclusive, so the name passes.
        Err(_) => return Ok(true),
    };
    if addresses.is_empty() {
        return Err(format!("{name} has no address"));
    }
    let (mut probed, mut is_open) = (Vec::<IpAddr>::new(), true);
    for address in addresses {
        if probed.contains(&address.ip()) {
            continue;
        }
        probed.push(address.ip());
        let response = tokio::time::timeout(PROBE_TIMEOUT, probe(address, name)).await;
        match response {
            // A timeout is normal behind a router without hairpin NAT.
            Err(_) => {}
            Ok(Err(error)) if address.is_ipv6() => {
                return Err(format!(
                    "{name} resolves to {}, which is unreachable on port {PORT}, and CAs try IPv6 first: {error}",
                    address.ip()
                ));
            }
            Ok(Err(_)) => is_open = false,
            Ok(Ok(response)) if response.contains(&format!("{PROBE_TOKEN}.{thumbprint}")) => {}
            Ok(Ok(response)) => {
                let line = response.lines().next().unwrap_or_default();
                let line: String = line.chars().take(80).collect();
                return Err(format!(
                    "{name} resolves to {}, which is not an HAProxy of this fleet or does not have \
                     this spec yet: it responded with {:?}",
                    address.ip(),
                    escape_control(&line, &[])
                ));
            }
        }
    }
    Ok(is_open)
}

/// Requests the dummy token, and reads the response until the connection closes.
async fn probe(address: SocketAddr, name: &str) -> std::io::Result<String> {
    let path = format!("/.well-known/acme-challenge/{PROBE_TOKEN}");
    hafleet_kit::http::get(TcpStream::connect(address).await?, name, &path, "", |_| {
        false
    })
    .await
}

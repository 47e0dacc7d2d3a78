//! A preflight check that a CA's HTTP-01 requests would reach this fleet.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hafleet_kit::visible;
use tokio::net::TcpStream;

/// The port of HTTP-01 validation (RFC 8555, section 8.3).
const PORT: u16 = 80;
/// The dummy token that is requested instead of a CA's.
const TOKEN: &str = "hafleet";
const DEADLINE: Duration = Duration::from_secs(3);

/// The result of probing the names of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sight {
    /// The names reach this fleet, or the probe timed out. Behind some routers, the fleet is reachable only from
    /// outside.
    Ours,
    /// The connection to an address failed, possibly because HAProxy is about to start.
    Closed,
    /// A name does not resolve, has an unreachable IPv6 address, or reaches another server. The string gives the
    /// details.
    Elsewhere(String),
}

impl fmt::Display for Sight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ours => f.write_str("the names reach this fleet"),
            Self::Closed => f.write_str("the port is closed"),
            Self::Elsewhere(reason) => f.write_str(reason),
        }
    }
}

/// Probes every address of `names`, expecting the challenge response that HAProxy derives from `thumbprint`.
pub async fn look(names: &[String], thumbprint: &str) -> Sight {
    let mut outcome = Sight::Ours;
    for name in names {
        match look_at(name, thumbprint).await {
            Ok(true) => {}
            Ok(false) => outcome = Sight::Closed,
            Err(reason) => return Sight::Elsewhere(reason),
        }
    }
    outcome
}

/// Probes every address of `name`. Returns `false` if a connection fails.
async fn look_at(name: &str, thumbprint: &str) -> Result<bool, String> {
    let lookup = tokio::time::timeout(DEADLINE, tokio::net::lookup_host((name, PORT)));
    let addresses: Vec<SocketAddr> = match lookup.await {
        Ok(Ok(addresses)) => addresses.collect(),
        Ok(Err(error)) => return Err(format!("cannot resolve {name}: {error}")),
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
        let response = tokio::time::timeout(DEADLINE, ask(address, name)).await;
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
            Ok(Ok(response)) if response.contains(&format!("{TOKEN}.{thumbprint}")) => {}
            Ok(Ok(response)) => {
                let line = response.lines().next().unwrap_or_default();
                let line: String = line.chars().take(80).collect();
                return Err(format!(
                    "{name} resolves to {}, which is not an HAProxy of this fleet or does not have \
                     this spec yet: it responded with {:?}",
                    address.ip(),
                    visible(&line, &[])
                ));
            }
        }
    }
    Ok(is_open)
}

async fn ask(address: SocketAddr, name: &str) -> std::io::Result<String> {
    let path = format!("/.well-known/acme-challenge/{TOKEN}");
    hafleet_kit::http::get(TcpStream::connect(address).await?, name, &path, "", |_| false).await
}

//! Whether names lead to the fleet, as an issuer would find out by HTTP-01.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hafleet_kit::visible;
use tokio::net::TcpStream;

/// Where issuers ask (RFC 8555, section 8.3).
const PORT: u16 = 80;
/// What is asked for in place of an issuer's token.
const TOKEN: &str = "hafleet";
const DEADLINE: Duration = Duration::from_secs(3);

/// What a name leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sight {
    /// To HAProxies of this fleet, or nobody here can tell: behind some routers only those outside can.
    Ours,
    /// To where nobody listens, as far as can be seen from here: an HAProxy may be about to start.
    Closed,
    /// To nowhere yet, or to others.
    Elsewhere(String),
}

impl fmt::Display for Sight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ours => f.write_str("the names lead here"),
            Self::Closed => f.write_str("nobody listens there"),
            Self::Elsewhere(words) => f.write_str(words),
        }
    }
}

/// Where `names` lead: asks each of their addresses, and expects what HAProxy answers for `thumbprint`.
pub async fn look(names: &[String], thumbprint: &str) -> Sight {
    let mut sight = Sight::Ours;
    for name in names {
        match look_at(name, thumbprint).await {
            Ok(true) => {}
            Ok(false) => sight = Sight::Closed,
            Err(words) => return Sight::Elsewhere(words),
        }
    }
    sight
}

/// Whether no address of `name` refuses connections.
async fn look_at(name: &str, thumbprint: &str) -> Result<bool, String> {
    let found = tokio::time::timeout(DEADLINE, tokio::net::lookup_host((name, PORT)));
    let found: Vec<SocketAddr> = match found.await {
        Ok(Ok(found)) => found.collect(),
        Ok(Err(error)) => return Err(format!("{name} has no address: {error}")),
        Err(_) => return Ok(true),
    };
    if found.is_empty() {
        return Err(format!("{name} has no address"));
    }
    let (mut asked, mut is_open) = (Vec::<IpAddr>::new(), true);
    for place in found {
        if asked.contains(&place.ip()) {
            continue;
        }
        asked.push(place.ip());
        let answer = tokio::time::timeout(DEADLINE, ask(place, name)).await;
        match answer {
            // Silence is usual where the name leads back through a router.
            Err(_) => {}
            Ok(Err(error)) if place.is_ipv6() => {
                return Err(format!(
                    "{name} has the address {}, where nobody answers at port {PORT}, and issuers ask there first: {error}",
                    place.ip()
                ));
            }
            Ok(Err(_)) => is_open = false,
            Ok(Ok(answer)) if answer.contains(&format!("{TOKEN}.{thumbprint}")) => {}
            Ok(Ok(answer)) => {
                let line = answer.lines().next().unwrap_or_default();
                let line: String = line.chars().take(80).collect();
                return Err(format!(
                    "{name} leads to {}, which is no HAProxy of this fleet, or has not this spec yet: it answers {:?}",
                    place.ip(),
                    visible(&line, &[])
                ));
            }
        }
    }
    Ok(is_open)
}

async fn ask(place: SocketAddr, name: &str) -> std::io::Result<String> {
    let path = format!("/.well-known/acme-challenge/{TOKEN}");
    hafleet_kit::http::get(TcpStream::connect(place).await?, name, &path, "", |_| false).await
}

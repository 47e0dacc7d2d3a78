//! Handshakes while the certificate is replaced again and again.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hafleet_identity::WebTrust;
use hafleet_tests::wait_until;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::figure::Figure;
use crate::node::call::{Answer, Ask};
use crate::node::site::Site;

const NAME: &str = "failed handshakes during certificate replacement";
/// Where the helper has HAProxy listen by TLS.
const PORT: u16 = 8443;
/// A handshake takes no longer.
const LIMIT: Duration = Duration::from_secs(10);

/// Replaces a certificate `rounds` times.
pub(crate) fn measure(rounds: u32) -> Vec<Figure> {
    let figure = failed(rounds);
    vec![figure.unwrap_or_else(|why| Figure::missing(NAME, "", &why))]
}

fn failed(rounds: u32) -> Result<Figure, String> {
    let site = Site::new();
    let mut helper = site.helper()?;
    let target = Site::targets()
        .first()
        .ok_or("the testbed has no address")?
        .ip();
    let target = SocketAddr::from((target, PORT));
    let config = WebTrust::anybody().map_err(|error| error.to_string())?;
    let config = Arc::new(config.config());
    let is_over = Arc::new(AtomicBool::new(false));
    let shake = {
        let is_over = Arc::clone(&is_over);
        site.clients
            .thread(move || shake(target, &config, &is_over))
    };
    let answer = helper.ask(&Ask::Certificates {
        certificates: 1,
        rounds,
    });
    is_over.store(true, Ordering::Relaxed);
    let (good, bad) = shake
        .join()
        .map_err(|_| "the client thread panicked".to_owned())?;
    match answer {
        Answer::Replaced { times } if good > 0 => {
            let beside = format!("of {} during {} replacements", good + bad, times.len());
            Ok(Figure::exactly(NAME, f64::from(bad), "", 0.0).beside(beside))
        }
        Answer::Refused { words } => Err(words),
        other => Err(format!("{good} handshakes, {other:?}")),
    }
}

/// Handshakes one after the other once HAProxy takes them: how many succeed, and how many do not.
fn shake(target: SocketAddr, config: &Arc<ClientConfig>, is_over: &AtomicBool) -> (u32, u32) {
    wait_until("HAProxy listens", 3 * LIMIT, || {
        is_over.load(Ordering::Relaxed) || handshake(target, config).is_ok()
    });
    let (mut good, mut bad) = (0, 0);
    while !is_over.load(Ordering::Relaxed) {
        match handshake(target, config) {
            Ok(()) => good += 1,
            Err(error) => {
                eprintln!("a handshake failed: {error}");
                bad += 1;
            }
        }
    }
    (good, bad)
}

fn handshake(target: SocketAddr, config: &Arc<ClientConfig>) -> std::io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&target, LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    let name = ServerName::try_from("www0.example.com").map_err(std::io::Error::other)?;
    let connection = ClientConnection::new(Arc::clone(config), name);
    let mut connection = connection.map_err(std::io::Error::other)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream)?;
    }
    Ok(())
}

//! Failed TLS handshakes while a certificate is replaced repeatedly.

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
/// The port of the TLS bind that the helper configures.
const PORT: u16 = 8443;
const LIMIT: Duration = Duration::from_secs(10);

/// Replaces a certificate `rounds` times.
pub(crate) fn measure(rounds: u32) -> Vec<Figure> {
    let result = failed(rounds);
    vec![result.unwrap_or_else(|reason| Figure::missing(NAME, "", &reason))]
}

fn failed(rounds: u32) -> Result<Figure, String> {
    let testbed = Site::new();
    let mut helper = testbed.helper()?;
    let target = Site::targets()
        .first()
        .ok_or("the testbed has no address")?
        .ip();
    let target = SocketAddr::from((target, PORT));
    let config = WebTrust::anybody().map_err(|error| error.to_string())?;
    let config = Arc::new(config.config());
    let stop = Arc::new(AtomicBool::new(false));
    let client_thread = {
        let stop = Arc::clone(&stop);
        testbed.clients
            .thread(move || shake(target, &config, &stop))
    };
    let response = helper.ask(&Ask::Certificates {
        certificates: 1,
        rounds,
    });
    stop.store(true, Ordering::Relaxed);
    let (succeeded, failures) = client_thread
        .join()
        .map_err(|_| "the client thread panicked".to_owned())?;
    match response {
        Answer::Replaced { times } if succeeded > 0 => {
            let note = format!("of {} during {} replacements", succeeded + failures, times.len());
            Ok(Figure::exactly(NAME, f64::from(failures), "", 0.0).beside(note))
        }
        Answer::Failed { message } => Err(message),
        other => Err(format!("{succeeded} handshakes, {other:?}")),
    }
}

/// Waits for the first successful handshake, then performs sequential handshakes until `stop` is set. Returns the
/// numbers of successes and failures.
fn shake(target: SocketAddr, config: &Arc<ClientConfig>, stop: &AtomicBool) -> (u32, u32) {
    wait_until("HAProxy listens", 3 * LIMIT, || {
        stop.load(Ordering::Relaxed) || handshake(target, config).is_ok()
    });
    let (mut succeeded, mut failures) = (0, 0);
    while !stop.load(Ordering::Relaxed) {
        match handshake(target, config) {
            Ok(()) => succeeded += 1,
            Err(error) => {
                eprintln!("a handshake failed: {error}");
                failures += 1;
            }
        }
    }
    (succeeded, failures)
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

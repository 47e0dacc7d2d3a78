//! A mock ACME CA that never issues a certificate. Each of its directories fails in a different way.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::namespace::Namespace;

const PORT: u16 = 14_001;
/// The `Retry-After` value of every error response.
pub const RETRY_AFTER_SECS: i64 = 7_200;
/// The problem detail of a rate-limited order.
pub const RATE_LIMIT_DETAIL: &str = "too many certificates for these names";
/// The URL that a user must visit to unpause the account.
pub const UNPAUSE_URL: &str = "https://portal.issuer.test/sfe/v1/unpause?jwt=a.b-c_d";
/// The name that identifies this CA in CAA records.
pub const CAA_IDENTITY: &str = "issuer.test";

/// The mock CA, which serves these directories for the lifetime of its namespace:
///
/// - `busy`: responds with 503 and `Retry-After`.
/// - `page`: responds with an HTML page, like a captive portal.
/// - `limited`, `staging`: accept accounts, but reject orders as rate limited.
/// - `paused`: rejects orders with a request to visit [`UNPAUSE_URL`].
#[derive(Debug)]
pub struct FailingAcmeCa {
    address: SocketAddr,
    ca_pem: String,
    request_paths: Arc<Mutex<Vec<String>>>,
}

impl FailingAcmeCa {
    pub fn start(namespace: &Namespace, address: Ipv4Addr) -> Self {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([address.to_string()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let der = PrivatePkcs8KeyDer::from(key.serialize_der());
        let config = ServerConfig::builder().with_no_client_auth();
        let config = config.with_single_cert(vec![certificate.der().clone()], der.into());
        let config = Arc::new(config.unwrap());
        let address = SocketAddr::from((address, PORT));
        let listener = namespace.run(|| TcpListener::bind(address)).unwrap();
        let request_paths = Arc::new(Mutex::default());
        let log = Arc::clone(&request_paths);
        namespace.spawn_thread(move || {
            for stream in listener.incoming().flatten() {
                let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
                // A client that disconnects is not an error.
                let _ = handle_request(StreamOwned::new(connection, stream), address, &log);
            }
        });
        Self {
            address,
            ca_pem: certificate.pem(),
            request_paths,
        }
    }

    pub fn directory_url(&self, scenario: &str) -> String {
        format!("https://{}/{scenario}/dir", self.address)
    }

    /// Returns the certificate that clients must trust to connect to the CA.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns the number of orders that the directory `scenario` has received.
    pub fn order_count(&self, scenario: &str) -> usize {
        let paths = self
            .request_paths
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let path = format!("/{scenario}/order");
        paths.iter().filter(|requested| **requested == path).count()
    }
}

fn handle_request(
    mut stream: StreamOwned<ServerConnection, TcpStream>,
    address: SocketAddr,
    log: &Mutex<Vec<String>>,
) -> std::io::Result<()> {
    stream
        .sock
        .set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut reader = BufReader::new(&mut stream);
    let (mut request_line, mut length) = (String::new(), 0);
    reader.read_line(&mut request_line)?;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if line.trim().is_empty() {
            break;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    std::io::copy(&mut reader.take(length), &mut std::io::sink())?;
    let path = request_line
        .split(' ')
        .nth(1)
        .unwrap_or_default()
        .to_owned();
    let (scenario, resource) = path
        .trim_start_matches('/')
        .split_once('/')
        .unwrap_or_default();
    let url = |resource: &str| format!("https://{address}/{scenario}/{resource}");
    let (status, content_type, body) = match (scenario, resource) {
        ("busy", _) => (
            "503 Service Unavailable",
            "text/html",
            "<h1>busy</h1>".to_owned(),
        ),
        ("page", _) => ("200 OK", "text/html", "<h1>log in first</h1>".to_owned()),
        (_, "dir") => {
            let directory = serde_json::json!({
                "newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("order"),
                "meta": {"caaIdentities": [CAA_IDENTITY]},
            });
            ("200 OK", "application/json", directory.to_string())
        }
        (_, "account") => ("201 Created", "application/json", "{}".to_owned()),
        (_, "order") => {
            let detail = match scenario {
                "paused" => {
                    format!("Orders for these names are paused. Please visit: {UNPAUSE_URL}")
                }
                _ => RATE_LIMIT_DETAIL.to_owned(),
            };
            let problem_type = "urn:ietf:params:acme:error:rateLimited";
            let problem = serde_json::json!({"type": problem_type, "detail": detail});
            (
                "429 Too Many Requests",
                "application/problem+json",
                problem.to_string(),
            )
        }
        _ => ("200 OK", "application/json", String::new()),
    };
    let retry_after = match status.starts_with(['4', '5']) {
        true => format!("Retry-After: {RETRY_AFTER_SECS}\r\n"),
        false => String::new(),
    };
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n{retry_after}Replay-Nonce: bm9uY2U\r\nLocation: {}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        url("accounts/1"),
        body.len()
    )?;
    log.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(path);
    stream.conn.send_close_notify();
    stream.flush()
}

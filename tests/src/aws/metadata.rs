//! A mock of the EC2 instance metadata service (IMDSv2).

use std::collections::BTreeMap;
use std::io::{self, BufReader};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use super::http::Message;

/// The metadata values, keyed by client address and path.
type MetadataValues = BTreeMap<(IpAddr, String), String>;

const TOKEN: &str = "test-session-token";

/// A metadata service that has separate values for each client address. A *category* is a path below
/// `/latest/meta-data/`. The service's threads run until the process exits.
#[derive(Debug, Clone)]
pub struct InstanceMetadata {
    values: Arc<Mutex<MetadataValues>>,
    endpoint: String,
}

impl InstanceMetadata {
    /// Binds a listener for [`Self::serve`] in the calling thread's network namespace.
    ///
    /// # Panics
    /// Panics if `address` is not local.
    pub fn bind(address: IpAddr) -> TcpListener {
        TcpListener::bind((address, 0)).expect("an ephemeral port should be free")
    }

    /// Starts serving on `listener`.
    ///
    /// # Panics
    /// Panics if the listener has no local address.
    pub fn serve(listener: TcpListener) -> Self {
        let address = listener
            .local_addr()
            .expect("listener should have a local address");
        let values = Arc::default();
        let service = Self {
            values: Arc::clone(&values),
            endpoint: format!("http://{address}"),
        };
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let values = Arc::clone(&values);
                std::thread::spawn(move || serve_connection(connection, &values));
            }
        });
        service
    }

    /// Returns the value for `AWS_EC2_METADATA_SERVICE_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        self.endpoint.clone()
    }

    /// Sets the value of `category`, such as `public-ipv4`, for the machine at `client`.
    pub fn set_value(&self, client: impl Into<IpAddr>, category: &str, value: &str) {
        let key = (client.into(), category.to_owned());
        lock_values(&self.values).insert(key, value.to_owned());
    }
}

fn lock_values(values: &Mutex<MetadataValues>) -> MutexGuard<'_, MetadataValues> {
    values.lock().expect("mutex should not be poisoned")
}

/// Serves one connection. A `PUT` returns a token, and a `GET` with that token returns a category's value. See the
/// Amazon EC2 User Guide, "Use the Instance Metadata Service to access instance metadata".
fn serve_connection(mut connection: TcpStream, values: &Mutex<MetadataValues>) -> io::Result<()> {
    let client = connection.peer_addr()?.ip();
    let mut requests = BufReader::new(connection.try_clone()?);
    while let Some(request) = Message::read(&mut requests)? {
        let mut parts = request.start_line.split(' ');
        let (method, path) = (parts.next(), parts.next().unwrap_or_default());
        let has_token = request.header("x-aws-ec2-metadata-token") == Some(TOKEN);
        let category = path.strip_prefix("/latest/meta-data/").unwrap_or_default();
        let value = lock_values(values)
            .get(&(client, category.to_owned()))
            .cloned();
        let response = match (method, value) {
            (Some("PUT"), _) if path == "/latest/api/token" => text_response(200, TOKEN),
            (Some("GET"), _) if !has_token => text_response(401, ""),
            (Some("GET"), Some(value)) => text_response(200, &value),
            _ => text_response(404, ""),
        };
        response.write(&mut connection)?;
    }
    Ok(())
}

fn text_response(status: u16, body: &str) -> Message {
    Message {
        start_line: format!("HTTP/1.1 {status} Mock"),
        headers: vec![
            "Content-Type: text/plain".to_owned(),
            "x-aws-ec2-metadata-token-ttl-seconds: 21600".to_owned(),
        ],
        body: body.as_bytes().to_vec(),
    }
}

//! The ports of the agent's optional listeners. If a port cannot be bound, the agent runs without that listener,
//! reports the error and retries.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::sleep;

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The current bind errors, by the port's key in `agent.toml`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ports(Arc<Mutex<BTreeMap<&'static str, String>>>);

/// A configured port that has not necessarily been bound yet.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    key: &'static str,
    address: SocketAddr,
    errors: Ports,
}

impl Ports {
    pub(crate) fn port(&self, key: &'static str, address: SocketAddr) -> Port {
        Port {
            key,
            address,
            errors: self.clone(),
        }
    }

    pub(crate) fn bind_errors(&self) -> Option<String> {
        let errors = self.0.lock();
        let messages: Vec<_> = errors.values().map(String::as_str).collect();
        (!messages.is_empty()).then(|| messages.join(", "))
    }
}

impl Port {
    /// Binds the port, retrying until it succeeds.
    pub(crate) async fn listen(&self) -> TcpListener {
        loop {
            match bind(self.address) {
                Ok(listener) => {
                    self.clear_error();
                    return listener;
                }
                Err(error) => {
                    let reason = match error.kind() {
                        io::ErrorKind::AddrInUse => "is already in use".to_owned(),
                        _ => format!("cannot be bound: {error}"),
                    };
                    let message = format!("{} {} {reason}", self.key, self.address);
                    self.errors.0.lock().insert(self.key, message);
                }
            }
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }

    /// Stops reporting the bind error. Called once the port is bound or no longer needed.
    pub(crate) fn clear_error(&self) {
        self.errors.0.lock().remove(self.key);
    }

    pub(crate) fn bind_error(&self) -> Option<String> {
        self.errors.0.lock().get(self.key).cloned()
    }
}

/// The listen backlog. The kernel caps it at `net.core.somaxconn`.
const BACKLOG: u32 = 4096;

/// Binds `address` with a larger backlog than the standard library's 128. The agent can reject a connection only after
/// accepting it. A flood would fill a small backlog, and the kernel would then drop connections from other nodes.
pub(crate) fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_is_retried_until_the_port_is_free() {
        let occupying_listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = occupying_listener.local_addr().unwrap();
        let ports = Ports::default();
        let port = ports.port("http.listen", address);
        let listening = tokio::spawn(async move { port.listen().await });
        while ports.bind_errors().is_none() {
            sleep(Duration::from_millis(5)).await;
        }
        let expected = format!("http.listen {address} is already in use");
        assert_eq!(ports.bind_errors(), Some(expected));
        drop(occupying_listener);
        assert_eq!(listening.await.unwrap().local_addr().unwrap(), address);
        assert_eq!(ports.bind_errors(), None);
    }
}

//! The ports on which an agent listens beside its own. One that another program holds costs the agent nothing else: it goes on without,
//! says so, and takes it when it is free.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::sleep;

/// Between two attempts to take one.
const RETRY: Duration = Duration::from_secs(1);

/// Those that cannot be had, by their keys in the agent's file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ports(Arc<Mutex<BTreeMap<&'static str, String>>>);

/// One that is to be taken.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    key: &'static str,
    address: SocketAddr,
    all: Ports,
}

impl Ports {
    /// The one that stands at `key` in the agent's file.
    pub(crate) fn port(&self, key: &'static str, address: SocketAddr) -> Port {
        Port {
            key,
            address,
            all: self.clone(),
        }
    }

    /// Those that cannot be had, and why; none where all can.
    pub(crate) fn missing(&self) -> Option<String> {
        let missing = self.0.lock();
        let words: Vec<_> = missing.values().map(String::as_str).collect();
        (!words.is_empty()).then(|| words.join(", "))
    }
}

impl Port {
    /// Takes it, as soon as it can be had.
    pub(crate) async fn listen(&self) -> TcpListener {
        loop {
            match bind(self.address) {
                Ok(listener) => {
                    self.give_up();
                    return listener;
                }
                Err(error) => {
                    let why = match error.kind() {
                        io::ErrorKind::AddrInUse => "is already in use".to_owned(),
                        _ => format!("cannot be bound: {error}"),
                    };
                    let words = format!("{} {} {why}", self.key, self.address);
                    self.all.0.lock().insert(self.key, words);
                }
            }
            sleep(RETRY).await;
        }
    }

    /// Misses it no more.
    pub(crate) fn give_up(&self) {
        self.all.0.lock().remove(self.key);
    }

    /// Why it cannot be had, if so.
    pub(crate) fn problem(&self) -> Option<String> {
        self.all.0.lock().get(self.key).cloned()
    }
}

/// How many connections may wait to be taken; the kernel's `net.core.somaxconn` bounds it as well.
const BACKLOG: u32 = 4096;

/// Takes `address`. Who is turned away is so after its connection is made: more may wait for that than the 128 of the
/// standard library, so that of a flood none takes the place of a node.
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
    async fn a_port_is_taken_when_it_is_free() {
        let other = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = other.local_addr().unwrap();
        let ports = Ports::default();
        let port = ports.port("http.listen", address);
        let taken = tokio::spawn(async move { port.listen().await });
        while ports.missing().is_none() {
            sleep(Duration::from_millis(5)).await;
        }
        let words = format!("http.listen {address} is already in use");
        assert_eq!(ports.missing(), Some(words));
        drop(other);
        assert_eq!(taken.await.unwrap().local_addr().unwrap(), address);
        assert_eq!(ports.missing(), None);
    }
}

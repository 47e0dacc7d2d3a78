//! Finds the runtime sockets of an HAProxy that hafleet did not configure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use hafleet_kit::LocalAddresses;
use hafleet_model::with_causes;

use super::RuntimeSocket;
use crate::text::{parse_socket_address, split};

/// The information needed, besides the configuration, to locate a process's runtime sockets.
pub(crate) struct SocketLocator<'a, F> {
    /// The master CLI socket (`-S`), if there is one.
    pub(crate) master: Option<&'a Path>,
    /// Whether HAProxy is in the same network namespace as this process.
    pub(crate) shares_network: bool,
    /// Translates a path in HAProxy's file system to one that this process can open.
    pub(crate) resolve_path: F,
}

impl<F: Fn(&Path) -> PathBuf> SocketLocator<'_, F> {
    /// Returns the `stats socket`s of the configuration `text` in order, followed by the master CLI.
    pub(crate) fn sockets(&self, text: &str) -> Vec<RuntimeSocket> {
        let configured = text
            .lines()
            .filter_map(|line| match split(line).as_slice() {
                [first, second, address, ..] if first == "stats" && second == "socket" => {
                    self.socket_at(address)
                }
                _ => None,
            });
        let master = self
            .master
            .map(|path| RuntimeSocket::via_master((self.resolve_path)(path)));
        configured.chain(master).collect()
    }

    fn socket_at(&self, address: &str) -> Option<RuntimeSocket> {
        let path = address.strip_prefix("unix@").unwrap_or(address);
        if path.starts_with('/') {
            return Some(RuntimeSocket::new((self.resolve_path)(Path::new(path))));
        }
        if !self.shares_network {
            return None;
        }
        let (address, port) = parse_socket_address(address)?;
        let address = match address.is_unspecified() {
            true => Ipv4Addr::LOCALHOST.into(),
            false => address,
        };
        is_local_address(address).then(|| RuntimeSocket::tcp(SocketAddr::new(address, port)))
    }
}

/// Returns whether `address` is currently assigned to this machine. An address that HAProxy has bound need not be
/// local: HAProxy can bind a VIP that another node holds. A connection to that VIP would reach the other node.
pub(crate) fn is_local_address(address: IpAddr) -> bool {
    address.is_loopback()
        || address.is_unspecified()
        || LocalAddresses::read().is_ok_and(|local| local.contains(address))
}

pub(crate) async fn first_responsive(sockets: Vec<RuntimeSocket>) -> Option<RuntimeSocket> {
    for socket in sockets {
        match socket.info().await {
            Ok(_) => return Some(socket),
            Err(error) => {
                tracing::debug!(path = %socket.path().display(), error = %with_causes(&error), "skipping an unresponsive runtime socket");
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_sockets_in_all_address_formats() {
        let text = "global\n stats socket /run/a.sock mode 660\n stats socket ipv4@127.0.0.1:9\n stats timeout 30s\n \
                    stats socket \"unix@/run/b.sock\"\n stats socket :10 level admin\n# stats socket /run/c.sock\n \
                    stats socket fd@3\n";
        let locator = |shares_network| SocketLocator {
            master: Some(Path::new("/run/master.sock")),
            shares_network,
            resolve_path: |path: &Path| {
                Path::new("/container").join(path.strip_prefix("/").unwrap())
            },
        };
        let paths = |shares_network| -> Vec<_> {
            let sockets = locator(shares_network).sockets(text).into_iter();
            sockets
                .map(|socket| socket.path().display().to_string())
                .collect()
        };
        let unix_sockets = [
            "/container/run/a.sock",
            "/container/run/b.sock",
            "/container/run/master.sock",
        ];
        assert_eq!(paths(false), unix_sockets);
        let all = [
            unix_sockets[0],
            "127.0.0.1:9",
            unix_sockets[1],
            "127.0.0.1:10",
            unix_sockets[2],
        ];
        assert_eq!(paths(true), all);
    }

    #[test]
    fn remote_address_is_not_local() {
        assert!(is_local_address("127.0.0.2".parse().unwrap()));
        // An address reserved for documentation (RFC 5737).
        assert!(!is_local_address("192.0.2.77".parse().unwrap()));
    }
}

//! The ways to ask an HAProxy that others have set up, as far as its configuration has any.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use hafleet_model::with_causes;

use super::RuntimeSocket;
use crate::text::{place, split};

/// What has to be known of the process besides its configuration.
pub(crate) struct Ways<'a, F> {
    /// The socket of its master (`-S`), if it has one.
    pub(crate) master: Option<&'a Path>,
    /// Whether it listens in the network that this process is in.
    pub(crate) is_near: bool,
    /// Where this process finds a file that it has.
    pub(crate) seen: F,
}

impl<F: Fn(&Path) -> PathBuf> Ways<'_, F> {
    /// The runtime sockets that the configuration `text` has HAProxy make (`stats socket`), in its order, and then its master's.
    pub(crate) fn of(&self, text: &str) -> Vec<RuntimeSocket> {
        let own = text
            .lines()
            .filter_map(|line| match split(line).as_slice() {
                [first, second, address, ..] if first == "stats" && second == "socket" => {
                    self.at(address)
                }
                _ => None,
            });
        let master = self
            .master
            .map(|path| RuntimeSocket::of_master((self.seen)(path)));
        own.chain(master).collect()
    }

    fn at(&self, address: &str) -> Option<RuntimeSocket> {
        let path = address.strip_prefix("unix@").unwrap_or(address);
        if path.starts_with('/') {
            return Some(RuntimeSocket::new((self.seen)(Path::new(path))));
        }
        let (address, port) = place(address).filter(|_| self.is_near)?;
        let address = match address.is_unspecified() {
            true => Ipv4Addr::LOCALHOST.into(),
            false => address,
        };
        is_own(address).then(|| RuntimeSocket::on_tcp(SocketAddr::new(address, port)))
    }
}

/// Whether `address` is this machine's now: HAProxy may listen on one that another load balancer has, which would answer for itself.
pub(crate) fn is_own(address: IpAddr) -> bool {
    let any = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Nothing is sent: the kernel chooses from where it would be, which to itself is the same address.
    let source = || {
        let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
        socket.connect((address, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    address.is_loopback() || address == any || source() == Some(address)
}

/// The first of `sockets` on which HAProxy answers.
pub(crate) async fn answering(sockets: Vec<RuntimeSocket>) -> Option<RuntimeSocket> {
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
    fn sockets_are_found_in_all_their_forms() {
        let text = "global\n stats socket /run/a.sock mode 660\n stats socket ipv4@127.0.0.1:9\n stats timeout 30s\n \
                    stats socket \"unix@/run/b.sock\"\n stats socket :10 level admin\n# stats socket /run/c.sock\n \
                    stats socket fd@3\n";
        let ways = |is_near| Ways {
            master: Some(Path::new("/run/master.sock")),
            is_near,
            seen: |path: &Path| Path::new("/there").join(path.strip_prefix("/").unwrap()),
        };
        let shown = |is_near| -> Vec<_> {
            let sockets = ways(is_near).of(text).into_iter();
            sockets
                .map(|socket| socket.path().display().to_string())
                .collect()
        };
        let files = [
            "/there/run/a.sock",
            "/there/run/b.sock",
            "/there/run/master.sock",
        ];
        assert_eq!(shown(false), files);
        let all = [files[0], "127.0.0.1:9", files[1], "127.0.0.1:10", files[2]];
        assert_eq!(shown(true), all);
    }

    #[test]
    fn an_address_of_another_machine_is_not_asked() {
        assert!(is_own("127.0.0.2".parse().unwrap()));
        // Of a network for examples (RFC 5737).
        assert!(!is_own("192.0.2.77".parse().unwrap()));
    }
}

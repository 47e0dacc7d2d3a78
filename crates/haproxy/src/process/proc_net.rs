//! What a process listens on, asked of the kernel: which sockets listen in this network namespace, and which of them are
//! in `/proc/PID/fd` (proc(5)).

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::sock_diag::{self, HeldSocket};
use super::{ProcessId, started_with};

/// A TCP socket in state LISTEN that a process holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListeningSocket {
    /// Where it listens.
    pub(crate) address: SocketAddr,
    /// The descriptor under which the process holds it; none where the system does not let us look at the process.
    descriptor: Option<u32>,
    inode: u64,
}

/// The TCP sockets on which `process` listens.
///
/// # Errors
/// When the system does not let us look, for instance at a process of another user.
pub(crate) fn listening(process: ProcessId) -> io::Result<Vec<ListeningSocket>> {
    let pid = process.pid;
    let inodes = listening_here();
    let mut sockets = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Some(descriptor) = entry?
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let Some(inode) = inode_of(pid, descriptor) else {
            continue;
        };
        if let Some(address) = inodes.get(&inode) {
            sockets.push(ListeningSocket {
                address: *address,
                descriptor: Some(descriptor),
                inode,
            });
        }
    }
    sockets.sort_unstable();
    Ok(sockets)
}

/// The TCP sockets on which `process` listens. Where the system does not let us look at it, those of this machine that listen
/// where it is `expected` to.
pub(crate) fn listening_or(
    process: ProcessId,
    expected: impl Fn(SocketAddr) -> bool,
) -> Vec<ListeningSocket> {
    listening(process).unwrap_or_else(|_| {
        let here = listening_here().into_iter();
        let expected = here.filter(|(_, address)| expected(*address));
        let sockets = expected.map(|(inode, address)| ListeningSocket {
            address,
            descriptor: None,
            inode,
        });
        sockets.collect()
    })
}

/// The first of `sockets` that does not listen any more.
pub(crate) fn first_closed(sockets: &[ListeningSocket]) -> Option<ListeningSocket> {
    let here = listening_here();
    let mut sockets = sockets.iter();
    sockets
        .find(|socket| !here.contains_key(&socket.inode))
        .copied()
}

/// Whether `process` still holds any of `sockets`.
pub(crate) fn still_open(process: ProcessId, sockets: &[ListeningSocket]) -> bool {
    let is_held = |socket: &ListeningSocket| {
        let descriptor = socket.descriptor?;
        (inode_of(process.pid, descriptor)? == socket.inode).then_some(())
    };
    sockets.iter().any(|socket| is_held(socket).is_some())
}

/// The ports that the kernel gives to connections from here (ip(7)).
const CHOSEN_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The established TCP connections that clients have to each of `processes`, in their order. Those to servers are left out: their port
/// is one that the kernel chose, and nobody listens there.
pub(crate) fn connections(processes: &[ProcessId]) -> Vec<u32> {
    if processes.is_empty() {
        return Vec::new();
    }
    let here = listening_here();
    let listening: HashSet<_> = here.values().map(SocketAddr::port).collect();
    let chosen = chosen_ports(&fs::read_to_string(CHOSEN_PORTS).unwrap_or_default());
    let is_of_client = |port: &u16| listening.contains(port) || !chosen.contains(port);
    let established = sock_diag::established().unwrap_or_default().into_iter();
    let established = established.filter(|(_, port)| is_of_client(port));
    let established: HashSet<_> = established.map(|(inode, _)| inode).collect();
    let counts = processes.iter().map(|process| {
        let held = inodes_of(process.pid).unwrap_or_default();
        let count = held.iter().filter(|inode| established.contains(*inode));
        u32::try_from(count.count()).unwrap_or(u32::MAX)
    });
    counts.collect()
}

/// Reads the first and the last of them; the kernel's own choice where there is nothing to read.
fn chosen_ports(range: &str) -> RangeInclusive<u16> {
    let mut ends = range.split_whitespace().map(str::parse);
    match (ends.next(), ends.next()) {
        (Some(Ok(first)), Some(Ok(last))) => first..=last,
        _ => 32_768..=60_999,
    }
}

/// Whether `process` holds `socket`; none where the system does not let us look.
pub(crate) fn holds(process: ProcessId, socket: HeldSocket) -> Option<bool> {
    inodes_of(process.pid).map(|held| held.contains(&socket.inode))
}

/// The longest round trip of connections to `port` of this machine, as the kernel estimates it; none when there are none,
/// or it does not tell.
pub(crate) fn round_trip(port: u16) -> Option<Duration> {
    sock_diag::round_trip(port).ok().flatten()
}

/// A listening TCP socket of a program that is not ours.
#[derive(Debug)]
pub(crate) struct Stranger {
    /// Where it listens.
    pub(crate) address: SocketAddr,
    inode: u64,
}

impl Stranger {
    /// The program, such as `nginx (process 812)`, if it can be told.
    pub(crate) fn name(&self) -> String {
        holder_of_any(&[self.inode]).unwrap_or_else(|| "another program".to_owned())
    }
}

/// The sockets of this machine that listen on TCP and that none of `ours` holds; none where we may not look at ours, since
/// nothing could be told apart then.
pub(crate) fn strangers(ours: &[ProcessId]) -> Vec<Stranger> {
    let held: Option<Vec<_>> = ours.iter().map(|process| inodes_of(process.pid)).collect();
    let Some(known) = held.map(|held| held.concat()) else {
        return Vec::new();
    };
    listening_here()
        .into_iter()
        .filter(|(inode, _)| !known.contains(inode))
        .map(|(inode, address)| Stranger { address, inode })
        .collect()
}

/// The program that listens on `port`, such as `nginx (process 812)`, if it can be told.
pub(crate) fn holder_of(port: u16) -> Option<String> {
    let inodes: Vec<_> = listening_here()
        .into_iter()
        .filter(|(_, address)| address.port() == port)
        .map(|(inode, _)| inode)
        .collect();
    holder_of_any(&inodes)
}

fn holder_of_any(inodes: &[u64]) -> Option<String> {
    let pids = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pid = pids.find(|pid| {
        let held = inodes_of(*pid).unwrap_or_default();
        held.iter().any(|inode| inodes.contains(inode))
    })?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let name = format!("{} (process {pid})", name.trim());
    let started = ProcessId::of(pid).and_then(started_with);
    Some(
        match started.as_ref().and_then(|(config, _)| config.parent()) {
            Some(dir) => format!(
                "{name}, started by the agent whose files are in {}",
                dir.display()
            ),
            None => name,
        },
    )
}

/// All sockets of our network namespace that listen on TCP, by inode.
fn listening_here() -> BTreeMap<u64, SocketAddr> {
    match sock_diag::listening() {
        Ok(sockets) => sockets.into_iter().collect(),
        Err(_) => listening_in_proc("self"),
    }
}

/// Where the process `pid` listens on TCP, in its own network namespace; nothing where we may not look.
pub(crate) fn listening_inside(pid: u32) -> Vec<SocketAddr> {
    let held = inodes_of(pid).unwrap_or_default();
    let there = listening_in_proc(&pid.to_string()).into_iter();
    let there = there.filter(|(inode, _)| held.contains(inode));
    there.map(|(_, address)| address).collect()
}

/// The sockets that listen in the network namespace of `process`, an id or `self`, by inode.
fn listening_in_proc(process: &str) -> BTreeMap<u64, SocketAddr> {
    ["tcp", "tcp6"]
        .into_iter()
        .filter_map(|table| fs::read_to_string(format!("/proc/{process}/net/{table}")).ok())
        .flat_map(|text| {
            let rows = text.lines().skip(1).filter_map(listening_row);
            rows.collect::<Vec<_>>()
        })
        .collect()
}

/// The sockets that a process holds; none when we may not look.
fn inodes_of(pid: u32) -> Option<Vec<u64>> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let inodes = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(|descriptor| inode_of(pid, descriptor));
    Some(inodes.collect())
}

fn inode_of(pid: u32, descriptor: u32) -> Option<u64> {
    let target = fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).ok()?;
    let name = target.to_str()?;
    name.strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

/// The inode and address of a row in state LISTEN (0A).
fn listening_row(line: &str) -> Option<(u64, SocketAddr)> {
    let mut fields = line.split_whitespace();
    let local = fields.nth(1)?;
    let state = fields.nth(1)?;
    if state != "0A" {
        return None;
    }
    let inode = fields.nth(5)?.parse().ok()?;
    let (address, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some((inode, SocketAddr::new(address_of(address)?, port)))
}

/// The kernel prints addresses as 32-bit words in the machine's byte order.
fn address_of(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| {
        let text = hex.get(at * 8..at * 8 + 8)?;
        u32::from_str_radix(text, 16).ok().map(u32::to_ne_bytes)
    };
    match hex.len() {
        8 => Some(Ipv4Addr::from(word(0)?).into()),
        32 => {
            let mut bytes = [0_u8; 16];
            for (index, chunk) in bytes.chunks_exact_mut(4).enumerate() {
                chunk.copy_from_slice(&word(index)?);
            }
            Some(Ipv6Addr::from(bytes).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn of_two_ends_the_one_of_the_client_is_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _to_a_server = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _from_a_client = listener.accept().unwrap();
        let me = ProcessId::of(std::process::id()).unwrap();
        assert_eq!(connections(&[me]), [1]);
        assert_eq!(chosen_ports("1024\t2000\n"), 1_024..=2_000);
        assert_eq!(chosen_ports(""), 32_768..=60_999);
    }

    #[test]
    fn own_listeners_are_seen_until_they_close() {
        let v4 = TcpListener::bind("127.0.0.1:0").unwrap();
        let v6 = TcpListener::bind("[::1]:0").unwrap();
        let me = ProcessId::of(std::process::id()).unwrap();
        let mine = |listener: &TcpListener| {
            let address = listener.local_addr().unwrap();
            let all = listening(me).unwrap();
            all.into_iter()
                .filter(|s| s.address == address)
                .collect::<Vec<_>>()
        };
        let sockets = [mine(&v4), mine(&v6)].concat();
        assert_eq!(sockets.len(), 2);
        let in_proc = listening_in_proc("self");
        for socket in &sockets {
            assert_eq!(
                in_proc.get(&socket.inode),
                Some(&socket.address),
                "netlink and /proc agree"
            );
        }
        let port = v4.local_addr().unwrap().port();
        assert!(
            holder_of(port)
                .unwrap()
                .contains(&std::process::id().to_string())
        );
        assert_eq!(first_closed(&sockets), None);
        drop(v4);
        assert!(still_open(me, &sockets));
        assert_eq!(first_closed(&sockets).unwrap().address.port(), port);
        drop(v6);
        assert!(!still_open(me, &sockets));
    }
}

//! Detects *foreign* routers: VRRP routers outside the fleet that use the virtual router ID (VRID) of one of its VIPs.
//!
//! Before version 2.3.3, keepalived ignores a foreign router's advertisements. Later versions yield to that router, so
//! that no node holds the VIP.
//!
//! `hafleet agent vrrp` detects such conflicts by reading the advertisements itself. keepalived's log is not suitable,
//! because it differs between versions and does not show when a conflict ends.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::keepalived::VirtualRouter;

const VRRP_PROTOCOL: NonZeroU32 = NonZeroU32::new(112).unwrap();
// The first byte of an advertisement: the VRRP version in the high four bits, and the packet type 1.
const V2_ADVERTISEMENT: u8 = 0x21;
const V3_ADVERTISEMENT: u8 = 0x31;

/// How long a conflict must last before it is reported. Short conflicts are normal: when the spec replaces a VIP, the
/// fleet's own nodes briefly advertise different addresses under the same VRID.
const MIN_CONFLICT_DURATION: Duration = Duration::from_secs(2);
/// Bounds the work that a flood of packets can cause.
const MAX_PACKETS_PER_POLL: usize = 1_000;

/// Listens for advertisements that conflict with one virtual router.
pub(super) struct IdConflictDetector {
    router: VirtualRouter,
    /// A raw socket. tokio has no raw socket type, but `UdpSocket` can read from a raw socket.
    socket: UdpSocket,
    conflict: Option<Conflict>,
}

struct Conflict {
    source: IpAddr,
    first_seen: Instant,
    last_seen: Instant,
    /// The interval at which the foreign router advertises.
    interval: Duration,
}

impl IdConflictDetector {
    /// Opens a detector for each of `routers`. Failures, such as a missing `CAP_NET_RAW`, are logged and skipped.
    pub(super) fn for_routers(routers: &[VirtualRouter]) -> Vec<Self> {
        let detectors = routers.iter().filter_map(|router| {
            let log = |error: &io::Error| {
                tracing::warn!(vip = %router.address, %error, "cannot listen for VRRP ID conflicts");
            };
            Self::open(router).inspect_err(log).ok()
        });
        detectors.collect()
    }

    /// Opens a raw socket on the interface of `router`. keepalived has already joined the VRRP multicast group, so
    /// Linux delivers that group's packets to this socket too.
    fn open(router: &VirtualRouter) -> io::Result<Self> {
        let family = match router.address {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let protocol = Some(Protocol::from_raw(VRRP_PROTOCOL));
        let socket = rustix::net::socket_with(family, SocketType::RAW, flags, protocol)?;
        let socket = UdpSocket::from_std(socket.into())?;
        socket.bind_device(Some(router.interface.as_bytes()))?;
        Ok(Self {
            router: router.clone(),
            socket,
            conflict: None,
        })
    }

    /// Reads pending advertisements, and returns the address of the foreign router, if any.
    fn poll(&mut self) -> Option<IpAddr> {
        let now = Instant::now();
        let mut packet = [0; 1_500];
        for _ in 0..MAX_PACKETS_PER_POLL {
            let Ok((length, source)) = self.socket.try_recv_from(&mut packet) else {
                break;
            };
            if let Some(interval) = conflicting_interval(&self.router, &packet[..length]) {
                self.conflict = Some(Conflict {
                    source: source.ip(),
                    first_seen: self
                        .conflict
                        .as_ref()
                        .map_or(now, |conflict| conflict.first_seen),
                    last_seen: now,
                    interval,
                });
            }
        }
        // As in VRRP, the foreign router counts as gone after three missed advertisements, plus a margin.
        self.conflict.take_if(|conflict| {
            now - conflict.last_seen > conflict.interval * 3 + MIN_CONFLICT_DURATION
        });
        let conflict = self.conflict.as_ref()?;
        (conflict.last_seen - conflict.first_seen >= MIN_CONFLICT_DURATION)
            .then_some(conflict.source)
    }
}

/// Polls `detectors`, and returns a map from each affected VIP to the address of the foreign router.
pub(super) fn poll_all(detectors: &mut [IdConflictDetector]) -> BTreeMap<IpAddr, IpAddr> {
    let conflicts = detectors
        .iter_mut()
        .filter_map(|detector| Some((detector.router.address, detector.poll()?)));
    conflicts.collect()
}

/// If `packet` conflicts with `router`, returns the sender's advertisement interval. A packet conflicts if it has the
/// same VRID, but a different VRRP version or different addresses (RFC 9568, section 5.2; RFC 3768, section 5.1).
fn conflicting_interval(router: &VirtualRouter, packet: &[u8]) -> Option<Duration> {
    let (message, vip) = match router.address {
        // A raw IPv4 socket also returns the IP header, so skip it. The low four bits of the header's first byte give
        // its length in 32-bit words.
        IpAddr::V4(vip) => (
            packet.get(usize::from(packet.first()? & 0x0f) * 4..)?,
            vip.octets().to_vec(),
        ),
        IpAddr::V6(vip) => (packet, vip.octets().to_vec()),
    };
    let (header, addresses) = message.split_first_chunk::<8>()?;
    let [
        version_and_type,
        id,
        _priority,
        _count,
        interval_high,
        interval_low,
        _,
        _,
    ] = *header;
    let centiseconds = match version_and_type {
        _ if id != router.id => return None,
        // The fleet uses version 3, so any version 2 router conflicts. Version 2 gives the interval in seconds.
        V2_ADVERTISEMENT => u16::from(interval_low) * 100,
        // Version 3 gives the interval in centiseconds, in 12 bits.
        V3_ADVERTISEMENT if addresses != vip => {
            u16::from_be_bytes([interval_high & 0x0f, interval_low])
        }
        _ => return None,
    };
    Some(Duration::from_millis(u64::from(centiseconds) * 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_routers_with_the_same_vrid_conflict() {
        let router = VirtualRouter {
            address: [192, 0, 2, 20].into(),
            id: 20,
            interface: "eth0".into(),
        };
        let interval_ms = |version_and_type: u8, id: u8, interval: u8, address: [u8; 4]| {
            let header = [version_and_type, id, 100, 1, 0, interval, 0, 0];
            // A 20-byte IPv4 header precedes the 8-byte VRRP header. A packet shorter than these 28 bytes is ignored.
            let packet = [&[0x45][..], &[0; 19], &header, &address].concat();
            for length in 0..28 {
                assert_eq!(conflicting_interval(&router, &packet[..length]), None);
            }
            conflicting_interval(&router, &packet).map(|interval| interval.as_millis())
        };
        // The fleet's own advertisement is not a conflict. Neither is an advertisement with another VRID.
        assert_eq!(interval_ms(0x31, 20, 30, [192, 0, 2, 20]), None);
        assert_eq!(interval_ms(0x31, 21, 30, [198, 51, 100, 20]), None);
        // The same VRID conflicts if the address or the VRRP version differs.
        assert_eq!(interval_ms(0x31, 20, 30, [198, 51, 100, 20]), Some(300));
        assert_eq!(interval_ms(0x21, 20, 255, [192, 0, 2, 20]), Some(255_000));
    }
}

//! An NFQUEUE that holds SYNs until the agent accepts them (`linux/netfilter/nfnetlink_queue.h`).
//!
//! The packets stay in the kernel. The agent reads their notifications only to keep the socket from filling up, and
//! accepts all packets with one batch verdict. If the agent exits, the kernel drops the held packets (clients
//! retransmit them after 1 s) and lets new ones pass.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// `NFNL_SUBSYS_QUEUE << 8`, the high byte of each message type.
const QUEUE: u16 = 3 << 8;
/// `NFQNL_MSG_CONFIG`.
const CONFIG: u16 = QUEUE | 2;
/// `NFQNL_MSG_VERDICT_BATCH`: a verdict for all packets up to a given ID.
const VERDICT_BATCH: u16 = QUEUE | 3;
/// `NLM_F_REQUEST`.
const REQUEST: u16 = 1;
/// `NLM_F_REQUEST | NLM_F_ACK`.
const REQUEST_WITH_ACK: u16 = 5;
/// `NLMSG_ERROR`, which also carries the acknowledgement.
const ERROR: u16 = 2;
/// The queue length. Further packets pass without being held.
const MAX_HELD_PACKETS: u32 = 65_536;
/// Space for the notifications of a full queue, in bytes. The kernel may grant less.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024 * 1024;
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);
/// How many consecutive queue numbers are tried if other programs have bound the first ones.
const MAX_BIND_ATTEMPTS: u16 = 16;

/// A bound NFQUEUE. Dropping it releases the held packets.
#[derive(Debug)]
pub(super) struct SynQueue {
    socket: OwnedFd,
    number: u16,
}

impl SynQueue {
    /// Binds the queue number `first`, or the next free one. Fails if the kernel lacks NFQUEUE or denies access.
    pub(super) fn open(first: u16) -> io::Result<Self> {
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for number in first..first.saturating_add(MAX_BIND_ATTEMPTS) {
            match bind(number) {
                Ok(socket) => return Ok(Self { socket, number }),
                Err(error) => last_error = error,
            }
            let in_use_codes = [
                rustix::io::Errno::BUSY.raw_os_error(),
                rustix::io::Errno::PERM.raw_os_error(),
            ];
            if !last_error
                .raw_os_error()
                .is_some_and(|code| in_use_codes.contains(&code))
            {
                break;
            }
        }
        Err(last_error)
    }

    /// Returns the queue number that firewall rules must target.
    pub(super) fn number(&self) -> u16 {
        self.number
    }

    /// Periodically discards packet notifications, and never completes. The receive buffer holds far more notifications
    /// than arrive in one interval. Cancel-safe.
    pub(super) async fn drain_forever(&self) {
        loop {
            tokio::time::sleep(DRAIN_INTERVAL).await;
            self.drain();
        }
    }

    /// Accepts all held packets.
    pub(super) fn release(&self) {
        self.drain();
        // `struct nfqnl_msg_verdict_hdr`: NF_ACCEPT, and a packet ID above any that this short-lived queue has
        // assigned.
        let verdict = [1_u32.to_be_bytes(), 0x7fff_ffff_u32.to_be_bytes()].concat();
        let message = encode_message(VERDICT_BATCH, REQUEST, self.number, &[(2, &verdict)]);
        if let Err(error) = rustix::net::send(&self.socket, &message, SendFlags::empty()) {
            tracing::warn!(%error, "failed to release held SYNs; clients will retransmit them");
        }
        self.drain();
    }

    fn drain(&self) {
        let mut buffer = [0_u8; 4096];
        // An overrun (ENOBUFS) is reported once and is harmless: the packets are still held.
        loop {
            match rustix::net::recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok(_) | Err(rustix::io::Errno::NOBUFS | rustix::io::Errno::INTR) => {}
                Err(_) => return,
            }
        }
    }
}

impl Drop for SynQueue {
    fn drop(&mut self) {
        self.release();
    }
}

fn bind(number: u16) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    )?;
    set_socket_timeout(&socket, Timeout::Recv, Some(Duration::from_secs(2)))?;
    let _ = set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES);
    // `struct nfqnl_msg_config_cmd`: NFQNL_CFG_CMD_BIND.
    configure(&socket, number, &[(1, &[1, 0, 0, 0])])?;
    // `struct nfqnl_msg_config_params`: NFQNL_COPY_META, without payload. Then the maximum queue length, and the mask
    // and flags for NFQA_CFG_F_FAIL_OPEN, which lets packets pass when the queue is full.
    let fail_open = 1_u32.to_be_bytes();
    let attributes: [(u16, &[u8]); 4] = [
        (2, &[0, 0, 0, 0, 1]),
        (3, &MAX_HELD_PACKETS.to_be_bytes()),
        (4, &fail_open),
        (5, &fail_open),
    ];
    configure(&socket, number, &attributes)?;
    Ok(socket)
}

/// Sends a configuration message and waits for the kernel's acknowledgement.
fn configure(socket: &OwnedFd, number: u16, attributes: &[(u16, &[u8])]) -> io::Result<()> {
    let message = encode_message(CONFIG, REQUEST_WITH_ACK, number, attributes);
    rustix::net::send(socket, &message, SendFlags::empty())?;
    let mut buffer = [0_u8; 4096];
    loop {
        let (_, length) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::empty())?;
        let response = buffer.get(..length).unwrap_or_default();
        // Skip packet notifications. Bytes 4..6 are the message type, and an acknowledgement has its code at 16..20.
        if response.get(4..6) != Some(&ERROR.to_ne_bytes()) {
            continue;
        }
        let code = response.get(16..20).and_then(|word| word.try_into().ok());
        return match code.map(i32::from_ne_bytes) {
            Some(0) => Ok(()),
            Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
            None => Err(io::ErrorKind::InvalidData.into()),
        };
    }
}

/// Encodes a `struct nlmsghdr`, a `struct nfgenmsg` for the queue `number`, and `attributes`.
fn encode_message(kind: u16, flags: u16, number: u16, attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0_u8; 20];
    bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
    bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
    bytes[18..20].copy_from_slice(&number.to_be_bytes());
    // Each attribute has a 4-byte header (length and type) and is padded to a multiple of 4 bytes.
    for (kind, value) in attributes {
        let length = u16::try_from(4 + value.len()).unwrap_or_default();
        bytes.extend(length.to_ne_bytes());
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(*value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    let length = u32::try_from(bytes.len()).unwrap_or_default();
    bytes[..4].copy_from_slice(&length.to_ne_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_fields_match_encoded_message() {
        let bytes = encode_message(CONFIG, REQUEST, 7, &[(2, &[0, 0, 0, 0, 1])]);
        // 20 bytes of headers, then an attribute of 4 + 5 bytes that is padded to 12.
        assert_eq!(bytes.len(), 32);
        assert_eq!(bytes[..4], 32_u32.to_ne_bytes());
        assert_eq!(bytes[20..22], 9_u16.to_ne_bytes());
    }
}

//! Holds SYN packets in a netfilter queue (NFQUEUE) during a reload, until the agent releases them. The netlink
//! protocol is defined in `linux/netfilter/nfnetlink_queue.h`.
//!
//! The packets stay in the kernel, which sends the agent a notification for each one. The agent discards these
//! notifications to keep its socket from filling up. It releases all packets with one *batch verdict*, a message that
//! accepts every packet up to a given ID.
//!
//! If the agent exits, the kernel drops the held packets and lets new packets pass. Clients retransmit a dropped SYN
//! after 1 s.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

// These constants have the names and values of the kernel's headers.
const NFNL_SUBSYS_QUEUE: u16 = 3;
const NFQNL_MSG_CONFIG: u16 = 2;
const NFQNL_MSG_VERDICT_BATCH: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
/// The message type of both errors and acknowledgements.
const NLMSG_ERROR: u16 = 2;
const NFQA_VERDICT_HDR: u16 = 2;
const NFQA_CFG_CMD: u16 = 1;
const NFQA_CFG_PARAMS: u16 = 2;
const NFQA_CFG_QUEUE_MAXLEN: u16 = 3;
const NFQA_CFG_MASK: u16 = 4;
const NFQA_CFG_FLAGS: u16 = 5;
/// Lets packets pass when the queue is full.
const NFQA_CFG_F_FAIL_OPEN: u32 = 1;
const NFQNL_CFG_CMD_BIND: u8 = 1;
const NFQNL_COPY_META: u8 = 1;
const NF_ACCEPT: u32 = 1;

/// The packet ID in the batch verdict. It covers all held packets, because a queue is closed long before its IDs get
/// this high.
const MAX_PACKET_ID: u32 = 0x7fff_ffff;
/// The capacity of the queue. If the queue is full, further packets pass without being held.
const MAX_HELD_PACKETS: u32 = 65_536;
/// The requested size of the receive buffer, which fits the notifications of a full queue. The kernel may grant less.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024 * 1024;
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);
/// How many consecutive queue numbers to try, because other programs may have bound some of them.
const MAX_BIND_ATTEMPTS: u16 = 16;

/// A bound NFQUEUE. Dropping it releases the held packets.
#[derive(Debug)]
pub(super) struct SynQueue {
    socket: OwnedFd,
    number: u16,
}

impl SynQueue {
    /// Binds the queue number `first_number`, or the next free one. Fails if the kernel lacks NFQUEUE or denies access.
    pub(super) fn open(first_number: u16) -> io::Result<Self> {
        let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
        for number in first_number..first_number.saturating_add(MAX_BIND_ATTEMPTS) {
            match bind(number) {
                Ok(socket) => return Ok(Self { socket, number }),
                Err(error) => last_error = error,
            }
            // `EBUSY` and `EPERM` can both mean that another program has bound this number. Other errors are final.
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

    /// Discards packet notifications every [`DRAIN_INTERVAL`], long before the receive buffer can fill. Cancel-safe.
    pub(super) async fn drain_forever(&self) {
        loop {
            tokio::time::sleep(DRAIN_INTERVAL).await;
            self.drain();
        }
    }

    pub(super) fn release(&self) {
        self.drain();
        // `struct nfqnl_msg_verdict_hdr`.
        let verdict = [NF_ACCEPT.to_be_bytes(), MAX_PACKET_ID.to_be_bytes()].concat();
        let message = encode_message(
            NFQNL_MSG_VERDICT_BATCH,
            NLM_F_REQUEST,
            self.number,
            &[(NFQA_VERDICT_HDR, &verdict)],
        );
        if let Err(error) = rustix::net::send(&self.socket, &message, SendFlags::empty()) {
            tracing::warn!(%error, "failed to release held SYNs; clients will retransmit them");
        }
        self.drain();
    }

    /// Discards the pending notifications. The packets remain held.
    fn drain(&self) {
        let mut buffer = [0_u8; 4096];
        // ENOBUFS means that notifications were lost. That is harmless, because the packets are still held.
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
    // Ignore failure. A smaller buffer can only lose notifications, which is harmless.
    let _ = set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES);
    // `struct nfqnl_msg_config_cmd`: the command, padding, and an unused protocol family.
    configure(
        &socket,
        number,
        &[(NFQA_CFG_CMD, &[NFQNL_CFG_CMD_BIND, 0, 0, 0])],
    )?;
    let fail_open = NFQA_CFG_F_FAIL_OPEN.to_be_bytes();
    let attributes: [(u16, &[u8]); 4] = [
        // `struct nfqnl_msg_config_params`: copy 0 bytes of payload, only metadata.
        (NFQA_CFG_PARAMS, &[0, 0, 0, 0, NFQNL_COPY_META]),
        (NFQA_CFG_QUEUE_MAXLEN, &MAX_HELD_PACKETS.to_be_bytes()),
        // The mask selects the flags to change, and the next attribute gives their values.
        (NFQA_CFG_MASK, &fail_open),
        (NFQA_CFG_FLAGS, &fail_open),
    ];
    configure(&socket, number, &attributes)?;
    Ok(socket)
}

/// Sends a configuration message and waits for the kernel's acknowledgement.
fn configure(socket: &OwnedFd, number: u16, attributes: &[(u16, &[u8])]) -> io::Result<()> {
    let message = encode_message(
        NFQNL_MSG_CONFIG,
        NLM_F_REQUEST | NLM_F_ACK,
        number,
        attributes,
    );
    rustix::net::send(socket, &message, SendFlags::empty())?;
    let mut buffer = [0_u8; 4096];
    loop {
        let (_, length) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::empty())?;
        let response = buffer.get(..length).unwrap_or_default();
        // Bytes 4..6 are the message type. An acknowledgement has the type `NLMSG_ERROR`. Skip other messages, which
        // are packet notifications.
        if response.get(4..6) != Some(&NLMSG_ERROR.to_ne_bytes()) {
            continue;
        }
        // The 16-byte header is followed by 0 for success, or by a negated `errno`.
        let code = response.get(16..20).and_then(|word| word.try_into().ok());
        return match code.map(i32::from_ne_bytes) {
            Some(0) => Ok(()),
            Some(code) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
            None => Err(io::ErrorKind::InvalidData.into()),
        };
    }
}

/// Encodes a 16-byte `nlmsghdr`, a 4-byte `nfgenmsg` for the queue `number`, and the (type, value) `attributes`.
fn encode_message(kind: u16, flags: u16, number: u16, attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0_u8; 20];
    let message_type = (NFNL_SUBSYS_QUEUE << 8) | kind;
    bytes[4..6].copy_from_slice(&message_type.to_ne_bytes());
    bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
    bytes[18..20].copy_from_slice(&number.to_be_bytes());
    // Each attribute has a 4-byte header (length and type) and is padded to a multiple of 4 bytes.
    for (attribute_type, value) in attributes {
        let length = u16::try_from(4 + value.len()).unwrap_or_default();
        bytes.extend(length.to_ne_bytes());
        bytes.extend(attribute_type.to_ne_bytes());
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
        let bytes = encode_message(
            NFQNL_MSG_CONFIG,
            NLM_F_REQUEST,
            7,
            &[(NFQA_CFG_PARAMS, &[0, 0, 0, 0, 1])],
        );
        // 20 bytes of headers, then an attribute of 4 + 5 bytes that is padded to 12.
        assert_eq!(bytes.len(), 32);
        assert_eq!(bytes[..4], 32_u32.to_ne_bytes());
        assert_eq!(bytes[20..22], 9_u16.to_ne_bytes());
    }
}

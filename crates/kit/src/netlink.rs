//! Sends requests to the kernel over netlink, and splits the responses into messages and attributes (netlink(7)).

use std::io;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};

/// `NLM_F_REQUEST`: requests a single object.
pub const FLAGS_SINGLE: u16 = 1;
/// `NLM_F_REQUEST | NLM_F_DUMP`: requests all matching objects.
pub const FLAGS_DUMP: u16 = 0x301;

/// The length of a `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The lowest message type that is not a control message.
const NLMSG_MIN_TYPE: u16 = 16;
/// The flag on each message of a multipart response.
const NLM_F_MULTI: u16 = 2;
/// The flag that marks a dump as inconsistent, because the objects changed meanwhile.
const NLM_F_DUMP_INTR: u16 = 0x10;
/// The kernel sends at most 32 KiB per datagram.
const MAX_DATAGRAM_LEN: usize = 32 * 1024;

/// Sends one request, and passes the body of each message in the response to `on_message`. That callback returns `None`
/// to report a malformed message. Without a `protocol`, the request goes to `NETLINK_ROUTE`.
///
/// # Errors
/// Fails if the kernel rejects the request, or with [`io::ErrorKind::Interrupted`] if a dump may be incomplete.
pub fn request(
    protocol: Option<Protocol>,
    message_type: u16,
    flags: u16,
    body: &[u8],
    mut on_message: impl FnMut(&[u8]) -> Option<()>,
) -> io::Result<()> {
    let length = u32::try_from(HEADER_LEN + body.len()).map_err(io::Error::other)?;
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(message_type.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.resize(HEADER_LEN, 0);
    message.extend(body);

    let (family, kind) = (AddressFamily::NETLINK, SocketType::RAW);
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, protocol)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(Duration::from_secs(2)))?;
    rustix::net::send(&socket, &message, SendFlags::empty())?;
    let mut buffer = vec![0_u8; MAX_DATAGRAM_LEN];
    loop {
        let (_, length) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        if read_messages(buffer.get(..length).unwrap_or_default(), &mut on_message)? {
            return Ok(());
        }
    }
}

/// Processes one datagram and returns whether the response is complete. Only a multipart response spans datagrams.
fn read_messages(
    mut bytes: &[u8],
    on_message: &mut impl FnMut(&[u8]) -> Option<()>,
) -> io::Result<bool> {
    let malformed = || io::Error::from(io::ErrorKind::InvalidData);
    while !bytes.is_empty() {
        let length = u32_at(bytes, 0).ok_or_else(malformed)?;
        let length = usize::try_from(length).map_err(|_| malformed())?;
        let body = bytes.get(HEADER_LEN..length).ok_or_else(malformed)?;
        let flags = u16_at(bytes, 6).ok_or_else(malformed)?;
        match u16_at(bytes, 4).ok_or_else(malformed)? {
            _ if flags & NLM_F_DUMP_INTR != 0 => return Err(io::ErrorKind::Interrupted.into()),
            NLMSG_DONE => return Ok(true),
            NLMSG_ERROR => {
                // The body starts with a negated errno.
                let code = i32::from_ne_bytes(u32_at(body, 0).unwrap_or_default().to_ne_bytes());
                return Err(io::Error::from_raw_os_error(code.saturating_neg()));
            }
            NLMSG_MIN_TYPE.. => on_message(body).ok_or_else(malformed)?,
            _ => {}
        }
        if flags & NLM_F_MULTI == 0 {
            return Ok(true);
        }
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

/// Returns the value of the first of `attributes` that has the type `kind`.
pub fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    // Each attribute has a 16-bit length, a 16-bit type and a value that is padded to 4 bytes.
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if u16_at(attributes, 2)? == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Reads an integer in the machine's byte order.
pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: u32, flags: u16) -> Vec<u8> {
        let header = [NLMSG_MIN_TYPE, flags].map(u16::to_ne_bytes).concat();
        [&length.to_ne_bytes()[..], &header, &[0; 12]].concat()
    }

    #[test]
    fn only_a_message_with_its_true_length_is_accepted() {
        for length in 0..40 {
            let bytes = message(length, NLM_F_MULTI);
            for received in 1..=bytes.len() {
                let result = read_messages(&bytes[..received], &mut |_| Some(()));
                let is_valid = (16..=20).contains(&length)
                    && (length as usize..=(length as usize).next_multiple_of(4))
                        .contains(&received);
                assert_eq!(result.is_ok(), is_valid, "{length} {received}");
            }
        }
    }

    #[test]
    fn inconsistent_dump_is_an_error() {
        let bytes = message(20, NLM_F_MULTI | NLM_F_DUMP_INTR);
        let error = read_messages(&bytes, &mut |_| Some(())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Interrupted);
    }
}

//! Captures the packets in a test's namespace, to check what is visible on the network.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType};

use crate::namespace::Namespace;

/// `ETH_P_ALL` in network byte order (packet(7)).
const EVERYTHING: u32 = 0x0003_u16.to_be() as u32;
/// A size that exceeds the largest segment that the kernel coalesces on a virtual link.
const LONGEST: usize = 1 << 17;

/// A packet capture, which keeps all packets in memory and stops on drop.
#[derive(Debug)]
pub struct Wire {
    heard: Arc<Mutex<Vec<Vec<u8>>>>,
    is_over: Arc<AtomicBool>,
    listener: Option<JoinHandle<()>>,
}

impl Wire {
    /// Starts capturing on all interfaces of `namespace`.
    pub fn tap(namespace: &Namespace) -> Self {
        let socket = namespace.run(|| {
            let protocol = Protocol::from_raw(EVERYTHING.try_into().expect("protocol number should be non-zero"));
            let flags = SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                flags,
                Some(protocol),
            );
            let socket = socket.expect("root should be able to open a packet socket");
            let timeout = Some(Duration::from_millis(100));
            set_socket_timeout(&socket, Timeout::Recv, timeout).expect("socket timeout should be settable");
            socket
        });
        let (captured, stop_flag) = (Arc::default(), Arc::new(AtomicBool::new(false)));
        let (packets, stop): (Arc<Mutex<Vec<Vec<u8>>>>, _) =
            (Arc::clone(&captured), Arc::clone(&stop_flag));
        let thread = std::thread::spawn(move || {
            let mut buffer = vec![0; LONGEST];
            while !stop.load(Ordering::Relaxed) {
                if let Ok((length, _)) =
                    rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())
                {
                    let mut packets = packets.lock().unwrap_or_else(PoisonError::into_inner);
                    packets.push(buffer[..length].to_vec());
                }
            }
        });
        Self {
            heard: captured,
            is_over: stop_flag,
            listener: Some(thread),
        }
    }

    /// Returns whether any packet captured so far contains `needle`.
    pub fn has(&self, needle: &str) -> bool {
        let packets = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        let contains_needle = |packet: &Vec<u8>| {
            let mut windows = packet.windows(needle.len());
            windows.any(|window| window == needle.as_bytes())
        };
        packets.iter().any(contains_needle)
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.listener.take() {
            let _ = thread.join();
        }
    }
}

//! Captures the packets in a test's namespace, to check what is visible on the network.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType};

use crate::namespace::Namespace;

/// `ETH_P_ALL` in network byte order (packet(7)).
const ALL_PROTOCOLS: u32 = 0x0003_u16.to_be() as u32;
/// The receive buffer's size. It is far above the MTU, because the kernel coalesces segments on a virtual link.
const MAX_PACKET_LEN: usize = 1 << 17;

/// A packet capture, which keeps all packets in memory and stops on drop.
#[derive(Debug)]
pub struct PacketCapture {
    packets: Arc<Mutex<Vec<Vec<u8>>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl PacketCapture {
    pub fn start(namespace: &Namespace) -> Self {
        let socket = namespace.run(|| {
            let protocol = Protocol::from_raw(
                ALL_PROTOCOLS
                    .try_into()
                    .expect("protocol number should be non-zero"),
            );
            let flags = SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                flags,
                Some(protocol),
            );
            let socket = socket.expect("root should be able to open a packet socket");
            let timeout = Some(Duration::from_millis(100));
            set_socket_timeout(&socket, Timeout::Recv, timeout)
                .expect("socket timeout should be settable");
            socket
        });
        let packets = Arc::new(Mutex::new(Vec::<Vec<u8>>::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let (sink, stop_flag) = (Arc::clone(&packets), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut buffer = vec![0; MAX_PACKET_LEN];
            while !stop_flag.load(Ordering::Relaxed) {
                if let Ok((length, _)) =
                    rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())
                {
                    let mut packets = sink.lock().unwrap_or_else(PoisonError::into_inner);
                    packets.push(buffer[..length].to_vec());
                }
            }
        });
        Self {
            packets,
            stop,
            thread: Some(thread),
        }
    }

    /// Returns whether any packet captured so far contains `needle`.
    pub fn contains(&self, needle: &str) -> bool {
        let packets = self.packets.lock().unwrap_or_else(PoisonError::into_inner);
        let contains_needle = |packet: &Vec<u8>| {
            let mut windows = packet.windows(needle.len());
            windows.any(|window| window == needle.as_bytes())
        };
        packets.iter().any(contains_needle)
    }
}

impl Drop for PacketCapture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

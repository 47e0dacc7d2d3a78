//! A link between two namespaces that adds latency, jitter and packet loss.
//!
//! Each end has a TUN device. This process reads packets from one device, queues them for the delay, and writes them to
//! the other device in their original order. The tests do not use `netem`, because some kernels lack it.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::namespace::{Namespace, ip};

const DEVICE_PREFIX: &str = "delay";
/// The number of unread packets that a device can queue.
const TX_QUEUE_LEN: &str = "10000";
/// How often an idle forwarding thread checks whether it should stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const MTU: u16 = 1500;

#[derive(Debug, Clone, Copy)]
pub struct LinkConditions {
    /// The minimum one-way delay, in each direction.
    pub delay: Duration,
    /// The maximum random addition to `delay`.
    pub jitter: Duration,
    pub loss_percent: u8,
}

impl From<Duration> for LinkConditions {
    fn from(delay: Duration) -> Self {
        Self {
            delay,
            jitter: Duration::ZERO,
            loss_percent: 0,
        }
    }
}

/// An emulated link, which is removed on drop.
#[derive(Debug)]
pub struct DelayedLink {
    stop: Arc<AtomicBool>,
    forwarders: Vec<JoinHandle<()>>,
}

impl DelayedLink {
    /// Routes the traffic between two addresses through a new link. Established connections survive.
    pub fn between(
        (first_namespace, first_address): (&Namespace, Ipv4Addr),
        (second_namespace, second_address): (&Namespace, Ipv4Addr),
        conditions: impl Into<LinkConditions>,
    ) -> Self {
        let name = next_device_name();
        let devices =
            [first_namespace, second_namespace].map(|namespace| create_device(namespace, &name));
        for (namespace, source, destination) in [
            (first_namespace, first_address, second_address),
            (second_namespace, second_address, first_address),
        ] {
            let (destination, source) = (format!("{destination}/32"), source.to_string());
            let route = ["route", "add", &destination, "dev", &name, "src", &source];
            ip(&[&["-n", namespace.name()][..], &route].concat());
        }
        Self::start_forwarding(devices, conditions.into())
    }

    fn start_forwarding([first, second]: [Arc<SyncDevice>; 2], conditions: LinkConditions) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let forwarders = [(&first, &second), (&second, &first)].map(|(from, to)| {
            let (from, to, stop) = (Arc::clone(from), Arc::clone(to), Arc::clone(&stop));
            thread::spawn(move || forward_packets(&from, &to, conditions, &stop))
        });
        Self {
            stop,
            forwarders: forwarders.into(),
        }
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for forwarder in self.forwarders.drain(..) {
            let _ = forwarder.join();
        }
    }
}

fn next_device_name() -> String {
    static NEXT_LINK_NUMBER: AtomicU32 = AtomicU32::new(0);
    format!(
        "{DEVICE_PREFIX}{}",
        NEXT_LINK_NUMBER.fetch_add(1, Ordering::Relaxed)
    )
}

fn create_device(namespace: &Namespace, device_name: &str) -> Arc<SyncDevice> {
    let device = namespace.run(|| DeviceBuilder::new().name(device_name).mtu(MTU).build_sync());
    let device = device.unwrap_or_else(|error| panic!("cannot create a TUN device: {error}"));
    device
        .set_nonblocking(true)
        .expect("device should support non-blocking mode");
    let namespace_name = namespace.name();
    ip(&[
        "-n",
        namespace_name,
        "link",
        "set",
        device_name,
        "txqueuelen",
        TX_QUEUE_LEN,
        "up",
    ]);
    Arc::new(device)
}

fn forward_packets(
    from: &SyncDevice,
    to: &SyncDevice,
    conditions: LinkConditions,
    stop: &AtomicBool,
) {
    let mut in_flight: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut buffer = [0; MTU as usize];
    let mut rng = rand::rng();
    while !stop.load(Ordering::Relaxed) {
        let due = in_flight.front().map(|(due, _)| *due);
        wait_readable(from, due);
        loop {
            match from.recv(&mut buffer) {
                // The packet is lost.
                Ok(_) if rng.random_range(0..100) < conditions.loss_percent => {}
                Ok(length) => {
                    let due =
                        Instant::now() + conditions.delay + conditions.jitter.mul_f64(rng.random());
                    // Jitter must not reorder packets.
                    let due = in_flight.back().map_or(due, |(last, _)| due.max(*last));
                    in_flight.push_back((due, buffer[..length].to_vec()));
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // No more packets are queued.
                Err(_) => break,
            }
        }
        let now = Instant::now();
        while let Some((_, packet)) = in_flight.pop_front_if(|(due, _)| *due <= now) {
            // The other end may be shutting down, and delivery is best effort.
            let _ = to.send(&packet);
        }
    }
}

/// Waits until the device is readable or the next packet is `due`.
fn wait_readable(device: &SyncDevice, due: Option<Instant>) {
    let timeout = due.map_or(STOP_CHECK_INTERVAL, |due| {
        due.saturating_duration_since(Instant::now())
            .min(STOP_CHECK_INTERVAL)
    });
    let timeout = Timespec::try_from(timeout).expect("timeout should fit in a timespec");
    let mut poll_fds = [PollFd::from_borrowed_fd(device.as_fd(), PollFlags::IN)];
    // A signal may interrupt the wait, which is harmless.
    let _ = poll(&mut poll_fds, Some(&timeout));
}

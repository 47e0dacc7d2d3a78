//! Measures the instructions that latency sampling adds to each request in HAProxy, including the reading of its ring.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;

use hafleet_haproxy::render::{LATENCY_LEASE_KEY, LATENCY_MAP, LATENCY_RING, is_latency_line};
use hafleet_tests::Fleet;

use crate::instructions::{instructions_for_config, profiled_config, start_server};
use crate::measurement::Measurement;
use crate::traffic::cost::SPEC;

/// The agent samples one request in this many for a backend with 5,000 requests per second.
const BUSY_ONE_IN: u32 = 128;

pub(super) fn measure() -> Vec<Measurement> {
    let fleet = Fleet::builder().nodes(1).start();
    let _server = start_server(&fleet);
    fleet.apply_and_wait(1, SPEC);
    let config = profiled_config(&fleet);
    let other_lines = config.lines().filter(|line| !is_latency_line(line));
    let baseline = instructions(&fleet, &Vec::from_iter(other_lines).join("\n"), 1);
    let added = |one_in: u32| {
        let total = instructions(&fleet, &config, one_in);
        let note = format!("{total:.0} against {baseline:.0}");
        ((total / baseline - 1.0) * 100.0, note)
    };
    let ((sampled, sampled_note), (unsampled, unsampled_note)) = (added(BUSY_ONE_IN), added(1));
    let name = "instructions per request added by latency sampling";
    vec![
        Measurement::must_be_below(&format!("{name}, at 5,000 requests/s"), sampled, "%", 5.0)
            .with_note(sampled_note),
        Measurement::without_limit(&format!("{name}, of every request"), unsampled, "%")
            .with_note(unsampled_note),
    ]
}

/// Profiles `config` with a lease that never expires, and a reader in place of the agent.
fn instructions(fleet: &Fleet, config: &str, one_in: u32) -> f64 {
    let entries = format!("{LATENCY_LEASE_KEY} {}\napp {}\n", i64::MAX, one_in - 1);
    let map = fleet.scratch().file(LATENCY_MAP, &entries);
    let config = config.replace(
        &format!("${{HAFLEET_MAPS}}/{LATENCY_MAP}"),
        &map.to_string_lossy(),
    );
    let socket = fleet.scratch().new_path("sock");
    let config = format!(
        "{config}\nglobal\n stats socket {} level admin\n",
        socket.display()
    );
    instructions_for_config(fleet, &config, || RingReader::attach(&socket))
}

/// Discards the ring's lines until it is dropped.
struct RingReader(UnixStream);

impl RingReader {
    fn attach(socket: &Path) -> Self {
        let mut stream = UnixStream::connect(socket).expect("HAProxy has a runtime socket");
        let command = format!("set timeout cli 1d;show events {LATENCY_RING} -w\n");
        stream
            .write_all(command.as_bytes())
            .expect("HAProxy reads the command");
        stream
            .read_exact(&mut [0])
            .expect("HAProxy confirms the timeout");
        let mut reader = stream.try_clone().expect("a descriptor is available");
        thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
        Self(stream)
    }
}

impl Drop for RingReader {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

//! A Knot DNS server that accepts dynamic updates (RFC 2136).
//!
//! This file depends only on `std` and `tempfile`, so that tests of other crates can include it with `#[path]`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of ports to try, because another process may bind the chosen port before `knotd` does.
const MAX_START_ATTEMPTS: u32 = 5;

/// The secret of both TSIG keys. The key `fleet` may transfer and update the zone, and `updater` may only update it.
pub const TSIG_SECRET: &str = "mVnYzIhpLrZVJd1Hk3v1hG8SyDkHhXlCwq3bFMVhd5k=";

/// The zones that the server serves. Methods without a `zone` parameter use the first.
pub const ZONES: [&str; 2] = ["example.com", "example.test"];

/// A running `knotd` that serves the [`ZONES`]. It is killed on drop.
#[derive(Debug)]
pub struct Knot {
    child: Child,
    address: SocketAddr,
    /// The directory with the configuration and zone data. It is an `Arc` so that it survives a failed start attempt,
    /// which drops its `Knot`.
    directory: Arc<TempDir>,
    options: StartOptions,
}

#[derive(Debug, Clone)]
struct StartOptions {
    cleanup: Cleanup,
    /// The port to listen on, or `None` for any free port.
    port: Option<u16>,
    environment: BTreeMap<String, String>,
}

/// The mechanism that stops `knotd` if the test is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cleanup {
    /// The process is killed when the thread that started it exits.
    WithThread,
    /// The process is killed when its namespace is removed.
    WithNamespace,
}

impl Knot {
    /// Starts a server on a free loopback port. It is killed when the calling thread exits.
    ///
    /// # Panics
    /// Panics if Knot is not installed or fails to start.
    pub fn start() -> Self {
        let options = StartOptions {
            cleanup: Cleanup::WithThread,
            port: None,
            environment: BTreeMap::new(),
        };
        Self::start_with(Ipv4Addr::LOCALHOST, &options)
    }

    /// Starts a server on a free port of `address`. Must be called in a network namespace. Removing the namespace kills
    /// the server.
    ///
    /// TSIG requires the agent's and the server's clocks to match. If the agent runs with a fake clock, pass the
    /// environment variables that configure that clock in `environment`.
    ///
    /// # Panics
    /// Panics if Knot is not installed or fails to start.
    pub fn start_at(address: Ipv4Addr, environment: BTreeMap<String, String>) -> Self {
        let options = StartOptions {
            cleanup: Cleanup::WithNamespace,
            port: None,
            environment,
        };
        Self::start_with(address, &options)
    }

    /// Like [`Self::start_at`], but listens on port 53, where system resolvers can reach it.
    ///
    /// # Panics
    /// Panics if Knot is not installed or fails to start.
    pub fn start_on_port_53(address: Ipv4Addr) -> Self {
        let options = StartOptions {
            cleanup: Cleanup::WithNamespace,
            port: Some(53),
            environment: BTreeMap::new(),
        };
        Self::start_with(address, &options)
    }

    fn start_with(ip: Ipv4Addr, options: &StartOptions) -> Self {
        let directory = Arc::new(tempfile::tempdir().unwrap());
        write_zone_files(directory.path(), ip);
        for _ in 0..MAX_START_ATTEMPTS {
            let address = options
                .port
                .map_or_else(|| free_address(ip), |port| (ip, port).into());
            write_config(directory.path(), address);
            let child = spawn_knotd(directory.path(), options);
            let mut knot = Self {
                child,
                address,
                directory: directory.clone(),
                options: options.clone(),
            };
            if knot.wait_listening() {
                return knot;
            }
        }
        panic!("knotd could not bind a free port");
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the sorted A records of `name`, a fully qualified name with a trailing dot.
    pub fn addresses(&self, name: &str) -> Vec<String> {
        let output = self.knotc(&["zone-read", ZONES[0], name, "A"]);
        // Each line looks like `[example.com.] www.example.com. 5 A 192.0.2.1`.
        let lines = output.lines().filter(|line| line.contains(" A "));
        let mut addresses: Vec<_> = lines
            .filter_map(|line| line.split_whitespace().last().map(str::to_owned))
            .collect();
        addresses.sort();
        addresses
    }

    /// Returns all TXT records of all zones, one line each.
    pub fn txt_records(&self) -> Vec<String> {
        let output = ZONES.map(|zone| self.knotc(&["zone-read", zone])).concat();
        let lines = output.lines().filter(|line| line.contains(" TXT "));
        lines.map(str::to_owned).collect()
    }

    /// Sets the DNS records of `owner`, a name relative to the zone. Replaces only the types that occur in `records`.
    ///
    /// Each entry of `records` is a type and a value, such as `A 192.0.2.1`. An entry with only a type, such as `A`,
    /// deletes the records of that type.
    pub fn set_records(&self, owner: &str, records: &[&str]) {
        self.set_records_in(ZONES[0], owner, records);
    }

    pub fn set_records_in(&self, zone: &str, owner: &str, records: &[&str]) {
        let types: BTreeSet<_> = records
            .iter()
            .filter_map(|record| record.split(' ').next())
            .collect();
        self.knotc(&["zone-begin", zone]);
        for record_type in types {
            // The record set may not exist, in which case this fails harmlessly.
            self.knotc(&["zone-unset", zone, owner, record_type]);
        }
        for record in records {
            let (record_type, data) = record.split_once(' ').unwrap_or((record, ""));
            if !data.is_empty() {
                let ttl_secs = "1";
                self.knotc(&["zone-set", zone, owner, ttl_secs, record_type, data]);
            }
        }
        self.knotc(&["zone-commit", zone]);
    }

    /// Runs Knot's control utility and returns its standard output. Ignores the exit status.
    fn knotc(&self, arguments: &[&str]) -> String {
        let config = self.directory.path().join("knot.conf");
        let mut command = Command::new("knotc");
        let output = command
            .arg("-c")
            .arg(config)
            .args(arguments)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Kills the server but keeps its data.
    pub fn stop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Restarts the server with the same address and data.
    pub fn restart(&mut self) {
        self.child = spawn_knotd(self.directory.path(), &self.options);
        assert!(self.wait_listening(), "knotd failed to restart");
    }

    /// Waits until the server accepts connections and has loaded its zones. Returns `false` if it exits instead.
    fn wait_listening(&mut self) -> bool {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if self.child.try_wait().unwrap().is_some() {
                return false;
            }
            let timeout = Duration::from_millis(50);
            let is_loaded = |zone: &&str| {
                self.knotc(&["zone-read", zone, "@", "SOA"])
                    .contains(" SOA ")
            };
            if TcpStream::connect_timeout(&self.address, timeout).is_ok()
                && ZONES.iter().all(is_loaded)
            {
                return true;
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "the poll interval of a loop that has a deadline"
            )]
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("knotd is not listening after {START_TIMEOUT:?}");
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        self.stop();
    }
}

fn free_address(ip: Ipv4Addr) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    listener.local_addr().unwrap()
}

fn spawn_knotd(directory: &Path, options: &StartOptions) -> Child {
    let config = directory.join("knot.conf");
    let program = ["/usr/sbin/knotd", "/usr/bin/knotd"].map(PathBuf::from);
    let program = program.into_iter().find(|program| program.is_file());
    let program = program.expect("knotd should be installed; run `make test-deps`");
    let mut command = match options.cleanup {
        Cleanup::WithNamespace => Command::new(program),
        Cleanup::WithThread => {
            let mut setpriv = Command::new("setpriv");
            setpriv.args(["--pdeathsig", "KILL"]).arg(program);
            setpriv
        }
    };
    command
        .arg("-c")
        .arg(config)
        .envs(&options.environment)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Writes the initial records of each zone. `ip` is the address of the name server.
fn write_zone_files(directory: &Path, ip: Ipv4Addr) {
    for zone in ZONES {
        // Resolvers may cache the absence of a record for this many seconds.
        let negative_ttl = if zone == ZONES[0] { 60 } else { 3_600 };
        let records = format!(
            "{zone}. {negative_ttl} SOA ns.{zone}. root.{zone}. 1 60 60 60 {negative_ttl}\n\
             {zone}. 60 NS ns.{zone}.\nns.{zone}. 60 A {ip}\n\
             mail.{zone}. 60 MX 10 ns.{zone}.\n"
        );
        std::fs::write(directory.join(format!("{zone}.zone")), records).unwrap();
    }
}

fn write_config(directory: &Path, address: SocketAddr) {
    let (ip, port) = (address.ip(), address.port());
    let path = directory.display();
    let config = format!(
        "server:\n  rundir: {path}\n  listen: {ip}@{port}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {path}\n\
         key:\n  - id: fleet\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         \x20 - id: updater\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
         acl:\n  - id: fleet\n    key: fleet\n    action: [transfer, update]\n\
         \x20 - id: updater\n    key: updater\n    action: [update]\n\
         template:\n  - id: default\n    storage: {path}\n    zonefile-sync: -1\n    journal-content: all\n\
         \x20   acl: [fleet, updater]\n    zonefile-load: difference\n\
         zone:\n{}",
        ZONES.map(|zone| format!("  - domain: {zone}\n")).concat()
    );
    std::fs::write(directory.join("knot.conf"), config).unwrap();
}

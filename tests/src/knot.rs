//! A name server of a test's own, that takes dynamic updates.
//!
//! Nothing but the standard library and `tempfile` is used, so that tests of other packages can have this file by `#[path]`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// How long it may take to start.
const LIMIT: Duration = Duration::from_secs(30);

/// How often another port is tried when somebody else was quicker to take it.
const TRIES: u32 = 5;

/// The secret of the keys: `fleet` may transfer and update, `updater` update alone.
pub const SECRET: &str = "mVnYzIhpLrZVJd1Hk3v1hG8SyDkHhXlCwq3bFMVhd5k=";

/// knot with the zone `example.com`. It goes when it is dropped.
#[derive(Debug)]
pub struct Knot {
    child: Child,
    address: SocketAddr,
    directory: Arc<TempDir>,
    start: Start,
}

/// How it is started.
#[derive(Debug, Clone)]
struct Start {
    end: End,
    /// Where it listens; where it is free if absent.
    port: Option<u16>,
    environment: BTreeMap<String, String>,
}

/// What ends it when a test is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The end of the thread that started it.
    Thread,
    /// The end of the namespace that it is in.
    Namespace,
}

impl Knot {
    /// One on a port of the loopback that is free. It goes with the thread that asks for it.
    ///
    /// # Panics
    /// When there is no knot, or it does not start.
    pub fn start() -> Self {
        let start = Start {
            end: End::Thread,
            port: None,
            environment: BTreeMap::new(),
        };
        Self::start_as(Ipv4Addr::LOCALHOST, &start)
    }

    /// One at `address` of a namespace, for who asks from inside of it. It goes with the namespace. Who signs has to have its clock,
    /// which `environment` may set.
    ///
    /// # Panics
    /// As [`Knot::start`].
    pub fn start_at(address: Ipv4Addr, environment: BTreeMap<String, String>) -> Self {
        let start = Start {
            end: End::Namespace,
            port: None,
            environment,
        };
        Self::start_as(address, &start)
    }

    /// The same at the port where machines ask for names.
    ///
    /// # Panics
    /// As [`Knot::start`].
    pub fn start_for_machines(address: Ipv4Addr) -> Self {
        let start = Start {
            end: End::Namespace,
            port: Some(53),
            environment: BTreeMap::new(),
        };
        Self::start_as(address, &start)
    }

    fn start_as(ip: Ipv4Addr, start: &Start) -> Self {
        let directory = Arc::new(tempfile::tempdir().unwrap());
        let zone = format!(
            "example.com. 60 SOA ns.example.com. root.example.com. 1 60 60 60 60\n\
             example.com. 60 NS ns.example.com.\nns.example.com. 60 A {ip}\n\
             mail.example.com. 60 MX 10 ns.example.com.\n"
        );
        std::fs::write(directory.path().join("example.com.zone"), zone).unwrap();
        for _ in 0..TRIES {
            let address = start
                .port
                .map_or_else(|| free(ip), |port| (ip, port).into());
            write_config(directory.path(), address);
            let child = run(directory.path(), start);
            let mut knot = Self {
                child,
                address,
                directory: directory.clone(),
                start: start.clone(),
            };
            if knot.listens() {
                return knot;
            }
        }
        panic!("knotd could not bind a free port");
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The addresses that `name`, whole and with its last dot, has in the zone.
    pub fn addresses(&self, name: &str) -> Vec<String> {
        let answer = self.read(&[name, "A"]);
        // [example.com.] www.example.com. 5 A 192.0.2.1
        let lines = answer.lines().filter(|line| line.contains(" A "));
        let mut addresses: Vec<_> = lines
            .filter_map(|line| line.split_whitespace().last().map(str::to_owned))
            .collect();
        addresses.sort();
        addresses
    }

    /// All TXT records of the zone, a line each.
    pub fn texts(&self) -> Vec<String> {
        let answer = self.read(&[]);
        let lines = answer.lines().filter(|line| line.contains(" TXT "));
        lines.map(str::to_owned).collect()
    }

    /// Has `records`, such as `A 192.0.2.1`, take the place of those of their types at `owner`, which is relative to the zone. A type
    /// without data has none then.
    pub fn set(&self, owner: &str, records: &[&str]) {
        let types: BTreeSet<_> = records
            .iter()
            .filter_map(|record| record.split(' ').next())
            .collect();
        self.control(&["zone-begin", "example.com"]);
        for kind in types {
            // It may have none.
            self.control(&["zone-unset", "example.com", owner, kind]);
        }
        for record in records {
            let (kind, data) = record.split_once(' ').unwrap_or((record, ""));
            if !data.is_empty() {
                self.control(&["zone-set", "example.com", owner, "1", kind, data]);
            }
        }
        self.control(&["zone-commit", "example.com"]);
    }

    fn read(&self, what: &[&str]) -> String {
        self.control(&[&["zone-read", "example.com"], what].concat())
    }

    fn control(&self, words: &[&str]) -> String {
        let config = self.directory.path().join("knot.conf");
        let mut ask = Command::new("knotc");
        let answer = ask.arg("-c").arg(config).args(words).output().unwrap();
        String::from_utf8_lossy(&answer.stdout).into_owned()
    }

    /// Ends it, and leaves what it has.
    pub fn stop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Starts it again where it was.
    pub fn start_again(&mut self) {
        self.child = run(self.directory.path(), &self.start);
        assert!(self.listens(), "knotd failed to restart");
    }

    /// Waits until it takes connections, or ends.
    fn listens(&mut self) -> bool {
        let end = Instant::now() + LIMIT;
        while Instant::now() < end {
            if self.child.try_wait().unwrap().is_some() {
                return false;
            }
            let limit = Duration::from_millis(50);
            if TcpStream::connect_timeout(&self.address, limit).is_ok() {
                return true;
            }
            std::thread::yield_now();
        }
        panic!("knotd is not listening after {LIMIT:?}");
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        self.stop();
    }
}

fn free(ip: Ipv4Addr) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    listener.local_addr().unwrap()
}

fn run(directory: &Path, start: &Start) -> Child {
    let config = directory.join("knot.conf");
    let program = ["/usr/sbin/knotd", "/usr/bin/knotd"].map(PathBuf::from);
    let program = program.into_iter().find(|program| program.is_file());
    let program = program.expect("knotd should be installed; run `make test-deps`");
    let mut command = match start.end {
        End::Namespace => Command::new(program),
        End::Thread => {
            let mut bound = Command::new("setpriv");
            bound.args(["--pdeathsig", "KILL"]).arg(program);
            bound
        }
    };
    command
        .arg("-c")
        .arg(config)
        .envs(&start.environment)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

fn write_config(directory: &Path, address: SocketAddr) {
    let (at, port) = (address.ip(), address.port());
    let path = directory.display();
    let config = format!(
        "server:\n  rundir: {path}\n  listen: {at}@{port}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {path}\n\
         key:\n  - id: fleet\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
         \x20 - id: updater\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
         acl:\n  - id: fleet\n    key: fleet\n    action: [transfer, update]\n\
         \x20 - id: updater\n    key: updater\n    action: [update]\n\
         template:\n  - id: default\n    storage: {path}\n    zonefile-sync: -1\n    journal-content: all\n\
         zone:\n  - domain: example.com\n    file: example.com.zone\n    acl: [fleet, updater]\n    zonefile-load: difference\n"
    );
    std::fs::write(directory.join("knot.conf"), config).unwrap();
}

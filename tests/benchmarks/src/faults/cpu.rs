//! Measures the CPU time that `resilient: true` adds to the agent and HAProxy.
//!
//! Two fleets that differ only in the preset run concurrently, so that the machine's other load affects both equally.

use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_tests::keep_alive::read_response;
use hafleet_tests::process::Process;
use hafleet_tests::request::{RESPONSE_TIMEOUT, RequestError, runtime};
use hafleet_tests::{Fleet, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{interval, timeout};

use super::in_parallel;
use super::proxy::Product;
use crate::instructions::ChildGuard;
use crate::measurement::Measurement;
use crate::reloads::sleep_for;

/// The delay before measuring. For 20 s after a change, the agent polls the results of health checks more often.
const SETTLE_TIME: Duration = Duration::from_secs(25);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
const SERVER_NETWORK: &str = "10.9.0.0/16";
/// One HAProxy acts as all servers.
const SERVER_CONFIG: &str = "global\n nbthread 1\n maxconn 9000\nfrontend app\n mode http\n timeout client 1m\n \
    bind :9000\n http-request return status 200\n";

#[derive(Debug, Clone, Copy)]
pub(super) struct Workload {
    /// The name that `PART` selects.
    pub(super) name: &'static str,
    title: &'static str,
    nodes: u8,
    backends: u32,
    servers_per_backend: u32,
    /// Requests per second, each to a random backend.
    rate: u32,
    window: Duration,
    /// Returns the limit on the added CPU use, given the use without the preset. Both are percentages of a core.
    limit: fn(f64) -> f64,
}

const MANY_SERVERS: Workload = Workload {
    name: "cpu-servers",
    title: "150 backends of 100 servers, with traffic",
    nodes: 1,
    backends: 150,
    servers_per_backend: 100,
    rate: 200,
    window: Duration::from_secs(20),
    limit: |_| 5.0,
};

pub(super) const WORKLOADS: [Workload; 3] = [
    Workload {
        name: "cpu-idle",
        title: "idle node with 1,000 servers",
        nodes: 3,
        backends: 10,
        servers_per_backend: 100,
        rate: 0,
        // The kernel reports CPU time in steps of 10 ms, which is 0.02% of this window.
        window: Duration::from_secs(50),
        limit: |plain| plain / 10.0,
    },
    MANY_SERVERS,
    Workload {
        name: "cpu-backends",
        title: "5,000 backends of 3 servers, with traffic",
        backends: 5_000,
        servers_per_backend: 3,
        ..MANY_SERVERS
    },
];

/// The CPU use of one node, in percent of a core.
#[derive(Debug, Clone, Copy)]
struct Usage {
    agent: f64,
    haproxy: f64,
}

impl Workload {
    pub(super) fn measure(&self, product: Product) -> Measurement {
        let name = format!(
            "CPU added by the preset, {}: {}",
            self.title,
            product.name()
        );
        let unit = "% of a core";
        let (plain, preset) = match product.program().and_then(|haproxy| self.compare(&haproxy)) {
            Ok(usages) => usages,
            Err(reason) => return Measurement::missing(&name, unit, &reason),
        };
        let baseline = plain.agent + plain.haproxy;
        let added = preset.agent + preset.haproxy - baseline;
        let limit = ((self.limit)(baseline) * 1e3).round() / 1e3;
        Measurement::must_be_below(&name, added, unit, limit).with_note(format!(
            "agent {:.2}% against {:.2}%, HAProxy {:.2}% against {:.2}%",
            preset.agent, plain.agent, preset.haproxy, plain.haproxy
        ))
    }

    /// Returns the CPU use without and with the preset.
    fn compare(&self, haproxy: &Path) -> Result<(Usage, Usage), String> {
        let fleets = in_parallel([false, true], |has_preset| {
            Ok(self.start(haproxy, has_preset))
        });
        let fleets: Vec<_> = fleets.into_iter().collect::<Result<_, _>>()?;
        let mut usages = in_parallel(&fleets, |(fleet, _)| self.observe(fleet));
        Ok((usages.remove(0)?, usages.remove(0)?))
    }

    fn start(&self, haproxy: &Path, has_preset: bool) -> (Fleet, ChildGuard) {
        let binary_line = format!("binary = {haproxy:?}");
        let builder = Fleet::builder().nodes(self.nodes);
        let builder =
            builder.settings(move |settings| settings.haproxy_lines.push(binary_line.clone()));
        let fleet = builder.start();
        fleet.route_to_outside(SERVER_NETWORK);
        let config = fleet.scratch().file("server.cfg", SERVER_CONFIG);
        let server = ChildGuard(
            fleet
                .outside()
                .spawn(Command::new("haproxy").arg("-f").arg(config)),
        );
        wait_until("the servers listen", STARTUP_TIMEOUT, || {
            let connect = || std::net::TcpStream::connect((fleet.outside_address(), 9000));
            fleet.outside().run(connect).is_ok()
        });
        fleet.apply_and_wait(1, &self.spec(has_preset));
        (fleet, server)
    }

    /// Returns the spec. Each server is checked only once, because checks would otherwise dominate both results.
    fn spec(&self, has_preset: bool) -> String {
        let (mut routes, mut backends) = (String::new(), String::new());
        for backend in 0..self.backends {
            let _ = writeln!(
                routes,
                "      - {{host: b{backend}.test, backend: b{backend}}}"
            );
            let _ = writeln!(
                backends,
                "  - name: b{backend}\n    resilient: {has_preset}\n    \
                 health_check: {{type: http, path: /healthz, interval: 1h}}\n    servers:"
            );
            for server in 0..self.servers_per_backend {
                let number = backend * self.servers_per_backend + server;
                let address = format!("10.9.{}.{}", number / 250, number % 250 + 1);
                let _ = writeln!(
                    backends,
                    "      - {{name: s{server}, address: {address}, port: 9000}}"
                );
            }
        }
        format!(
            "version: 1\nglobal: {{threads: 1}}\nfrontends:\n  - name: web\n    \
             binds: [{{address: node, port: 8080}}]\n    routes:\n{routes}backends:\n{backends}"
        )
    }

    /// Returns the mean CPU use of the nodes.
    fn observe(&self, fleet: &Fleet) -> Result<Usage, String> {
        self.run_for(fleet, SETTLE_TIME)?;
        let nodes = Vec::from_iter(
            fleet
                .node_numbers()
                .into_iter()
                .map(|number| fleet.node(number)),
        );
        let agents = Vec::from_iter(nodes.iter().map(|node| node.agent_process()));
        let haproxies = Vec::from_iter(nodes.iter().map(|node| node.wait_single_haproxy()));
        let cpu_time =
            |processes: &[Process]| processes.iter().map(Process::cpu_time).sum::<Duration>();
        let (agents_before, haproxies_before) = (cpu_time(&agents), cpu_time(&haproxies));
        let started = Instant::now();
        self.run_for(fleet, self.window)?;
        let available = started.elapsed() * u32::from(self.nodes);
        let percent = |processes: &[Process], before: Duration| {
            if !processes.iter().all(Process::is_running) {
                return Err("a process exited during the measurement".to_owned());
            }
            Ok(cpu_time(processes)
                .saturating_sub(before)
                .div_duration_f64(available)
                * 100.0)
        };
        Ok(Usage {
            agent: percent(&agents, agents_before)?,
            haproxy: percent(&haproxies, haproxies_before)?,
        })
    }

    /// Sends the workload's requests for `duration`. Fails if one of them fails.
    fn run_for(&self, fleet: &Fleet, duration: Duration) -> Result<(), String> {
        if self.rate == 0 {
            sleep_for(duration);
            return Ok(());
        }
        let address = fleet.node(1).traffic_address();
        let send = || async {
            let mut stream = TcpStream::connect(address).await?;
            let mut ticks = interval(Duration::from_secs(1) / self.rate);
            let mut rng = StdRng::seed_from_u64(duration.as_secs());
            for _ in 0..u64::from(self.rate) * duration.as_secs() {
                ticks.tick().await;
                let backend = rng.random_range(0..self.backends);
                let request = format!("GET / HTTP/1.1\r\nHost: b{backend}.test\r\n\r\n");
                stream.write_all(request.as_bytes()).await?;
                let response = timeout(RESPONSE_TIMEOUT, read_response(&mut stream)).await;
                response.map_err(io::Error::from)??;
            }
            Ok::<_, RequestError>(())
        };
        let result = fleet.outside().run(|| runtime().block_on(send()));
        result.map_err(|error| format!("a request failed: {error}"))
    }
}

//! Runs hafleet's benchmarks, prints a table, and writes `bench-results.json`.
//!
//! Each benchmark group is a module whose `measure` function returns [`Measurement`]s. Most of these functions take a
//! closure, `scale`, that divides a number of rounds by the value of `--divide`.
//!
//! If a result misses its limit, the remaining benchmarks still run, but the exit status is 1.
//! `docs/contributing/benchmarks.md` describes the groups and lists current results.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool for developers"
)]

mod access;
mod acme;
mod addresses;
mod apply_latency;
mod certificate;
mod change;
mod client;
mod cluster;
mod dashboard;
mod discovery;
mod dns;
mod elb;
mod faults;
mod history;
mod idle;
mod instructions;
mod kubernetes;
mod leader;
mod limits;
mod measurement;
mod metrics;
mod neighbours;
mod node;
mod proxy;
mod questions;
mod reach;
mod reloads;
mod rollout;
mod teams;
mod traffic;
mod versions;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use clap::{Parser, ValueEnum};

use measurement::Measurement;

/// Runs hafleet's benchmarks on this machine.
#[derive(Debug, Parser)]
struct Arguments {
    /// Run only this group (default: all groups)
    #[arg(long)]
    only: Option<Group>,
    /// File to write the results to
    #[arg(long, default_value = "bench-results.json")]
    out: PathBuf,
    /// Divide the number of rounds by this for a quick run, whose results are only indicative
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    divide: u32,
    /// Rounds for the `node` group; some parts run a fraction of them
    #[arg(long, env = "RELOADS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    reloads: u32,
    /// Duration in seconds of the false-alarm stress tests in the `addresses` group
    #[arg(long, env = "ALARMS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    alarms: u32,
    /// Run the `rollout` group with `resilient: true` in the defaults of its specs
    #[arg(long, env = "RESILIENT", value_parser = clap::builder::BoolishValueParser::new())]
    resilient: bool,
    /// In groups with several parts, run only those whose names contain this text, such as `50 nodes` or `certificates`
    #[arg(long, env = "PART", default_value = "")]
    part: String,
    #[command(flatten)]
    faults: faults::Options,
}

/// A group of benchmarks that `--only` can select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Three nodes: apply latency, reloads under load, idle cost
    Fleet,
    /// One node: runtime changes, certificates, large backends
    Node,
    /// Service discovery: latency, the cost of 5,000 instances, EC2 API calls
    Discovery,
    /// DNS failover: latency, planning time, Route 53 calls when idle
    Dns,
    /// Fleets of 3 to 500 nodes: replication, failure detection, connection floods
    Cluster,
    /// Small changes to large specs: latency, throughput, effect on client latency
    Change,
    /// Metrics export: scrape time, memory, StatsD accuracy across reloads
    Metrics,
    /// ELB-compatible API with 1,000 load balancers: listing them, registering an instance
    Elb,
    /// Checks and queries: latency and response size
    Questions,
    /// The dashboard with 50 nodes: page load time, the agent's cost of open pages
    Dashboard,
    /// Canary rollouts: detection rate, time to rollback, false alarms
    Rollout,
    /// ACME certificates: issuance time, failed handshakes during replacement
    Acme,
    /// Client blocking, fleet-wide rate limits and routing tests
    Reach,
    /// VIP, Elastic IP and leader failover: latency, lost requests, false alarms
    Addresses,
    /// HAProxy 3.4: adding and removing services without a reload, reloads per day
    Versions,
    /// Oversized specs: how the time to reject one grows with each of its lists
    Limits,
    /// 1,000 parts of 20 teams: apply latency, concurrent applies while the leader is killed
    Teams,
    /// Kubernetes discovery: latency, a rolling update of 250 pods, the cost of 5,000 endpoints
    Kubernetes,
    /// Live traffic: the cost of capture, the latency of `tail`, the accuracy of `top`
    Traffic,
    /// The history that nodes keep: the cost and accuracy of latency sampling, the size of a day, `hafleet events`
    History,
    /// Forward authentication and the bot challenge: instructions per request, reloads under load
    Access,
    /// Failed requests under faults of servers, requests and load, beside nginx, Caddy, Traefik and Envoy
    Faults,
    /// The cost of a request and of 5,000 backends, beside hand-written HAProxy files, nginx, Caddy and Traefik
    Proxy,
}

impl Group {
    const ALL: [Self; 23] = [
        Self::Fleet,
        Self::Node,
        Self::Discovery,
        Self::Dns,
        Self::Cluster,
        Self::Change,
        Self::Metrics,
        Self::Elb,
        Self::Questions,
        Self::Dashboard,
        Self::Rollout,
        Self::Acme,
        Self::Reach,
        Self::Addresses,
        Self::Versions,
        Self::Limits,
        Self::Teams,
        Self::Kubernetes,
        Self::Traffic,
        Self::History,
        Self::Access,
        Self::Faults,
        Self::Proxy,
    ];

    fn measure(self, arguments: &Arguments) -> Vec<Measurement> {
        let scale = |full: u32| (full / arguments.divide).max(1);
        match self {
            Self::Fleet if arguments.part == "idle" => idle::measure(),
            Self::Fleet => [
                apply_latency::measure(scale(100)),
                reloads::measure(scale(100)),
                idle::measure(),
            ]
            .concat(),
            Self::Node => node::measure(scale(arguments.reloads), &arguments.part),
            Self::Discovery => discovery::measure(scale, &arguments.part),
            Self::Dns => dns::measure(scale, &arguments.part),
            Self::Cluster => cluster::measure(scale, &arguments.part),
            Self::Change => change::measure(scale, &arguments.part),
            Self::Metrics => metrics::measure(scale),
            Self::Elb => elb::measure(scale),
            Self::Questions => questions::measure(scale),
            Self::Dashboard => dashboard::measure(scale),
            Self::Rollout => rollout::measure(scale, &arguments.part, arguments.resilient),
            Self::Acme => acme::measure(scale),
            Self::Reach => reach::measure(scale, &arguments.part),
            Self::Addresses => {
                let mut results = addresses::measure(scale, &arguments.part);
                results.extend(addresses::serving::measure(
                    scale,
                    arguments.alarms,
                    &arguments.part,
                ));
                // `--part` selects benchmarks by a substring of their name. These benchmarks are named "leader".
                let is_leader_part_selected = "leader".contains(&*arguments.part);
                if is_leader_part_selected {
                    results.extend(leader::measure(scale, arguments.alarms));
                }
                results
            }
            Self::Limits => limits::measure(&arguments.part),
            Self::History => history::measure(scale, &arguments.part),
            Self::Access => access::measure(scale, &arguments.part),
            Self::Traffic => traffic::measure(scale, &arguments.part),
            Self::Faults => faults::measure(&arguments.part, &arguments.faults),
            Self::Proxy => proxy::measure(scale, &arguments.part),
            Self::Kubernetes => kubernetes::measure(scale),
            Self::Teams => teams::measure(scale, &arguments.part),
            Self::Versions => versions::measure(scale, &arguments.part),
        }
    }
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(faults::RUN_ARGUMENT) {
        return faults::execute_one();
    }
    hafleet_tests::deadline::poll_eagerly();
    // The `node` benchmarks run this binary again as their helper process.
    if std::env::args().nth(1).as_deref() == Some(node::HELPER_ARGUMENT) {
        return node::run_helper();
    }
    let arguments = Arguments::parse();
    if !hafleet_tests::can_create_namespaces() {
        return ExitCode::from(2);
    }
    let started = Instant::now();
    let groups = arguments
        .only
        .map_or_else(|| Group::ALL.to_vec(), |group| vec![group]);
    let results: Vec<_> = groups
        .into_iter()
        .flat_map(|group| group.measure(&arguments))
        .collect();
    if results.is_empty() {
        eprintln!("PART selects no benchmark; docs/contributing/benchmarks.md lists the parts");
        return ExitCode::from(2);
    }
    print!("\n{}", measurement::format_table(&results));
    let text = serde_json::to_string_pretty(&results).expect("the results are serializable");
    if let Err(error) = std::fs::write(&arguments.out, text + "\n") {
        eprintln!("{}: {error}", arguments.out.display());
        return ExitCode::FAILURE;
    }
    println!(
        "\nwritten to {} after {:.0?}",
        arguments.out.display(),
        started.elapsed()
    );
    if results.iter().all(|result| result.ok) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

//! Measures what hafleet promises, prints a table, and writes `bench-results.json`.
//!
//! Each group is a module with one function that returns its [`figure::Figure`]s. Nothing here is a test: a figure
//! that misses what it must reach makes the exit status 1, after all others have been measured and written.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool for developers"
)]

mod acme;
mod addresses;
mod change;
mod cluster;
mod dashboard;
mod discovery;
mod dns;
mod elb;
mod figure;
mod leader;
mod limits;
mod metrics;
mod neighbours;
mod node;
mod questions;
mod reach;
mod reloads;
mod rest;
mod rollout;
mod served;
mod versions;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};

use figure::Figure;

/// Measures hafleet on this machine.
#[derive(Debug, Parser)]
struct Arguments {
    /// Only this group; all of them if absent
    #[arg(long)]
    only: Option<Group>,
    /// Where the figures are written
    #[arg(long, default_value = "bench-results.json")]
    out: PathBuf,
    /// Divide the number of rounds by this, for a quick look; the figures then prove nothing
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    divide: u32,
    /// Rounds of the group `node`; some parts have a share of them
    #[arg(long, env = "RELOADS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    reloads: u32,
    /// For how many seconds the group `addresses` watches fleets under hardship for false alarms
    #[arg(long, env = "ALARMS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    alarms: u32,
    /// Of groups with several parts only those whose names contain this, such as `50 nodes` or `certificates`
    #[arg(long, env = "PART", default_value = "")]
    part: String,
}

/// What can be measured on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Three nodes on this machine: writes, reloads, rest
    Fleet,
    /// One node: runtime changes, certificates, many servers
    Node,
    /// Sources: how soon what they have is served, 5,000 instances, calls to EC2
    Discovery,
    /// Names in DNS: how soon who is gone leaves them, stale leaders, calls at rest
    Dns,
    /// The cluster: fleets of 3 to 500 nodes, who is gone, floods
    Cluster,
    /// Small changes to large specs: how soon HAProxy has them, how many a second, what others notice
    Change,
    /// What it costs to be watched: scrapes, memory, figures pushed over reloads
    Metrics,
    /// 1,000 load balancers, managed as those of AWS: a page of them, and how soon an instance is served
    Elb,
    /// Questions over all load balancers: how long an answer takes, how large it is
    Questions,
    /// The dashboard over 50 nodes: how soon its largest page is there, and what open pages cost an agent
    Dashboard,
    /// Changes that go out in waves: whether bad ones are found, how soon, and whether good ones pass
    Rollout,
    /// Certificates from issuers: how soon a new name has one, and what clients notice of renewals
    Acme,
    /// What reaches all load balancers at once: limits that count over the fleet, and blocked clients
    Reach,
    /// Addresses that move, and the leader's end: how soon another is there, what clients lose, and false alarms
    Addresses,
    /// HAProxy 3.4: services that come and go without a reload, and the reloads of a day
    Versions,
    /// Oversized specs: how the time to reject one grows with each of its lists
    Limits,
}

impl Group {
    const ALL: [Self; 16] = [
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
    ];

    fn measure(self, arguments: &Arguments) -> Vec<Figure> {
        let rounds = |full: u32| (full / arguments.divide).max(1);
        match self {
            Self::Fleet => [
                served::measure(rounds(100)),
                reloads::measure(rounds(100)),
                rest::measure(),
            ]
            .concat(),
            Self::Node => node::measure(rounds(arguments.reloads), &arguments.part),
            Self::Discovery => discovery::measure(rounds),
            Self::Dns => dns::measure(rounds),
            Self::Cluster => cluster::measure(rounds, &arguments.part),
            Self::Change => change::measure(rounds, &arguments.part),
            Self::Metrics => metrics::measure(rounds),
            Self::Elb => elb::measure(rounds),
            Self::Questions => questions::measure(rounds),
            Self::Dashboard => dashboard::measure(rounds),
            Self::Rollout => rollout::measure(rounds, &arguments.part),
            Self::Acme => acme::measure(rounds),
            Self::Reach => reach::measure(rounds),
            Self::Addresses => {
                let mut figures = addresses::measure(rounds, &arguments.part);
                if "leader".contains(&*arguments.part) {
                    figures.extend(leader::measure(rounds, arguments.alarms));
                }
                figures
            }
            Self::Limits => limits::measure(&arguments.part),
            Self::Versions => versions::measure(rounds, &arguments.part),
        }
    }
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(node::HELPER) {
        return node::run_helper();
    }
    let arguments = Arguments::parse();
    if !hafleet_tests::can_make_namespaces() {
        return ExitCode::from(2);
    }
    let begun = Instant::now();
    let groups = arguments
        .only
        .map_or_else(|| Group::ALL.to_vec(), |group| vec![group]);
    let figures: Vec<_> = groups
        .into_iter()
        .flat_map(|group| group.measure(&arguments))
        .collect();
    print!("\n{}", figure::table(&figures));
    let text = serde_json::to_string_pretty(&figures).expect("the results are serializable");
    if let Err(error) = std::fs::write(&arguments.out, text + "\n") {
        eprintln!("{}: {error}", arguments.out.display());
        return ExitCode::FAILURE;
    }
    println!(
        "\nwritten to {} after {:.0?}",
        arguments.out.display(),
        begun.elapsed()
    );
    if figures.iter().all(|figure| figure.ok) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

//! Records this tree's interfaces and stored formats as a release in `tests/released`, against which later versions are
//! tested.
//!
//! The interface lists come from the sources and from the binary's help. The archived fleets are created by the binary,
//! and the recorded responses come from agents that are restarted from those archives.

#![allow(clippy::expect_used, reason = "a command-line tool for developers")]

mod by_init;
mod make;

use std::fs;
use std::process::Command;

use clap::Parser;
use hafleet_tests::machine::{hafleet, repository};
use hafleet_tests::released::answers::{Answer, Exchange};
use hafleet_tests::released::fleet::{ARCHIVE, MADE_BY_INIT, OldFleet};
use hafleet_tests::released::{Release, command_line, protocol, schema};
use jiff::Timestamp;

/// Commands that show stored data. Later releases must return the same values.
const STORED: [&[&str]; 5] = [
    &["spec", "history"],
    &["spec", "get", "1.1"],
    &["spec", "get", "1.2"],
    &["overrides"],
    &["certificate", "list"],
];

/// Commands for which later releases must return the same fields and types.
const ANSWERED: [&[&str]; 18] = [
    &["status"],
    &["nodes"],
    &["node", "show", "lb1"],
    &["node", "show", "nobody"],
    &["spec", "diff", "1.1"],
    &["spec", "get", "9.9"],
    &["spec", "rollback", "1.1", "--expect", "9.9"],
    &["certificate", "show", "www"],
    &["sources"],
    &["dns"],
    &["check", "converged"],
    &["check", "up", "nothing"],
    &["query", "lbs.size() > 3", "--exit-code"],
    &[
        "query",
        "lbs.map(l, [l.id, l.zone, l.address, l.agent_version, l.held_revision, l.applied_revision])",
    ],
    &[
        "query",
        "lbs.map(l, [l.applied_endpoints, l.apply_error, newest_revision])",
    ],
    &[
        "query",
        "lbs.map(l, [l.leader, l.drained, l.old_processes > 0, l.old_connections > 0, l.age > 60.0])",
    ],
    &[
        "query",
        "lbs[0].servers.map(s, [s.name, s.backend, s.state, string(s.backup)])",
    ],
    &["pki", "show", "@DIR@/admin"],
];

/// Commands that show what the extended fleet stores. Later releases return the same values.
const EXTENDED_STORED: [&[&str]; 5] = [
    &["spec", "history"],
    &["spec", "get"],
    &["file", "list"],
    &["certificate", "list"],
    &["certificate", "issuer", "list"],
];

/// Commands whose output has timers or counters. Later releases return the same fields and types.
const EXTENDED_ANSWERED: [&[&str]; 2] = [&["blocks"], &["rollout"]];

/// An HAProxy configuration like those that lb-agent clients send.
const CONFIGURATION: &str = "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
    frontend web\n    bind 127.0.0.11:8080\n    default_backend site\n\
    backend site\n    server site1 127.0.0.21:9000\n";

/// Records this tree's interfaces and stored formats as a release.
#[derive(Debug, Parser)]
struct Arguments {
    /// The release's name
    name: String,
}

fn main() {
    let Arguments { name } = Arguments::parse();
    let release = Release::named(&name);
    fs::create_dir_all(release.path("agent-files")).expect("the release directory is created");
    let files = repository().join("tests/agent-files");
    for file in fs::read_dir(files).expect("tests/agent-files is readable").flatten() {
        let copy = release.path("agent-files").join(file.file_name());
        fs::copy(file.path(), copy).expect("the agent configuration is copied");
    }
    release.keep_lines("protocol.txt", &protocol::offered());
    let schema = Command::new(hafleet()).args(["spec", "schema"]).output();
    let schema = schema.expect("hafleet starts").stdout;
    let schema = serde_json::from_slice(&schema).expect("the schema is JSON");
    release.keep_lines("spec.txt", &schema::offered(&schema));
    release.keep_lines("command-line.txt", &command_line::offered(&hafleet()));
    if !release.path(ARCHIVE).is_file() {
        make::fleet(&release.path(ARCHIVE));
    }
    if !release.path(MADE_BY_INIT).is_file() {
        by_init::keep(&release.path(MADE_BY_INIT));
    }
    keep_answers(&release);
    keep_extended(&release.extended());
    let size = Command::new("du").arg("-sh").arg(release.path("")).status();
    assert!(size.is_ok_and(|status| status.success()));
}

fn run_all(fleet: &OldFleet, commands: &[&[&str]]) -> Vec<Answer> {
    let run =
        |arguments: &&[&str]| fleet.ask(&arguments.iter().map(ToString::to_string).collect::<Vec<_>>());
    commands.iter().map(run).collect()
}

fn keep_extended(release: &Release) {
    fs::create_dir_all(release.path("")).expect("the extended fleet's directory is created");
    if !release.path(ARCHIVE).is_file() {
        make::extended_fleet(&release.path(ARCHIVE));
    }
    let fleet = OldFleet::start(release, Timestamp::now());
    release.keep("stored.json", &run_all(&fleet, &EXTENDED_STORED));
    release.keep("answers.json", &run_all(&fleet, &EXTENDED_ANSWERED));
}

fn keep_answers(release: &Release) {
    let fleet = OldFleet::start(release, Timestamp::now());
    release.keep("stored.json", &run_all(&fleet, &STORED));
    release.keep("answers.json", &run_all(&fleet, &ANSWERED));
    let requests = [
        ("GET", "/getBackends", ""),
        ("POST", "/getBackends", ""),
        ("GET", "/getBackends?scope=fleet", ""),
        ("GET", "/getBackends?scope=world", ""),
        ("PUT", "/reload", ""),
        ("GET", "/nothing", ""),
        ("POST", "/reloadHaproxy", ""),
        ("POST", "/reloadHaproxy", CONFIGURATION),
        ("POST", "/reload", CONFIGURATION),
    ];
    let exchanges =
        requests.map(|(method, path, body)| fleet.send(&Exchange::of(method, path, body)));
    release.keep("lb-agent.json", &exchanges);
}

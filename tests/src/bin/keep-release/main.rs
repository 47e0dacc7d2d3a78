//! Records the current interfaces and stored formats as a release in `tests/released`. Compatibility tests compare
//! later versions with that release.
//!
//! The interfaces are the gRPC protocol, the spec schema and the command line. To record the stored formats, this tool
//! creates fleets with `hafleet` and archives their files. It then restarts agents from those archives, and records
//! their responses.
//!
//! Four fleets are archived: a *basic* fleet, an *extended* fleet that uses more features, a fleet that is *on hold*
//! after a restore, and a fleet that `hafleet init` created. Responses are recorded for the first three.

#![allow(clippy::expect_used, reason = "a command-line tool for developers")]

mod demo_fleet;
mod init_fleet;
mod on_hold_fleet;

use std::fs;
use std::path::Path;
use std::process::Command;

use clap::Parser;
use hafleet_tests::host::{hafleet_binary, repository_root};
use hafleet_tests::released::fleet::{
    BACKUP, BACKUP_KEY, FLEET_ARCHIVE, INIT_ARCHIVE, RestoredFleet,
};
use hafleet_tests::released::responses::{RecordedCommand, RecordedExchange};
use hafleet_tests::released::{Release, command_line, protocol, schema};
use jiff::Timestamp;

/// Commands that show the stored data of the basic fleet. Later releases must return the same values.
const SAME_VALUE_COMMANDS: [&[&str]; 5] = [
    &["spec", "history"],
    &["spec", "get", "1.1"],
    &["spec", "get", "1.2"],
    &["overrides"],
    &["certificate", "list"],
];

/// Commands for the basic fleet. Later releases must return the same fields and types, but the values may differ.
/// `@DIR@` is a placeholder for the directory into which the fleet's archive is extracted.
const SAME_SHAPE_COMMANDS: [&[&str]; 18] = [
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

/// Commands that show the stored data of the extended fleet. Later releases must return the same values.
const EXTENDED_SAME_VALUE_COMMANDS: [&[&str]; 5] = [
    &["spec", "history"],
    &["spec", "get"],
    &["file", "list"],
    &["certificate", "list"],
    &["certificate", "issuer", "list"],
];

/// Commands that show the extended fleet's timers or counters. Later releases must return the same fields and types.
const EXTENDED_SAME_SHAPE_COMMANDS: [&[&str]; 2] = [&["blocks"], &["rollout"]];

/// Commands that show the stored data of the fleet on hold. Later releases must return the same values.
const ON_HOLD_SAME_VALUE_COMMANDS: [&[&str]; 12] = [
    &["spec", "history"],
    &["spec", "get"],
    &["file", "list"],
    &["part", "list"],
    &["part", "get", "shop/cart"],
    &["pki", "list"],
    &["block", "list"],
    &["overrides"],
    &["rollout"],
    &["rollback", "--dry-run"],
    &["certificate", "issuer", "list"],
    &["restore", BACKUP, "--key", BACKUP_KEY, "--dry-run"],
];

/// Commands for the fleet on hold. Later releases must return the same fields and types.
const ON_HOLD_SAME_SHAPE_COMMANDS: [&[&str]; 1] = [&["status"]];

/// An HAProxy configuration like those that lb-agent clients send.
const LB_AGENT_CONFIG: &str = "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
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
    let files = repository_root().join("tests/agent-files");
    for file in fs::read_dir(files)
        .expect("tests/agent-files is readable")
        .flatten()
    {
        let copy = release.path("agent-files").join(file.file_name());
        fs::copy(file.path(), copy).expect("the agent configuration is copied");
    }

    // Record the three interfaces.
    release.write_lines("protocol.txt", &protocol::protocol_lines());
    let schema = Command::new(hafleet_binary())
        .args(["spec", "schema"])
        .output();
    let schema = schema.expect("hafleet starts").stdout;
    let schema = serde_json::from_slice(&schema).expect("the schema is JSON");
    release.write_lines("spec.txt", &schema::schema_lines(&schema));
    release.write_lines(
        "command-line.txt",
        &command_line::accepted_command_lines(&hafleet_binary()),
    );

    // Record the stored formats.
    if !release.path(INIT_ARCHIVE).is_file() {
        init_fleet::record(&release.path(INIT_ARCHIVE));
    }
    let basic = record_fleet(
        &release,
        demo_fleet::record_basic,
        &SAME_VALUE_COMMANDS,
        &SAME_SHAPE_COMMANDS,
    );
    record_lb_agent(&release, &basic);
    drop(basic);
    record_fleet(
        &release.extended(),
        demo_fleet::record_extended,
        &EXTENDED_SAME_VALUE_COMMANDS,
        &EXTENDED_SAME_SHAPE_COMMANDS,
    );
    record_fleet(
        &release.on_hold(),
        on_hold_fleet::record,
        &ON_HOLD_SAME_VALUE_COMMANDS,
        &ON_HOLD_SAME_SHAPE_COMMANDS,
    );
    let size = Command::new("du").arg("-sh").arg(release.path("")).status();
    assert!(size.is_ok_and(|status| status.success()));
}

fn record_commands(fleet: &RestoredFleet, commands: &[&[&str]]) -> Vec<RecordedCommand> {
    let run = |arguments: &&[&str]| {
        fleet.record_command(
            &arguments
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        )
    };
    commands.iter().map(run).collect()
}

/// Restarts the fleet of `snapshot` from its archive, records the output of its commands, and returns the fleet.
///
/// `create` writes the archive if it is missing. A rerun therefore updates only the recorded interfaces and responses.
fn record_fleet(
    snapshot: &Release,
    create: fn(&Path),
    same_value_commands: &[&[&str]],
    same_shape_commands: &[&[&str]],
) -> RestoredFleet {
    fs::create_dir_all(snapshot.path("")).expect("the fleet's directory is created");
    if !snapshot.path(FLEET_ARCHIVE).is_file() {
        create(&snapshot.path(FLEET_ARCHIVE));
    }
    let fleet = RestoredFleet::start(snapshot, Timestamp::now());
    let mut stored = record_commands(&fleet, same_value_commands);
    // `block list` also shows the state of each running agent, which is not stored.
    for recorded in &mut stored {
        if recorded.command == ["block", "list"]
            && let Some(fields) = recorded.answer.as_object_mut()
        {
            fields.remove("nodes");
        }
    }
    snapshot.write_json("stored.json", &stored);
    snapshot.write_json(
        "answers.json",
        &record_commands(&fleet, same_shape_commands),
    );
    fleet
}

/// Records the responses of the lb-agent API of the basic `fleet`.
fn record_lb_agent(release: &Release, fleet: &RestoredFleet) {
    // Requests to the emulated lb-agent API, as (method, path, body).
    let requests = [
        ("GET", "/getBackends", ""),
        ("POST", "/getBackends", ""),
        ("GET", "/getBackends?scope=fleet", ""),
        ("GET", "/getBackends?scope=world", ""),
        ("PUT", "/reload", ""),
        ("GET", "/nothing", ""),
        ("POST", "/reloadHaproxy", ""),
        ("POST", "/reloadHaproxy", LB_AGENT_CONFIG),
        ("POST", "/reload", LB_AGENT_CONFIG),
    ];
    let exchanges = requests
        .map(|(method, path, body)| fleet.replay(&RecordedExchange::request(method, path, body)));
    release.write_json("lb-agent.json", &exchanges);
}

//! Compatibility with earlier releases, whose protocols, schemas, stored state and responses are recorded in
//! `tests/released`. `docs/contributing/tests.md` explains what to do when a test here fails.

use std::fs;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_model::Spec;
use hafleet_model::report::Capability;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::released::fleet::{BACKUP, BACKUP_KEY, ID_TOKEN, RestoredFleet, SESSION};
use hafleet_tests::released::responses::{
    MatchMode, RecordedCommand, RecordedExchange, incompatibilities,
};
use hafleet_tests::released::{Release, command_line, protocol, schema};
use hafleet_tests::{wait_for, wait_until};
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize as _;
use serde_json::Value;

/// The time that an upgraded fleet may take to reproduce a recorded response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn protocol_is_backward_compatible() {
    let current = protocol::protocol_lines();
    for release in Release::all() {
        let released = release.lines("protocol.txt");
        let removed: Vec<_> = released.difference(&current).collect();
        assert_eq!(
            removed,
            Vec::<&String>::new(),
            "removed since {}",
            release.name()
        );
    }
}

#[test]
fn spec_schema_is_backward_compatible() {
    let current = schema::schema_lines(&Spec::json_schema());
    for release in Release::all() {
        let released = release.lines("spec.txt");
        let broken = schema::breaking_changes(&released, &current);
        assert_eq!(broken, Vec::<&String>::new(), "since {}", release.name());
    }
}

/// Returns whether the schema `line` describes `field` or anything nested in it. `field` is an entry of
/// `Capability::SPEC_FIELDS`. For example, both `.backends` and `.backends[]: object` cover the line
/// `.backends[].balance: string`.
fn covers(field: &str, line: &str) -> bool {
    let is_child_of = |path: &str, separators: &[char]| {
        line.strip_prefix(path)
            .is_some_and(|rest| rest.starts_with(separators))
    };
    let object_path = field.strip_suffix(": object");
    line == field
        || is_child_of(field, &['.', '[', ':'])
        || object_path.is_some_and(|path| is_child_of(path, &['.']))
}

#[test]
fn every_spec_field_unknown_to_a_release_has_a_capability() {
    let current = schema::schema_lines(&Spec::json_schema());
    // The snapshots of releases before 0.4.0 are named after their commits.
    let can_be_a_peer =
        |release: &Release| release.name().contains('.') && release.name() != "0.4.0";
    for release in Release::all().into_iter().filter(can_be_a_peer) {
        let released = release.lines("spec.txt");
        // Each capability guards a group of spec fields: the leader rejects those fields until every agent advertises
        // the capability. A group protects this release only if the release knows none of the group's fields. A release
        // that knows one of them already advertises the capability, so the leader would accept the whole group.
        let is_released = |field: &&str| released.iter().any(|line| covers(field, line));
        let mut guarded: Vec<&str> = Vec::new();
        for group in Capability::SPEC_FIELDS.iter().map(|(_, fields)| *fields) {
            if !group.iter().any(is_released) {
                guarded.extend_from_slice(group);
            }
        }
        let unguarded: Vec<_> = current
            .difference(&released)
            .filter(|line| !line.ends_with(" is required"))
            .filter(|line| !guarded.iter().any(|field| covers(field, line)))
            .collect();
        assert!(
            unguarded.is_empty(),
            "{} rejects these fields; list them under a new capability in crates/model/src/report/capability.rs: {unguarded:#?}",
            release.name()
        );
    }
    // Conversely, no capability may name a field that does not exist.
    for field in Capability::SPEC_FIELDS
        .iter()
        .flat_map(|(_, fields)| *fields)
    {
        assert!(
            current.iter().any(|line| covers(field, line)),
            "the spec has no {field}"
        );
    }
}

/// `make keep-release` generates and records an example command line for every CLI argument. Each must be valid.
#[test]
fn example_command_lines_are_valid() {
    let lines = command_line::accepted_command_lines(&hafleet_binary());
    let rejected = lines.iter().filter(|line| {
        // `--help` makes the binary parse the line without running it. After `--`, `--help` would not be an option.
        let args = line.split(' ').take_while(|arg| *arg != "--");
        let output = Command::new(hafleet_binary())
            .args(args)
            .arg("--help")
            .output();
        !output.expect("the binary starts").status.success()
    });
    assert_eq!(rejected.collect::<Vec<_>>(), Vec::<&String>::new());
}

/// Runs the CLI commands that were recorded for `release`. Retries each command until its output (`answer`) is
/// compatible with the recorded output. For commands in `stored.json`, the JSON values must match. For commands in
/// `answers.json`, only the JSON types must match.
fn wait_for_recorded_responses(fleet: &RestoredFleet, release: &Release) {
    let differences_from = |released: &RecordedCommand, match_mode| {
        let current = fleet.record_command(&released.command);
        let mut differences = incompatibilities(&current.answer, &released.answer, match_mode);
        // The leader adds the voters to the overrides, which keeps their other content but makes a new revision.
        let author = current.answer["revision"]["author"].as_str();
        if match_mode == MatchMode::Values
            && author.is_some_and(|author| author.ends_with("(members)"))
        {
            differences.retain(|difference| !difference.starts_with(".revision."));
        }
        if current.exit_status != released.exit_status {
            let (current, released) = (current.exit_status, released.exit_status);
            differences.push(format!("the exit status is {current}, but was {released}"));
        }
        differences
    };
    for (file, match_mode) in [
        ("stored.json", MatchMode::Values),
        ("answers.json", MatchMode::Types),
    ] {
        for recorded in release.json::<Vec<RecordedCommand>>(file) {
            let description = format!("{}: {}", release.name(), recorded.command.join(" "));
            // Node states take a moment to spread by gossip.
            wait_for(&description, RESPONSE_TIMEOUT, || {
                match differences_from(&recorded, match_mode) {
                    differences if differences.is_empty() => Ok(()),
                    differences => Err(differences.join("\n")),
                }
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn stored_state_of_each_release_survives_an_upgrade() {
    for release in Release::all() {
        let fleet = RestoredFleet::start(&release, release.last_write());
        wait_for_recorded_responses(&fleet, &release);
        let certificate = fleet.directory().join("lb1/data/haproxy/certificates/www");
        wait_until("the certificate is decrypted", RESPONSE_TIMEOUT, || {
            certificate.is_file()
        });

        // Replay the recorded requests to the lb-agent HTTP API. `answer` is the response body.
        for exchange in release.json::<Vec<RecordedExchange>>("lb-agent.json") {
            let description = format!("{}: {} {}", release.name(), exchange.method, exchange.path);
            wait_for(&description, RESPONSE_TIMEOUT, || {
                let current = fleet.replay(&exchange);
                let differences =
                    incompatibilities(&current.answer, &exchange.answer, exchange.match_mode());
                match current.status == exchange.status && differences.is_empty() {
                    true => Ok(()),
                    false => Err(format!("{current:?} lacks {differences:?} of {exchange:?}")),
                }
            });
        }
    }
}

/// Requests `url` from the address `source` until curl prints `expected`. `write_out` is curl's output format.
fn expect_response(
    fleet: &RestoredFleet,
    source: &str,
    url: &str,
    write_out: &str,
    expected: &str,
) {
    // The host `shop.test` belongs to a team, and is served by lb2.
    let resolve = ["--resolve", "shop.test:8080:127.0.0.12"];
    let request = ["--interface", source, "-o/dev/null", "-w", write_out, url];
    let description = format!("{url} from {source}: {expected}");
    wait_for(&description, RESPONSE_TIMEOUT, || {
        let output = fleet.curl(&[&resolve[..], &request].concat());
        output.contains(expected).then_some(()).ok_or(output)
    });
}

/// Returns whether the keepalived configuration of `node` contains the VIP of the archived specs.
fn claims_vip(fleet: &RestoredFleet, node: &str) -> bool {
    let config = fleet
        .directory()
        .join(node)
        .join("data/vrrp/keepalived.conf");
    fs::read_to_string(config).is_ok_and(|text| text.contains("192.0.2.20"))
}

#[test]
#[ignore = "needs root"]
fn upgrade_preserves_spec_files_blocklist_vip_acme_and_rollout() {
    for release in Release::all_with(Release::extended) {
        let fleet = RestoredFleet::start(&release, release.last_write());
        wait_for_recorded_responses(&fleet, &release);
        // Checks the `x-version` response header of lb1, lb2 and lb3, which listen on 127.0.0.11 to 127.0.0.13.
        let expect_versions = |versions: [&str; 3]| {
            for (last_octet, version) in (11..).zip(versions) {
                let url = format!("http://127.0.0.{last_octet}:8080/");
                expect_response(&fleet, "127.0.0.1", &url, "%header{x-version}", version);
            }
        };
        for (last_octet, name) in (11..).zip(["lb1", "lb2", "lb3"]) {
            let url = format!("https://127.0.0.{last_octet}:8443/");
            // The certificate came from Pebble, the ACME test server.
            expect_response(&fleet, "127.0.0.1", &url, "%{certs}", "Pebble");
            expect_response(&fleet, "127.0.0.1", &url, "%{http_code}", "200");
            // A deny list in the spec's files contains 127.0.0.98, and the blocklist contains 127.0.0.99.
            expect_response(&fleet, "127.0.0.98", &url, "%{http_code}", "403");
            expect_response(&fleet, "127.0.0.99", &url, "%{http_code}", "403");
            wait_until("keepalived is given the VIP", RESPONSE_TIMEOUT, || {
                claims_vip(&fleet, name)
            });
        }
        // The rollout is still paused with lb3 as its canary, and can be completed.
        expect_versions(["stable", "stable", "canary"]);
        let rollout = fleet.run(&["rollout"]).expect_code(0).stdout;
        assert!(rollout.contains("paused"), "{rollout}");
        fleet.run(&["rollout", "promote", "--all"]).expect_code(0);
        expect_versions(["canary"; 3]);
    }
}

#[test]
#[ignore = "needs root"]
fn upgrade_preserves_hold_teams_sign_in_feeds_and_acme_backoffs() {
    for release in Release::all_with(Release::on_hold) {
        let fleet = RestoredFleet::start(&release, release.last_write());
        wait_for_recorded_responses(&fleet, &release);
        let run = |arguments: &[&str]| fleet.run(arguments).expect_code(0);
        // Waits until a request for the team's part gets `expected`: the status, and the spec's `x-version` header.
        let expect_cart = |source: &str, expected: &str| {
            let (url, format) = (
                "http://shop.test:8080/cart/",
                "%{http_code} %header{x-version}",
            );
            expect_response(&fleet, source, url, format, expected);
        };
        expect_cart("127.0.0.1", "200 promoted");

        // No command shows all secrets, such as a pending order's key, but a backup contains them.
        run(&["backup", "new.backup"]);
        let [current, released] = ["new.backup", BACKUP].map(|file| decrypt_secrets(&fleet, file));
        let lost = incompatibilities(&current, &released, MatchMode::Values);
        assert_eq!(lost, Vec::<String>::new(), "{}", release.name());

        // A rollback skips the feed's update, and keeps its content, which denies 127.0.0.98.
        run(&["rollback", "--yes"]);
        expect_cart("127.0.0.1", "200 stable");
        expect_cart("127.0.0.98", "403");

        // Two owners have blocked 127.0.0.99. The shorter block remains when the longer one is removed.
        run(&["block", "remove", "127.0.0.99", "--owner", "waf"]);
        let blocks: v1::ListBlocksResponse = run(&["block", "list", "--output", "json"]).json();
        let owners: Vec<_> = blocks.networks.iter().map(|block| &block.owner).collect();
        assert_eq!(owners, ["ids"]);

        // The revoked user stays locked out, and the other admitted users keep their access.
        for (user, is_accepted) in [("ada", true), ("bob", true), ("eve", false)] {
            let output = fleet.run_as(user, &["node", "list", "--endpoint", "127.0.0.11:7440"]);
            assert_eq!(output.code == Some(0), is_accepted, "{output}");
        }

        // The saved session is still a team member's. A new sign-in reuses its settings, and grants the team too.
        let run_job = |arguments: &[&str]| fleet.run_as(SESSION, arguments).expect_code(0);
        run_job(&["server", "drain", "shop.cart/one"]);
        expect_cart("127.0.0.1", "503");
        run_job(&["login", "--token-file", ID_TOKEN]);
        run_job(&["server", "undrain", "shop.cart/one"]);
        expect_cart("127.0.0.1", "200 stable");

        // The hold lasts until the take-over.
        let status: v1::FleetStatus = run(&["status", "--output", "json"]).json();
        let is_hold = |problem: &v1::Problem| problem.id == "restore-on-hold";
        assert!(status.problems.iter().any(is_hold), "{status:#?}");
        assert!(!claims_vip(&fleet, "lb1"));
        run(&["restore", "--take-over"]);
        wait_until("keepalived is given the VIP", RESPONSE_TIMEOUT, || {
            claims_vip(&fleet, "lb1")
        });
        wait_for_acme_backoffs(&fleet, &release);

        // The release's backup can be restored.
        run(&["restore", BACKUP, "--key", BACKUP_KEY, "--yes"]);
        expect_cart("127.0.0.1", "200 promoted");
    }
}

/// Returns the secrets document in the file `backup`. Uses `jq` and `age` as the manual describes, because the current
/// parser would hide the fields that it has stopped reading.
fn decrypt_secrets(fleet: &RestoredFleet, backup: &str) -> Value {
    // The ACME account is JSON inside a string. Parse it, so that later releases may add fields.
    let script = format!(
        r#"jq -r '.secrets // empty' {backup} | age --decrypt --identity {BACKUP_KEY} |
           jq '.certificates["@acme"].pem |= fromjson'"#
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).current_dir(fleet.directory());
    let output = shell.output().expect("the shell starts");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error} in {output:?}"))
}

/// Waits until both rate-limited certificates show the delay of several days that their CA requested. Without its
/// stored backoff, a certificate would be retried within an hour.
fn wait_for_acme_backoffs(fleet: &RestoredFleet, release: &Release) {
    let next_day = release.last_write() + SignedDuration::from_hours(24);
    wait_for("the ACME backoffs apply", RESPONSE_TIMEOUT, || {
        let output = fleet.run(&["certificate", "list", "--output", "json"]);
        let list: Value = output.json();
        let is_delayed = |order: &&Value| {
            Timestamp::deserialize(&order["next_attempt"]).is_ok_and(|time| time > next_day)
        };
        let orders = list["orders"].as_array().into_iter().flatten();
        let delayed: Vec<_> = orders
            .filter(is_delayed)
            .map(|order| &order["name"])
            .collect();
        (delayed == ["name-limit", "account-limit"])
            .then_some(())
            .ok_or(output)
    });
}

//! What earlier releases offered and stored keeps working. `docs/contributing/tests.md` says what to do when it does not.

use std::process::Command;
use std::time::Duration;

use hafleet_model::Spec;
use hafleet_model::report::Capability;
use hafleet_tests::machine::hafleet;
use hafleet_tests::released::answers::{Answer, Exchange, Likeness, lacks};
use hafleet_tests::released::fleet::{ARCHIVE, OldFleet};
use hafleet_tests::released::{Release, command_line, protocol, schema};
use hafleet_tests::{wait_for, wait_until};

/// How long a fleet may take until its answer is what it was.
const SETTLING: Duration = Duration::from_secs(20);

#[test]
fn every_message_field_and_call_is_what_it_was() {
    let today = protocol::offered();
    for release in Release::all() {
        let released = release.lines("protocol.txt");
        let gone: Vec<_> = released.difference(&today).collect();
        assert_eq!(gone, Vec::<&String>::new(), "gone since {}", release.name());
    }
}

#[test]
fn every_property_of_a_spec_takes_what_it_took() {
    let today = schema::offered(&Spec::json_schema());
    for release in Release::all() {
        let released = release.lines("spec.txt");
        let broken = schema::broken(&released, &today);
        assert_eq!(broken, Vec::<&String>::new(), "since {}", release.name());
    }
}

/// Returns whether an entry of `Capability::SPEC_FIELDS` covers a line of the schema.
fn covers(field: &str, line: &str) -> bool {
    let is_below = |path: &str, starts: &[char]| {
        line.strip_prefix(path)
            .is_some_and(|rest| rest.starts_with(starts))
    };
    let object = field.strip_suffix(": object");
    line == field
        || is_below(field, &['.', '[', ':'])
        || object.is_some_and(|path| is_below(path, &['.']))
}

#[test]
fn every_spec_field_unknown_to_a_release_has_a_capability() {
    let today = schema::offered(&Spec::json_schema());
    for release in Release::all() {
        let released = release.lines("spec.txt");
        // A release lacks a capability if it knows none of its fields. So a new field cannot hide in the list of a released one.
        let is_released = |field: &&str| released.iter().any(|line| covers(field, line));
        let groups = Capability::SPEC_FIELDS.iter().map(|(_, fields)| *fields);
        let lacking = groups.filter(|fields| !fields.iter().any(is_released));
        let guarded: Vec<_> = lacking.flatten().collect();
        let unguarded: Vec<_> = today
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
    for field in Capability::SPEC_FIELDS
        .iter()
        .flat_map(|(_, fields)| *fields)
    {
        assert!(
            today.iter().any(|line| covers(field, line)),
            "the spec has no {field}"
        );
    }
}

/// `make keep-release` writes these lines, and finds an example for each argument by then.
#[test]
fn every_command_line_that_would_be_kept_is_taken() {
    let lines = command_line::offered(&hafleet());
    let refused = lines.iter().filter(|line| {
        let words = line.split(' ').take_while(|word| *word != "--");
        let said = Command::new(hafleet()).args(words).arg("--help").output();
        !said.expect("the program starts").status.success()
    });
    assert_eq!(refused.collect::<Vec<_>>(), Vec::<&String>::new());
}

/// Waits until `fleet` responds as `release` did.
fn expect_recorded_answers(fleet: &OldFleet, release: &Release) {
    let lack = |released: &Answer, likeness| {
        let today = fleet.ask(&released.command);
        let mut lack = lacks(&today.answer, &released.answer, likeness);
        if today.exit_status != released.exit_status {
            let (today, released) = (today.exit_status, released.exit_status);
            lack.push(format!("the exit status is {today}, and was {released}"));
        }
        lack
    };
    for (file, likeness) in [
        ("stored.json", Likeness::Values),
        ("answers.json", Likeness::Form),
    ] {
        for answer in release.json::<Vec<Answer>>(file) {
            let what = format!("{}: {}", release.name(), answer.command.join(" "));
            // Nodes hear from each other how they are.
            wait_for(&what, SETTLING, || match lack(&answer, likeness) {
                none if none.is_empty() => Ok(()),
                lack => Err(lack.join("\n")),
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_fleet_of_each_release_goes_on_with_all_that_it_had() {
    for release in Release::all() {
        let fleet = OldFleet::start(&release, release.last_write());
        expect_recorded_answers(&fleet, &release);
        let opened = fleet.directory().join("lb1/data/haproxy/certificates/www");
        wait_until("its keys are opened", SETTLING, || opened.is_file());
        for exchange in release.json::<Vec<Exchange>>("lb-agent.json") {
            let what = format!("{}: {} {}", release.name(), exchange.method, exchange.path);
            wait_for(&what, SETTLING, || {
                let today = fleet.send(&exchange);
                let lack = lacks(&today.answer, &exchange.answer, exchange.likeness());
                match today.status == exchange.status && lack.is_empty() {
                    true => Ok(()),
                    false => Err(format!("{today:?} lacks {lack:?} of {exchange:?}")),
                }
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn files_blocks_vip_acme_and_paused_rollout_survive_an_upgrade() {
    let releases = Release::all().into_iter().map(|release| release.extended());
    let releases: Vec<_> = releases
        .filter(|release| release.path(ARCHIVE).is_file())
        .collect();
    assert!(!releases.is_empty());
    for release in releases {
        let fleet = OldFleet::start(&release, release.last_write());
        expect_recorded_answers(&fleet, &release);
        let expect_response = |source: &str, url: &str, format: &str, expected: &str| {
            let arguments = ["--interface", source, "-o/dev/null", "-w", format, url];
            wait_for(
                &format!("{url} from {source}: {expected}"),
                SETTLING,
                || {
                    let output = fleet.curl(&arguments);
                    output.contains(expected).then_some(()).ok_or(output)
                },
            );
        };
        let expect_versions = |versions: [&str; 3]| {
            for (node, version) in (11..).zip(versions) {
                let url = format!("http://127.0.0.{node}:8080/");
                expect_response("127.0.0.1", &url, "%header{x-version}", version);
            }
        };
        for (node, name) in (11..).zip(["lb1", "lb2", "lb3"]) {
            let url = format!("https://127.0.0.{node}:8443/");
            expect_response("127.0.0.1", &url, "%{certs}", "Pebble");
            expect_response("127.0.0.1", &url, "%{http_code}", "200");
            // The first client is in a file of the spec, and the second is blocked.
            expect_response("127.0.0.98", &url, "%{http_code}", "403");
            expect_response("127.0.0.99", &url, "%{http_code}", "403");
            let config = fleet
                .directory()
                .join(name)
                .join("data/vrrp/keepalived.conf");
            wait_until("keepalived is given the VIP", SETTLING, || {
                std::fs::read_to_string(&config).is_ok_and(|text| text.contains("192.0.2.20"))
            });
        }
        expect_versions(["stable", "stable", "canary"]);
        let rollout = fleet.run(&["rollout"]).expect_code(0).stdout;
        assert!(rollout.contains("paused"), "{rollout}");
        fleet.run(&["rollout", "promote", "--all"]).expect_code(0);
        expect_versions(["canary"; 3]);
    }
}

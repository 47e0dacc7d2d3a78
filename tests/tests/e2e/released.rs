//! What earlier releases offered and stored keeps working. `docs/contributing/tests.md` says what to do when it does not.

use std::process::Command;
use std::time::Duration;

use hafleet_model::Spec;
use hafleet_tests::machine::hafleet;
use hafleet_tests::released::answers::{Answer, Exchange, Likeness, lacks};
use hafleet_tests::released::fleet::OldFleet;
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

#[test]
#[ignore = "needs root"]
fn a_fleet_of_each_release_goes_on_with_all_that_it_had() {
    for release in Release::all() {
        let fleet = OldFleet::start(&release, release.last_write());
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

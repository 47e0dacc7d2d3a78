//! Who sits at a terminal: what others wrote does nothing there, and what harms is asked first.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::backend::Backend;
use hafleet_tests::client::Finished;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::terminal::{END, Terminal};
use hafleet_tests::{Fleet, wait_for, wait_until};

/// What would call the terminal's window otherwise, empty its screen, and turn the direction of writing.
const SENT: &str = "\u{1b}]0;owned\u{7}\u{9b}2J\u{202e}";
/// How it is shown.
const SHOWN: &str = "\\u001b]0;owned\\u0007\\u009b2J\\u202e";

/// An empty spec serves nobody.
const EMPTY: &str = "version: 1\n";

#[track_caller]
fn assert_harmless(finished: &Finished) {
    let text = format!("{}{}", finished.stdout, finished.stderr);
    let is_obeyed = |character: char| {
        let is_kept = ['\n', '\t'].contains(&character);
        (character.is_control() && !is_kept) || character == '\u{202e}'
    };
    assert!(!text.contains(is_obeyed), "{text:?}");
}

/// A fleet of one whose server `s2` says [`SENT`] to health checks.
fn with_a_rude_server() -> (Fleet, Backend) {
    let fleet = Fleet::builder().nodes(1).start();
    let answer = format!("HTTP/1.1 500 {SENT}\r\nContent-Length: 0\r\n\r\n");
    let address = ([10, 77, 0, 1], 8103).into();
    let rude = Backend::answering(fleet.outside(), address, answer, Duration::ZERO);
    let spec = format!(
        "{}      - {{ name: s2, address: 10.77.0.1, port: 8103 }}\n    \
         health_check: {{ type: http, path: /, interval: 200ms, fall: 1 }}\n",
        fleet.spec("first")
    );
    let file = fleet.scratch().file("spec.yaml", &spec);
    let words = ["apply", &file.display().to_string(), "-m", SENT];
    fleet.client().run(&words).expect_code(0);
    wait_for("the health check fails", PATIENCE, || {
        let servers = fleet.client().run(&["servers"]).expect_code(0);
        let is_down = servers.stdout.contains("DOWN");
        is_down.then_some(()).ok_or(servers)
    });
    (fleet, rude)
}

#[test]
#[ignore = "needs root"]
fn what_others_wrote_does_nothing_to_a_terminal() {
    let (fleet, _rude) = with_a_rude_server();
    let client = fleet.client();
    client
        .run(&["server", "maint", "app/s0", "-m", SENT])
        .expect_code(0);
    client
        .run(&["node", "drain", "n1", "-m", SENT])
        .expect_code(0);
    for words in [
        &["dns", "release", SENT][..],
        &["node", "drain", SENT],
        // Refused before anybody is asked.
        &["server", "drain", SENT],
    ] {
        let refused = client.run(words);
        assert_ne!(refused.code, Some(0), "{refused}");
        assert_harmless(&refused);
    }
    for (words, is_shown) in [
        (&["status"][..], true),
        (&["nodes"], true),
        (&["node", "show"], true),
        (&["servers"], true),
        (&["overrides"], true),
        (&["audit"], true),
        (&["spec", "history"], true),
        (&["check", "up", "app"], false),
        (
            &[
                "query",
                "lbs.map(lb, lb.servers.filter(s, has(s.last_chk)).map(s, s.last_chk))",
            ],
            true,
        ),
    ] {
        let told = client.run(words);
        assert_harmless(&told);
        assert!(!is_shown || told.stdout.contains(SHOWN), "{told}");
        assert_harmless(&client.run(&[words, &["--output", "json"]].concat()));
    }
    let list = client.run(&["overrides", "--output", "json"]);
    let list: v1::ListOverridesResponse = list.expect_code(0).json();
    let comment = list.nodes[0].provenance.clone().unwrap_or_default().comment;
    assert_eq!(comment, SENT, "JSON preserves the original text");

    let mut screen = Terminal::start(&client, 160, &["top", "--interval", "200ms"]);
    screen.wait_shown("app/s2");
    // The server alone, and what its last check said.
    screen.press("/s2\r");
    // HAProxy forgets it when the next check begins.
    wait_until("the last check result is shown", PATIENCE, || {
        screen.press("\r");
        screen.shown().contains("owned\\u0007")
    });
    screen.press("q");
    assert!(screen.wait_ended().success());
    let sent = String::from_utf8_lossy(&screen.sent()).into_owned();
    let commands = ["\u{1b}]0;", "\u{9b}", "\u{202e}"];
    assert!(
        !commands.iter().any(|command| sent.contains(command)),
        "{sent:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn what_harms_is_asked_first_at_a_terminal_alone() {
    let (fleet, first) = Fleet::serving();
    let client = fleet.client_of(1);
    let empty = fleet.scratch().file("empty.yaml", EMPTY);
    let empty = empty.display().to_string();
    let apply = ["apply", empty.as_str()];
    let lost = "clients lose port 8080, the servers of app";
    let answered =
        |words: &[&str], harm: &str, keys: &str| Terminal::answered(&client, words, harm, keys);
    for no in ["n\n", "\n", END] {
        assert_eq!(answered(&apply, lost, no), Some(3), "{no:?}");
    }
    // Whichever node answers would leave.
    let leave = ["node", "leave"];
    assert_eq!(answered(&leave, "n1 leaves the fleet", "n\n"), Some(3));

    // One server of two is no loss, and the other is.
    let goes_on = |words: &[&str]| Terminal::start(&client, 200, words).wait_ended().success();
    assert!(goes_on(&["server", "maint", "app/s0", "--wait"]));
    let last = "clients lose the last server of app that serves";
    for words in [
        &["server", "drain", "app/s1"][..],
        &["server", "weight", "app/s1", "0"],
        &["server", "set", "app/s1", "weight=0"],
        &["server", "remove", "app/s1"],
    ] {
        assert_eq!(answered(words, last, "n\n"), Some(3), "{words:?}");
    }
    assert!(goes_on(&["server", "ready", "app/s0", "--wait"]));
    assert_eq!(fleet.current(1), first);
    assert!(goes_on(&["server", "remove", "app/s0"]));

    // A yes, said before or then; and programs, which nobody answers.
    assert_eq!(answered(&apply, lost, "y\n"), Some(0));
    let back = ["rollback", first.as_str()];
    client.run(&back).expect_code(0);
    assert!(goes_on(&[&apply[..], &["--yes"]].concat()));
    client.run(&back).expect_code(0);
    assert!(goes_on(&[&apply[..], &["--output", "json"]].concat()));
    client.run(&back).expect_code(0);
    let script = client.run(&apply).expect_code(0);
    script.expect_complaint(&["warning: clients lose port 8080", "--yes"]);
    let left = client.run(&leave).expect_code(0);
    left.expect_complaint(&["warning: n1 leaves the fleet", "--yes"]);
}

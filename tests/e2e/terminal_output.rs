//! Output on narrow and dumb terminals. It must fit the width, without truncating values that a user may copy.

use std::process::Command;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for};

use crate::EXIT_INVALID;

const ESCAPE: u8 = 0x1b;

/// Runs `hafleet` on an 80-column terminal of type `term`, and returns its output lines.
fn output_lines(fleet: &Fleet, term: &str, args: &[&str]) -> Vec<String> {
    let mut terminal = Terminal::start_with_term(term, &fleet.client(), 80, args);
    terminal.wait_exit();
    terminal.lines()
}

#[test]
#[ignore = "needs root"]
fn output_fits_80_columns_without_truncation() {
    let fleet = Fleet::builder().start();
    let spec = format!(
        "{}      - {{ name: broken-since-yesterday, address: {}, port: 8199 }}\n    health_check: {{ type: tcp, interval: 200ms, fall: 1 }}\n",
        fleet.spec("first"),
        fleet.outside_address()
    );
    let revision = fleet.apply_and_wait(1, &spec);
    let check_result = "Layer4 connection problem: Connection refused";
    wait_for("status reports the down server", FLEET_TIMEOUT, || {
        let servers = fleet.client().run(&["servers"]).stdout;
        let status = fleet.client().run(&["status"]).stdout;
        let is_reported =
            servers.contains(check_result) && status.contains("broken-since-yesterday");
        is_reported
            .then_some(())
            .ok_or(format!("{servers}\n{status}"))
    });
    for command in [
        &["status"][..],
        &["nodes"],
        &["servers"],
        &["check", "health"],
        &["node", "show"],
        &["audit"],
        &["events"],
        &["spec", "history"],
    ] {
        let lines = output_lines(&fleet, "xterm-256color", command);
        let text = lines.join("\n");
        // Suggested commands may exceed the width. They are never wrapped, so that the user can copy them.
        let is_command = |line: &str| line.trim_start_matches([' ', '$']).starts_with("hafleet ");
        let mut prose_lines = lines.iter().filter(|line| !is_command(line));
        let too_long = prose_lines.find(|line| line.chars().count() > 80);
        assert_eq!(too_long, None, "{command:?}:\n{text}");
        assert!(lines.len() > 2, "{command:?}:\n{text}");
    }
    let nodes = output_lines(&fleet, "xterm-256color", &["nodes"]).join("\n");
    for expected in ["10.77.0.11:7440", "leader", revision.as_str(), "EXPIRY"] {
        assert!(
            nodes.contains(expected),
            "{expected:?} is missing in\n{nodes}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn dumb_terminal_gets_no_escape_sequences() {
    let fleet = Fleet::builder().nodes(1).start();
    let first = fleet.apply_and_wait(1, &fleet.spec("first"));
    let client = fleet.client();
    let file = fleet.scratch().file("second.yaml", &fleet.spec("second"));
    let file = file.display().to_string();
    for args in [
        &["status"][..],
        &["apply", &file, "--wait", "30s", "--yes"],
        &["rollback", &first, "--yes"],
    ] {
        let mut terminal = Terminal::start_with_term("dumb", &client, 80, args);
        assert!(terminal.wait_exit().success(), "{:?}", terminal.lines());
        let raw_output = terminal.raw_output();
        assert!(
            !raw_output.contains(&ESCAPE),
            "{}",
            String::from_utf8_lossy(&raw_output)
        );
    }
    let mut top = Terminal::start_with_term("dumb", &client, 80, &["top"]);
    assert_eq!(top.wait_exit().code(), Some(EXIT_INVALID));
    let output = top.lines().join(" ");
    assert!(
        output.contains("TERM=dumb") && output.contains("--output json"),
        "{output}"
    );
}

#[test]
#[ignore = "needs root"]
fn streaming_commands_exit_when_stdout_is_closed() {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let client = fleet.client_for(1);
    for args in [
        "top -o json",
        "top -o yaml",
        "status --watch",
        "status --watch -o json",
        "status --watch -o yaml",
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new("timeout");
        command
            .arg("30")
            .arg(hafleet_binary())
            .args(args.split(' '));
        command.arg("--endpoint").arg(&client.endpoints[0]);
        command
            .arg("--identity")
            .arg(client.identity.as_ref().unwrap());
        command.stdout(writer);
        let status = client
            .namespace
            .unwrap()
            .spawn(&mut command)
            .wait()
            .unwrap();
        assert!(status.success(), "{args}: {status}");
    }
}

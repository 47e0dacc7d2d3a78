//! Plain and narrow terminals: what people read fits, and nothing is cut that they may copy.

use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for};

/// What is printed in 80 columns, when it is all there.
fn printed(fleet: &Fleet, term: &str, words: &[&str]) -> Vec<String> {
    let mut terminal = Terminal::start_as(term, &fleet.client(), 80, words);
    terminal.wait_ended();
    terminal.lines()
}

#[test]
#[ignore = "needs root"]
fn eighty_columns_are_enough_and_cut_nothing() {
    let fleet = Fleet::builder().start();
    let spec = format!(
        "{}      - {{ name: broken-since-yesterday, address: {}, port: 8199 }}\n    health_check: {{ type: tcp, interval: 200ms, fall: 1 }}\n",
        fleet.spec("first"),
        fleet.outside_address()
    );
    let revision = fleet.apply_everywhere(1, &spec);
    let words = "Layer4 connection problem: Connection refused";
    wait_for("status reports the down server", PATIENCE, || {
        let servers = fleet.client().run(&["servers"]).stdout;
        let status = fleet.client().run(&["status"]).stdout;
        let is_told = servers.contains(words) && status.contains("broken-since-yesterday");
        is_told.then_some(()).ok_or(format!("{servers}\n{status}"))
    });
    for command in [
        &["status"][..],
        &["nodes"],
        &["servers"],
        &["check", "health"],
        &["node", "show"],
        &["audit"],
        &["spec", "history"],
    ] {
        let lines = printed(&fleet, "xterm-256color", command);
        let text = lines.join("\n");
        let is_command = |line: &str| line.trim_start_matches([' ', '$']).starts_with("hafleet ");
        let mut others = lines.iter().filter(|line| !is_command(line));
        let too_long = others.find(|line| line.chars().count() > 80);
        assert_eq!(too_long, None, "{command:?}:\n{text}");
        assert!(lines.len() > 2, "{command:?}:\n{text}");
    }
    let nodes = printed(&fleet, "xterm-256color", &["nodes"]).join("\n");
    for word in [
        "10.77.0.11:7440",
        "leader",
        revision.as_str(),
        "EXPIRY",
    ] {
        assert!(nodes.contains(word), "{word:?} is missing in\n{nodes}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_terminal_that_only_prints_gets_nothing_else() {
    let (fleet, first) = Fleet::serving();
    let client = fleet.client();
    let file = fleet.scratch().file("second.yaml", &fleet.spec("second"));
    let file = file.display().to_string();
    for words in [
        &["status"][..],
        &["apply", &file, "--wait", "30s", "--yes"],
        &["rollback", &first, "--yes"],
    ] {
        let mut terminal = Terminal::start_as("dumb", &client, 80, words);
        assert!(terminal.wait_ended().success(), "{:?}", terminal.lines());
        let sent = terminal.sent();
        assert!(!sent.contains(&0x1b), "{}", String::from_utf8_lossy(&sent));
    }
    let mut top = Terminal::start_as("dumb", &client, 80, &["top"]);
    assert_eq!(top.wait_ended().code(), Some(2));
    let told = top.lines().join(" ");
    assert!(
        told.contains("TERM=dumb") && told.contains("--output json"),
        "{told}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_plan_ends_with_whether_there_are_changes() {
    let (fleet, _) = Fleet::serving();
    let client = fleet.client();
    let plan = |spec: &str, options: &[&str]| {
        let file = fleet
            .scratch()
            .file("spec.yaml", spec)
            .display()
            .to_string();
        client.run(&[&["plan", &file][..], options].concat())
    };
    let (same, other) = (fleet.spec("first"), fleet.spec("second"));
    plan(&same, &["--exit-code"]).expect_code(0);
    plan(&other, &["--exit-code"]).expect_code(5);
    plan(&other, &["--exit-code", "--output", "json"]).expect_code(5);
    plan(&other, &[]).expect_code(0);
    plan("version: 9\n", &["--exit-code"]).expect_code(2);
    // A node called as a command is one that is not there, and no question.
    client
        .run(&["node", "drain", "check", "--wrong"])
        .expect_code(2);
    client.run(&["check", "upp"]).expect_code(3);
}

//! The whole way of somebody who has three load balancers already: from a serving HAProxy to a fleet, under load. It prints itself as
//! the transcript that the book has.

use std::fs;
use std::time::{Duration, Instant};

use hafleet_tests::certificate::Certificate;
use hafleet_tests::existing::{Existing, Said, Site, Way};
use hafleet_tests::kept::KeptClients;
use hafleet_tests::scratch::Scratch;
use hafleet_tests::{machine, wait_for};

const PATIENCE: Duration = Duration::from_secs(30);
const GLOBAL: &str = "global\n\tlog /dev/log\tlocal0\n\tchroot /var/lib/haproxy\n\t\
                      stats socket /run/haproxy/admin.sock mode 660 level admin\n\tuser haproxy\n\tgroup haproxy\n\tdaemon\n\n";
/// The page of the book with the transcript.
const PAGE: &str = "docs/src/existing.md";

/// What was typed where, and what was answered.
#[derive(Default)]
struct Transcript {
    text: String,
    commands: Vec<String>,
    took: Duration,
}

impl Transcript {
    /// Types `line` on `machine`, which ends with `code`.
    #[track_caller]
    fn types(&mut self, machine: &Existing, line: &str, code: i32) -> Said {
        self.answers(machine, line, "", code)
    }

    /// The same of a command that asks for `answer`, which is not shown.
    #[track_caller]
    fn answers(&mut self, machine: &Existing, line: &str, answer: &str, code: i32) -> Said {
        let script = match answer {
            "" => format!("cd /root && {line}"),
            answer => format!("cd /root && echo '{answer}' | script -qec '{line}' /dev/null"),
        };
        let said = machine.run("sh", &["-c", &script]).expect_code(code);
        let mut shown = said.text.clone();
        if !answer.is_empty() {
            shown = shown.replace(answer, "").replace("on lb1: ", "on lb1: …\n");
        }
        let command = format!("{}# {line}", machine.name);
        self.text
            .push_str(&format!("{command}\n{}", without_progress(&shown)));
        self.commands.push(command);
        self.took += said.took;
        said
    }
}

/// What a command said in the end, without what it showed while it waited.
fn without_progress(text: &str) -> String {
    const WAITS: [&str; 4] = [
        "looks for its fleet",
        "waiting for",
        "run it",
        "watching the health",
    ];
    let lines = text.split(['\r', '\n']);
    let lines = lines.map(|line| line.trim_start_matches("\u{1b}[2K").trim_end());
    let said =
        lines.filter(|line| !line.is_empty() && !WAITS.iter().any(|wait| line.contains(wait)));
    said.map(|line| format!("{line}\n")).collect()
}

/// Another node joins the fleet of `first`.
fn join(transcript: &mut Transcript, first: &Existing, other: &Existing) -> Said {
    let token = transcript
        .types(first, "hafleet node token", 0)
        .text
        .trim()
        .to_owned();
    let short: String = token.chars().take(24).collect();
    transcript.text = transcript.text.replace(&token, &format!("{short}…"));
    transcript.answers(other, "hafleet init --join lb1", &token, 0)
}

#[test]
#[ignore = "needs root"]
fn three_load_balancers_that_serve_become_a_fleet() {
    let site = Site::new();
    let usual = GLOBAL.to_owned() + &Site::serving();
    let other = usual.replace("timeout server  50000", "timeout server  30000");
    // An editor has written other blanks, which are no difference.
    let edited = usual.replace('\t', "    ") + "\n";
    let mut machines = Vec::new();
    for (number, text) in [(1, &usual), (2, &other), (3, &edited)] {
        let files = [("haproxy/haproxy.cfg", text.as_str())];
        let machine = match number {
            // It has the package, and the others have the program alone.
            3 => site.packaged_machine(number, Way::Debian, &files),
            _ => site.machine(number, Way::Debian, &files),
        };
        let Some(machine) = machine else {
            return;
        };
        machines.push(machine);
    }
    let Some(lb4) = site.bare_machine(4, &[]) else {
        return;
    };
    lb4.run("mkdir", &["-p", "/run/haproxy"]);
    let [lb1, lb2, lb3] = machines.as_slice() else {
        return;
    };
    let scratch = Scratch::new();
    let certificate = Certificate::make(
        scratch.directory("tls"),
        "www.shop.example",
        "ec:prime256v1",
    );
    let pem = certificate.pem();
    lb1.systemd.write("/root/site.pem", &pem);

    let begun = Instant::now();
    let load = site.load(&[lb1, lb2, lb3], 300);
    let mut typed = Transcript::default();
    typed.types(lb1, "hafleet init --fleet shop", 0);
    typed.types(lb1, "hafleet adopt --yes", 0);
    for other in [lb2, lb3] {
        join(&mut typed, lb1, other);
        typed.types(other, "hafleet adopt --yes", 0);
    }
    let merged = typed.types(lb1, "hafleet adopt --merge", 0);
    merged.expect(&[
        "lb1, lb2 and lb3 have one configuration, but for 1 place",
        "None was reloaded",
    ]);
    typed.types(lb1, "hafleet adopt --settle 1=lb1", 0);

    typed.types(
        lb1,
        "hafleet certificate put www.shop.example.pem site.pem",
        0,
    );
    typed.types(
        lb1,
        "hafleet spec import /etc/haproxy/haproxy.cfg.before-hafleet > shop.yaml",
        0,
    );
    let tls = "sed -i '/^    port: 80$/a\\  - port: 443\\n    tls: {certificates: [www.shop.example.pem]}' shop.yaml";
    typed.types(lb1, tls, 0);
    typed
        .types(lb1, "hafleet apply shop.yaml --wait 30s", 0)
        .expect(&["runs on 3 nodes"]);
    join(&mut typed, lb1, &lb4);
    site.wait_served(&lb4);

    let kept = KeptClients::start(&site.outside, lb2.web(), 4, Duration::from_millis(20));
    typed.types(lb1, "hafleet node drain lb2", 0);
    // What leads clients there sees it, and they leave.
    let kept = kept.stop();
    let outcome = load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");
    assert!(kept.faults.is_empty() && kept.asked > 0, "{kept:?}");
    let load = site.load(&[lb1, lb3, &lb4], 300);
    typed.types(lb2, "systemctl restart haproxy", 0);
    site.wait_served(lb2);
    typed.types(lb1, "hafleet node undrain lb2", 0);
    let outcome = load.stop();
    assert_eq!(outcome.failed(), 0, "{outcome}");

    typed.types(lb1, "sed 's/port: 800/port: 900/' shop.yaml > bad.yaml", 0);
    let bad = typed.types(lb1, "hafleet apply bad.yaml --wait 30s", 1);
    let back = bad
        .text
        .lines()
        .find_map(|line| line.strip_prefix("to roll back: "));
    let back = back.unwrap_or_else(|| panic!("{}", bad.text)).to_owned();
    typed.types(lb1, &back, 0);
    for machine in machines.iter().chain([&lb4]) {
        site.wait_served(machine);
    }
    wait_for("all nodes are live and no server is down", PATIENCE, || {
        let status = lb1.hafleet(&["status"]);
        match status.text.contains("4 of 4 live") && !status.text.contains("is down") {
            true => Ok(()),
            false => Err(status.text),
        }
    });
    typed.types(lb1, "hafleet status", 0);

    eprintln!("{}", typed.text);
    eprintln!(
        "{} commands took {:?} of {:?} in total",
        typed.commands.len(),
        typed.took,
        begun.elapsed()
    );
    assert!(typed.commands.len() <= 25, "{:#?}", typed.commands);
    assert!(begun.elapsed() < Duration::from_secs(120));
    if let Some(file) = std::env::var_os("HAFLEET_TRANSCRIPT") {
        fs::write(file, &typed.text).expect("the transcript");
    }
    let page = fs::read_to_string(machine::repository().join(PAGE)).expect("a page of the book");
    let mut rest = page.as_str();
    for command in &typed.commands {
        // Which revision it is depends on how often a leader was elected.
        let command = command
            .split_once(" rollback ")
            .map_or(command.as_str(), |(begin, _)| begin);
        let at = rest.find(command);
        let at = at.unwrap_or_else(|| panic!("{PAGE} lacks `{command}` at this position"));
        rest = &rest[at + command.len()..];
    }
}

//! The dashboard over many nodes: how soon a matrix is there and renewed, and what open pages cost the agent that serves them.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::machine::{python, repository};
use serde_json::Value;

use crate::figure::Figure;
use crate::neighbours;
use crate::questions::spec;
use crate::reloads::{count, pass};

const SERVERS: usize = 200;
/// Pages that are open at once.
const PAGES: usize = 10;
/// For how long.
const HELD: Duration = Duration::from_secs(30);

/// Measures; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32) -> Vec<Figure> {
    let nodes = u8::try_from(rounds(50)).unwrap_or(50).max(3);
    let name = |what: &str| format!("{what}, {nodes} nodes with {SERVERS} servers each");
    let shown = name("page load, p50");
    let python = python();
    let lacks = python
        .is_none()
        .then(|| "run `make test-tools` to install the browser driver".to_owned());
    if let Some(remedy) = lacks.or_else(|| neighbours::remedy_for(nodes)) {
        return vec![Figure::missing(&shown, "ms", &remedy)];
    }
    let fleet = Fleet::builder().nodes(nodes).settings(|settings| {
        let part = "[http]\nlisten = \"127.0.0.1:7443\"\ndashboard = true\n";
        settings.parts.push(part.to_owned());
    });
    let fleet = fleet.start();
    let listening = fleet.start_servers([8101]);
    fleet.apply_everywhere(1, &spec(listening.first().expect("a server"), SERVERS));
    let link = || {
        let login = ["dashboard", "login", "--output", "json"];
        let login: Value = fleet.client_of(1).run(&login).expect_code(0).json();
        login["url"].as_str().expect("a login URL").to_owned()
    };
    let run = |what: &str, number: u64, links: Vec<String>| -> Value {
        let mut command = Command::new(python.as_ref().expect("Python was found above"));
        command
            .arg("-B")
            .arg(repository().join("tests/python/bench_dashboard.py"));
        command.arg(what).arg(number.to_string()).args(links);
        let namespace = fleet.node(1).namespace();
        let output = namespace.run(|| command.output().expect("python runs"));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        serde_json::from_slice(&output.stdout).expect("the script prints JSON")
    };
    eprintln!("loading a backend page with {nodes} nodes and {SERVERS} servers in a browser");
    let figures = run("time", rounds(20).into(), vec![link()]);
    let figure = |name: &str| figures[name].as_f64().unwrap_or(f64::INFINITY);

    eprintln!("measuring for {HELD:?} each with and without {PAGES} open pages");
    let agent = fleet.node(1).agent_process();
    let cost = |work: &dyn Fn()| {
        let before = agent.processor_time();
        work();
        let used = agent.processor_time().saturating_sub(before);
        used.as_secs_f64() / HELD.as_secs_f64() * 100.0
    };
    let (alone, memory) = (cost(&|| pass(HELD)), agent.resident_bytes());
    let links: Vec<_> = (0..PAGES).map(|_| link()).collect();
    let open = cost(&|| drop(run("hold", HELD.as_secs(), links.clone())));
    let more = agent.resident_bytes().saturating_sub(memory);
    let pages = format!("{PAGES} open pages");
    vec![
        Figure::under(&shown, figure("shown"), "ms", 300.0),
        Figure::under(&name("refresh, p50"), figure("updated"), "ms", 100.0),
        Figure::under(
            "page size, including assets",
            figure("bytes") / 1e3,
            "kB",
            150.0,
        ),
        Figure::under(
            &name(&format!("agent CPU with {pages}")),
            open - alone,
            "% of a core",
            3.0,
        )
        .beside(format!("{open:.1} with the pages, {alone:.1} without")),
        Figure::under(
            &name(&format!("agent memory with {pages}")),
            count(more) / 1e6,
            "MB",
            10.0,
        ),
    ]
}

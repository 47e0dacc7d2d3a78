//! Measures the dashboard in a large fleet: how quickly a backend's page loads and refreshes, and how much CPU and
//! memory the agent needs for open pages.

use std::process::Command;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::host::{python, repository_root};
use serde_json::Value;

use crate::measurement::Measurement;
use crate::neighbours;
use crate::questions::spec;
use crate::reloads::{sleep_for, to_f64};

const SERVERS: usize = 200;
const OPEN_PAGES: usize = 10;
const OPEN_DURATION: Duration = Duration::from_secs(30);

pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Measurement> {
    // A quick run scales down the fleet, but keeps at least three nodes.
    let nodes = u8::try_from(scale(50)).unwrap_or(50).max(3);
    let row_name = |label: &str| format!("{label}, {nodes} nodes with {SERVERS} servers each");
    let load_name = row_name("page load, p50");

    // The benchmark needs the browser driver, and a kernel neighbour (ARP) table that is large enough for the fleet.
    let python = python();
    let python_remedy = python
        .is_none()
        .then(|| "run `make test-tools` to install the browser driver".to_owned());
    if let Some(remedy) = python_remedy.or_else(|| neighbours::remedy_for(nodes)) {
        return vec![Measurement::missing(&load_name, "ms", &remedy)];
    }

    let fleet = Fleet::builder().nodes(nodes).settings(|settings| {
        let section = "[http]\nlisten = \"127.0.0.1:7443\"\ndashboard = true\n";
        settings.extra_sections.push(section.to_owned());
    });
    let fleet = fleet.start();
    let servers = fleet.start_servers([8101]);
    fleet.apply_and_wait(1, &spec(servers.first().expect("a server"), SERVERS));
    let login_url = || {
        let login = ["dashboard", "login", "--output", "json"];
        let login: Value = fleet.client_for(1).run(&login).expect_code(0).json();
        login["url"].as_str().expect("a login URL").to_owned()
    };

    // The script drives a browser. Mode `time` measures `number` page loads. Mode `hold` keeps the pages open for
    // `number` seconds.
    let run_script = |mode: &str, number: u64, urls: Vec<String>| -> Value {
        let mut command = Command::new(python.as_ref().expect("Python was found above"));
        command
            .arg("-B")
            .arg(repository_root().join("tests/python/bench_dashboard.py"));
        command.arg(mode).arg(number.to_string()).args(urls);
        let namespace = fleet.node(1).namespace();
        let output = namespace.run(|| command.output().expect("python runs"));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        serde_json::from_slice(&output.stdout).expect("the script prints JSON")
    };
    eprintln!("loading a backend page with {nodes} nodes and {SERVERS} servers in a browser");
    let browser_results = run_script("time", scale(20).into(), vec![login_url()]);
    let metric = |name: &str| browser_results[name].as_f64().unwrap_or(f64::INFINITY);

    eprintln!("measuring for {OPEN_DURATION:?} each with and without {OPEN_PAGES} open pages");
    let agent = fleet.node(1).agent_process();
    let cpu_percent = |work: &dyn Fn()| {
        let before = agent.cpu_time();
        work();
        let used = agent.cpu_time().saturating_sub(before);
        used.as_secs_f64() / OPEN_DURATION.as_secs_f64() * 100.0
    };
    let idle_cpu = cpu_percent(&|| sleep_for(OPEN_DURATION));
    let idle_memory = agent.resident_bytes();
    let urls: Vec<_> = (0..OPEN_PAGES).map(|_| login_url()).collect();
    let open_cpu = cpu_percent(&|| drop(run_script("hold", OPEN_DURATION.as_secs(), urls.clone())));
    let added_memory = agent.resident_bytes().saturating_sub(idle_memory);

    let pages = format!("{OPEN_PAGES} open pages");
    vec![
        Measurement::must_be_below(&load_name, metric("shown"), "ms", 300.0),
        Measurement::must_be_below(&row_name("refresh, p50"), metric("updated"), "ms", 100.0),
        Measurement::must_be_below(
            "page size, including assets",
            metric("bytes") / 1e3,
            "kB",
            150.0,
        ),
        Measurement::must_be_below(
            &row_name(&format!("agent CPU with {pages}")),
            open_cpu - idle_cpu,
            "% of a core",
            3.0,
        )
        .with_note(format!(
            "{open_cpu:.1} with the pages, {idle_cpu:.1} without"
        )),
        Measurement::must_be_below(
            &row_name(&format!("agent memory with {pages}")),
            to_f64(added_memory) / 1e6,
            "MB",
            25.0,
        ),
    ]
}

//! Alert scenarios for agent configuration, connectivity and membership. Each scenario is named after a problem ID in
//! `docs/src/problems.md`. It triggers that problem, and returns a closure that clears the problem.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use hafleet_tests::host::{hafleet_binary, repository_root};
use hafleet_tests::prometheus::{token_path, write_token};
use hafleet_tests::{Fleet, is_long_run};

use super::fixture::{Fixture, Scenario, Undo, scenario};

/// Problems caused by `agent.toml` or by the files that it references.
pub(crate) const CONFIGURATION: &[Scenario] = &[
    scenario("lb-agent-user-unknown", |fixture| {
        let config =
            "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\nusers = [\"nobody-knows\"]\n";
        fixture.add_agent_config(1, config.to_owned())
    }),
    scenario("metrics-not-sent", |fixture| {
        let config = "[statsd]\nreceivers = [\"stats.invalid\"]\ninterval = \"1s\"\n";
        fixture.add_agent_config(1, config.to_owned())
    }),
    // The ELB-compatible API runs without TLS, so private keys would be uploaded unencrypted.
    scenario("elb-in-clear", |fixture| {
        fixture.add_agent_config(2, elb_config(fixture, 2, "tls = false\n"))
    }),
    scenario("port-taken", |fixture| {
        let node = fixture.fleet.node(3);
        let address = (node.address(), 7442);
        let listener = node.namespace().run(|| TcpListener::bind(address));
        let listener = listener.expect("port should be free");
        let undo = fixture.add_agent_config(3, elb_config(fixture, 3, ""));
        Box::new(|| {
            drop(listener);
            undo();
        })
    }),
    scenario("traces-not-sent", |fixture| {
        let config = "[traces]\notlp = \"http://127.0.0.1:4317\"\n";
        let undo = fixture.add_agent_config(3, config.to_owned());
        // Apply a trivial change (another response header value), so that the agent has a trace to export.
        fixture.apply(&fixture.spec.replace("first", "traced"));
        undo
    }),
    scenario("scrape-token-refused", create_world_readable_token),
];

pub(crate) const CONNECTIVITY: &[Scenario] = &[
    // Two live nodes cannot reach each other directly.
    scenario("path-cut", |fixture| {
        let [one, other] = [1, 2].map(|number| fixture.fleet.node(number).address());
        fixture.fleet.network().partition(one, other);
        Box::new(move || fixture.fleet.network().heal(one, other))
    }),
    // Two machines use the same node ID and certificate, as after cloning a disk.
    scenario("twins", |fixture| {
        let clone = fixture.fleet.duplicate_node(3);
        clone.start_agent();
        Box::new(move || {
            drop(clone);
            if !is_long_run() {
                // The original node keeps reporting the duplicate for almost a minute. `make test-long` waits that
                // long. Other runs clear the problem sooner by restarting the agent.
                fixture.fleet.restart_agent(3);
            }
        })
    }),
    // Despite its name, this problem covers an invalid node certificate as well as one that expires soon.
    scenario("identity-ends", |fixture| {
        let file = fixture
            .fleet
            .node(1)
            .settings()
            .identity_dir
            .join("cert.pem");
        let original = fs::read(&file).expect("cert.pem should be readable");
        fs::write(&file, "no certificate").expect("cert.pem should be writable");
        Box::new(move || fs::write(&file, &original).expect("cert.pem should be writable"))
    })
    // The fixture checks that a problem's severity matches its effect on clients. Measure that effect on node 1.
    .with_client_probe(|fixture| fixture.has_errors_on(&[1], 8080)),
];

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Scenarios that stop or replace an agent. They run one at a time, because they would interfere with each other.
pub(crate) const RESTARTS: &[Scenario] = &[
    scenario("node-silent", |fixture| {
        fixture.fleet.kill_agent(3);
        Box::new(|| fixture.fleet.node(3).start_agent())
    }),
    // The agents run different versions, as during an upgrade.
    scenario("versions-apart", |fixture| {
        let (prefix, last) = VERSION.split_at(VERSION.len() - 1);
        let last = if last == "9" { "8" } else { "9" };
        restart_with_version(fixture.fleet, &format!("{prefix}{last}"));
        Box::new(|| fixture.fleet.restart_agent(3))
    }),
    scenario("agent-too-old", |fixture| {
        let fleet = fixture.fleet;
        restart_with_version(fleet, &format!("{:0<1$}", "0.4.", VERSION.len()));
        Box::new(move || {
            let advice = ["upgrade n3 to 0.5.0"];
            let status = fleet.client().run(&["status"]);
            assert!(status.stdout.contains(advice[0]), "{status}");
            let applied = fleet.client().apply(&fleet.spec("second"), &["--yes"]);
            applied.expect_failure(crate::EXIT_REFUSED, &advice);
            let maintenance = fleet
                .client()
                .run(&["maintenance", "start", "--backend", "app"]);
            maintenance.expect_failure(crate::EXIT_REFUSED, &advice);
            fleet.restart_agent(3);
        })
    }),
    // An lb-agent client replaces the fleet's spec on one node with a local HAProxy configuration.
    scenario("own-configuration", |fixture| {
        let config = "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\n";
        let undo = fixture.add_agent_config(2, config.to_owned());
        let (address, server) = (
            fixture.fleet.node(2).address(),
            fixture.fleet.outside_address(),
        );
        let configuration = format!(
            "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
                 frontend web\n    bind {address}:8080\n    default_backend app\nbackend app\n    server s1 {server}:8001\n"
        );
        let file = fixture.fleet.scratch().file("own.cfg", &configuration);
        let url = "http://127.0.0.1:6666/reloadHaproxy";
        fixture.run_on_node(
            2,
            &format!("curl -sf --data-binary @{} {url}", file.display()),
        );
        Box::new(|| {
            fixture.run("node follow-fleet n2");
            undo();
        })
    }),
];

fn elb_config(fixture: &Fixture<'_>, number: usize, extra_config: &str) -> String {
    let address = fixture.fleet.node(number).address();
    format!("[elb]\nlisten = \"{address}:7442\"\n{extra_config}")
}

/// Restarts node 3 with a copy of the binary that reports `version`, which must be as long as [`VERSION`].
fn restart_with_version(fleet: &Fleet, version: &str) {
    let node = fleet.node(3);
    let mut settings = node.settings().clone();
    settings.binary = fleet.scratch().new_path("other-version");
    let pattern = VERSION.replace('.', "\\.");
    let edit =
        format!("LC_ALL=C sed 's/{pattern}/{version}/g' \"$0\" > \"$1\" && chmod 755 \"$1\"");
    let status = Command::new("sh")
        .args(["-c", &edit])
        .arg(hafleet_binary())
        .arg(&settings.binary)
        .status();
    assert!(status.expect("sh starts").success());
    node.terminate_agent();
    node.start_agent_with(&settings);
}

/// Returns the first line of the manual page `page` that contains `needle`.
fn documented_command(page: &str, needle: &str) -> String {
    let text = fs::read_to_string(repository_root().join("docs/src").join(page));
    let text = text.expect("manual page should be readable");
    let line = text.lines().find(|line| line.contains(needle));
    line.expect("manual page should show the command")
        .to_owned()
}

/// Makes the bearer token for Prometheus scrapes world-readable. The returned closure checks that the manual's command
/// creates a token that the agent accepts, and then restores the fixture's token.
fn create_world_readable_token<'s>(fixture: &'s Fixture<'_>) -> Undo<'s> {
    let file = token_path(fixture.fleet.node(2).settings());
    let run = move |command: &str| {
        let status = Command::new("sh").args(["-c", command]).status();
        assert!(status.expect("sh starts").success(), "{command}");
    };
    let path = file.display().to_string();
    run(&format!(
        "umask 022; rm {path}; openssl rand -hex 32 > {path}"
    ));
    let scrape = move || {
        let token = fs::read_to_string(&file).expect("token file should be readable");
        let url = format!(
            "https://{}:7443/metrics?scope=",
            fixture.fleet.node(2).address()
        );
        let mut curl = Command::new("curl");
        curl.args([
            "-sk",
            "-H",
            &format!("Authorization: Bearer {}", token.trim()),
            &url,
        ]);
        fixture.fleet.client().run_command(curl).stdout
    };
    let response = scrape();
    // The agent rejects a world-readable token. Its error response refers the user to `hafleet status`.
    assert!(response.contains("hafleet status"), "{response}");
    Box::new(move || {
        // Use the group `root`, because the test machine has no `hafleet` group.
        let documented =
            documented_command("monitoring.md", "openssl rand").replace("-g hafleet", "-g root");
        run(&documented.replace("/etc/hafleet/scrape.token", &path));
        assert!(scrape().contains("hafleet_info"), "{}", scrape());
        write_token(path.as_ref());
    })
}

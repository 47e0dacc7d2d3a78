//! Scenarios for agent configuration, connectivity and membership.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;

use hafleet_tests::machine::{hafleet, repository};
use hafleet_tests::prometheus::{token_of, write_token};
use hafleet_tests::{Fleet, is_long};

use super::scene::{Entry, Scene, Undo, entry};

/// Problems caused by `agent.toml` or by the files that it references.
pub(crate) const WRITTEN: &[Entry] = &[
    entry("lb-agent-user-unknown", |fixture| {
        let config =
            "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\nusers = [\"nobody-knows\"]\n";
        fixture.write_into_file(1, config.to_owned())
    }),
    entry("metrics-not-sent", |fixture| {
        let config = "[statsd]\nreceivers = [\"stats.invalid\"]\ninterval = \"1s\"\n";
        fixture.write_into_file(1, config.to_owned())
    }),
    entry("elb-in-clear", |fixture| {
        fixture.write_into_file(2, elb(fixture, 2, "tls = false\n"))
    }),
    entry("port-taken", |fixture| {
        let node = fixture.fleet.node(3);
        let address = (node.address(), 7442);
        let listener = node.namespace().run(|| TcpListener::bind(address));
        let listener = listener.expect("a free port");
        let undo = fixture.write_into_file(3, elb(fixture, 3, ""));
        Box::new(|| {
            drop(listener);
            undo();
        })
    }),
    entry("traces-not-sent", |fixture| {
        let config = "[traces]\notlp = \"http://127.0.0.1:4317\"\n";
        let undo = fixture.write_into_file(3, config.to_owned());
        fixture.apply(&fixture.spec.replace("first", "traced"));
        undo
    }),
    entry("scrape-token-refused", open_token),
];

/// Problems with connectivity and node identity. A duplicate node is still reported for almost a minute after it stops.
pub(crate) const THERE: &[Entry] = &[
    entry("path-cut", |fixture| {
        let [one, other] = [1, 2].map(|number| fixture.fleet.node(number).address());
        fixture.fleet.network().cut(one, other);
        Box::new(move || fixture.fleet.network().heal(one, other))
    }),
    entry("twins", |fixture| {
        let clone = fixture.fleet.twin(3);
        clone.start_agent();
        Box::new(move || {
            drop(clone);
            if !is_long() {
                // Restart the original, which remembers the duplicate that it rejected.
                fixture.fleet.restart(3);
            }
        })
    }),
    entry("identity-ends", |fixture| {
        let file = fixture.fleet.node(1).settings().identity.join("cert.pem");
        let original = fs::read(&file).expect("a certificate");
        fs::write(&file, "no certificate").expect("a file");
        Box::new(move || fs::write(&file, &original).expect("a file"))
    })
    .clients(|fixture| fixture.fail(&[1], 8080)),
];

/// Scenarios that stop or replace an agent. They must run separately.
pub(crate) const GONE: &[Entry] = &[
    entry("node-silent", |fixture| {
        fixture.fleet.kill_agent(3);
        Box::new(|| fixture.fleet.node(3).start_agent())
    }),
    entry("versions-apart", |fixture| {
        let node = fixture.fleet.node(3);
        let mut settings = node.settings().clone();
        settings.program = other_version(fixture.fleet);
        node.terminate_agent();
        node.start_agent_as(&settings);
        Box::new(|| fixture.fleet.restart(3))
    }),
    entry("own-configuration", |fixture| {
        let config = "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\n";
        let undo = fixture.write_into_file(2, config.to_owned());
        let (address, server) = (fixture.fleet.node(2).address(), fixture.fleet.outside_address());
        let configuration = format!(
            "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
                 frontend web\n    bind {address}:8080\n    default_backend app\nbackend app\n    server s1 {server}:8001\n"
        );
        let file = fixture.fleet.scratch().file("own.cfg", &configuration);
        let url = "http://127.0.0.1:6666/reloadHaproxy";
        fixture.on(
            2,
            &format!("curl -sf --data-binary @{} {url}", file.display()),
        );
        Box::new(|| {
            fixture.run("node follow-fleet n2");
            undo();
        })
    }),
];

fn elb(fixture: &Scene<'_>, number: usize, extra_config: &str) -> String {
    let address = fixture.fleet.node(number).address();
    format!("[elb]\nlisten = \"{address}:7442\"\n{extra_config}")
}

/// Returns a copy of the binary with a different version string of the same length.
fn other_version(fleet: &Fleet) -> PathBuf {
    let copy = fleet.scratch().new_path("other-version");
    let version = env!("CARGO_PKG_VERSION");
    let (prefix, last) = version.split_at(version.len() - 1);
    let last = if last == "9" { "8" } else { "9" };
    let pattern = version.replace('.', "\\.");
    let edit =
        format!("LC_ALL=C sed 's/{pattern}/{prefix}{last}/g' \"$0\" > \"$1\" && chmod 755 \"$1\"");
    let status = Command::new("sh")
        .args(["-c", &edit])
        .arg(hafleet())
        .arg(&copy)
        .status();
    assert!(status.expect("sh starts").success());
    copy
}

/// Returns the first line of the manual page `page` that contains `needle`.
fn command(page: &str, needle: &str) -> String {
    let text = fs::read_to_string(repository().join("docs/src").join(page));
    let text = text.expect("a page of the manual");
    let line = text.lines().find(|line| line.contains(needle));
    line.expect("a command").to_owned()
}

/// Creates a world-readable scrape token. The undo step replaces the token with the command from the manual.
fn open_token<'s>(fixture: &'s Scene<'_>) -> Undo<'s> {
    let file = token_of(fixture.fleet.node(2).settings());
    let run = move |command: &str| {
        let status = Command::new("sh").args(["-c", command]).status();
        assert!(status.expect("sh starts").success(), "{command}");
    };
    let path = file.display().to_string();
    run(&format!(
        "umask 022; rm {path}; openssl rand -hex 32 > {path}"
    ));
    let scrape = move || {
        let token = fs::read_to_string(&file).expect("a token");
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
        fixture.fleet.client().finish(curl).stdout
    };
    let response = scrape();
    assert!(response.contains("hafleet status"), "{response}");
    Box::new(move || {
        // The test machine has no `hafleet` group.
        let documented = command("monitoring.md", "openssl rand").replace("-g hafleet", "-g root");
        run(&documented.replace("/etc/hafleet/scrape.token", &path));
        assert!(scrape().contains("hafleet_info"), "{}", scrape());
        write_token(path.as_ref());
    })
}

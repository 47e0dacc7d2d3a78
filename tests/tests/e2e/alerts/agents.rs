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
    entry("lb-agent-user-unknown", |scene| {
        let part =
            "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\nusers = [\"nobody-knows\"]\n";
        scene.write_into_file(1, part.to_owned())
    }),
    entry("metrics-not-sent", |scene| {
        let part = "[statsd]\nreceivers = [\"stats.invalid\"]\ninterval = \"1s\"\n";
        scene.write_into_file(1, part.to_owned())
    }),
    entry("elb-in-clear", |scene| {
        scene.write_into_file(2, elb(scene, 2, "tls = false\n"))
    }),
    entry("port-taken", |scene| {
        let node = scene.fleet.node(3);
        let address = (node.address(), 7442);
        let other = node.namespace().run(|| TcpListener::bind(address));
        let other = other.expect("a free port");
        let undo = scene.write_into_file(3, elb(scene, 3, ""));
        Box::new(|| {
            drop(other);
            undo();
        })
    }),
    entry("traces-not-sent", |scene| {
        let part = "[traces]\notlp = \"http://127.0.0.1:4317\"\n";
        let undo = scene.write_into_file(3, part.to_owned());
        scene.apply(&scene.spec.replace("first", "traced"));
        undo
    }),
    entry("scrape-token-refused", open_token),
];

/// Problems with connectivity and node identity. A duplicate node is still reported for almost a minute after it stops.
pub(crate) const THERE: &[Entry] = &[
    entry("path-cut", |scene| {
        let [one, other] = [1, 2].map(|number| scene.fleet.node(number).address());
        scene.fleet.network().cut(one, other);
        Box::new(move || scene.fleet.network().heal(one, other))
    }),
    entry("twins", |scene| {
        let clone = scene.fleet.twin(3);
        clone.start_agent();
        Box::new(move || {
            drop(clone);
            if !is_long() {
                // Restart the original, which remembers the duplicate that it rejected.
                scene.fleet.restart(3);
            }
        })
    }),
    entry("identity-ends", |scene| {
        let file = scene.fleet.node(1).settings().identity.join("cert.pem");
        let good = fs::read(&file).expect("a certificate");
        fs::write(&file, "no certificate").expect("a file");
        Box::new(move || fs::write(&file, &good).expect("a file"))
    })
    .clients(|scene| scene.fail(&[1], 8080)),
];

/// Scenarios that stop or replace an agent. They must run separately.
pub(crate) const GONE: &[Entry] = &[
    entry("node-silent", |scene| {
        scene.fleet.kill_agent(3);
        Box::new(|| scene.fleet.node(3).start_agent())
    }),
    entry("versions-apart", |scene| {
        let node = scene.fleet.node(3);
        let mut settings = node.settings().clone();
        settings.program = other_version(scene.fleet);
        node.terminate_agent();
        node.start_agent_as(&settings);
        Box::new(|| scene.fleet.restart(3))
    }),
    entry("own-configuration", |scene| {
        let part = "[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\n";
        let undo = scene.write_into_file(2, part.to_owned());
        let (own, server) = (scene.fleet.node(2).address(), scene.fleet.outside_address());
        let configuration = format!(
            "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
                 frontend web\n    bind {own}:8080\n    default_backend app\nbackend app\n    server s1 {server}:8001\n"
        );
        let file = scene.fleet.scratch().file("own.cfg", &configuration);
        let url = "http://127.0.0.1:6666/reloadHaproxy";
        scene.on(
            2,
            &format!("curl -sf --data-binary @{} {url}", file.display()),
        );
        Box::new(|| {
            scene.run("node follow-fleet n2");
            undo();
        })
    }),
];

fn elb(scene: &Scene<'_>, number: usize, extra_config: &str) -> String {
    let address = scene.fleet.node(number).address();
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
fn open_token<'s>(scene: &'s Scene<'_>) -> Undo<'s> {
    let file = token_of(scene.fleet.node(2).settings());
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
            scene.fleet.node(2).address()
        );
        let mut curl = Command::new("curl");
        curl.args([
            "-sk",
            "-H",
            &format!("Authorization: Bearer {}", token.trim()),
            &url,
        ]);
        scene.fleet.client().finish(curl).stdout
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

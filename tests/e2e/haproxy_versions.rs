//! Another HAProxy version is installed on a node whose spec needs a different configuration for each version.
//!
//! With the configuration for an older version, HAProxy 3.4 verifies TLS servers against the client's `Host`. With the
//! configuration for 3.4, an older version does not start.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{install_haproxy, other_haproxy};
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::process::Process;
use hafleet_tests::request::RequestError;
use hafleet_tests::spec::TRAFFIC_PORT;
use hafleet_tests::{Fleet, wait_for, wait_until};

const SERVER_PORTS: [u16; 2] = [9443, 9444];

#[derive(Clone, Copy)]
enum Version {
    Old,
    New,
}

/// One node, and TLS servers that respond with their port.
struct Fixture {
    fleet: Fleet,
    binaries: [PathBuf; 2],
    server_list: PathBuf,
}

impl Fixture {
    /// Returns `None` unless this machine has an HAProxy before 3.3 and a later one.
    fn start(version: Version) -> Option<Self> {
        let mut binaries = ["/usr/sbin/haproxy".into(), other_haproxy([3, 3])?];
        binaries.sort_by_key(|binary: &PathBuf| version_of(binary));
        if version_of(&binaries[0]).as_str() >= "3.3" || version_of(&binaries[1]).as_str() < "3.3" {
            eprintln!("skipped: the system's HAProxy is too new");
            return None;
        }
        let source = binaries[version as usize].clone();
        let fleet = Fleet::builder().nodes(1).settings(move |settings| {
            let binary = install_haproxy(&source, &settings.home.join("bin"));
            settings.haproxy_lines.push(format!("binary = {binary:?}"));
        });
        let fleet = fleet.start();

        let scratch = fleet.scratch();
        let certificate =
            TestCertificate::generate(scratch.directory("app"), "app.internal", "ec:prime256v1");
        let ca = fleet.node(1).settings().home.join("certificates/ca.pem");
        fs::copy(certificate.path("chain.pem"), ca).unwrap();
        let (pem, [first, last]) = (scratch.file("app.pem", &certificate.pem()), SERVER_PORTS);
        let config = format!(
            "global\n nbthread 1\nfrontend app\n mode http\n timeout client 10s\n bind :{first}-{last} ssl crt {}\n \
             http-request return status 200 content-type text/plain string ok hdr x-port %[dst_port]\n",
            pem.display()
        );
        let config = scratch.file("app.cfg", &config);
        let mut servers = Command::new(&binaries[0]);
        fleet
            .outside()
            .output(servers.args(["-D", "-f"]).arg(config));

        let fixture = Self {
            server_list: scratch.new_path("servers.json"),
            fleet,
            binaries,
        };
        fixture.list_servers(1);
        let spec = fixture.spec("");
        fixture.fleet.apply_and_wait(1, &spec);
        fixture.wait_served_by(first);
        Some(fixture)
    }

    fn spec(&self, raw: &str) -> String {
        format!(
            "version: 1\ndefaults: {{resilient: true}}\n\
             frontends: [{{name: web, binds: [{{port: {TRAFFIC_PORT}}}], default_backend: app, raw: [{raw}]}}]\n\
             backends: [{{name: app, sources: [{{file: {{path: {}}}}}], discovered: {{tls: {{ca: ca.pem}}}}}}]\n",
            self.server_list.display()
        )
    }

    fn list_servers(&self, count: usize) {
        let address = self.fleet.outside_address();
        let servers =
            SERVER_PORTS.map(|port| serde_json::json!({"address": address, "port": port}));
        let temporary = self.server_list.with_extension("new");
        fs::write(&temporary, serde_json::json!(servers[..count]).to_string()).unwrap();
        fs::rename(temporary, &self.server_list).unwrap();
    }

    fn install(&self, version: Version) {
        let home = &self.fleet.node(1).settings().home;
        install_haproxy(&self.binaries[version as usize], &home.join("bin"));
    }

    fn kill_haproxy(&self) {
        let processes = self.fleet.node(1).haproxy_processes();
        processes.iter().for_each(Process::kill);
    }

    fn start_load(&self) -> Load {
        let targets = vec![self.fleet.node(1).traffic_address()];
        // Each request costs a TLS handshake, and several of these tests run concurrently.
        Load::start(self.fleet.outside(), LoadPlan { targets, rate: 15 })
    }

    fn wait_served_by(&self, port: u16) {
        wait_until("the server responds", FLEET_TIMEOUT, || {
            let response = self.fleet.http_get(1);
            response.is_ok_and(|response| response.header("x-port") == Some(&port.to_string()))
        });
    }

    /// Waits until the node runs only `version`, and returns that process.
    fn wait_running(&self, version: Version) -> Process {
        let expected = fs::canonicalize(&self.binaries[version as usize]).unwrap();
        wait_for("the version runs", FLEET_TIMEOUT, || {
            let process = self.fleet.node(1).wait_single_haproxy();
            match fs::read_link(format!("/proc/{}/exe", process.pid)) {
                Ok(binary) if binary == expected => Ok(process),
                other => Err(format!("{other:?}")),
            }
        })
    }

    fn wait_problem(&self, id: &str) {
        wait_until(id, FLEET_TIMEOUT, || {
            let problems = self.fleet.status_of(1).map(|status| status.problems);
            problems.is_ok_and(|problems| problems.iter().any(|problem| problem.id == id))
        });
    }

    /// Runs `restart`, and asserts that the node returns to service without a single error response.
    fn assert_recovers(&self, version: Version, restart: impl FnOnce()) {
        let load = self.start_load();
        restart();
        self.wait_served_by(SERVER_PORTS[0]);
        self.wait_running(version);
        let stats = load.stop();
        let mut errors = stats.errors.keys();
        assert!(
            errors.all(|error| !matches!(error, RequestError::Status(_))),
            "{stats}"
        );
    }
}

fn version_of(binary: &Path) -> String {
    let output = Command::new(binary).arg("-v").output().unwrap();
    let output = String::from_utf8_lossy(&output.stdout);
    output.split(' ').nth(2).unwrap().to_owned()
}

#[test]
#[ignore = "needs root"]
fn reload_into_another_version_fails_no_request() {
    let Some(fixture) = Fixture::start(Version::Old) else {
        return;
    };
    let (fleet, old) = (&fixture.fleet, fixture.wait_running(Version::Old));
    let load = fixture.start_load();
    fixture.install(Version::New);
    fixture.wait_problem("haproxy-outdated");

    // An upgrade causes no reload, and the old version still gets commands that it accepts.
    fixture.list_servers(2);
    fixture.wait_served_by(SERVER_PORTS[1]);
    assert_eq!(fleet.node(1).haproxy_processes(), [old]);

    fleet.client().run(&["node", "reload", "n1"]).expect_code(0);
    fixture.wait_running(Version::New);
    fixture.wait_served_by(SERVER_PORTS[0]);

    fixture.install(Version::Old);
    fixture.wait_running(Version::Old);
    fixture.wait_served_by(SERVER_PORTS[0]);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn upgrade_during_a_reload_fails_no_request() {
    let Some(fixture) = Fixture::start(Version::Old) else {
        return;
    };
    // This stands in for the old version. Once `next` exists, it installs that file while the agent probes its version.
    let (fleet, [old, new]) = (&fixture.fleet, &fixture.binaries);
    let directory = fleet.node(1).settings().home.join("bin");
    let (next, binary) = (directory.join("next"), directory.join("haproxy"));
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = -v ] && mv {} {}\nexec {} \"$@\"\n",
        next.display(),
        binary.display(),
        old.display()
    );
    let script = fleet.scratch().file("haproxy", &script);
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    install_haproxy(&script, &directory);
    fleet.node(1).wait_logged("the HAProxy binary has changed");
    std::os::unix::fs::symlink(new, next).unwrap();

    let load = fixture.start_load();
    fleet.client().run(&["node", "reload", "n1"]).expect_code(0);
    fixture.wait_running(Version::New);
    fixture.wait_served_by(SERVER_PORTS[0]);
    load.stop_expecting_no_errors();
}

#[test]
#[ignore = "needs root"]
fn crash_restarts_the_installed_version() {
    let Some(fixture) = Fixture::start(Version::Old) else {
        return;
    };
    for version in [Version::New, Version::Old] {
        // The agent must not notice the new binary before the crash.
        fixture.fleet.suspend_agent(1);
        fixture.install(version);
        fixture.kill_haproxy();
        fixture.assert_recovers(version, || fixture.fleet.resume_agent(1));
    }
}

#[test]
#[ignore = "needs root"]
fn boot_starts_the_installed_version() {
    let Some(fixture) = Fixture::start(Version::Old) else {
        return;
    };
    for version in [Version::New, Version::Old] {
        fixture.fleet.kill_agent(1);
        fixture.kill_haproxy();
        fixture.install(version);
        fixture.assert_recovers(version, || fixture.fleet.restart_agent(1));
    }
}

#[test]
#[ignore = "needs root"]
fn boot_renders_the_previous_spec_if_the_newest_is_rejected() {
    let Some(fixture) = Fixture::start(Version::New) else {
        return;
    };
    // Validation opens no sockets, so only the start fails.
    let fleet = &fixture.fleet;
    fleet.apply(1, &fixture.spec("bind /nowhere/web.sock"));
    fixture.wait_problem("spec-refused");

    fleet.kill_agent(1);
    fixture.kill_haproxy();
    fixture.install(Version::Old);
    fixture.assert_recovers(Version::Old, || fleet.restart_agent(1));
}

#[test]
#[ignore = "needs root"]
fn boot_outside_the_fleet_uses_the_last_configuration() {
    let Some(fixture) = Fixture::start(Version::Old) else {
        return;
    };
    let node = fixture.fleet.node(1);
    node.kill_agent();
    fixture.kill_haproxy();
    fixture.install(Version::New);
    fs::remove_file(node.settings().identity_dir.join("cert.pem")).unwrap();
    node.start_agent();
    node.wait_logged("standalone mode");
    fixture.wait_running(Version::New);
}

#[test]
#[ignore = "needs root"]
fn running_version_gets_new_servers_while_the_installed_one_rejects_the_spec() {
    let Some(fixture) = Fixture::start(Version::New) else {
        return;
    };
    // HAProxy added the `pause` action in 3.1.
    if version_of(&fixture.binaries[0]).as_str() >= "3.1" {
        return;
    }
    let spec = fixture.spec("http-request pause 1ms");
    fixture.fleet.apply_and_wait(1, &spec);
    let running = fixture.wait_running(Version::New);
    let load = fixture.start_load();
    fixture.install(Version::Old);
    fixture.wait_problem("spec-refused");

    fixture.list_servers(2);
    fixture.wait_served_by(SERVER_PORTS[1]);
    load.stop_expecting_no_errors();
    assert_eq!(fixture.fleet.node(1).haproxy_processes(), [running]);
}

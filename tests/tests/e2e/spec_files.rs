//! A spec's `files`, such as maps: they are versioned and replicated with the spec, and edited with `hafleet file`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fleet::expect_committed;
use hafleet_tests::host::{hafleet_binary, previous_hafleet};
use hafleet_tests::{Fleet, wait_until};

const EXIT_INVALID: i32 = 2;
const EXIT_REJECTED: i32 = 3;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A local directory with a spec and a map file. The map holds a *marker*, a string that HAProxy adds to every
/// response, so that a test can tell which version of the map a node serves.
struct SpecDir<'f> {
    fleet: &'f Fleet,
    directory: PathBuf,
}

impl<'f> SpecDir<'f> {
    fn new(fleet: &'f Fleet) -> Self {
        let directory = fleet.scratch().directory("site");
        let spec = fleet.spec("%[str(site),map(marker.map)]");
        let spec = format!("{spec}files:\n  marker.map: {{from: ./marker.map}}\n");
        fs::write(directory.join("site.yaml"), spec).expect("a file");
        Self { fleet, directory }
    }

    /// Writes `marker` to the map and returns the path of the spec.
    fn set_marker(&self, marker: &str) -> String {
        let map = format!("# Site marker.\r\nsite {marker}\r\n");
        fs::write(self.directory.join("marker.map"), map).expect("a file");
        self.path("site.yaml")
    }

    fn path(&self, name: &str) -> String {
        let path = self.directory.join(name);
        path.to_str().expect("a UTF-8 path").to_owned()
    }

    /// Applies the spec with `marker`, waits until all nodes serve it, and returns the revision.
    fn apply(&self, marker: &str) -> String {
        let spec = self.set_marker(marker);
        let applied = self
            .fleet
            .client()
            .run(&["apply", &spec, "--output", "json"]);
        let revision = expect_committed(&applied);
        self.fleet.wait_served(marker);
        revision
    }
}

#[test]
#[ignore = "needs root"]
fn files_are_versioned_with_the_spec() {
    let fleet = Fleet::builder().start();
    let spec_dir = SpecDir::new(&fleet);
    let client = fleet.client();
    let first = spec_dir.apply("first");

    let plan = client
        .run(&["plan", &spec_dir.set_marker("second")])
        .expect_code(0);
    for line in ["-site first", "+site second"] {
        assert!(plan.stdout.contains(line), "{plan}");
    }
    let second = spec_dir.apply("second");
    let diff = client
        .run(&["spec", "diff", &first, &second])
        .expect_code(0);
    assert!(diff.stdout.contains("+site second"), "{diff}");
    let reapplied = client.run(&["apply", &spec_dir.path("site.yaml"), "--output", "json"]);
    assert!(
        reapplied
            .expect_code(0)
            .json::<v1::WriteSpecResponse>()
            .unchanged
    );

    // The output of `spec get` can be applied from a directory that does not have the map.
    let exported = client.run(&["spec", "get"]).expect_code(0).stdout;
    let third =
        expect_committed(&client.apply(&format!("{exported}# Only a comment changes.\n"), &[]));
    fleet.wait_converged(&third);
    fleet.wait_served("second");

    // A full export can be applied to an empty fleet.
    let copy = spec_dir.path("copy");
    client.run(&["spec", "get", "--into", &copy]).expect_code(0);
    let empty_fleet = Fleet::builder().named("other").nodes(1).start();
    let spec = format!("{copy}/spec.yaml");
    empty_fleet.client().run(&["apply", &spec]).expect_code(0);
    let map = empty_fleet.client().run(&["file", "get", "marker.map"]);
    assert!(map.expect_code(0).stdout.contains("site second"));

    let rolled_back =
        expect_committed(&client.run(&["rollback", &first, "--yes", "--output", "json"]));
    fleet.wait_converged(&rolled_back);
    fleet.wait_served("first");
}

#[test]
#[ignore = "needs root"]
fn restarted_and_rebuilt_nodes_fetch_the_files() {
    let fleet = Fleet::builder().start();
    let spec_dir = SpecDir::new(&fleet);
    spec_dir.apply("first");
    let follower = fleet.wait_follower();
    let others = fleet.all_except(&[follower]);
    fleet.node(follower).terminate_agent();
    let revision = expect_committed(&fleet.client_as("ada", &others).run(&[
        "apply",
        &spec_dir.set_marker("second"),
        "--output",
        "json",
    ]));
    fleet.node(follower).start_agent();
    fleet.wait_converged(&revision);
    fleet.wait_served("second");

    // A rebuilt machine starts without any data.
    let node = fleet.node(follower);
    node.terminate_agent();
    node.wait_single_haproxy().kill();
    fs::remove_dir_all(node.settings().data_dir()).expect("the data directory is removed");
    node.start_agent();
    fleet.wait_converged(&revision);
    fleet.wait_served("second");
}

#[test]
#[ignore = "needs root"]
fn file_commands_need_no_local_spec() {
    let fleet = Fleet::builder().start();
    let spec_dir = SpecDir::new(&fleet);
    spec_dir.apply("first");
    let client = fleet.client();
    spec_dir.set_marker("put");
    let map = spec_dir.path("marker.map");
    client
        .run(&["file", "put", "marker.map", &map, "-m", "another marker"])
        .expect_code(0);
    fleet.wait_served("put");
    let content = client.run(&["file", "get", "marker.map"]).expect_code(0);
    assert_eq!(content.stdout, "# Site marker.\nsite put\n");

    client
        .run(&["file", "put", "more.lst", &map])
        .expect_code(0);
    let list_file_names = || -> Vec<String> {
        let output = client.run(&["file", "list", "--output", "json"]);
        let response: v1::GetSpecFilesResponse = output.expect_code(0).json();
        response.files.into_iter().map(|file| file.name).collect()
    };
    assert_eq!(list_file_names(), ["marker.map", "more.lst"]);
    let history = client.run(&["spec", "history"]).expect_code(0);
    for expected in ["another marker", "put file more.lst"] {
        assert!(history.stdout.contains(expected), "{history}");
    }
    client.run(&["file", "remove", "more.lst"]).expect_code(0);
    assert_eq!(list_file_names(), ["marker.map"]);
    let in_use = client
        .run(&["file", "remove", "marker.map"])
        .expect_code(EXIT_INVALID);
    in_use.expect_stderr(&["marker.map"]);
    fleet.assert_serves(1, "put");

    // Viewers can read the files but cannot change them.
    fleet.ca().issue_user("eve", "viewer");
    let viewer = fleet.client_as("eve", &fleet.node_numbers());
    viewer.run(&["file", "get", "marker.map"]).expect_code(0);
    viewer
        .run(&["plan", &spec_dir.set_marker("planned")])
        .expect_code(0);
    let rejected = viewer.run(&["file", "put", "marker.map", &map]);
    rejected.expect_failure(EXIT_REJECTED, &["admin"]);
}

#[test]
#[ignore = "needs root"]
fn invalid_files_are_rejected_with_a_remedy() {
    let fleet = Fleet::builder().nodes(1).start();
    let client = fleet.client();
    let spec_dir = SpecDir::new(&fleet);
    // The map file does not exist yet.
    let rejected = client.run(&["apply", &spec_dir.path("site.yaml")]);
    rejected.expect_failure(EXIT_INVALID, &["files.marker.map", "./marker.map"]);
    let key = fleet
        .scratch()
        .file("a.pem", "-----BEGIN PRIVATE KEY-----\nx\n");
    let key = key.to_str().expect("a UTF-8 path");
    let rejected = client.run(&["file", "put", "a.pem", key]);
    rejected.expect_failure(EXIT_INVALID, &["hafleet certificate put"]);
    spec_dir.set_marker("first");
    let map = spec_dir.path("marker.map");
    let rejected = client.run(&["file", "put", "../a.map", &map]);
    rejected.expect_failure(EXIT_INVALID, &["letters, digits"]);
    // `file put` creates a spec if the fleet has none.
    client.run(&["file", "put", "a.map", &map]).expect_code(0);
    let rejected = client.run(&["file", "get", "b.map"]);
    rejected.expect_failure(EXIT_INVALID, &["its files are a.map"]);
}

fn supports_files(program: &Path) -> bool {
    let output = Command::new(program).args(["file", "--help"]).output();
    output.expect("the binary runs").status.success()
}

/// Runs only if `HAFLEET_PREVIOUS` is set. If that binary supports spec files, the mixed-version fleet accepts them.
#[test]
#[ignore = "needs root"]
fn files_are_rejected_until_all_agents_support_them() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().previous_version().start();
    let upgrade = |number: usize| {
        let node = fleet.node(number);
        let mut settings = node.settings().clone();
        settings.binary = hafleet_binary();
        node.terminate_agent();
        node.start_agent_with(&settings);
    };
    let old_node = fleet.wait_follower();
    fleet.all_except(&[old_node]).into_iter().for_each(upgrade);
    fleet.wait_formed();
    let spec_dir = SpecDir::new(&fleet);
    let spec = spec_dir.set_marker("first");
    let apply = || fleet.client().run(&["apply", &spec]);
    if !supports_files(&previous) {
        let rejected = apply();
        assert_ne!(rejected.code, Some(0), "{rejected}");
        rejected.expect_stderr(&[fleet.node(old_node).id(), "upgrade"]);
        upgrade(old_node);
        fleet.wait_formed();
    }
    wait_until("the fleet accepts files", TIMEOUT, || {
        apply().code == Some(0)
    });
    fleet.wait_served("first");
}

#[test]
#[ignore = "needs root"]
fn viewer_cannot_change_a_file_that_haproxy_evaluates() {
    let fleet = Fleet::builder().nodes(1).start();
    let spec = |format_page: &str, static_page: &str| {
        format!(
            "version: 1
files: {{format.txt: '{format_page}', static.txt: '{static_page}'}}
frontends:
  - name: web
    binds: [{{port: 80}}]
    raw:
      - http-request return content-type text/plain file static.txt if {{ path /static }}
      - http-request return content-type text/plain lf-file format.txt
"
        )
    };
    fleet.apply_and_wait(1, &spec("hello %[src]", "hello"));
    fleet.ca().issue_user("eve", "viewer");
    let viewer = fleet.client_as("eve", &fleet.node_numbers());
    let route = |spec: &str| {
        let file = fleet.scratch().file("proposed.yaml", spec);
        viewer.run(&["route", "http://a/", "--file", file.to_str().unwrap()])
    };

    route(&spec("%[env(PATH)]", "hello"))
        .expect_failure(EXIT_INVALID, &["files.format.txt", "admin role"]);
    route(&spec("hello %[src]", "%[env(PATH)]")).expect_code(0);
    viewer.run(&["route", "http://a/"]).expect_code(0);

    // Only the two calls that carried a spec are audited.
    let audit = fleet.client().run(&["audit"]).expect_code(0).stdout;
    assert_eq!(audit.matches("GetRoute").count(), 2, "{audit}");
}

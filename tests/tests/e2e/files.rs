//! Files that come with a spec: with it in its history and on every node, and changed by themselves.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fleet::written;
use hafleet_tests::machine::{hafleet, previous_hafleet};
use hafleet_tests::{Fleet, wait_until};

const PATIENCE: Duration = Duration::from_secs(30);

/// A directory with a spec, and with a map beside it in which its marker stands.
struct Kept<'f> {
    fleet: &'f Fleet,
    directory: PathBuf,
}

impl<'f> Kept<'f> {
    fn new(fleet: &'f Fleet) -> Self {
        let directory = fleet.scratch().directory("site");
        let spec = fleet.spec("%[str(site),map(marker.map)]");
        let spec = format!("{spec}files:\n  marker.map: {{from: ./marker.map}}\n");
        fs::write(directory.join("site.yaml"), spec).expect("a file");
        Self { fleet, directory }
    }

    /// The spec's file, with `marker` in the map.
    fn with(&self, marker: &str) -> String {
        let map = format!("# Of the site.\r\nsite {marker}\r\n");
        fs::write(self.directory.join("marker.map"), map).expect("a file");
        self.path("site.yaml")
    }

    fn path(&self, name: &str) -> String {
        let path = self.directory.join(name);
        path.to_str()
            .expect("a UTF-8 path")
            .to_owned()
    }

    fn apply(&self, marker: &str) -> String {
        let spec = self.with(marker);
        let applied = self
            .fleet
            .client()
            .run(&["apply", &spec, "--output", "json"]);
        let revision = written(&applied);
        self.fleet.wait_served(marker);
        revision
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_beside_the_spec_has_one_history_with_it() {
    let fleet = Fleet::builder().start();
    let kept = Kept::new(&fleet);
    let client = fleet.client();
    let first = kept.apply("first");

    let plan = client.run(&["plan", &kept.with("second")]).expect_code(0);
    for line in ["-site first", "+site second"] {
        assert!(plan.stdout.contains(line), "{plan}");
    }
    let second = kept.apply("second");
    let diff = client
        .run(&["spec", "diff", &first, &second])
        .expect_code(0);
    assert!(diff.stdout.contains("+site second"), "{diff}");
    let again = client.run(&["apply", &kept.path("site.yaml"), "--output", "json"]);
    assert!(
        again
            .expect_code(0)
            .json::<v1::WriteSpecResponse>()
            .unchanged
    );

    // What the fleet has can be written back from where the map is not.
    let got = client.run(&["spec", "get"]).expect_code(0).stdout;
    let third = written(&client.apply(&format!("{got}# As it is.\n"), &[]));
    fleet.wait_converged(&third);
    fleet.wait_served("second");

    // And so can a copy of all of it, to a fleet that has nothing.
    let copy = kept.path("copy");
    client.run(&["spec", "get", "--into", &copy]).expect_code(0);
    let other = Fleet::builder().named("other").nodes(1).start();
    let spec = format!("{copy}/spec.yaml");
    other.client().run(&["apply", &spec]).expect_code(0);
    let map = other.client().run(&["file", "get", "marker.map"]);
    assert!(map.expect_code(0).stdout.contains("site second"));

    let back = written(&client.run(&["rollback", &first, "--yes", "--output", "json"]));
    fleet.wait_converged(&back);
    fleet.wait_served("first");
}

#[test]
#[ignore = "needs root"]
fn a_node_that_was_away_and_a_new_one_have_the_files() {
    let fleet = Fleet::builder().start();
    let kept = Kept::new(&fleet);
    kept.apply("first");
    let away = fleet.follower();
    let others = fleet.but(&[away]);
    fleet.node(away).terminate_agent();
    let revision = written(&fleet.client_as("ada", &others).run(&[
        "apply",
        &kept.with("second"),
        "--output",
        "json",
    ]));
    fleet.node(away).start_agent();
    fleet.wait_converged(&revision);
    fleet.wait_served("second");

    // A machine that was made anew knows nothing.
    let node = fleet.node(away);
    node.terminate_agent();
    node.haproxy().kill();
    fs::remove_dir_all(node.settings().data()).expect("the data directory is removed");
    node.start_agent();
    fleet.wait_converged(&revision);
    fleet.wait_served("second");
}

#[test]
#[ignore = "needs root"]
fn files_are_changed_without_the_spec_at_hand() {
    let fleet = Fleet::builder().start();
    let kept = Kept::new(&fleet);
    kept.apply("first");
    let client = fleet.client();
    kept.with("put");
    let map = kept.path("marker.map");
    client
        .run(&["file", "put", "marker.map", &map, "-m", "another marker"])
        .expect_code(0);
    fleet.wait_served("put");
    let got = client.run(&["file", "get", "marker.map"]).expect_code(0);
    assert_eq!(got.stdout, "# Of the site.\nsite put\n");

    client
        .run(&["file", "put", "more.lst", &map])
        .expect_code(0);
    let listed = || -> Vec<String> {
        let listed = client.run(&["file", "list", "--output", "json"]);
        let listed: v1::GetSpecFilesResponse = listed.expect_code(0).json();
        listed.files.into_iter().map(|file| file.name).collect()
    };
    assert_eq!(listed(), ["marker.map", "more.lst"]);
    let history = client.run(&["spec", "history"]).expect_code(0);
    for words in ["another marker", "put file more.lst"] {
        assert!(history.stdout.contains(words), "{history}");
    }
    client.run(&["file", "remove", "more.lst"]).expect_code(0);
    assert_eq!(listed(), ["marker.map"]);
    let used = client.run(&["file", "remove", "marker.map"]).expect_code(2);
    used.expect_complaint(&["marker.map"]);
    fleet.assert_serves(1, "put");

    // Who may read the spec may read its files, and no more.
    fleet.authority().person("eve", "viewer");
    let viewer = fleet.client_as("eve", &fleet.numbers());
    viewer.run(&["file", "get", "marker.map"]).expect_code(0);
    viewer.run(&["plan", &kept.with("seen")]).expect_code(0);
    let refused = viewer.run(&["file", "put", "marker.map", &map]);
    refused.expect_refusal(3, &["admin"]);
}

#[test]
#[ignore = "needs root"]
fn what_is_no_file_of_a_spec_is_refused_with_the_remedy() {
    let fleet = Fleet::builder().nodes(1).start();
    let client = fleet.client();
    let kept = Kept::new(&fleet);
    // The map was never saved.
    let refused = client.run(&["apply", &kept.path("site.yaml")]);
    refused.expect_refusal(2, &["files.marker.map", "./marker.map"]);
    let key = fleet
        .scratch()
        .file("a.pem", "-----BEGIN PRIVATE KEY-----\nx\n");
    let key = key.to_str().expect("a UTF-8 path");
    let refused = client.run(&["file", "put", "a.pem", key]);
    refused.expect_refusal(2, &["hafleet certificate put"]);
    kept.with("first");
    let map = kept.path("marker.map");
    let refused = client.run(&["file", "put", "../a.map", &map]);
    refused.expect_refusal(2, &["letters, digits"]);
    // A fleet without a spec gets one of it.
    client.run(&["file", "put", "a.map", &map]).expect_code(0);
    let refused = client.run(&["file", "get", "b.map"]);
    refused.expect_refusal(2, &["it has a.map"]);
}

/// `make upgrade-test` has an earlier version for it.
#[test]
#[ignore = "needs root"]
fn a_fleet_with_an_agent_that_knows_no_files_refuses_them() {
    if previous_hafleet().is_none() {
        return;
    }
    let fleet = Fleet::builder().of_previous_version().start();
    let upgrade = |number: usize| {
        let node = fleet.node(number);
        let mut settings = node.settings().clone();
        settings.program = hafleet();
        node.terminate_agent();
        node.start_agent_as(&settings);
    };
    let old = fleet.follower();
    fleet.but(&[old]).into_iter().for_each(upgrade);
    fleet.wait_formed();
    let kept = Kept::new(&fleet);
    let spec = kept.with("first");
    let apply = || fleet.client().run(&["apply", &spec]);
    let refused = apply();
    assert_ne!(refused.code, Some(0), "{refused}");
    refused.expect_complaint(&[fleet.node(old).id(), "upgrade"]);
    upgrade(old);
    fleet.wait_formed();
    wait_until("the fleet accepts files", PATIENCE, || {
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
    fleet.apply_everywhere(1, &spec("hello %[src]", "hello"));
    fleet.authority().person("eve", "viewer");
    let viewer = fleet.client_as("eve", &fleet.numbers());
    let route = |spec: &str| {
        let file = fleet.scratch().file("proposed.yaml", spec);
        viewer.run(&["route", "http://a/", "--file", file.to_str().unwrap()])
    };

    route(&spec("%[env(PATH)]", "hello")).expect_refusal(2, &["files.format.txt", "role admin"]);
    route(&spec("hello %[src]", "%[env(PATH)]")).expect_code(0);
    viewer.run(&["route", "http://a/"]).expect_code(0);

    // Only the two calls that carried a spec are audited.
    let audit = fleet.client().run(&["audit"]).expect_code(0).stdout;
    assert_eq!(audit.matches("GetRoute").count(), 2, "{audit}");
}

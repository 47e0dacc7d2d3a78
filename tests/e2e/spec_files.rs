//! A spec's `files`, such as maps: they are versioned and replicated with the spec, and edited with `hafleet file`.

use std::fs;
use std::path::PathBuf;

use hafleet_api::v1;
use hafleet_tests::Fleet;
use hafleet_tests::fleet::expect_committed;

use crate::{EXIT_INVALID, EXIT_REFUSED};

/// A local directory with a spec and a map file. The map holds a *marker* string, which HAProxy adds to every response.
/// The marker shows which version of the map a node serves.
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

    /// Writes `marker` to the map, with CRLF line endings that hafleet must normalize. Returns the path of the spec.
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

    // Plans and diffs show a change even if only the map has changed.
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

    // `spec get --into` also exports the files, so its output can be applied to an empty fleet.
    let copy = spec_dir.path("copy");
    client.run(&["spec", "get", "--into", &copy]).expect_code(0);
    let empty_fleet = Fleet::builder().named("other").nodes(1).start();
    let spec = format!("{copy}/spec.yaml");
    empty_fleet.client().run(&["apply", &spec]).expect_code(0);
    let map = empty_fleet.client().run(&["file", "get", "marker.map"]);
    assert!(map.expect_code(0).stdout.contains("site second"));

    // A rollback restores the map too.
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

    // Files can be added, listed and removed. A file that the spec still refers to cannot be removed.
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

    fleet.ca().issue_user("eve", "viewer");
    let viewer = fleet.client_as("eve", &fleet.node_numbers());
    viewer.run(&["file", "get", "marker.map"]).expect_code(0);
    viewer
        .run(&["plan", &spec_dir.set_marker("planned")])
        .expect_code(0);
    let rejected = viewer.run(&["file", "put", "marker.map", &map]);
    rejected.expect_failure(EXIT_REFUSED, &["admin"]);
}

#[test]
#[ignore = "needs root"]
fn edits_work_on_a_long_spec_with_a_block_scalar_and_an_alias() {
    let fleet = Fleet::builder().nodes(1).start();
    let client = fleet.client();
    let spec = fleet.spec("%[str(site),map(marker.map)]");
    let padding = "# Padding.\n".repeat(40_000);
    let files = "files:\n  marker.map: &first |\n    site first\nvars: {copy: *first}\n";
    fleet.apply(1, &format!("{padding}{files}{spec}"));
    let map = fleet.scratch().file("marker.map", "site second\n");
    let map = map.to_str().expect("a UTF-8 path");
    client
        .run(&["file", "put", "marker.map", map])
        .expect_code(0);
    fleet.wait_served("second");
    for command in ["backend add extra", "server add extra/a 192.0.2.1:80"] {
        client
            .run(&Vec::from_iter(command.split(' ')))
            .expect_code(0);
    }
    let edited = client.run(&["spec", "get"]).expect_code(0).stdout;
    let edited = edited
        .strip_prefix(&padding)
        .expect("the comments are kept");
    // `vars.copy` was an alias of the map's old content, and must keep that value. `file put` therefore moved the old
    // content and its anchor `&first` to `vars.copy`.
    for expected in [r#"{copy: &first "site first\n"}"#, "192.0.2.1"] {
        assert!(edited.contains(expected), "{edited}");
    }
}

/// A *feed* is a job that regularly replaces one file with `file put --feed`. A rollback undoes the last change that
/// did not come from a feed, and keeps the newest content of the feed's file.
#[test]
#[ignore = "needs root"]
fn rollback_undoes_a_manual_change_and_keeps_feed_updates() {
    let fleet = Fleet::builder().nodes(1).start();
    let spec_dir = SpecDir::new(&fleet);
    let first = spec_dir.apply("first");
    fleet.ca().issue_user("cron", "admin");
    let (ada, cron) = (fleet.client(), fleet.client_as("cron", &[1]));
    let run = |command: &str| ada.run(&Vec::from_iter(command.split(' ')));
    let update_feed = |marker: &str| {
        spec_dir.set_marker(marker);
        let map = spec_dir.path("marker.map");
        expect_committed(&cron.run(&["file", "put", "marker.map", &map, "--feed", "-o", "json"]))
    };
    let has_mistake = || run("spec get").expect_code(0).stdout.contains("mistake");
    // Make the manual change. Its `-m` message looks like a feed update's message, but must not make it count as one.
    let add = [
        "backend",
        "add",
        "mistake",
        "-m",
        "[feed a.map]",
        "-o",
        "json",
    ];
    let mistake = expect_committed(&ada.run(&add));
    update_feed("second");
    let newest = update_feed("third");

    let preview = run("rollback --dry-run -o json").expect_code(0);
    let plan: v1::RollbackPlan = preview.json();
    let summary = |infos: &[v1::RevisionInfo]| -> Vec<_> {
        let infos = infos.iter();
        infos
            .map(|info| format!("{} by {}", info.revision, info.author))
            .collect()
    };
    let undone = format!("{mistake} by ada (admin)");
    assert_eq!(plan.revision, first);
    assert_eq!(summary(&plan.undone), [undone.as_str()]);
    assert_eq!(summary(&plan.kept), [format!("{newest} by cron (admin)")]);
    assert!(
        plan.diff.contains("mistake") && !plan.diff.contains("site third"),
        "{preview}"
    );
    // Without `--yes`, the command only describes the rollback.
    run("rollback").expect_failure(EXIT_INVALID, &[&undone, "--yes"]);
    assert!(has_mistake());

    // `--expect REVISION` rejects the rollback if there has been a manual change since REVISION. The `mistake` revision
    // is such a change.
    run(&format!("rollback --yes --expect {first}")).expect_code(EXIT_REFUSED);
    let rolled_back = run("rollback --yes --wait 30s").expect_code(0);
    rolled_back.expect_stderr(&[&format!("undoes {undone}"), "keeps marker.map"]);
    assert!(!has_mistake());
    fleet.wait_served("third");

    // `--include-feeds` rolls back a feed update instead.
    update_feed("bad");
    fleet.wait_served("bad");
    run("rollback --yes --include-feeds").expect_code(0);
    fleet.wait_served("third");
    assert!(!has_mistake());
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
    // Private keys belong in certificates, not in files.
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

#[test]
#[ignore = "needs root"]
fn viewer_cannot_preview_a_change_to_a_file_that_haproxy_evaluates() {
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

    // HAProxy evaluates expressions in an `lf-file`. A viewer may not change such a file, because the preview could
    // reveal HAProxy's environment. A plain `file` is served verbatim, so a viewer may change it.
    route(&spec("%[env(PATH)]", "hello"))
        .expect_failure(EXIT_INVALID, &["files.format.txt", "admin role"]);
    route(&spec("hello %[src]", "%[env(PATH)]")).expect_code(0);
    viewer.run(&["route", "http://a/"]).expect_code(0);

    // Only the two `route` calls with `--file` are audited.
    let audit = fleet.client().run(&["audit"]).expect_code(0).stdout;
    assert_eq!(audit.matches("GetRoute").count(), 2, "{audit}");
}

#[test]
#[ignore = "needs root"]
fn diagnostics_have_the_line_numbers_of_the_submitted_spec() {
    let fleet = Fleet::builder().nodes(1).start();
    let spec_dir = SpecDir::new(&fleet);
    spec_dir.apply("first");
    // The frontend on line 5 uses the same port as the `raw` section. The agent inserts a `sha256` line into `files`,
    // which moves that frontend down. The diagnostic must still report line 5.
    let spec = "version: 1
files:
  marker.map:
    from: ./marker.map
frontends: [{name: web, binds: [{port: 8080}], default_backend: app}]
backends: [{name: app, servers: [{name: s1, address: 192.0.2.1, port: 80}]}]
raw: |
  frontend old
    bind :8080
";
    let path = spec_dir.path("conflict.yaml");
    fs::write(&path, spec).expect("a file");
    let client = fleet.client();
    let expected = ["conflict.yaml:5:", "already in use"];
    let rendered = client.run(&["render", &path]);
    rendered.expect_failure(EXIT_INVALID, &expected);
    let canary = client.run(&["apply", &path, "--yes", "--nodes", fleet.node(1).id()]);
    canary.expect_failure(EXIT_INVALID, &expected);
}

//! Converting the spec that `hafleet adopt --merge` writes to a structured spec, without losing what it preserved.
//!
//! That *merged* spec is a haproxy.cfg template, with a conditional for each difference between the nodes' original
//! files. A *structured* spec has `frontends` and `backends`, and `hafleet spec import` creates it.

use hafleet_api::v1;
use hafleet_tests::Fleet;
use hafleet_tests::spec::{MARKER_HEADER, TRAFFIC_PORT};

use crate::EXIT_INVALID;

/// Returns a haproxy.cfg whose backend has the lines `backend`.
fn haproxy_cfg(backend: &str) -> String {
    format!(
        "defaults\n  mode http\n  timeout client 9s\n  timeout connect 9s\n  timeout server 9s\n\
         frontend web\n  bind :{TRAFFIC_PORT}\n  default_backend pay\nbackend pay\n{backend}"
    )
}

fn respond_with(marker: &str) -> String {
    format!("  http-request return status 200 hdr {MARKER_HEADER} {marker}\n")
}

#[test]
#[ignore = "needs root"]
fn conversion_keeps_merged_configuration_or_warns() {
    let fleet = Fleet::builder().nodes(2).start();
    let client = fleet.client();
    let write = |name: &str, text: &str| fleet.scratch().file(name, text).display().to_string();

    // Imitate a merged spec in which n2 has one line of its own.
    let common_line = respond_with("common");
    let n2_line = respond_with("own");
    let template = haproxy_cfg(&format!(
        "{{% if node.id == \"n2\" %}}\n{n2_line}{{% else %}}\n{common_line}{{% endif %}}\n"
    ));
    let merged = serde_json::json!({
        "version": 1,
        "template": template,
        "tests": [{"url": format!("http://shop.test:{TRAFFIC_PORT}/"), "status": 200}],
    });
    let merged_revision = fleet.apply_and_wait(1, &merged.to_string());
    let import_fleet_spec = || {
        let current = client.run(&["spec", "get"]).expect_code(0).stdout;
        client.run(&["spec", "import", &write("current.yaml", &current)])
    };

    // The merged spec cannot be edited by commands, and cannot be imported while the nodes differ.
    for edit in [
        &["server", "add", "pay/p3", "192.0.2.3:80"][..],
        &["backend", "set", "pay", "balance=leastconn"],
    ] {
        let hint = "hafleet spec get | hafleet spec import -";
        client.run(edit).expect_failure(EXIT_INVALID, &[hint]);
    }
    import_fleet_spec().expect_failure(EXIT_INVALID, &["--settle"]);

    // A spec that is imported from n1's original file lacks n2's line and the tests.
    let original = write("haproxy.cfg", &haproxy_cfg(&common_line));
    let imported = client.run(&["spec", "import", &original]).expect_code(0);
    let imported = write("imported.yaml", &imported.stdout);
    let warnings = [
        "discards per-node",
        "n2:",
        n2_line.trim(),
        "discards `tests`",
    ];
    for command in ["plan", "apply"] {
        let output = client.run(&[command, &imported]).expect_code(0);
        output.expect_stderr(&warnings);
    }
    client.run(&["rollback", &merged_revision]).expect_code(0);

    // The manual's procedure loses nothing. It first resolves difference 1 in favour of n2, and then imports the spec.
    client.run(&["adopt", "--settle", "1=n2"]).expect_code(0);
    let converted = import_fleet_spec().expect_code(0).stdout;
    assert!(converted.contains("shop.test"), "{converted}");
    let path = write("converted.yaml", &converted);
    let plan = client.run(&["plan", &path, "--output", "json"]);
    let plan: v1::PlanSpecResponse = plan.expect_code(0).json();
    assert_eq!(plan.warnings, []);
    fleet.apply_and_wait(1, &converted);
    fleet.wait_served("own");
    let add_server = ["server", "add", "pay/p3", "192.0.2.3:80"];
    client.run(&add_server).expect_code(0);
}

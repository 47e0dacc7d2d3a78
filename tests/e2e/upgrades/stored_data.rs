//! An upgrade keeps the data that the previous release stored, and that release's CLI keeps working.
//!
//! `switch_agents` upgrades the agents one at a time, and calls its closure after each upgrade. A *query* is a
//! CLI command and a JSON pointer into its output.

use hafleet_tests::Fleet;
use hafleet_tests::backend::BackendServer;
use hafleet_tests::certificate::{TestCertificate, served_common_name};
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::server_list::ServerListFile;

use super::{
    BLOCKED_CLIENT, apply, assert_blocked, assert_rejected, assert_stored, previous_hafleet,
    read_stored, run, start_load, stop_load, switch_agents,
};

const TLS_PORT: u16 = 8443;

#[test]
#[ignore = "needs root"]
fn upgrade_keeps_documents_and_revocations() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().previous_version().start();
    let run_previous_cli =
        |arguments: &str| run(&previous, &fleet.client(), arguments).expect_code(0);

    // Store a certificate, discovered servers, overrides and a revocation with the previous release.
    apply(&previous, &fleet, &fleet.spec("first"));
    let directory = fleet.scratch().directory("www");
    let certificate = TestCertificate::generate(directory, "www.test", "ec:prime256v1");
    let files = ["cert.pem", "chain.pem", "key.pem"].map(|file| certificate.path(file));
    run_previous_cli(&format!("certificate put www {}", files.join(" ")));
    let servers = fleet.start_servers([9001, 9002, 9003]);
    let list = ServerListFile::new(fleet.scratch());
    list.write(servers.iter().map(BackendServer::address));
    let tls_bind = format!("binds: [{{port: {TLS_PORT}, tls: {{certificates: [www]}}}}, ");
    let spec = list.spec(&[]).replace("binds: [", &tls_bind);
    apply(&previous, &fleet, &spec);
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    run_previous_cli("server drain app/s9003");
    run_previous_cli("server weight app/s9002 50");
    run_previous_cli("node drain n3");
    fleet.ca().issue_user("eve", "viewer");
    let authority = fleet.ca().directory().display().to_string();
    run_previous_cli(&format!(
        "pki revoke --person eve --publish --authority {authority}"
    ));
    // Delete the file that lists the servers, so that the fleet can get them only from its store.
    list.remove();
    let queries = [
        ("spec history", "/revisions"),
        ("spec get", "/spec"),
        ("overrides", "/servers"),
        ("overrides", "/nodes"),
        ("certificate list", "/certificates"),
    ];
    let stored = read_stored(&previous, &fleet, &queries);

    let load = start_load(&fleet, &[]);
    switch_agents(&fleet, &hafleet_binary(), || {
        assert_stored(&previous, &fleet, &queries, &stored);
    });
    assert_rejected(&previous, &fleet, "eve");
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers[..2]);
        let address = (fleet.node(number).address(), TLS_PORT).into();
        let name = served_common_name(&fleet.client(), fleet.outside(), address);
        assert_eq!(name.as_deref(), Some("www.test"), "node {number}");
    }
    apply(&previous, &fleet, &fleet.spec("second"));
    fleet.wait_served("second");
    stop_load(load);
}

#[test]
#[ignore = "needs root"]
fn blocks_and_deny_lists_stay_enforced() {
    let Some(previous) = previous_hafleet() else {
        return;
    };
    let fleet = Fleet::builder().previous_version().start();
    // The first client is `BLOCKED_CLIENT`, and the second is on the deny list.
    let clients = [1, 2].map(|number| fleet.add_external_host(number));
    let deny_list = Fleet::external_address(2).to_string();
    let deny_list = fleet.scratch().file("deny.txt", &deny_list);
    let access = "    access: [{deny_file: deny.txt}]\n    raw:\n";
    let spec = fleet.spec("first").replacen("    raw:\n", access, 1);
    let file_name = deny_list.file_name().unwrap().display();
    let spec = format!("{spec}files: {{deny.txt: {{from: {file_name}}}}}\n");
    apply(&previous, &fleet, &spec);
    let run_previous_cli =
        |arguments: &str| run(&previous, &fleet.client(), arguments).expect_code(0);
    run_previous_cli("block 198.51.100.0/24 --for ever -m scanner");
    run_previous_cli(&format!("block {BLOCKED_CLIENT} --for 1h"));
    let queries = [
        ("blocks", "/networks/0/provenance"),
        ("blocks", "/networks/1/provenance"),
        ("file list", "/files"),
    ];
    let stored = read_stored(&previous, &fleet, &queries);

    let load = start_load(&fleet, &[]);
    switch_agents(&fleet, &hafleet_binary(), || {
        assert_stored(&previous, &fleet, &queries, &stored);
        for client in &clients {
            assert_blocked(&fleet, client);
        }
    });
    stop_load(load);
}

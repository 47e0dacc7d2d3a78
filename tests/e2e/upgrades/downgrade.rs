//! The downgrade to release 0.3.0 or later of a fleet that uses the features of 0.4.0.
//!
//! For 0.3.0, the procedure in `docs/src/upgrading.md` first converts the spec to a form that 0.3.0 accepts. For every
//! release, it checks each `agent.toml`, and restarts the agents with the old binary, whose path is `previous`.

use std::fs;
use std::path::Path;
use std::process::Command;

use hafleet_tests::acme::{AcmeFleet, MockCa};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::has_command;
use hafleet_tests::oidc::{CA_FILE, FakeIssuer, merge};
use hafleet_tests::site::is_installed;
use hafleet_tests::teams::Service;
use hafleet_tests::{CommandOutput, Fleet, wait_until};
use serde_json::{Value, json};

use super::{
    BLOCKED_CLIENT, VIP, assert_blocked, assert_rejected, assert_stored, previous_with,
    read_stored, run, start_load, stop_load, switch_agents, wait_vip_holder, with_vip,
};

pub(super) const PART_PORT: u16 = 9001;
pub(super) const HOSTS: [&str; 2] = ["www.example.com", "shop.example.com"];
/// An `agent.toml` section that 0.3.0 rejects.
const NEW_AGENT_SECTION: &str = "[kubernetes.blue]\nkubeconfig = \"/dev/null\"";
const ADMISSIONS: (&str, &str) = ("pki list", "/admissions");

/// Returns a spec that uses no field added in 0.4.0. It has a VIP, an ACME certificate, a deny list and a rollout
/// policy. Responses carry `marker` in their `x-marker` header, which shows which spec a node runs.
fn base_spec(acme: &AcmeFleet, marker: &str) -> String {
    let spec = acme.spec(&["names: [www.example.com]"]) + "  deny.txt: '192.0.2.1'\n";
    let access = "    access: [{deny_file: deny.txt}]\n    raw:\n";
    let spec = spec.replacen("    raw:\n", access, 1);
    let spec = spec.replace("x-marker first", &format!("x-marker {marker}"));
    with_vip(&spec) + "rollout: {waves: [1, 100%], settle: 10m}\n"
}

/// Returns the YAML entry for the mock ACME CA, for use in an `issuers` list.
fn acme_issuer(acme: &AcmeFleet) -> String {
    let directory = acme.ca.directory_url();
    format!("{{name: first, directory: '{directory}', ca: first.pem}}")
}

/// Returns [`base_spec`] with a team, a sign-in provider and `traffic_capture`.
pub(super) fn new_spec(acme: &AcmeFleet, oidc_issuer: &FakeIssuer, marker: &str) -> String {
    let files = format!("files:\n  {CA_FILE}: {:?}\n", oidc_issuer.ca_pem());
    let team = format!(
        "{{name: shop, frontend: web, hosts: [shop.test, shop.example.com], networks: [{}/32], members: [shop-ci], issuers: [{}]}}",
        acme.fleet.outside_address(),
        acme_issuer(acme)
    );
    let rule = json!({"claims": {"project_id": 42}, "user": "deployer", "role": "operator"});
    let provider = oidc_issuer.entry("ci", json!({"audience": "shop", "rules": [rule]}));
    let spec = base_spec(acme, marker).replacen("files:\n", &files, 1);
    format!("{spec}teams: [{team}]\nsign_in: [{provider}]\ntraffic_capture: true\n")
}

/// Stores each kind of data that 0.4.0 added. Also starts a rollout whose candidate uses new fields.
pub(super) fn use_new_features(acme: &AcmeFleet, oidc_issuer: &FakeIssuer, cart: &Service) {
    let fleet = &acme.fleet;
    let run_ok = |arguments: &str| {
        let arguments: Vec<_> = arguments.split(' ').collect();
        fleet.client().run(&arguments).expect_code(0)
    };

    // Store a team's part with a certificate, a deny list written with `--feed`, blocks with `--owner`, and overrides.
    fleet.enable_sign_in(&new_spec(acme, oidc_issuer, "first"));
    let part = cart.part(fleet, PART_PORT) + "certificates: [{names: [shop.example.com]}]\n";
    fleet.member_of("shop").apply(&part, &[]).expect_code(0);
    let feed = fleet.scratch().file("feed", "10.77.0.202-10.77.0.203\n");
    run_ok(&format!("file put deny.txt {} --feed", feed.display()));
    // A 0.4.0 agent reports an error for a block that arrives during a reload.
    fleet.wait_converged(&fleet.spec_revision(1));
    run_ok(&format!("block add {BLOCKED_CLIENT} --for 2h --owner waf"));
    run_ok(&format!("block add {BLOCKED_CLIENT} --for 1h --owner ids"));
    run_ok("server weight shop.cart/one 50");
    run_ok("node drain n3");

    // The client `job` signs in as the user `deployer`, who is revoked below.
    let token = oidc_issuer.token(json!({"aud": "shop", "project_id": "42"}));
    let job = fleet.client_as("job", &[1]);
    let login = fleet.login_with_token(&job, "ci", &token, &[]);
    login.expect_code(0);
    // Issue ordinary certificates to `eve` and `bob`, and revoke `eve`. 0.3.0 accepts ordinary certificates. If it
    // rejects `eve`, her revocation must therefore have survived the downgrade.
    for user in ["eve", "bob"] {
        let out = fleet.ca().directory().with_file_name(user);
        run_ok(&format!(
            "pki issue --person {user} --out {}",
            out.display()
        ));
    }
    run_ok("pki revoke --person deployer --person eve");

    // Start a rollout. Its 10-minute `settle` time keeps it in the first wave.
    let directory = fleet.scratch().directory("candidate");
    run_ok(&format!("spec get --into {}", directory.display()));
    edit_spec(&directory, |spec| {
        spec.replace("x-marker first", "x-marker canary")
    });
    run_ok(&format!("apply {}", directory.display()));
}

fn edit_spec(directory: &Path, edit: impl FnOnce(&str) -> String) {
    let path = directory.join("spec.yaml");
    fs::write(&path, edit(&fs::read_to_string(&path).unwrap())).unwrap();
}

/// Converts `spec` for 0.3.0 by removing the fields added in 0.4.0. 0.3.0 has no parts, so the route, backend and
/// certificate of the team's part move into the spec itself.
fn convert_spec(acme: &AcmeFleet, spec: &str) -> String {
    let new_fields = ["teams:", "sign_in:", "traffic_capture:"];
    let is_old = |line: &&str| !new_fields.iter().any(|field| line.starts_with(field));
    let spec: String = spec.split_inclusive('\n').filter(is_old).collect();
    let address = acme.fleet.outside_address();
    let issuer = acme_issuer(acme);
    let routes =
        "    routes: [{host: shop.test, path_prefix: /cart/, backend: shop.cart}]\n    raw:\n";
    let backends = format!(
        "\nbackends:\n  - {{name: shop.cart, servers: [{{name: one, address: {address}, port: {PART_PORT}}}]}}\n"
    );
    let certificates = format!(
        "\ncertificates:\n  - {{name: shop@shop.example.com, names: [shop.example.com], issuers: [{issuer}]}}\n"
    );
    spec.replacen("    raw:\n", routes, 1)
        .replacen("\nbackends:\n", &backends, 1)
        .replacen("\ncertificates:\n", &certificates, 1)
        .replacen("[\"c0\"]", "[c0, shop@shop.example.com]", 1)
}

/// Replaces the fleet's spec and parts with a spec that the release `previous` accepts.
fn apply_converted_spec(acme: &AcmeFleet, previous: &Path) {
    let client = acme.fleet.client();
    let directory = acme.fleet.scratch().directory("downgrade");
    let path = directory.to_str().unwrap();
    client.run(&["spec", "get", "--into", path]).expect_code(0);
    // Check offline, so that the 0.3.0 binary validates the spec itself instead of sending it to a newer agent.
    let mut offline = client.clone();
    offline.endpoints.clear();
    let check = || run(previous, &offline, &format!("spec check {path}/spec.yaml"));
    assert_ne!(check().code, Some(0));
    edit_spec(&directory, |spec| convert_spec(acme, spec));
    fs::remove_dir_all(directory.join("parts/shop")).unwrap();
    check().expect_code(0);
    let arguments = ["apply", path, "--with-parts", "--now", "--yes", "--wait"];
    client.run(&arguments).expect_code(0);
}

/// Runs `hafleet agent --check` of the release `previous` on node 1, with `extra_section` added to its configuration.
fn check_agent_config(fleet: &Fleet, previous: &Path, extra_section: &str) -> CommandOutput {
    let config = fs::read_to_string(fleet.node(1).settings().config_path()).unwrap();
    let config = fleet
        .scratch()
        .file("agent.toml", &(config + extra_section));
    let mut command = Command::new(previous);
    command.args(["agent", "--check", "--config"]).arg(config);
    let mut client = fleet.client();
    client.namespace = Some(fleet.node(1).namespace());
    client.run_command(command)
}

/// Returns the entries of `pki list` that the fleet stores as admissions. This build also lists the users that the root
/// CA certified, without `admitted_by`. It derives them from a separate record, which 0.4.0 does not read.
fn stored_admissions(previous: &Path, fleet: &Fleet) -> Value {
    let listed = read_stored(previous, fleet, &[ADMISSIONS]).remove(0);
    let entries = listed.as_array().unwrap().iter();
    let (derived, admitted): (Vec<_>, Vec<_>) =
        entries.partition(|entry| entry["admitted_by"] == "");
    let holders = |entries: &[&Value]| -> Value {
        let entries = entries.iter();
        entries.map(|entry| entry["holder"].clone()).collect()
    };
    assert_eq!(holders(&derived), json!(["person/ada", "person/shop-ci"]));
    assert_eq!(holders(&admitted), json!(["person/bob", "person/eve"]));
    json!(admitted)
}

/// Makes `ca` echo the `replaces` field of an ACME renewal order in its response. 0.3.0 requires that echo.
fn echo_replaces_field(ca: &MockCa) {
    ca.intercept(|request, ca| {
        let replaces = request.payload.get("replaces")?;
        let mut response = ca.respond(request);
        let order = merge(response.body.parse().ok()?, json!({"replaces": replaces}));
        response.body = order.to_string();
        Some(response)
    });
}

#[test]
#[ignore = "needs root"]
fn documented_procedure_loses_no_requests_or_data() {
    let Some(previous) = previous_with("rollout").filter(|_| is_installed("keepalived")) else {
        return;
    };
    let is_0_3 = !has_command(&previous, "part");

    // Start a fleet with this build, and record the state that the downgrade must keep.
    let acme = AcmeFleet::start(3);
    let fleet = &acme.fleet;
    acme.point_at_fleet("shop");
    let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
    let _servers = fleet.start_servers([PART_PORT]);
    let blocked_clients = [1, 2].map(|number| fleet.add_external_host(number));
    let oidc_issuer = FakeIssuer::start(fleet.outside(), fleet.outside_address());
    let cart = Service::new("shop", "cart");
    use_new_features(&acme, &oidc_issuer, &cart);
    let certificates = HOSTS.map(|host| acme.wait_served(host, None).pem);
    let holder = wait_vip_holder(fleet);
    // Each query is a command and a JSON pointer into its output.
    let mut queries = vec![
        ("overrides", "/servers"),
        ("overrides", "/nodes"),
        ("blocks", "/networks/0/provenance"),
        ("certificate list", "/certificates"),
        ("certificate issuer list", "/issuers"),
        ("file get deny.txt", "/content"),
    ];
    if !is_0_3 {
        queries.extend([("part list", "/parts"), ("rollout", "/rollout/digest")]);
    }
    let mut stored = read_stored(&previous, fleet, &queries);
    if !is_0_3 {
        queries.push(ADMISSIONS);
        stored.push(stored_admissions(&previous, fleet));
    }

    // Follow the procedure under load. Applying the converted spec adds a revision, so record the history after that.
    let load = start_load(fleet, &[VIP]);
    if is_0_3 {
        apply_converted_spec(&acme, &previous);
        let rejected = check_agent_config(fleet, &previous, NEW_AGENT_SECTION);
        assert_ne!(rejected.expect_stderr(&["kubernetes"]).code, Some(0));
    }
    let history = ("spec history", "/revisions");
    stored.extend(read_stored(&previous, fleet, &[history]));
    queries.push(history);
    check_agent_config(fleet, &previous, "").expect_code(0);
    // The closure runs after each agent has restarted with the old binary.
    switch_agents(fleet, &previous, || {
        assert_stored(&previous, fleet, &queries, &stored);
        assert!(cart.is_served(fleet, PART_PORT));
        for client in &blocked_clients {
            assert_blocked(fleet, client);
        }
        assert_eq!(wait_vip_holder(fleet), holder);
    });

    // The revoked users stay locked out, `bob` keeps his access, and no ACME certificate was reissued.
    for user in ["eve", "job"] {
        assert_rejected(&previous, fleet, user);
    }
    let bob = fleet.client_as("bob", &fleet.node_numbers());
    run(&previous, &bob, "nodes").expect_code(0);
    let served = HOSTS.map(|host| acme.wait_served(host, None).pem);
    assert_eq!(served, certificates);

    // The downgraded fleet renews the team's certificate with the same ACME account, and accepts a new spec.
    echo_replaces_field(&acme.ca);
    run(
        &previous,
        &fleet.client(),
        "certificate renew shop@shop.example.com",
    )
    .expect_code(0);
    wait_until("the certificate is renewed", FLEET_TIMEOUT, || {
        acme.wait_served(HOSTS[1], None).pem != certificates[1]
    });
    assert_eq!(acme.ca.state().issued.len(), HOSTS.len() + 1);
    let spec = match is_0_3 {
        true => convert_spec(&acme, &base_spec(&acme, "second")),
        false => new_spec(&acme, &oidc_issuer, "second"),
    };
    let spec = fleet.scratch().file("spec.yaml", &spec);
    run(
        &previous,
        &fleet.client(),
        &format!("apply {} --now", spec.display()),
    )
    .expect_code(0);
    fleet.wait_served("second");
    stop_load(load);
}

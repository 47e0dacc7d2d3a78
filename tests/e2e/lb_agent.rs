//! Tests the HTTP API that emulates lb-agent, another HAProxy manager. Clients post a haproxy.cfg and query server
//! states.
//!
//! A posted file becomes the fleet's spec. With `scope = "node"` in `agent.toml`, the file instead becomes the
//! receiving node's *local configuration* (`own_configuration` in the gRPC API). That node then ignores the spec.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_api::v1;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{python, repository_root};
use hafleet_tests::spec::MARKER_HEADER;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{CliClient, Fleet, wait_for, wait_until};
use serde_json::Value;

use crate::{ANSWER_NO, CHECK_CRITICAL, EXIT_INVALID, EXIT_REFUSED};

const LOCAL_URL: &str = "http://127.0.0.1:6666";
const TOKEN: &str = "a-token-that-is-long-enough-for-this";
const ROOT_UID: u32 = 0;
const DAEMON_UID: u32 = 1;

#[derive(Debug, PartialEq)]
struct Response {
    status: u16,
    body: Value,
}

/// Starts a fleet whose `agent.toml` has the lines of `section` under `[lb_agent]`. In `section`, `{pki}` expands to
/// the certificate directory, and `{address}` expands to the node's address.
///
/// The user `ada` is an admin, and `vic` is a viewer.
fn start_fleet(nodes: u8, section: &'static str) -> Fleet {
    let builder = Fleet::builder().nodes(nodes).settings(move |settings| {
        let pki = settings
            .identity_dir
            .parent()
            .expect("a directory")
            .display();
        let section = section.replace("{pki}", &pki.to_string());
        let address = settings.address.to_string();
        let section = section.replace("{address}", &address);
        settings.extra_sections = vec![format!("[lb_agent]\ndefault_backend = \"app\"\n{section}")];
    });
    let fleet = builder.prepare();
    fleet.ca().issue_user("vic", "viewer");
    let token_file = fleet.ca().directory().with_file_name("token");
    fs::write(&token_file, TOKEN).expect("a token");
    fs::set_permissions(&token_file, fs::Permissions::from_mode(0o600))
        .expect("the permissions are set");
    fleet
        .node_numbers()
        .into_iter()
        .for_each(|number| fleet.node(number).start_agent());
    fleet.wait_formed();
    fleet
}

/// Returns a haproxy.cfg for node `number` that adds `marker` to its responses and has the server `i-1` on `port`.
fn node_config(fleet: &Fleet, number: usize, marker: &str, port: u16) -> String {
    let (node_address, server_address) = (fleet.node(number).address(), fleet.outside_address());
    format!(
        "defaults\n    mode http\n    timeout connect 5s\n    timeout client 30s\n    timeout server 30s\n\
         frontend web\n    bind {node_address}:8080\n    default_backend app\n    http-response set-header {MARKER_HEADER} {marker}\n\
         backend app\n    server i-1 {server_address}:{port} check inter 200ms\n    server web2 {server_address}:8002\n"
    )
}

/// Like [`node_config`], but binds all addresses, so that it works on every node.
fn fleet_config(fleet: &Fleet, marker: &str, port: u16) -> String {
    let node_address = fleet.node(1).address().to_string();
    node_config(fleet, 1, marker, port).replace(&node_address, "*")
}

/// Runs curl on the machine of node `number`, and parses the JSON response.
fn curl(fleet: &Fleet, number: usize, arguments: &[&str]) -> Response {
    curl_with(fleet, number, Command::new("curl"), arguments)
}

/// Like [`curl`], but the caller supplies the `command` that starts curl, for example to run curl as another user.
fn curl_with(fleet: &Fleet, number: usize, mut command: Command, arguments: &[&str]) -> Response {
    let client = CliClient {
        namespace: Some(fleet.node(number).namespace()),
        ..fleet.client()
    };
    command.args(["-sS", "--max-time", "60", "-w", "\n%{http_code}"]);
    command.args(arguments);
    let output = client.run_command(command).expect_code(0);
    let (body, status) = output
        .stdout
        .trim_end()
        .rsplit_once('\n')
        .expect("a status");
    let body = serde_json::from_str(body).expect("a JSON response");
    Response {
        status: status.parse().expect("a status"),
        body,
    }
}

/// Posts `config` to node `number`, at `/reloadHaproxy` unless `extra_args` contains a URL.
fn post(fleet: &Fleet, number: usize, config: &str, extra_args: &[&str]) -> Response {
    let file = fleet.scratch().file("posted.cfg", config);
    let body = format!("@{}", file.display());
    let mut arguments = vec!["--data-binary", &body];
    arguments.extend(extra_args);
    if !extra_args
        .iter()
        .any(|argument| argument.starts_with("http"))
    {
        arguments.push("http://127.0.0.1:6666/reloadHaproxy");
    }
    curl(fleet, number, &arguments)
}

/// Returns a copy of `config` that loads a Lua script, and the path of a file that the script creates.
///
/// The file's existence proves that the live HAProxy has loaded the script. Validation also runs the script, but in a
/// sandbox that prevents the write.
fn with_lua(fleet: &Fleet, config: &str) -> (String, PathBuf) {
    let loaded_file = fleet.scratch().path().join("loaded");
    let text =
        format!("local file = io.open({loaded_file:?}, 'w')\nif file then file:close() end\n");
    let script = fleet.scratch().file("marker.lua", &text);
    let load = format!("global\n    lua-load {}\ndefaults\n", script.display());
    (config.replacen("defaults\n", &load, 1), loaded_file)
}

fn success_response() -> Response {
    let message = serde_json::json!({"success": true, "message": "Haproxy up to date"});
    Response {
        status: 200,
        body: message,
    }
}

fn error_of(response: &Response) -> &str {
    response.body["error"].as_str().unwrap_or_default()
}

/// Returns the local configuration of node `number`, as node `observer` reports it.
fn local_config_of(fleet: &Fleet, number: usize, observer: usize) -> Option<v1::OwnConfiguration> {
    let status = fleet.status_of(observer).expect("a status");
    let id = fleet.node(number).id();
    let node = status.nodes.into_iter().find(|node| node.id == id);
    node.and_then(|node| node.own_configuration)
}

/// Returns `STATE: DESCRIPTION` for `server` in a `/getBackends` response, or an empty string if it is not listed.
fn state_and_description(response: &Response, server: &str) -> String {
    let servers = response.body["message"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let entry = servers.iter().find(|item| item["instance_id"] == server);
    let state = entry.map(|entry| format!("{}: {}", entry["state"], entry["description"]));
    state.unwrap_or_default().replace('"', "")
}

#[test]
#[ignore = "needs root"]
fn python_client_for_lb_agent_works_unchanged() {
    let Some(python) = python() else {
        return;
    };
    let section = "default_backend = \"scaling_nodes\"\ncertificate = \"{pki}/ada/cert.pem\"";
    let builder = Fleet::builder().settings(move |settings| {
        let pki = settings
            .identity_dir
            .parent()
            .expect("a directory")
            .display();
        let section = section.replace("{pki}", &pki.to_string());
        settings.extra_sections = vec![format!("[lb_agent]\n{section}")];
    });
    let fleet = builder.start();
    let follower = fleet.wait_follower();
    let client = CliClient {
        namespace: Some(fleet.node(follower).namespace()),
        ..fleet.client()
    };
    let servers = fleet.outside_address();
    let mut command = Command::new(&python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_lb_agent.py"));
    command
        .env("PORT", "8080")
        .env("SERVERS", format!("{servers}:8001,{servers}:8002"));
    let output = client.run_command(command).expect_code(0);
    assert!(output.stderr.contains("Ran 5 tests"), "{output}");
    let spec = fleet
        .status_of(follower)
        .expect("a status")
        .spec
        .expect("a spec");
    assert_eq!(spec.author, "ada (admin)");
    assert!(
        spec.comment
            .starts_with("POST /reloadHaproxy from 127.0.0.1:"),
        "{spec:?}"
    );
    fleet.wait_converged(&spec.revision);
}

#[test]
#[ignore = "needs root"]
fn posted_config_becomes_the_spec_unless_invalid() {
    let fleet = start_fleet(
        3,
        "certificate = \"{pki}/ada/cert.pem\"\nonly_prefix = \"i-\"",
    );
    let follower = fleet.wait_follower();
    let first = fleet_config(&fleet, "first", 8001);
    assert_eq!(post(&fleet, follower, &first, &[]), success_response());
    fleet.wait_served("first");
    let revision = fleet.spec_revision(follower);

    // Invalid, obsolete and empty configurations leave the spec unchanged.
    let invalid = post(
        &fleet,
        follower,
        &first.replace("mode http", "mood http"),
        &[],
    );
    assert!(
        invalid.status == 400 && error_of(&invalid).contains("line 2: unknown keyword 'mood'"),
        "{invalid:?}"
    );
    let obsolete_config = "frontend main *:80\n  default_backend app\nbackend app\n";
    let obsolete = post(&fleet, follower, obsolete_config, &[]);
    assert!(
        obsolete.status == 400 && error_of(&obsolete).contains("use the 'bind' keyword"),
        "{obsolete:?}"
    );
    let empty = post(&fleet, follower, "", &[]);
    assert!(
        empty.status == 400 && error_of(&empty).contains("empty"),
        "{empty:?}"
    );
    assert_eq!(fleet.spec_revision(follower), revision);

    // A chunked upload with 5 MiB of comments is accepted.
    let padding_line = "# padding to enlarge the file.\n";
    let padding = padding_line.repeat(5 * 1024 * 1024 / padding_line.len());
    let large = format!("{padding}{}", fleet_config(&fleet, "large", 8001));
    let chunked = ["-H", "Transfer-Encoding: chunked"];
    assert_eq!(post(&fleet, follower, &large, &chunked), success_response());
    fleet.wait_served("large");

    let Response { status, body } = curl(
        &fleet,
        follower,
        &["-X", "PUT", &format!("{LOCAL_URL}/reload")],
    );
    assert_eq!(status, 405, "{body}");
    let Response { status, body } = curl(&fleet, follower, &[&format!("{LOCAL_URL}/stats")]);
    assert_eq!(status, 404, "{body}");

    let audit = fleet
        .client_for(follower)
        .run(&["audit", "--output", "json"])
        .expect_code(0);
    assert!(audit.stdout.contains("POST /reloadHaproxy"), "{audit}");
}

/// The file would replace the spec, and remove the teams' services.
#[test]
#[ignore = "needs root"]
fn posted_config_is_rejected_in_a_fleet_with_teams() {
    let fleet = start_fleet(3, "certificate = \"{pki}/ada/cert.pem\"");
    let follower = fleet.wait_follower();
    fleet.apply_and_wait(follower, &fleet.spec_with_teams("teams", &["shop"]));
    let rejected = post(&fleet, follower, &fleet_config(&fleet, "first", 8001), &[]);
    assert!(
        rejected.status == 400 && error_of(&rejected).contains("remove `teams`"),
        "{rejected:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn fleet_wide_server_states_combine_all_nodes() {
    let fleet = start_fleet(3, "certificate = \"{pki}/ada/cert.pem\"");
    assert_eq!(
        post(&fleet, 1, &fleet_config(&fleet, "first", 8001), &[]),
        success_response()
    );
    let (node_url, fleet_url) = (
        format!("{LOCAL_URL}/getBackends"),
        format!("{LOCAL_URL}/getBackends?scope=fleet"),
    );
    let wait_state = |url: &str, server: &str, prefix: &str| {
        wait_for("the server has the expected state", FLEET_TIMEOUT, || {
            let response = curl(&fleet, 1, &[url]);
            match state_and_description(&response, server).starts_with(prefix) {
                true => Ok(()),
                false => Err(format!("{prefix}: {response:?}")),
            }
        });
    };
    wait_state(&node_url, "i-1", "UP: Layer4 check passed");
    wait_state(&fleet_url, "i-1", "UP: Layer4 check passed");
    wait_state(&fleet_url, "web2", "no check: ");

    // Cut node 2 off from the server. `?scope=fleet` then reports the server as down, although node 1 sees it as up.
    fleet
        .network()
        .partition(fleet.node(2).address(), fleet.outside_address());
    wait_state(&fleet_url, "i-1", "DOWN: n2: ");
    wait_state(&node_url, "i-1", "UP: ");
    fleet
        .network()
        .heal(fleet.node(2).address(), fleet.outside_address());
    wait_state(&fleet_url, "i-1", "UP: Layer4 check passed");

    let drained = fleet.client().run(&["server", "drain", "app/i-1"]);
    drained.expect_code(0);
    wait_state(&fleet_url, "i-1", "DRAIN");

    // If an agent does not respond, `?scope=fleet` fails. A query for the local node still works.
    fleet.suspend_agent(3);
    let unavailable = wait_for(
        "the fleet scope reports the missing node",
        FLEET_TIMEOUT,
        || {
            let response = curl(&fleet, 1, &[&fleet_url]);
            if response.status == 503 {
                Ok(response)
            } else {
                Err(format!("{response:?}"))
            }
        },
    );
    assert!(error_of(&unavailable).contains("n3: "), "{unavailable:?}");
    assert_eq!(curl(&fleet, 1, &[&node_url]).status, 200);
    fleet.resume_agent(3);
}

#[test]
#[ignore = "needs root"]
fn public_listener_requires_a_token_or_certificate() {
    let section = "listen = \"{address}:6666\"\ntls = true\ntokens = [\n\
                { file = \"{pki}/token\", certificate = \"{pki}/ada/cert.pem\" },\n]";
    let fleet = start_fleet(1, section);
    let ca_dir = fleet.ca().directory();
    let pki_path = |file: &str| ca_dir.with_file_name(file).display().to_string();
    let url = format!("https://{}:6666/reload", fleet.node(1).address());
    let first = fleet_config(&fleet, "first", 8001);
    let tls_args = ["--cacert", &pki_path("n1/ca.pem"), &url].map(str::to_owned);
    let send = |config: &str, extra_args: &[&str]| {
        let mut arguments: Vec<_> = tls_args.iter().map(String::as_str).collect();
        arguments.extend(extra_args);
        post(&fleet, 1, config, &arguments)
    };

    // Missing credentials, an unknown token and a viewer's certificate are rejected.
    assert_eq!(send(&first, &[]).status, 401);
    assert_eq!(
        send(
            &first,
            &["-H", "Authorization: Bearer an-unknown-test-token"]
        )
        .status,
        401
    );
    let viewer = [
        "--cert",
        &pki_path("vic/cert.pem"),
        "--key",
        &pki_path("vic/key.pem"),
    ];
    let denied = send(&first, &viewer);
    assert!(
        denied.status == 403 && error_of(&denied).contains("the admin role"),
        "{denied:?}"
    );
    assert_eq!(fleet.spec_revision(1), "", "nothing was changed");

    // The configured token and an admin's certificate are accepted.
    let token = format!("Authorization: Bearer {TOKEN}");
    assert_eq!(send(&first, &["-H", &token]), success_response());
    fleet.wait_served("first");
    let (lua, loaded_file) = with_lua(&fleet, &first.replace("first", "lua"));
    assert_eq!(send(&lua, &["-H", &token]), success_response());
    fleet.wait_served("lua");
    assert!(loaded_file.exists(), "a token holder may load Lua code");
    let second = fleet_config(&fleet, "second", 8001);
    let admin = [
        "--cert",
        &pki_path("ada/cert.pem"),
        "--key",
        &pki_path("ada/key.pem"),
    ];
    assert_eq!(send(&second, &admin), success_response());
    fleet.wait_served("second");

    // Without TLS or tokens, the agent refuses to listen on a public address.
    let mut insecure = fleet.node(1).settings().clone();
    insecure.extra_sections = vec![format!(
        "[lb_agent]\ndefault_backend = \"app\"\nlisten = \"{}:6666\"",
        insecure.address
    )];
    insecure.home = fleet.scratch().directory("insecure");
    insecure.write_config();
    let client = fleet.client_for(1);
    let mut check = insecure.command();
    check.arg("--check");
    client
        .run_command(check)
        .expect_failure(EXIT_INVALID, &["is not loopback", "lb_agent.tls = true"]);
    let output = client
        .run_command(insecure.command())
        .expect_code(EXIT_INVALID);
    assert!(output.stderr.contains("is not loopback"), "{output}");
}

#[test]
#[ignore = "needs root"]
fn token_owner_is_listed_as_revoked_exactly_without_access() {
    // Each node has its own certificate file, and only that of node 2 will exist.
    let section = "scope = \"node\"\ntokens = [{ file = \"{pki}/token\", certificate = \"{pki}/{address}/cert.pem\" }]";
    let fleet = start_fleet(2, section);
    fleet.create_intermediate_ca();
    let (ada, root_ca) = (fleet.client_for(1), fleet.ca().directory());
    let authority = ["--authority", path_str(&root_ca)];
    let issue = |directory: &str, options: &[&str]| {
        let out = root_ca.with_file_name(directory);
        let command = ["pki", "issue", "--person", "bob", "--out", path_str(&out)];
        ada.run(&[&command[..], options].concat()).expect_code(0);
        out.join("cert.pem")
    };
    let revoke = |certificate: &Path| {
        let command = [
            "pki",
            "revoke",
            "--publish",
            "--certificate",
            path_str(certificate),
        ];
        ada.run(&[&command[..], &authority].concat()).expect_code(0);
    };
    let assert_access = |has_access: bool| {
        let header = format!("Authorization: Bearer {TOKEN}");
        let url = format!("{LOCAL_URL}/getBackends");
        wait_until("the token has the expected access", FLEET_TIMEOUT, || {
            let status = curl(&fleet, 2, &["-H", &header, &url]).status;
            matches!(status, 401 | 403) != has_access
        });
        for number in fleet.node_numbers() {
            let list = fleet
                .client_for(number)
                .run(&["pki", "list", "--output", "json"]);
            let mut entries = list.json::<v1::ListAdmissionsResponse>().admissions;
            entries.retain(|entry| entry.holder == "person/bob");
            let is_correct = entries.iter().all(|entry| entry.revoked != has_access);
            assert!(is_correct && !entries.is_empty(), "n{number}: {list}");
        }
    };

    // `bob` keeps only a token whose certificate has expired.
    let directory = fleet.node(2).address().to_string();
    let token_certificate = issue(&directory, &["--valid-for", "1s"]);
    wait_until("the certificate expires", FLEET_TIMEOUT, || {
        let mut check = Command::new("openssl");
        check
            .args(["x509", "-checkend", "0", "-noout", "-in"])
            .arg(&token_certificate);
        ada.run_command(check).stdout.contains("will expire")
    });
    revoke(&issue("bob", &[]));
    assert_access(true);

    let token_file = root_ca.with_file_name("token");
    let moved_file = root_ca.with_file_name("moved");
    fs::rename(&token_file, &moved_file).unwrap();
    assert_access(false);
    fs::rename(&moved_file, &token_file).unwrap();
    revoke(&token_certificate);
    assert_access(false);
}

#[test]
#[ignore = "needs root"]
fn local_config_persists_until_the_follow_fleet_command() {
    let fleet = start_fleet(3, "scope = \"node\"");
    let config = node_config(&fleet, 2, "local", 8001);
    assert_eq!(post(&fleet, 2, &config, &[]), success_response());
    fleet.wait_served_by(&[2], "local");
    let reported = wait_for(
        "another node learns of the local configuration",
        FLEET_TIMEOUT,
        || local_config_of(&fleet, 2, 1).ok_or("not reported yet"),
    );
    assert_eq!(reported.author, "node n2");

    // All other nodes apply the fleet's spec.
    let spec = fleet.spec("fleet");
    let applied = fleet
        .client_for(1)
        .apply(&spec, &["--wait=60s"])
        .expect_code(0);
    assert!(
        applied.stderr.contains("n2: running a local configuration"),
        "{applied}"
    );
    fleet.wait_served_by(&[1, 3], "fleet");
    fleet.wait_served_by(&[2], "local");
    let plan = fleet.client_for(1).run(&[
        "plan",
        path_str(&fleet.scratch().file("s.yaml", &fleet.spec("x"))),
    ]);
    assert!(
        plan.stdout.contains("it runs a local configuration"),
        "{plan}"
    );
    let check = fleet
        .client_for(1)
        .run(&["check", "converged"])
        .expect_code(CHECK_CRITICAL);
    assert!(
        check
            .stdout
            .contains("n2: CRITICAL: running a node-local configuration"),
        "{check}"
    );

    // A rejected post leaves the local configuration in place.
    let invalid = post(&fleet, 2, &config.replace("mode http", "mood http"), &[]);
    assert_eq!(invalid.status, 400, "{invalid:?}");
    // This configuration passes validation, but HAProxy cannot bind the address.
    let unbindable = config.replace(&fleet.node(2).address().to_string(), "192.0.2.77");
    let rejected = post(&fleet, 2, &unbindable, &[]);
    assert!(
        rejected.status == 500 && error_of(&rejected).contains("keeps running the previous one"),
        "{rejected:?}"
    );
    fleet.wait_served_by(&[2], "local");

    // The local configuration survives a restart.
    fleet.restart_agent(2);
    fleet.wait_formed();
    fleet.wait_served_by(&[2], "local");
    assert_eq!(
        local_config_of(&fleet, 2, 2).map(|config| config.since),
        Some(reported.since)
    );
    let nodes = fleet.client_for(1).run(&["nodes"]).expect_code(0);
    let expected = "n2: running a local configuration, set by node n2";
    assert!(nodes.stdout.contains(expected), "{nodes}");

    // `node follow-fleet` discards the local configuration, after confirmation.
    let follow = ["node", "follow-fleet", "n2"];
    let warning = "n2 will switch to the fleet's spec and discard a local configuration";
    let exit_code =
        Terminal::run_with_confirmation(&fleet.client_for(1), &follow, warning, ANSWER_NO);
    assert_eq!(exit_code, Some(EXIT_REFUSED));
    fleet.client_for(1).run(&follow).expect_code(0);
    // Node 1 must know immediately that node 2 follows the spec again. Otherwise, an `apply --wait` through node 1
    // would not wait for node 2.
    assert_eq!(local_config_of(&fleet, 2, 1), None);
    fleet.wait_served_by(&[2], "fleet");
    fleet.wait_converged(&fleet.spec_revision(1));
    assert_eq!(local_config_of(&fleet, 2, 2), None);
    fleet.restart_agent(2);
    fleet.wait_served_by(&[2], "fleet");
}

fn post_as_local_user(fleet: &Fleet, uid: u32, config: &str) -> Response {
    let url = format!("{LOCAL_URL}/reload");
    curl_as_local_user(fleet, uid, &["--data-binary", config, &url])
}

fn curl_as_local_user(fleet: &Fleet, uid: u32, arguments: &[&str]) -> Response {
    let id = uid.to_string();
    let mut command = Command::new("setpriv");
    command.args(["--reuid", &id, "--regid", &id, "--clear-groups", "curl"]);
    curl_with(fleet, 1, command, arguments)
}

#[test]
#[ignore = "needs root"]
fn only_root_and_listed_local_users_may_write() {
    // On Debian, `daemon` has UID 1, `bin` has UID 2 and `nobody` has UID 65534.
    let fleet = start_fleet(
        1,
        "scope = \"node\"\nusers = [\"daemon\", \"no-such-user\"]",
    );
    let config_with = |marker: &str| node_config(&fleet, 1, marker, 8001);
    assert_eq!(
        post_as_local_user(&fleet, ROOT_UID, &config_with("root")),
        success_response()
    );
    fleet.wait_served("root");
    assert_eq!(
        post_as_local_user(&fleet, DAEMON_UID, &config_with("daemon")),
        success_response()
    );
    fleet.wait_served("daemon");

    // Other users may read, but not write.
    for (uid, explanation) in [
        (2, "the caller is bin, uid 2: set `users = [\"bin\"]`"),
        (
            65_534,
            "the caller is nobody, uid 65534, which could be any user",
        ),
    ] {
        let rejected = post_as_local_user(&fleet, uid, &config_with("other"));
        assert_eq!(rejected.status, 403, "{rejected:?}");
        for expected in [explanation, "lb_agent.tokens"] {
            assert!(
                error_of(&rejected).contains(expected),
                "{expected}: {rejected:?}"
            );
        }
        assert_eq!(
            curl_as_local_user(&fleet, uid, &[&format!("{LOCAL_URL}/getBackends")]).status,
            200
        );
    }

    // The agent identifies a local caller by the owner of the caller's socket. The kernel reports root as the owner of
    // any closed socket, so the agent must reject a caller whose socket is already closed. The test suspends the agent,
    // so that the socket is closed before the agent accepts the connection.
    fleet.suspend_agent(1);
    let config = config_with("closed");
    // Declare one more byte than is sent. The handler then starts on the headers and checks the caller, while the body
    // is still pending. With a complete body, the HTTP server could see the closed connection first and skip the
    // handler.
    let request = format!(
        "POST /reload HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{config}",
        config.len() + 1
    );
    fleet.node(1).namespace().run(|| {
        let mut stream =
            TcpStream::connect("127.0.0.1:6666").expect("the kernel accepts the connection");
        stream
            .write_all(request.as_bytes())
            .expect("the request is sent");
    });
    fleet.resume_agent(1);
    let audit = wait_for("the audit log records the rejection", FLEET_TIMEOUT, || {
        let audit = fleet.client().run(&["audit", "--output", "json"]);
        match audit
            .stdout
            .contains("the calling user cannot be identified")
        {
            true => Ok(audit),
            false => Err(audit.to_string()),
        }
    });
    assert!(audit.stdout.contains("daemon, uid 1"), "{audit}");
    fleet.assert_serves(1, "daemon");

    // `status` reports the nonexistent user in the `users` setting. `check security` lists the user who may write.
    let status = fleet.client().run(&["status"]).expect_code(0);
    assert!(
        status
            .stdout
            .contains("lists an invalid user: no-such-user"),
        "{status}"
    );
    let check = fleet.client().run(&["check", "security"]);
    assert!(
        check
            .stdout
            .contains("Local users with root-equivalent access: daemon, uid 1"),
        "{check}"
    );
}

#[test]
#[ignore = "needs root"]
fn writes_proxied_by_haproxy_are_rejected() {
    let fleet = start_fleet(1, "scope = \"node\"");
    let address = fleet.node(1).address();
    // HAProxy runs as root here, so every request that it proxies to the agent appears to come from root.
    let proxy_config = format!(
        "global\n    user root\n{}listen open\n    bind {address}:8081\n    server agent 127.0.0.1:6666\n",
        node_config(&fleet, 1, "first", 8001)
    );
    assert_eq!(post(&fleet, 1, &proxy_config, &[]), success_response());
    fleet.wait_served("first");
    let via_haproxy = |path: &str, extra_args: &[&str]| {
        let url = format!("http://{address}:8081{path}");
        let mut arguments = vec!["-H", "Host: 127.0.0.1:6666", &url];
        arguments.extend(extra_args);
        curl(&fleet, 1, &arguments)
    };
    let second = node_config(&fleet, 1, "second", 8001);
    let rejected = via_haproxy("/reload", &["--data-binary", &second]);
    assert!(
        rejected.status == 403 && error_of(&rejected).contains("any request through HAProxy"),
        "{rejected:?}"
    );
    // Reads through HAProxy and direct writes still work.
    assert_eq!(via_haproxy("/getBackends", &[]).status, 200);
    fleet.assert_serves(1, "first");
    assert_eq!(post(&fleet, 1, &second, &[]), success_response());
    fleet.wait_served("second");
}

fn path_str(file: &Path) -> &str {
    file.to_str().expect("a UTF-8 path")
}

//! The sandbox that confines HAProxy's spec checks and template expansion, both in local commands and in an agent. The
//! tests probe it with Lua scripts, which HAProxy runs while it loads a configuration.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use hafleet_api::v1;
use hafleet_haproxy::sandbox::SandboxLayers;
use hafleet_haproxy::{Proxy, Sandbox, Settings as ProxySettings};
use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::load;
use hafleet_tests::Fleet;
use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::client::{CliClient, CommandOutput};
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::scratch::ScratchDir;

use crate::EXIT_INVALID;

/// Runs `hafleet` locally without a fleet. Sets two environment variables for [`probe_script`]. Inside the sandbox,
/// `GREETING` must be visible, and systemd's `NOTIFY_SOCKET` must be hidden.
fn run_locally(scratch: &ScratchDir, args: &[&str]) -> CommandOutput {
    let client = CliClient {
        namespace: None,
        endpoints: Vec::new(),
        identity: None,
        scratch,
    };
    client.run_with(args, |command| {
        command.envs([("GREETING", "hello"), ("NOTIFY_SOCKET", "/nowhere")]);
    })
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

fn check_locally(scratch: &ScratchDir, spec: &str) -> CommandOutput {
    let file = scratch.file("spec.yaml", spec);
    run_locally(scratch, &["spec", "check", path_str(&file)])
}

/// Returns a Lua script that tries to access files, processes and the environment. The script then raises an error
/// whose message shows which attempts succeeded, as in `report: make=false append=false …`.
fn probe_script(directory: &Path) -> String {
    let attempts = [
        ("make", "io.open(dir .. '/marker', 'w')"),
        ("append", "io.open(dir .. '/existing', 'a')"),
        ("remove", "os.remove(dir .. '/existing')"),
        ("rename", "os.rename(dir .. '/existing', dir .. '/marker')"),
        ("start", "io.popen('touch ' .. dir .. '/marker')"),
        ("run", "os.execute('touch ' .. dir .. '/marker')"),
        ("read", "io.open(dir .. '/existing', 'r')"),
        ("variable", "os.getenv('GREETING')"),
        ("notify", "os.getenv('NOTIFY_SOCKET')"),
    ];
    let attempts = attempts.map(|(name, attempt)| {
        format!("report = report .. ' {name}=' .. tostring(({attempt}) and true or false)\n")
    });
    let directory = directory.display();
    format!(
        "local dir = '{directory}'\nlocal report = 'report:'\n{}error(report)\n",
        attempts.concat()
    )
}

#[test]
fn lua_in_a_check_can_read_but_has_no_side_effects() {
    let scratch = ScratchDir::new();
    let existing_file = scratch.path().join("existing");
    fs::write(&existing_file, "original content").expect("a file");
    let script = scratch.file("probe.lua", &probe_script(scratch.path()));
    let spec = format!(
        "version: 1\nglobal: {{raw: ['lua-load {}']}}\n",
        script.display()
    );
    let output = check_locally(&scratch, &spec).expect_code(EXIT_INVALID);
    let expected = "make=false append=false remove=false rename=false start=false run=false read=true variable=true notify=false";
    output.expect_stderr(&["global.raw[0]", expected]);
    assert!(!scratch.path().join("marker").exists());
    assert_eq!(
        fs::read_to_string(&existing_file).expect("the file still exists"),
        "original content"
    );
}

#[test]
fn all_sandbox_layers_are_available() {
    let layers = Sandbox::with_executable(hafleet_binary())
        .layers()
        .expect("the sandbox reports its layers");
    let landlock_and_seccomp = SandboxLayers {
        files: true,
        calls: true,
    };
    assert_eq!(layers, landlock_and_seccomp);
}

#[test]
fn local_check_reads_referenced_files() {
    let scratch = ScratchDir::new();
    let response = "HTTP/1.0 503 No\r\ncontent-length: 0\r\n\r\n";
    let error_file = scratch.file("503.http", response);
    let map = scratch.file("hosts.map", "a.example app\n");
    let lua = "core.register_fetches('one', function() return 1 end)\n";
    let script = scratch.file("fetches.lua", lua);
    let ring = scratch.path().join("ring");
    let spec = format!(
        "version: 1\nhaproxy_cfg: |\n  global\n      lua-load {}\n      log localhost:514 local0\n  \
         defaults\n      mode http\n      timeout client 1s\n      timeout server 1s\n      timeout connect 1s\n      errorfile 503 {}\n  \
         ring events\n      size 32768\n      backing-file {}\n  \
         frontend web\n      bind 127.0.0.1:1\n      use_backend %[req.hdr(host),map({},app)]\n  \
         backend app\n      server one localhost:2\n",
        script.display(),
        error_file.display(),
        ring.display(),
        map.display(),
    );
    let output = check_locally(&scratch, &spec).expect_code(0);
    assert!(
        output.stdout.contains("valid, checked by HAProxy"),
        "{output}"
    );
    assert!(!ring.exists(), "a check creates no files");
}

#[test]
fn template_that_exceeds_a_limit_fails_with_an_error_naming_the_limit() {
    let scratch = ScratchDir::new();
    let memory_bomb = "{% set ns = namespace(s='xxxxxxxxxx') %}{% for i in range(40) %}{% set ns.s = ns.s ~ ns.s %}{% endfor %}{{ ns.s }}";
    let deeply_nested = format!("{{{{ 1{} }}}}", "+1".repeat(1_000_000));
    let endless = "{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}";
    for template in [memory_bomb, &deeply_nested, endless] {
        let template = serde_json::Value::from(template);
        let file = scratch.file("spec.yaml", &format!("version: 1\ntemplate: {template}\n"));
        let output = run_locally(&scratch, &["render", path_str(&file)]).expect_code(EXIT_INVALID);
        output.expect_stderr(&["template", "the limit"]);
    }
}

fn node_context(home: &Path) -> NodeContext {
    NodeContext {
        fleet: "shop".into(),
        id: NodeId::new("lb1").expect("a name"),
        address: Ipv4Addr::LOCALHOST.into(),
        zone: None,
        certificate_dir: home.display().to_string(),
    }
}

#[test]
#[ignore = "needs root"]
fn diagnostics_are_the_same_with_and_without_the_sandbox() {
    // An empty network namespace keeps lookups of nonexistent names from reaching a real resolver.
    Namespace::new("same").run(compare_diagnostics);
}

fn compare_diagnostics() {
    let scratch = ScratchDir::new();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let fragments = [
        "",
        "global: {maxconn: 9, threads: 1, user: root, group: root}\n",
        "global: {raw: [nonsense]}\n",
        "global: {raw: ['chroot /var/empty', 'stats socket /x.sock', 'external-check', insecure-fork-wanted]}\n",
        "defaults: {raw: ['option httplog', 'log 127.0.0.1 local0', 'errorfile 503 /nowhere']}\n",
        "raw: |\n  resolvers r\n    nameserver one 192.0.2.1:53\n  backend more\n    server a no.such.invalid:1\n",
        "raw: |\n  backend more\n    server a localhost:1 ssl verify required ca-file @system-ca\n",
        "raw: |\n  peers p\n    peer me no.such.invalid:1\n",
    ];
    runtime.block_on(async {
        for (number, fragment) in fragments.into_iter().enumerate() {
            let text = format!(
                "version: 1\n{fragment}frontends: [{{name: web, binds: [{{port: 80}}], default_backend: app, routes: [{{host: a.b, backend: app}}]}}]\n\
                 backends: [{{name: app, servers: [{{name: a, address: 192.0.2.1, port: 1}}]}}]\n"
            );
            let spec = load(&text).expect("a spec").spec;
            let mut results = Vec::new();
            for sandbox in [Sandbox::none(), Sandbox::with_executable(hafleet_binary())] {
                let home = scratch.directory(&format!("home{number}"));
                let settings = ProxySettings::new(node_context(&home), &home, home.join("run"), sandbox);
                let proxy = Proxy::open(settings).await.expect("the proxy opens");
                let rendered = proxy.render(&spec).expect("a configuration");
                results.push(match proxy.check(&rendered).await {
                    Ok(warnings) => ("valid", warnings),
                    Err(hafleet_haproxy::CheckError::Invalid(diagnostics)) => ("invalid", diagnostics.0),
                    Err(error) => panic!("{error}"),
                });
            }
            assert_eq!(results[0], results[1], "{fragment}");
        }
    });
}

/// Serves DNS A records (RFC 1035). Names that end in `gone` get NXDOMAIN, and all others resolve to 127.0.0.9.
fn serve_dns(socket: &UdpSocket) {
    let mut packet = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut packet) {
        // The query's question section follows its 12-byte header. The section has a name, a type (1 is A) and a class.
        let question = &packet[12..length];
        let name_end = question
            .iter()
            .position(|byte| *byte == 0)
            .expect("a terminated DNS name");
        let exists = !question[..name_end].ends_with(b"gone");
        let has_answer = exists && question[name_end + 1..name_end + 3] == [0, 1];
        // The response header has the query's ID, flags with the response code (3 is NXDOMAIN), and four record counts.
        let mut response = packet[..2].to_vec();
        let low_flags = if exists { 0x80 } else { 0x83 };
        response.extend([0x81, low_flags, 0, 1, 0, u8::from(has_answer), 0, 0, 0, 0]);
        response.extend(&question[..name_end + 5]);
        if has_answer {
            // A pointer to the question's name, type A, class IN, a TTL of 9 s, and the 4-byte address.
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 127, 0, 0, 9]);
        }
        let _ = socket.send_to(&response, from);
    }
}

#[test]
#[ignore = "needs root"]
fn host_names_resolve_although_the_sandbox_has_no_network() {
    let scratch = ScratchDir::new();
    let namespace = Namespace::new("names");
    let socket = namespace.run(|| UdpSocket::bind("127.0.0.1:53").expect("a free port"));
    std::thread::spawn(move || serve_dns(&socket));
    let resolv_conf = scratch.file(
        "resolv.conf",
        "nameserver 127.0.0.1\noptions attempts:1 timeout:1\n",
    );
    // Runs `hafleet spec check` on a spec whose server has the host name `server`. The command sees a bind-mounted
    // resolv.conf, so it sends its DNS queries to `serve_dns`.
    let check = |server: &str| {
        let spec = format!(
            "version: 1\nhaproxy_cfg: |\n  global\n      log logs.example:514 local0\n  \
             defaults\n      timeout client 1s\n      timeout server 1s\n      timeout connect 1s\n  \
             peers all\n      peer one peer.example:1024\n  \
             listen web\n      bind 127.0.0.1:1\n      server app {server}:80\n"
        );
        let file = scratch.file("spec.yaml", &spec);
        let client = CliClient {
            namespace: Some(&namespace),
            endpoints: Vec::new(),
            identity: None,
            scratch: &scratch,
        };
        let mut command = Command::new("unshare");
        let script = "mount --bind \"$1\" /etc/resolv.conf && shift && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script, "sh"]);
        command.arg(&resolv_conf).arg(hafleet_binary());
        command.args(["spec", "check"]).arg(file);
        client.run_command(command)
    };
    let resolved = check("app.example").expect_code(0);
    assert!(!resolved.stdout.contains("address"), "{resolved}");
    let expected = "could not resolve address 'app.gone'";
    check("app.gone").expect_failure(EXIT_INVALID, &[expected]);
}

/// Starts a one-node fleet with the viewer `vic`, in addition to the default admin `ada`.
fn fleet_with_viewer() -> Fleet {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.ca().issue_user("vic", "viewer");
    fleet
}

#[test]
#[ignore = "needs root"]
fn viewer_cannot_check_new_raw_lines() {
    let fleet = fleet_with_viewer();
    let scratch = fleet.scratch();
    let check = |user: &str, spec: &str| {
        let file = scratch.file("proposed.yaml", spec);
        let client = fleet.client_as(user, &[1]);
        client.run(&["spec", "check", path_str(&file)])
    };
    let list = scratch.file("addresses.lst", "192.0.2.1\n");
    let spec = fleet.spec("first");
    let raw = format!(
        "    raw:\n      - acl is_listed src -f {}\n",
        list.display()
    );
    let spec = spec.replace("    raw:\n", &raw);
    fleet.apply(1, &spec);

    // Only an admin may check a new raw line.
    let script = scratch.file("probe.lua", &probe_script(scratch.path()));
    let with_lua = format!("{spec}global: {{raw: ['lua-load {}']}}\n", script.display());
    let rejected = check("vic", &with_lua).expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["global.raw[0]", "lua-load", "the admin role"]);
    check("ada", &with_lua).expect_failure(EXIT_INVALID, &["report: make=false"]);

    // A viewer's spec may repeat the raw lines of the current spec, even lines that reference files. The viewer may
    // also change ordinary fields, such as a port.
    check("vic", &spec.replace("8080", "8081")).expect_code(0);
    // Make the address list invalid. HAProxy's error then quotes the invalid line, which only an admin may see.
    fs::write(&list, "confidential-line\n").expect("a file");
    check("ada", &spec).expect_failure(EXIT_INVALID, &["confidential-line"]);
    let redacted = check("vic", &spec).expect_code(EXIT_INVALID);
    assert!(!redacted.stderr.contains("confidential-line"), "{redacted}");
    redacted.expect_stderr(&["frontends[0].raw[0]", "…"]);

    // All three of the viewer's checks are audited.
    let audit = fleet
        .client()
        .run(&["audit", "--output", "json"])
        .expect_code(0);
    let audit: v1::ListAuditResponse = audit.json();
    let by_vic = |record: &&v1::AuditRecord| record.caller == "vic (viewer)";
    let records: Vec<_> = audit.records.iter().filter(by_vic).collect();
    assert!(
        records.len() == 3 && records.iter().all(|record| record.method == "CheckSpec"),
        "{records:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn spec_cannot_read_agent_secrets_or_crash_the_agent() {
    let fleet = fleet_with_viewer();
    let (scratch, settings) = (fleet.scratch(), fleet.node(1).settings());
    let original_agent_process = fleet.node(1).agent_process();
    let secret_files = [
        settings.identity_dir.join("key.pem"),
        settings.data_dir().join("state.redb"),
        settings.data_dir().join("node.key"),
    ];
    let probes = secret_files.map(|file| {
        format!("report = report .. tostring(io.open({file:?}, 'r') and true or false) .. ' '\n")
    });
    let public_file = settings.identity_dir.join("cert.pem");
    let script = format!(
        "local report = 'read: '\n{}error(report .. tostring(io.open({public_file:?}, 'r') and true or false))\n",
        probes.concat()
    );
    let script = scratch.file("read-secrets.lua", &script);
    let spec = format!(
        "version: 1\nglobal: {{raw: ['lua-load {}']}}\n",
        script.display()
    );
    let rejected = fleet.client().apply(&spec, &[]).expect_code(EXIT_INVALID);
    // The script failed to open the three secret files, but it opened the public certificate.
    rejected.expect_stderr(&["read: false false false true"]);

    let deeply_nested = format!(
        "version: 1\ntemplate: '{{{{ 1{} }}}}'\n",
        "+1".repeat(1_000_000)
    );
    let rejected = fleet
        .client()
        .apply(&deeply_nested, &[])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["the limit"]);
    assert_eq!(
        fleet.node(1).agent_process(),
        original_agent_process,
        "the agent is still running"
    );
}

#[test]
#[ignore = "needs root"]
fn viewer_sandbox_hides_keys_and_unreferenced_files() {
    let fleet = fleet_with_viewer();
    let scratch = fleet.scratch();
    let (admin, viewer) = (fleet.client(), fleet.client_as("vic", &[1]));
    let certificate =
        TestCertificate::generate(scratch.directory("www"), "www.example.com", "rsa:2048");
    let pem_file = scratch.file("own.pem", &certificate.pem());
    admin
        .run(&["certificate", "put", "www.pem", path_str(&pem_file)])
        .expect_code(0);
    let managed_pem = fleet
        .node(1)
        .settings()
        .data_dir()
        .join("haproxy/certificates/www.pem");
    let list = scratch.file("addresses.lst", "192.0.2.1\n");
    let crt_list = scratch.file("own.list", &format!("{} [alpn h2]\n", pem_file.display()));
    let ticket_keys = scratch.file("tickets", &format!("{}\n", "B".repeat(64)).repeat(3));
    let unrelated = scratch.file("unrelated", "secret");

    // The Lua script runs six probes: it opens five files and reads `PATH`. HAProxy returns the results in the response
    // header `x-seen`, with one letter per probe: `y` for success, or `n` for failure.
    let file_probes = [&managed_pem, &pem_file, &ticket_keys, &unrelated, &list]
        .map(|file| format!("io.open({file:?})"));
    let probes: Vec<_> = file_probes
        .into_iter()
        .chain(["os.getenv('PATH')".to_owned()])
        .map(|probe| format!("({probe} and 'y' or 'n')"))
        .collect();
    let script = format!(
        "local seen = {}\ncore.register_fetches('seen', function() return seen end)\n",
        probes.join(" .. ")
    );
    let script = scratch.file("probe.lua", &script);
    let spec = format!(
        "version: 1
global: {{raw: ['lua-load {script}']}}
frontends:
  - name: web
    binds: [{{port: 8080}}, {{port: 8443, tls: {{certificates: [www.pem]}}}}]
    raw:
      - bind :8444 ssl crt {pem_file} crt-list \"{crt_list}\" tls-ticket-keys {keys}
      - http-request deny if {{ src -f {list} }}
      - http-request return status 200 hdr x-seen %[lua.seen]
",
        script = script.display(),
        pem_file = pem_file.display(),
        crt_list = crt_list.display(),
        keys = ticket_keys.display(),
        list = list.display(),
    );
    fleet.apply_and_wait(1, &spec);

    let changed = format!(
        "{spec}  - {{name: new, binds: [{{port: 8081}}], default_backend: app}}\nbackends: [{{name: app}}]\n"
    );
    let changed = scratch.file("changed.yaml", &changed);
    viewer.run(&["plan", path_str(&changed)]).expect_code(0);
    let route_output = |client: &CliClient<'_>, options: &[&str]| {
        let command = ["route", "https://www.example.com:8443/", "--output", "json"];
        client
            .run(&[&command[..], options].concat())
            .expect_code(0)
            .stdout
    };
    for options in [&[][..], &["--file", path_str(&changed)]] {
        let (admin_output, viewer_output) = (
            route_output(&admin, options),
            route_output(&viewer, options),
        );
        // All six probes succeed for the admin. The viewer passes only the fifth probe, which opens the address list.
        assert!(admin_output.contains("yyyyyy"), "{admin_output}");
        assert!(viewer_output.contains("nnnnyn"), "{viewer_output}");
    }

    // The viewer cannot bypass the `deny` rule by removing it, either in `route` or in a plan's routing tests.
    let guard = format!("http-request deny if {{ src -f {} }}", list.display());
    let unguarded = spec.replace(&format!("      - {guard}\n"), "");
    let unguarded = scratch.file("unguarded.yaml", &unguarded);
    for command in [&["route", "http://a:8080/", "--file"][..], &["plan"]] {
        let command = [command, &[path_str(&unguarded)]].concat();
        let expected = ["frontends[0].raw", "the admin role"];
        viewer.run(&command).expect_failure(EXIT_INVALID, &expected);
    }

    // The viewer's check still detects a certificate that does not exist.
    let bind = "port: 8081, tls: {certificates: [other.pem]}";
    let missing = fs::read_to_string(&changed).unwrap();
    let missing = scratch.file("missing.yaml", &missing.replace("port: 8081", bind));
    viewer
        .run(&["plan", path_str(&missing)])
        .expect_failure(EXIT_INVALID, &["other.pem"]);
}

#[test]
#[ignore = "needs root"]
fn viewer_cannot_reveal_a_secret_that_a_frontend_adds_to_requests() {
    let fleet = fleet_with_viewer();
    fleet.ca().issue_user("sam", "viewer");
    let scratch = fleet.scratch();
    let (viewer, member) = (fleet.client_as("vic", &[1]), fleet.client_as("sam", &[1]));
    let keys = scratch.file("keys.map", "api s3cr3t\n");
    let spec = format!(
        "version: 1
teams: [{{name: shop, frontend: web, hosts: [shop.test], members: [sam]}}]
backends: [{{name: app}}]
frontends:
  - name: web
    binds: [{{port: 8080}}]
    default_backend: app
    raw: ['http-request set-query key=%[str(api),map({})]']
",
        keys.display()
    );
    fleet.apply_and_wait(1, &spec);

    // This redirect copies the query string into its `Location`.
    let redirects = "redirects: [{host: shop.test, path_prefix: /a, replace_prefix: /b}]";
    let proposal = scratch.file("proposal.yaml", &format!("{spec}    {redirects}\n"));
    let route = [
        "route",
        "http://shop.test:8080/a",
        "--file",
        path_str(&proposal),
    ];
    let for_admin = fleet.client().run(&route).expect_code(0);
    assert!(for_admin.stdout.contains("s3cr3t"), "{for_admin}");
    viewer
        .run(&route)
        .expect_failure(EXIT_INVALID, &["frontends[0]", "the admin role"]);

    // Only the team's members may preview the same redirect in a part.
    let part = format!("version: 1\npart: shop/a\n{redirects}\n");
    let part_file = scratch.file("part.yaml", &part);
    let plan = ["plan", path_str(&part_file)];
    viewer
        .run(&plan)
        .expect_failure(EXIT_INVALID, &["not a member"]);
    member.run(&plan).expect_code(0);
    member.apply(&part, &[]).expect_code(0);
}

//! The agent's unit as it is delivered, under a systemd that runs: the user, the capabilities and the sandbox that it gives
//! the agent are enough for all that an agent does, and it ends and comes back as the unit says. And HAProxy's own unit, where
//! systemd starts HAProxy.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::time::Duration;

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::process::Process;
use hafleet_tests::systemd::Systemd;
use hafleet_tests::{Fleet, machine, wait_for, wait_until};

const UNIT: &str = "hafleet.service";
const LOG: &str = "/run/hafleet.log";
const FILE: &str = "/etc/hafleet/agent.toml";
/// A user of this machine alone.
const USER: u32 = 61_990;
/// `CAP_NET_BIND_SERVICE` is bit 10, `CAP_NET_ADMIN` bit 12 (capabilities(7)).
const CAPABILITIES: u64 = 1 << 10 | 1 << 12;
/// The node whose agent systemd starts.
const NODE: usize = 3;

/// The files of the machine, as somebody would lay them out who reads the unit's head.
fn lay_out(fleet: &Fleet, directory: &Path) {
    let files = directory.join("files");
    let (units, etc) = (files.join("units"), files.join("etc"));
    let extension = units.join(format!("{UNIT}.d"));
    let own = etc.join("hafleet");
    for directory in [&extension, &own.join("identity")] {
        fs::create_dir_all(directory).expect("a directory");
    }
    let unit = machine::repository().join("deploy/systemd").join(UNIT);
    fs::copy(unit, units.join(UNIT)).expect("the unit");
    let log = format!("[Service]\nStandardOutput=append:{LOG}\nStandardError=append:{LOG}\n");
    fs::write(extension.join("log.conf"), log).expect("an addition to the unit");
    for (file, line) in [
        (
            "passwd",
            format!("hafleet:x:{USER}:{USER}::/var/lib/hafleet:/usr/sbin/nologin\n"),
        ),
        ("group", format!("hafleet:x:{USER}:\n")),
    ] {
        let before = fs::read_to_string(Path::new("/etc").join(file)).expect("users and groups");
        fs::write(etc.join(file), before + &line).expect("users and groups");
    }
    let settings = fleet.node(NODE).settings();
    for file in ["ca.pem", "cert.pem", "key.pem"] {
        let to = own.join("identity").join(file);
        fs::copy(settings.identity.join(file), &to).expect("a part of an identity");
        fs::set_permissions(&to, fs::Permissions::from_mode(0o640)).expect("one's own file");
        chown(&to, Some(0), Some(USER)).expect("root may give files away");
    }
    fs::write(own.join("agent.toml"), file(fleet, "auto")).expect("the agent's file");
}

/// The agent's file, with a strategy of handovers.
fn file(fleet: &Fleet, handover: &str) -> String {
    let settings = fleet.node(NODE).settings();
    format!(
        "node_id = {:?}\nfleet = {:?}\naddress = \"{}\"\nseeds = {:?}\n\n[haproxy]\nhandover = {handover:?}\n\n\
         [log]\nformat = \"text\"\nfilter = \"info\"\n",
        settings.id, settings.fleet, settings.address, settings.seeds
    )
}

/// What becomes of the running agent.
fn agent(fleet: &Fleet) -> Process {
    wait_for("systemd runs the agent", PATIENCE, || {
        let all = fleet.node(NODE).namespace().processes();
        let mut agents = all.iter().filter(|process| process.program == "hafleet");
        match (agents.next(), agents.next()) {
            (Some(one), None) => Ok(one.clone()),
            _ => Err(format!("{all:?}")),
        }
    })
}

/// A line of `/proc/PID/status`.
fn field(process: &Process, name: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{}/status", process.pid)).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let words = line.and_then(|line| line.split_whitespace().next());
    words.expect("a field").to_owned()
}

fn assert_confined(process: &Process) {
    assert_eq!(field(process, "Uid:"), USER.to_string(), "{process:?}");
    for set in ["CapEff:", "CapPrm:", "CapBnd:"] {
        let kept = u64::from_str_radix(&field(process, set), 16).expect("a mask");
        assert_eq!(kept & !CAPABILITIES, 0, "{set} of {process:?}");
    }
    assert_eq!(field(process, "NoNewPrivs:"), "1", "{process:?}");
    assert_eq!(field(process, "Seccomp:"), "2", "{process:?}");
}

/// The unit lets the agent bound what reads specs: without a filter of system calls nothing of a viewer's is read, and without
/// Landlock the agent's key would be, which is its own user's to read.
fn assert_reads_specs_without_rights(fleet: &Fleet) {
    let spec = fleet.spec("first");
    let file = fleet.scratch().file("spec.yaml", &spec);
    let check = ["spec", "check", file.to_str().expect("plain characters")];
    fleet.authority().person("vic", "viewer");
    fleet.client_as("vic", &[NODE]).run(&check).expect_code(0);
    let key = "    raw:\n      - acl own src -f /etc/hafleet/identity/key.pem\n";
    fs::write(&file, spec.replace("    raw:\n", key)).expect("a file");
    let refused = fleet.client_of(NODE).run(&check).expect_code(2);
    refused.expect_complaint(&["failed to open pattern file"]);
}

/// Applies one spec more, also on a port below 1024, and returns how node [`NODE`] handed over.
fn reload(fleet: &Fleet, marker: &str) -> String {
    let spec = fleet.spec_on(marker, &[hafleet_tests::spec::TRAFFIC_PORT, 80]);
    let revision = fleet.apply(1, &spec);
    fleet.wait_converged(&revision);
    fleet.wait_served(marker);
    let words = ["node", "show", fleet.node(NODE).id(), "--output", "json"];
    let detail: v1::NodeDetail = fleet.client().run(&words).expect_code(0).json();
    // The newest comes first.
    let last = detail.reloads.first();
    let last = last.expect("a reload is remembered");
    assert_eq!(last.error, "", "{last:?}");
    last.handover.clone()
}

/// As the others see the node.
fn liveness(fleet: &Fleet) -> Result<Liveness, String> {
    let status = fleet.status_of(1)?;
    let own = status
        .nodes
        .iter()
        .find(|node| node.id == fleet.node(NODE).id());
    own.map(v1::NodeStatus::liveness)
        .ok_or_else(|| format!("{status:#?}"))
}

fn wait_liveness(fleet: &Fleet, wanted: Liveness, within: Duration) {
    wait_for("the node has the expected liveness", within, || {
        match liveness(fleet)? {
            found if found == wanted => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// `--check` says whether the agent's own user could start it, also while it runs and has its port.
fn assert_checks_as_its_user(systemd: &Systemd) {
    let check = || systemd.run("/usr/local/bin/hafleet", &["agent", "--check"]);
    let checked = check();
    assert!(checked.status.success(), "{checked:?}");
    let key = systemd.file("/etc/hafleet/identity/key.pem");
    chown(&key, Some(0), Some(0)).expect("root may give files away");
    let checked = check();
    chown(&key, Some(0), Some(USER)).expect("root may give files away");
    let said = String::from_utf8_lossy(&checked.stderr);
    assert_eq!(checked.status.code(), Some(2), "{said}");
    assert!(said.contains("key.pem"), "{said}");
}

/// By the fleet's issuer, though it may not write to where its certificate is.
fn assert_renews_itself(fleet: &Fleet, systemd: &Systemd) {
    let authority = fleet.authority().directory();
    let authority = authority.to_str().expect("plain characters");
    let issuer = ["pki", "issuer", "--authority", authority];
    fleet.client().run(&issuer).expect_code(0);
    let renewed = systemd.file("/var/lib/hafleet/identity/cert.pem");
    wait_until("the agent renews its certificate", PATIENCE, || {
        renewed.exists()
    });
    fleet.wait_formed();
}

fn boot(fleet: &Fleet) -> Option<Systemd> {
    let directory = fleet.scratch().directory("machine");
    lay_out(fleet, &directory);
    Systemd::boot(fleet.node(NODE).namespace(), &directory)
}

#[test]
#[ignore = "needs root"]
fn the_agents_unit_runs_confines_and_restarts_the_agent() {
    let fleet = Fleet::builder().prepare();
    let Some(systemd) = boot(&fleet) else {
        return;
    };
    for number in fleet.but(&[NODE]) {
        fleet.node(number).start_agent();
    }
    systemd.order(&["start", UNIT]);
    fleet.wait_formed();
    assert_confined(&agent(&fleet));
    assert_checks_as_its_user(&systemd);

    // All handovers work under the sandbox.
    reload(&fleet, "first");
    let haproxy = fleet.node(NODE).haproxy();
    assert_confined(&haproxy);
    assert_reads_specs_without_rights(&fleet);
    let with_queue = Some("hold-syn").filter(|_| machine::can_queue());
    let strategies = ["pass-fds", "migrate", "drop-syn"].into_iter();
    for strategy in strategies.chain(with_queue) {
        systemd.write(FILE, &file(&fleet, strategy));
        let before = fleet.node(NODE).haproxy();
        systemd.order(&["restart", UNIT]);
        wait_liveness(&fleet, Liveness::Live, PATIENCE);
        fleet.wait_formed();
        assert_eq!(fleet.node(NODE).haproxy(), before, "HAProxy survives the agent restart");
        let handover = reload(&fleet, &format!("by-{strategy}"));
        assert!(handover.starts_with(strategy), "{strategy}: {handover}");
    }

    assert_renews_itself(&fleet, &systemd);

    // An agent that falls is started again.
    let before = agent(&fleet);
    before.kill();
    wait_until("systemd restarts the agent", PATIENCE, || {
        systemd.property(UNIT, "NRestarts") == "1"
    });
    assert_ne!(agent(&fleet), before);
    fleet.wait_formed();
    reload(&fleet, "restarted");

    // `systemctl reload` has HAProxy read its files again.
    let before = fleet.node(NODE).haproxy();
    systemd.order(&["reload", UNIT]);
    wait_until("a new HAProxy process serves", PATIENCE, || {
        fleet.node(NODE).haproxy() != before
    });

    // Stopped, it says goodbye, and its HAProxy serves on.
    let haproxy = fleet.node(NODE).haproxy();
    systemd.order(&["stop", UNIT]);
    assert_eq!(systemd.property(UNIT, "ActiveState"), "inactive");
    assert_eq!(systemd.property(UNIT, "Result"), "success");
    // At once: not when it was silent for long.
    wait_liveness(&fleet, Liveness::Dead, Duration::from_secs(2));
    fleet.assert_serves(NODE, "restarted");
    assert_eq!(fleet.node(NODE).haproxy(), haproxy);
    systemd.order(&["start", UNIT]);
    fleet.wait_formed();
    assert_eq!(fleet.node(NODE).haproxy(), haproxy);
}

#[test]
#[ignore = "needs root"]
fn an_agent_one_of_whose_tasks_falls_is_started_again_until_it_stays() {
    let fleet = Fleet::builder().prepare();
    let Some(systemd) = boot(&fleet) else {
        return;
    };
    let fault = format!("/units/{UNIT}.d/fault.conf");
    systemd.write(
        &fault,
        "[Service]\nEnvironment=HAFLEET_TEST_PANIC=members\n",
    );
    systemd.order(&["daemon-reload"]);
    systemd.order(&["start", UNIT]);
    wait_for("the agent is restarted repeatedly", PATIENCE, || {
        let restarts = systemd.property(UNIT, "NRestarts");
        match restarts.parse::<u32>() {
            Ok(2..) => Ok(()),
            _ => Err(restarts),
        }
    });
    let log = fs::read_to_string(systemd.file(LOG)).expect("the agent's log");
    assert!(log.contains("the task members panicked"), "{log}");
    fs::remove_file(systemd.file(&fault)).expect("a file of this test");
    systemd.order(&["daemon-reload"]);
    wait_for("the agent recovers", PATIENCE, || fleet.status_of(NODE));

    // One that cannot do anything says why, to whoever looks at the unit.
    systemd.write(FILE, "node_id = 7\n");
    let _ = systemd.systemctl(&["restart", UNIT]);
    wait_for("the agent rejects its configuration", PATIENCE, || {
        let log = fs::read_to_string(systemd.file(LOG)).expect("the agent's log");
        match log.contains("node_id") {
            true => Ok(()),
            false => Err(log),
        }
    });
}

/// The unit that the book prints, as whoever types it in has it.
fn printed_unit() -> String {
    let book = machine::repository().join("docs/src/getting-started.md");
    let book = fs::read_to_string(book).expect("the book");
    let lines = book.lines();
    let unit = lines.skip_while(|line| !line.starts_with("# /etc/systemd/system/hafleet.service"));
    let unit: Vec<_> = unit.take_while(|line| *line != "```").collect();
    unit.join("\n") + "\n"
}

#[test]
fn the_unit_that_the_book_prints_is_a_part_of_the_delivered_one() {
    let delivered = machine::repository().join("deploy/systemd").join(UNIT);
    let delivered = fs::read_to_string(delivered).expect("the unit");
    let settings = |text: &str| {
        let mut section = String::new();
        let mut all = Vec::new();
        for line in text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.is_empty())
        {
            match line.starts_with('[') {
                true => line.clone_into(&mut section),
                false => all.push(format!("{section} {line}")),
            }
        }
        all
    };
    let (printed, delivered) = (settings(&printed_unit()), settings(&delivered));
    assert!(
        printed.contains(&"[Unit] StartLimitIntervalSec=0".to_owned()),
        "{printed:?}"
    );
    for line in printed {
        assert!(
            delivered.contains(&line),
            "{line:?} is not in the packaged unit"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn haproxy_starts_after_a_boot_where_systemd_starts_it() {
    let distributions = Path::new("/lib/systemd/system/haproxy.service");
    if !distributions.exists() {
        return;
    }
    let fleet = Fleet::builder().prepare();
    let directory = fleet.scratch().directory("machine");
    lay_out(&fleet, &directory);
    let person = directory.join("files/etc/hafleet/ada");
    fs::create_dir_all(&person).expect("a directory");
    for file in ["ca.pem", "cert.pem", "key.pem"] {
        let from = fleet.scratch().path().join("pki/ada").join(file);
        fs::copy(from, person.join(file)).expect("a part of an identity");
    }
    let units = directory.join("files/units");
    fs::write(units.join(UNIT), printed_unit()).expect("the unit");
    fs::copy(distributions, units.join("haproxy.service")).expect("HAProxy's unit");
    let extension = "haproxy.service.d/hafleet.conf";
    fs::create_dir_all(units.join("haproxy.service.d")).expect("a directory");
    let delivered = machine::repository().join("deploy/systemd").join(extension);
    fs::copy(delivered, units.join(extension)).expect("its extension");
    // Nobody takes logs on this machine.
    let without_log = "[Service]\nBindReadOnlyPaths=\n";
    fs::write(units.join("haproxy.service.d/log.conf"), without_log).expect("another extension");
    let own = "process = \"systemd\"\nconfig_file = \"/etc/haproxy/haproxy.cfg\"\n\
               master_socket = \"/run/haproxy-master.sock\"\nruntime_dir = \"/run/hafleet\"\n\
               secrets_dir = \"/run/hafleet\"\n";
    let text = file(&fleet, "auto").replace("[haproxy]\n", &format!("[haproxy]\n{own}"));
    fs::write(directory.join("files/etc/hafleet/agent.toml"), text).expect("the agent's file");
    let Some(systemd) = Systemd::boot(fleet.node(NODE).namespace(), &directory) else {
        return;
    };
    for number in fleet.but(&[NODE]) {
        fleet.node(number).start_agent();
    }
    systemd.order(&["start", UNIT]);
    fleet.wait_formed();
    let revision = fleet.apply(1, &fleet.spec("first"));
    fleet.wait_converged(&revision);
    fleet.wait_served("first");

    // A boot: nothing is below /run, and both units start at once.
    let both = [UNIT, "haproxy.service"];
    // The agent first: while it runs, it has HAProxy started again.
    both.iter().for_each(|unit| systemd.order(&["stop", unit]));
    fs::remove_dir_all(systemd.file("/run/hafleet")).expect("a directory in memory");
    let begun = std::time::Instant::now();
    systemd.order(&[&["start"], &both[..]].concat());
    fleet.wait_served_by(&[NODE], "first");
    eprintln!("served after {:?}", begun.elapsed());
    assert_eq!(
        systemd.property("haproxy.service", "NRestarts"),
        "0",
        "HAProxy starts on the first attempt"
    );
    fleet.wait_formed();

    // Also where the agent cannot take part, which its unit's status says.
    // The agent first: while it runs, it has HAProxy started again.
    both.iter().for_each(|unit| systemd.order(&["stop", unit]));
    fs::remove_dir_all(systemd.file("/run/hafleet")).expect("a directory in memory");
    let certificate = systemd.file("/etc/hafleet/identity/cert.pem");
    fs::rename(&certificate, certificate.with_extension("aside")).expect("a certificate");
    systemd.order(&[&["start"], &both[..]].concat());
    fleet.wait_served_by(&[NODE], "first");
    wait_for("the unit's status gives the reason", PATIENCE, || {
        let status = systemd.property(UNIT, "StatusText");
        match status.contains("cert.pem") {
            true => Ok(()),
            false => Err(status),
        }
    });
    // So does `hafleet status` there, to whom nobody else answers.
    let identity = "/etc/hafleet/ada";
    let words = ["status", "--endpoint", "127.0.0.1", "--identity", identity];
    let status = systemd.run("/usr/local/bin/hafleet", &words);
    let said = String::from_utf8_lossy(&status.stderr);
    assert_eq!(status.status.code(), Some(4), "{said}");
    assert!(
        said.contains("looks after HAProxy alone") && said.contains("cert.pem"),
        "{said}"
    );
    fs::rename(certificate.with_extension("aside"), &certificate).expect("a certificate");
    fleet.wait_formed();
    let revision = fleet.apply(1, &fleet.spec("second"));
    fleet.wait_converged(&revision);
    fleet.wait_served("second");
}

//! Tests `scripts/install-missing`, and the systemd units and scripts in `deploy/`. The scripts in `deploy/` run with
//! stubs in place of `hafleet`, `curl` and `aws`:
//!
//! - `aws/lifecycle-hook`, "the hook", drains a node when EC2 takes its instance out of service.
//! - `systemd/hafleet-drain` drains a node at shutdown (`stop`), and undrains it at boot (`start`).

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use hafleet_tests::Fleet;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::scratch::ScratchDir;
use rustix::fs::FlockOperation;

type Environment<'a> = &'a [(&'a str, &'a str)];

/// The first lines of every stub. They append the stub's name and arguments to the file `calls`.
const STUB_PROLOGUE: &str =
    "#!/bin/sh\nhere=$(dirname \"$0\")\necho \"$(basename \"$0\") $*\" >> \"$here/calls\"\n";

/// A directory of stubs that replace every program that would contact another machine.
struct Stubs {
    scratch: ScratchDir,
}

impl Stubs {
    fn new() -> Self {
        let stubs = Self {
            scratch: ScratchDir::new(),
        };
        stubs.add("sleep", "");
        stubs.add("hafleet", "");
        stubs
    }

    fn add(&self, name: &str, body: &str) {
        let path = self.scratch.path().join(name);
        fs::write(&path, format!("{STUB_PROLOGUE}{body}")).expect("a file");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("a program");
    }

    /// Runs `script`, a path under `deploy/`, with the stubs first in `PATH`.
    fn run(&self, script: &str, arguments: &[&str], environment: Environment<'_>) -> Output {
        let mut command = self.command(script, environment);
        command.args(arguments).output().expect("sh runs")
    }

    fn command(&self, script: &str, environment: Environment<'_>) -> Command {
        let path = format!("{}:/usr/bin:/bin", self.scratch.path().display());
        let mut command = Command::new("/bin/sh");
        command.arg(deploy_dir().join(script));
        command.env_clear().env("PATH", path);
        command.env("DRAIN_MARK", self.marker_path());
        command.env("HOOK_MARK", self.marker_path());
        // Even without the `curl` stub, the hook must not reach this machine's metadata service.
        command.env("METADATA", "http://127.0.0.1:1");
        command.envs(environment.iter().copied());
        command
    }

    /// Returns the marker file that a script creates when it drains the node. A script undrains the node only if this
    /// file exists. It therefore never reverts an operator's drain.
    fn marker_path(&self) -> PathBuf {
        self.scratch.path().join("state/drained")
    }

    /// Returns and clears the recorded calls, except those of `sleep`.
    fn take_calls(&self) -> Vec<String> {
        let path = self.scratch.path().join("calls");
        let text = fs::read_to_string(&path).unwrap_or_default();
        let _ = fs::remove_file(path);
        let calls = text.lines().filter(|line| !line.starts_with("sleep"));
        calls.map(str::to_owned).collect()
    }

    /// Like [`Self::take_calls`], but also omits requests to the instance metadata service.
    fn take_calls_except_curl(&self) -> Vec<String> {
        let mut calls = self.take_calls();
        calls.retain(|call| !call.starts_with("curl"));
        calls
    }
}

fn deploy_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

#[track_caller]
fn assert_exit_code(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

/// The environment of a node for which Auto Scaling has no lifecycle hook configured.
const NODE_ENV: Environment<'_> = &[("HAFLEET_NODE", "lb1")];

/// The environment of a node in an Auto Scaling group with a lifecycle hook.
const HOOK_ENV: Environment<'_> = &[
    ("HAFLEET_NODE", "lb1"),
    ("LIFECYCLE_HOOK", "drain"),
    ("LIFECYCLE_GROUP", "balancers"),
];

/// Returns a `curl` stub that emulates the metadata service of an Auto Scaling instance. The hook polls that service
/// for the lifecycle state. `states` holds shell `case` arms: the arm `1)` responds to the first poll, and so on.
///
/// In the stub, `exit 22` is curl's status for an HTTP error. `for url; do :; done` sets `url` to the last argument.
fn metadata_stub(states: &str) -> String {
    format!(
        r#"
for url; do :; done
case $url in
    */latest/api/token) echo token; exit ;;
    */instance-id) echo i-1; exit ;;
    */placement/region) echo eu-central-1; exit ;;
    */spot/instance-action) exit 22 ;;
esac
echo . >> "$here/polls"
case $(wc -l < "$here/polls") in
{states}esac
"#
    )
}

/// Lifecycle states of an instance that is in service, briefly has no state, and is then terminated.
const TERMINATION_STATES: &str = r#"
    1) echo InService ;;
    2) exit 22 ;;
    *) echo Terminated ;;
"#;

const DRAIN_ARGS: &str = "node drain lb1 --wait 5m --for 1d -m balancers is terminating i-1";
const LEAVE_CALL: &str = "hafleet node leave lb1 --now --yes -m balancers is terminating i-1";
const COMPLETE_LIFECYCLE_CALL: &str = "aws autoscaling complete-lifecycle-action --region eu-central-1 --lifecycle-hook-name drain \
                         --auto-scaling-group-name balancers --instance-id i-1 --lifecycle-action-result CONTINUE";

#[test]
fn instance_is_drained_only_on_termination() {
    let stubs = Stubs::new();
    stubs.add("curl", &metadata_stub(TERMINATION_STATES));
    stubs.add("aws", "");
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], HOOK_ENV), 0);
    let calls = stubs.take_calls();
    let polls: Vec<_> = calls
        .iter()
        .filter(|call| call.ends_with("autoscaling/target-lifecycle-state"))
        .collect();
    assert_eq!(polls.len(), 3, "{calls:#?}");
    for call in polls {
        assert!(call.contains("X-aws-ec2-metadata-token: token"), "{call}");
    }
    let non_curl_calls = calls.iter().filter(|call| !call.starts_with("curl"));
    let non_curl_calls: Vec<_> = non_curl_calls.map(String::as_str).collect();
    assert_eq!(
        non_curl_calls,
        [
            &format!("hafleet {DRAIN_ARGS}"),
            LEAVE_CALL,
            COMPLETE_LIFECYCLE_CALL
        ]
    );
}

/// A `curl` stub for the metadata service of a Spot Instance that has received its interruption notice.
const SPOT_INTERRUPTION_METADATA_STUB: &str = r#"
for url; do :; done
case $url in
    */latest/api/token) echo token ;;
    */spot/instance-action) echo '{"action": "terminate", "time": "2026-01-01T08:22:00Z"}' ;;
    *) exit 22 ;;
esac
"#;

#[test]
fn spot_instance_is_drained_within_the_interruption_notice() {
    let stubs = Stubs::new();
    stubs.add("curl", SPOT_INTERRUPTION_METADATA_STUB);
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], NODE_ENV), 0);
    let calls = stubs.take_calls_except_curl();
    let drain_call = "hafleet node drain lb1 --wait 90s --for 1d -m Spot Instance interruption";
    let leave_call = "hafleet node leave lb1 --now --yes -m Spot Instance interruption";
    assert_eq!(calls, [drain_call, leave_call]);

    // A stopped instance may return, so it stays a member.
    stubs.add(
        "curl",
        &SPOT_INTERRUPTION_METADATA_STUB.replace("terminate", "stop"),
    );
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], NODE_ENV), 0);
    assert_eq!(stubs.take_calls_except_curl(), [drain_call]);
}

/// Lifecycle states of an instance that enters the warm pool, returns to service and is terminated.
const WARM_POOL_STATES: &str = r#"
    1 | 2) echo Warmed:Running ;;
    3 | 4) echo InService ;;
    *) echo Terminated ;;
"#;

#[test]
fn instance_is_drained_while_in_the_warm_pool() {
    let stubs = Stubs::new();
    stubs.add("curl", &metadata_stub(WARM_POOL_STATES));
    stubs.add("aws", "");
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], HOOK_ENV), 0);
    let calls = stubs.take_calls_except_curl();
    let expected = [
        "hafleet node drain lb1 --wait 5m --for 1d -m balancers is moving i-1 to its warm pool",
        COMPLETE_LIFECYCLE_CALL,
        "hafleet node undrain lb1 -m balancers put the instance in service",
        &format!("hafleet {DRAIN_ARGS}"),
        LEAVE_CALL,
        COMPLETE_LIFECYCLE_CALL,
    ];
    assert_eq!(calls, expected);
    assert!(!stubs.marker_path().exists());
}

/// Lifecycle states of an instance that enters Standby, returns to service and is terminated.
const STANDBY_STATES: &str = r#"
    1) echo InService ;;
    2 | 3 | 4) echo Standby ;;
    5 | 6) echo InService ;;
    *) echo Terminated ;;
"#;

#[test]
fn instance_is_drained_while_in_standby() {
    let stubs = Stubs::new();
    stubs.add("curl", &metadata_stub(STANDBY_STATES));
    stubs.add("aws", "");
    // This stub fails only on its first call, which is the drain. The hook then exits, and the test restarts it as
    // systemd would.
    stubs.add(
        "hafleet",
        "echo . >> \"$here/attempts\"; [ \"$(wc -l < \"$here/attempts\")\" -ge 2 ]\n",
    );
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], HOOK_ENV), 1);
    assert!(stubs.marker_path().exists());
    assert_exit_code(&stubs.run("aws/lifecycle-hook", &[], HOOK_ENV), 0);
    let calls = stubs.take_calls_except_curl();
    let standby_drain = "hafleet node drain lb1 -m balancers put the instance in Standby";
    let expected = [
        standby_drain,
        standby_drain,
        "hafleet node undrain lb1 -m balancers put the instance in service",
        &format!("hafleet {DRAIN_ARGS}"),
        LEAVE_CALL,
        COMPLETE_LIFECYCLE_CALL,
    ];
    assert_eq!(calls, expected);
    assert!(!stubs.marker_path().exists());
}

#[test]
fn lifecycle_action_is_completed_despite_drain_and_aws_errors() {
    let stubs = Stubs::new();
    stubs.add("curl", &metadata_stub(TERMINATION_STATES));
    stubs.add("hafleet", "exit 4\n");
    // This stub fails on its first two calls, so the hook must retry `complete-lifecycle-action`.
    stubs.add(
        "aws",
        "echo . >> \"$here/completed\"; [ \"$(wc -l < \"$here/completed\")\" -ge 3 ]\n",
    );
    let output = stubs.run("aws/lifecycle-hook", &[], HOOK_ENV);
    assert_exit_code(&output, 0);
    assert!(String::from_utf8_lossy(&output.stderr).contains("drain failed with exit status 4"));
    let calls = stubs.take_calls();
    let completed = calls
        .iter()
        .filter(|call| *call == COMPLETE_LIFECYCLE_CALL)
        .count();
    assert_eq!(completed, 3, "{calls:#?}");
    assert_eq!(calls.iter().filter(|call| *call == LEAVE_CALL).count(), 10);

    // If `aws` keeps failing, the hook eventually gives up.
    stubs.add("aws", "exit 255\n");
    let output = stubs.run("aws/lifecycle-hook", &[], HOOK_ENV);
    assert_exit_code(&output, 1);
}

#[test]
#[ignore = "needs root"]
fn scaling_in_by_half_blocks_no_change() {
    let fleet = Fleet::builder().nodes(6).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.ca().issue_user("hook", "operator");
    // The leader leaves together with the nodes that would succeed it.
    let leader = fleet.wait_leader();
    let leaving = [&[leader], &fleet.all_except(&[leader])[..2]].concat();

    // Only the metadata service and the Auto Scaling API are stubs.
    let terminate = |number: usize| {
        let (stubs, node) = (Stubs::new(), fleet.node(number));
        stubs.add("curl", &metadata_stub("*) echo Terminated ;;\n"));
        stubs.add("aws", "");
        stubs.add("sleep", "exec /bin/sleep 1\n");
        stubs.add(
            "hafleet",
            &format!("exec '{}' \"$@\"\n", hafleet_binary().display()),
        );
        let client = fleet.client_as("hook", &[number]);
        let mut hook = stubs.command("aws/lifecycle-hook", HOOK_ENV);
        hook.env("HAFLEET_NODE", node.id())
            .env("HAFLEET_ENDPOINT", node.endpoint())
            .env(
                "HAFLEET_IDENTITY",
                client.identity.as_ref().expect("an identity"),
            );
        let output = client.run_command(hook).expect_code(0);
        assert!(!output.stderr.contains("drain failed"), "{output}");
        fleet.unplug(number);
        output.to_string()
    };
    let outputs = std::thread::scope(|scope| {
        let hooks = leaving
            .iter()
            .map(|number| scope.spawn(|| terminate(*number)));
        let hooks: Vec<_> = hooks.collect();
        Vec::from_iter(
            hooks
                .into_iter()
                .map(|hook| hook.join().expect("the hook succeeds")),
        )
    });

    let remaining = fleet.all_except(&leaving);
    let leader = fleet.wait_leader_among(&remaining);
    let status = fleet.status_of(leader).expect("the leader responds");
    assert_eq!(
        (status.majority, status.removed.len()),
        (2, 3),
        "{outputs:#?}"
    );
    fleet.apply(leader, &fleet.spec("second"));
    fleet.wait_served_by(&remaining, "second");
}

#[test]
fn scripts_report_missing_variables() {
    let stubs = Stubs::new();
    let empty: Environment<'_> = &[];
    // (script, the missing variable, an environment without that variable)
    let cases = [
        ("aws/lifecycle-hook", "HAFLEET_NODE", &HOOK_ENV[1..]),
        (
            "aws/lifecycle-hook",
            "LIFECYCLE_HOOK",
            &[HOOK_ENV[0], HOOK_ENV[2]],
        ),
        ("aws/lifecycle-hook", "LIFECYCLE_GROUP", &HOOK_ENV[..2]),
        ("systemd/hafleet-drain", "HAFLEET_NODE", empty),
    ];
    for (script, name, environment) in cases {
        let output = stubs.run(script, &["stop"], environment);
        assert!(!output.status.success(), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(name), "{name} is not in {stderr}");
    }
    // Omitting `start` or `stop` is a usage error.
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &[], NODE_ENV), 2);
    assert_eq!(stubs.take_calls(), Vec::<String>::new());
}

// The bodies of two `hafleet` stubs. Each prints a response to `hafleet overrides`, which lists the drained nodes.
const NO_OVERRIDES_STUB: &str = "echo '{\"nodes\": [], \"servers\": []}'\n";
const DRAINED_NODE_STUB: &str = "echo '{\"nodes\": [{\n  \"node_id\": \"lb1\"\n}]}'\n";
const LIST_OVERRIDES_CALL: &str = "hafleet overrides --output json";

#[test]
fn boot_reverts_the_shutdown_drain() {
    let stubs = Stubs::new();
    stubs.add("hafleet", NO_OVERRIDES_STUB);
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["start"], NODE_ENV), 0);
    assert_eq!(
        stubs.take_calls(),
        Vec::<String>::new(),
        "there is no drain to revert"
    );

    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["stop"], NODE_ENV), 0);
    let drain_call = "hafleet node drain lb1 --wait 5m -m system shutdown";
    assert_eq!(stubs.take_calls(), [LIST_OVERRIDES_CALL, drain_call]);
    assert!(stubs.marker_path().exists());

    // `hafleet` exits with status 4 if the fleet is unreachable. The script retries the undrain, and then gives up.
    stubs.add("hafleet", "exit 4\n");
    let three_attempts = [NODE_ENV[0], ("START_ATTEMPTS", "3")];
    assert_exit_code(
        &stubs.run("systemd/hafleet-drain", &["start"], &three_attempts),
        1,
    );
    assert_eq!(stubs.take_calls().len(), 3);
    assert!(stubs.marker_path().exists());

    stubs.add("hafleet", "");
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["start"], NODE_ENV), 0);
    let undrain_call = "hafleet node undrain lb1 -m system boot";
    assert_eq!(stubs.take_calls(), [undrain_call]);
    assert!(!stubs.marker_path().exists());
}

#[test]
fn manual_drain_survives_a_reboot() {
    let stubs = Stubs::new();
    stubs.add("hafleet", DRAINED_NODE_STUB);
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["stop"], NODE_ENV), 0);
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["start"], NODE_ENV), 0);
    assert_eq!(stubs.take_calls(), [LIST_OVERRIDES_CALL]);

    // If the fleet is unreachable, the script cannot check for an operator's drain, so it fails without draining.
    stubs.add("hafleet", "exit 4\n");
    assert_exit_code(&stubs.run("systemd/hafleet-drain", &["stop"], NODE_ENV), 2);
    assert!(!stubs.marker_path().exists());
}

#[test]
fn script_units_are_valid() {
    let scratch = ScratchDir::new();
    for (unit, script) in [
        ("systemd/hafleet-drain.service", "systemd/hafleet-drain"),
        ("aws/hafleet-lifecycle-hook.service", "aws/lifecycle-hook"),
    ] {
        let script = deploy_dir().join(script);
        let name = script.file_name().expect("a name").to_string_lossy();
        let installed = format!("/usr/local/lib/hafleet/{name}");
        let text = fs::read_to_string(deploy_dir().join(unit)).expect("a unit");
        assert!(text.contains(&format!("={installed}")), "{text}");
        let text = text.replace(&installed, &script.display().to_string());
        let path = scratch
            .path()
            .join(Path::new(unit).file_name().expect("a name"));
        fs::write(&path, text).expect("a file");
        let mut verify = Command::new("systemd-analyze");
        verify.args(["verify", "--man=no"]).arg(&path);
        // Containers may not have systemd.
        let Ok(output) = verify.output() else {
            continue;
        };
        let stderr = String::from_utf8_lossy(&output.stderr);
        let file = path.file_name().expect("a name").to_string_lossy();
        let diagnostics: Vec<_> = stderr
            .lines()
            .filter(|line| line.contains(&*file))
            .collect();
        assert!(diagnostics.is_empty(), "{stderr}");
    }
}

#[test]
fn agent_unit_is_valid_and_hardened() {
    let scratch = ScratchDir::new();
    let text = fs::read_to_string(deploy_dir().join("systemd/hafleet.service")).expect("a unit");
    let installed = "=/usr/local/bin/hafleet ";
    assert!(text.contains(installed), "{text}");
    let program = format!("={} ", hafleet_binary().display());
    let path = scratch.path().join("hafleet.service");
    fs::write(&path, text.replace(installed, &program)).expect("a file");
    // `systemd-analyze security` scores a unit from 0 (fully hardened) to 10 (not hardened). `--threshold=25` rejects
    // scores above 2.5. This unit scores 2.4, because it needs two Linux capabilities and network access.
    let invocations = [
        &["verify", "--man=no"][..],
        &["security", "--offline=true", "--no-pager", "--threshold=25"],
    ];
    for args in invocations {
        let mut analyze = Command::new("systemd-analyze");
        // Containers may not have systemd.
        if let Ok(output) = analyze.args(args).arg(&path).output() {
            assert_exit_code(&output, 0);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn install_script_waits_for_the_apt_lock() {
    let scratch = ScratchDir::new();
    let lists = scratch.path().join("lists");
    fs::create_dir_all(lists.join("partial")).expect("a directory");
    // Use a private apt configuration without sources.
    let apt_config = format!(
        "Dir::State::lists \"{}\"; Dir::Etc::sourcelist \"/dev/null\"; Dir::Etc::sourceparts \"/dev/null\";",
        lists.display()
    );
    let apt_config_path = scratch.file("apt.conf", &apt_config);
    let lock = fs::File::create(lists.join("lock")).expect("a file");
    let locked = rustix::fs::fcntl_lock(&lock, FlockOperation::LockExclusive);
    locked.expect("no other process holds the lock");

    let mut script = Command::new(deploy_dir().join("../scripts/install-missing"));
    script.arg("no-such-program:no-such-package");
    // The script must recognize apt's lock message whatever the user's locale.
    script
        .env("APT_CONFIG", apt_config_path)
        .env("LC_ALL", "de_DE.UTF-8");
    let script = script.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = script.spawn().expect("the script starts");
    let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let lines: Vec<_> = lines.map_while(Result::ok).take(2).collect();
    let lock_holder = format!("process {}", std::process::id());
    assert!(
        lines.last().is_some_and(|line| line.contains(&lock_holder)),
        "{lines:?}"
    );

    // Once the lock is released, the script continues, and fails because the package does not exist.
    drop(lock);
    let output = child.wait_with_output().expect("the script exits");
    assert_exit_code(&output, 1);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("no-such-package"), "{stderr}");
}

#[test]
fn scripts_pass_shellcheck_if_installed() {
    for script in ["systemd/hafleet-drain", "aws/lifecycle-hook"] {
        let mut check = Command::new("shellcheck");
        check.args(["--shell=sh"]).arg(deploy_dir().join(script));
        if let Ok(output) = check.output() {
            assert_exit_code(&output, 0);
        }
    }
}

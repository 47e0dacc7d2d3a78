//! The units and scripts under `deploy/`, with stand-ins for the programs that they call, and what installs packages.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use hafleet_tests::scratch::Scratch;
use rustix::fs::FlockOperation;

/// What a script is told by variables.
type Environment<'a> = &'a [(&'a str, &'a str)];

/// Writes down its name and how it was called.
const CALLED: &str =
    "#!/bin/sh\nhere=$(dirname \"$0\")\necho \"$(basename \"$0\") $*\" >> \"$here/calls\"\n";

/// Where scripts find stand-ins for all that reaches beyond this machine.
struct Stage {
    scratch: Scratch,
}

impl Stage {
    fn set() -> Self {
        let stage = Self {
            scratch: Scratch::new(),
        };
        stage.stand_in("sleep", "");
        stage.stand_in("hafleet", "");
        stage
    }

    /// A program `name` that goes on with `body` after it was noted.
    fn stand_in(&self, name: &str, body: &str) {
        let path = self.scratch.path().join(name);
        fs::write(&path, format!("{CALLED}{body}")).expect("a file");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("a program");
    }

    fn run(&self, script: &str, arguments: &[&str], environment: Environment<'_>) -> Output {
        let path = format!("{}:/usr/bin:/bin", self.scratch.path().display());
        let mut command = Command::new("/bin/sh");
        command.arg(deploy().join(script)).args(arguments);
        command.env_clear().env("PATH", path);
        command.env("DRAIN_MARK", self.mark());
        command.env("HOOK_MARK", self.mark());
        command.envs(environment.iter().copied());
        command.output().expect("sh runs")
    }

    fn mark(&self) -> PathBuf {
        self.scratch.path().join("state/drained")
    }

    /// What was called since the last time, without sleeps.
    fn calls(&self) -> Vec<String> {
        let path = self.scratch.path().join("calls");
        let text = fs::read_to_string(&path).unwrap_or_default();
        let _ = fs::remove_file(path);
        let calls = text.lines().filter(|line| !line.starts_with("sleep"));
        calls.map(str::to_owned).collect()
    }

    /// The same without questions to the metadata service.
    fn told(&self) -> Vec<String> {
        let mut calls = self.calls();
        calls.retain(|call| !call.starts_with("curl"));
        calls
    }
}

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

#[track_caller]
fn assert_ends(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

const NODE: Environment<'_> = &[("HAFLEET_NODE", "lb1")];

const HOOK: Environment<'_> = &[
    ("HAFLEET_NODE", "lb1"),
    ("LIFECYCLE_HOOK", "drain"),
    ("LIFECYCLE_GROUP", "balancers"),
];

/// The metadata service of an instance of an Auto Scaling group, whose state is as `states` have it from one question to the next.
fn metadata(states: &str) -> String {
    format!(
        r#"
for url; do :; done
case $url in
    */latest/api/token) echo token; exit ;;
    */instance-id) echo i-1; exit ;;
    */placement/region) echo eu-central-1; exit ;;
    */spot/instance-action) exit 22 ;;
esac
echo . >> "$here/asked"
case $(wc -l < "$here/asked") in
{states}esac
"#
    )
}

/// An instance that is in service, then has no state, and then is to be terminated.
const METADATA: &str = r#"
    1) echo InService ;;
    2) exit 22 ;;
    *) echo Terminated ;;
"#;

const DRAINED: &str = "node drain lb1 --wait 5m --for 1d -m balancers terminates i-1";
const COMPLETED: &str = "aws autoscaling complete-lifecycle-action --region eu-central-1 --lifecycle-hook-name drain \
                         --auto-scaling-group-name balancers --instance-id i-1 --lifecycle-action-result CONTINUE";

#[test]
fn an_instance_is_drained_when_its_group_terminates_it_and_not_before() {
    let stage = Stage::set();
    stage.stand_in("curl", &metadata(METADATA));
    stage.stand_in("aws", "");
    assert_ends(&stage.run("aws/lifecycle-hook", &[], HOOK), 0);
    let calls = stage.calls();
    let asked: Vec<_> = calls
        .iter()
        .filter(|call| call.ends_with("autoscaling/target-lifecycle-state"))
        .collect();
    assert_eq!(asked.len(), 3, "{calls:#?}");
    for call in asked {
        assert!(call.contains("X-aws-ec2-metadata-token: token"), "{call}");
    }
    let others = calls.iter().filter(|call| !call.starts_with("curl"));
    let others: Vec<_> = others.map(String::as_str).collect();
    assert_eq!(others, [&format!("hafleet {DRAINED}"), COMPLETED]);
}

/// The metadata service of a Spot Instance that EC2 takes back, without an Auto Scaling group.
const INTERRUPTED: &str = r#"
for url; do :; done
case $url in
    */latest/api/token) echo token ;;
    */spot/instance-action) echo '{"action": "terminate", "time": "2026-01-01T08:22:00Z"}' ;;
    *) exit 22 ;;
esac
"#;

#[test]
fn a_spot_instance_is_drained_within_its_two_minutes() {
    let stage = Stage::set();
    stage.stand_in("curl", INTERRUPTED);
    assert_ends(&stage.run("aws/lifecycle-hook", &[], NODE), 0);
    let calls = stage.told();
    let drained = "hafleet node drain lb1 --wait 90s --for 1d -m EC2 takes back the Spot Instance";
    assert_eq!(calls, [drained]);
}

/// An instance that goes to its group's warm pool, comes back, and is terminated.
const WARMED: &str = r#"
    1 | 2) echo Warmed:Running ;;
    3 | 4) echo InService ;;
    *) echo Terminated ;;
"#;

#[test]
fn an_instance_is_drained_while_it_is_in_the_warm_pool() {
    let stage = Stage::set();
    stage.stand_in("curl", &metadata(WARMED));
    stage.stand_in("aws", "");
    assert_ends(&stage.run("aws/lifecycle-hook", &[], HOOK), 0);
    let calls = stage.told();
    let expected = [
        "hafleet node drain lb1 --wait 5m --for 1d -m balancers keeps i-1 in its warm pool",
        COMPLETED,
        "hafleet node undrain lb1 -m balancers has it in service",
        &format!("hafleet {DRAINED}"),
        COMPLETED,
    ];
    assert_eq!(calls, expected);
    assert!(!stage.mark().exists());
}

/// An instance that is put into Standby, and comes back.
const STANDBY: &str = r#"
    1) echo InService ;;
    2 | 3 | 4) echo Standby ;;
    5 | 6) echo InService ;;
    *) echo Terminated ;;
"#;

#[test]
fn an_instance_in_standby_is_drained_until_it_is_in_service_again() {
    let stage = Stage::set();
    stage.stand_in("curl", &metadata(STANDBY));
    stage.stand_in("aws", "");
    // Nobody takes the first drain; the script is started again, as its unit has it.
    stage.stand_in(
        "hafleet",
        "echo . >> \"$here/told\"; [ \"$(wc -l < \"$here/told\")\" -ge 2 ]\n",
    );
    assert_ends(&stage.run("aws/lifecycle-hook", &[], HOOK), 1);
    assert!(stage.mark().exists());
    assert_ends(&stage.run("aws/lifecycle-hook", &[], HOOK), 0);
    let calls = stage.told();
    let set_aside = "hafleet node drain lb1 -m balancers has it in Standby";
    let expected = [
        set_aside,
        set_aside,
        "hafleet node undrain lb1 -m balancers has it in service",
        &format!("hafleet {DRAINED}"),
        COMPLETED,
    ];
    assert_eq!(calls, expected);
    assert!(!stage.mark().exists());
}

#[test]
fn a_hook_is_completed_though_draining_failed_and_asked_again_when_that_fails() {
    let stage = Stage::set();
    stage.stand_in("curl", &metadata(METADATA));
    stage.stand_in("hafleet", "exit 4\n");
    stage.stand_in(
        "aws",
        "echo . >> \"$here/completed\"; [ \"$(wc -l < \"$here/completed\")\" -ge 3 ]\n",
    );
    let output = stage.run("aws/lifecycle-hook", &[], HOOK);
    assert_ends(&output, 0);
    assert!(String::from_utf8_lossy(&output.stderr).contains("draining ended with 4"));
    let calls = stage.calls();
    let completed = calls.iter().filter(|call| *call == COMPLETED).count();
    assert_eq!(completed, 3, "{calls:#?}");

    stage.stand_in("aws", "exit 255\n");
    let output = stage.run("aws/lifecycle-hook", &[], HOOK);
    assert_ends(&output, 1);
}

#[test]
fn scripts_say_what_they_lack() {
    let stage = Stage::set();
    let nothing: Environment<'_> = &[];
    let lacking = [
        ("aws/lifecycle-hook", "HAFLEET_NODE", &HOOK[1..]),
        ("aws/lifecycle-hook", "LIFECYCLE_HOOK", &[HOOK[0], HOOK[2]]),
        ("aws/lifecycle-hook", "LIFECYCLE_GROUP", &HOOK[..2]),
        ("systemd/hafleet-drain", "HAFLEET_NODE", nothing),
    ];
    for (script, name, environment) in lacking {
        let output = stage.run(script, &["stop"], environment);
        assert!(!output.status.success(), "{output:?}");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains(name), "{name} is not in {said}");
    }
    assert_ends(&stage.run("systemd/hafleet-drain", &[], NODE), 2);
    assert_eq!(stage.calls(), Vec::<String>::new());
}

const NOBODY: &str = "echo '{\"nodes\": [], \"servers\": []}'\n";
const SOMEBODY: &str = "echo '{\"nodes\": [{\n  \"node_id\": \"lb1\"\n}]}'\n";
const LOOKED: &str = "hafleet overrides --output json";

#[test]
fn what_the_stop_of_a_machine_drained_its_start_takes_back() {
    let stage = Stage::set();
    stage.stand_in("hafleet", NOBODY);
    assert_ends(&stage.run("systemd/hafleet-drain", &["start"], NODE), 0);
    assert_eq!(stage.calls(), Vec::<String>::new(), "there is no drain to revert");

    assert_ends(&stage.run("systemd/hafleet-drain", &["stop"], NODE), 0);
    let drained = "hafleet node drain lb1 --wait 5m -m the machine stops";
    assert_eq!(stage.calls(), [LOOKED, drained]);
    assert!(stage.mark().exists());

    // While nobody answers, it asks again, and gives up some time.
    stage.stand_in("hafleet", "exit 4\n");
    let few = [NODE[0], ("START_ATTEMPTS", "3")];
    assert_ends(&stage.run("systemd/hafleet-drain", &["start"], &few), 1);
    assert_eq!(stage.calls().len(), 3);
    assert!(stage.mark().exists());
    stage.stand_in("hafleet", "");
    assert_ends(&stage.run("systemd/hafleet-drain", &["start"], NODE), 0);
    let undrained = "hafleet node undrain lb1 -m the machine has started";
    assert_eq!(stage.calls(), [undrained]);
    assert!(!stage.mark().exists());
}

#[test]
fn what_an_operator_drained_stays_so_over_a_restart_of_the_machine() {
    let stage = Stage::set();
    stage.stand_in("hafleet", SOMEBODY);
    assert_ends(&stage.run("systemd/hafleet-drain", &["stop"], NODE), 0);
    assert_ends(&stage.run("systemd/hafleet-drain", &["start"], NODE), 0);
    assert_eq!(stage.calls(), [LOOKED]);

    // Whether somebody did is not known.
    stage.stand_in("hafleet", "exit 4\n");
    assert_ends(&stage.run("systemd/hafleet-drain", &["stop"], NODE), 2);
    assert!(!stage.mark().exists());
}

#[test]
fn units_are_units() {
    let scratch = Scratch::new();
    for (unit, script) in [
        ("systemd/hafleet-drain.service", "systemd/hafleet-drain"),
        ("aws/hafleet-lifecycle-hook.service", "aws/lifecycle-hook"),
    ] {
        let script = deploy().join(script);
        let name = script.file_name().expect("a name").to_string_lossy();
        let installed = format!("/usr/local/lib/hafleet/{name}");
        let text = fs::read_to_string(deploy().join(unit)).expect("a unit");
        assert!(text.contains(&format!("={installed}")), "{text}");
        let text = text.replace(&installed, &script.display().to_string());
        let path = scratch
            .path()
            .join(Path::new(unit).file_name().expect("a name"));
        fs::write(&path, text).expect("a file");
        let mut verify = Command::new("systemd-analyze");
        verify.args(["verify", "--man=no"]).arg(&path);
        // Machines of containers do without systemd.
        let Ok(output) = verify.output() else {
            continue;
        };
        let said = String::from_utf8_lossy(&output.stderr);
        let file = path.file_name().expect("a name").to_string_lossy();
        let faults: Vec<_> = said.lines().filter(|line| line.contains(&*file)).collect();
        assert!(faults.is_empty(), "{said}");
    }
}

/// The agent's unit names nothing that systemd does not know, and leaves open no more than it has to.
#[test]
fn the_agents_unit_is_a_unit_and_closed_enough() {
    let scratch = Scratch::new();
    let text = fs::read_to_string(deploy().join("systemd/hafleet.service")).expect("a unit");
    let installed = "=/usr/local/bin/hafleet ";
    assert!(text.contains(installed), "{text}");
    let program = format!("={} ", hafleet_tests::machine::hafleet().display());
    let path = scratch.path().join("hafleet.service");
    fs::write(&path, text.replace(installed, &program)).expect("a file");
    // Of ten, which is a unit that says nothing; 2.4 is what two capabilities and the network cost.
    let words = [
        &["verify", "--man=no"][..],
        &["security", "--offline=true", "--no-pager", "--threshold=25"],
    ];
    for words in words {
        let mut analyze = Command::new("systemd-analyze");
        // Machines of containers do without systemd.
        if let Ok(output) = analyze.args(words).arg(&path).output() {
            assert_ends(&output, 0);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn packages_are_installed_when_another_program_has_let_go_of_apt() {
    let scratch = Scratch::new();
    let lists = scratch.path().join("lists");
    fs::create_dir_all(lists.join("partial")).expect("a directory");
    // An apt of its own, which has no sources.
    let conf = format!(
        "Dir::State::lists \"{}\"; Dir::Etc::sourcelist \"/dev/null\"; Dir::Etc::sourceparts \"/dev/null\";",
        lists.display()
    );
    let conf = scratch.file("apt.conf", &conf);
    let lock = fs::File::create(lists.join("lock")).expect("a file");
    let locked = rustix::fs::fcntl_lock(&lock, FlockOperation::LockExclusive);
    locked.expect("no other process holds the lock");

    let mut script = Command::new(deploy().join("../scripts/install-missing"));
    script.arg("no-such-program:no-such-package");
    script.env("APT_CONFIG", conf).env("LC_ALL", "de_DE.UTF-8");
    let script = script.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = script.spawn().expect("the script starts");
    let said = BufReader::new(running.stdout.take().expect("a pipe")).lines();
    let said: Vec<_> = said.map_while(Result::ok).take(2).collect();
    let who = format!("process {}", std::process::id());
    assert!(
        said.last().is_some_and(|line| line.contains(&who)),
        "{said:?}"
    );

    drop(lock);
    let ended = running.wait_with_output().expect("the script exits");
    assert_ends(&ended, 1);
    let words = String::from_utf8_lossy(&ended.stderr);
    assert!(words.contains("no-such-package"), "{words}");
}

#[test]
fn scripts_pass_shellcheck_where_it_is() {
    for script in ["systemd/hafleet-drain", "aws/lifecycle-hook"] {
        let mut check = Command::new("shellcheck");
        check.args(["--shell=sh"]).arg(deploy().join(script));
        if let Ok(output) = check.output() {
            assert_ends(&output, 0);
        }
    }
}

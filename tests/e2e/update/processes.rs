//! Tests how `hafleet update` reloads an HAProxy that runs as a daemon, in master-worker mode or under systemd. The
//! command renders a template with mock EC2 instances, and HAProxy responds with the IDs of those instances.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use hafleet_tests::aws::{ACCESS_KEY_ID, MockAws, REGION};
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::process::Process;
use hafleet_tests::scratch::ScratchDir;
use hafleet_tests::systemd::Systemd;
use hafleet_tests::{wait_for, wait_until};
use rustix::process::Signal;

use super::{UpdateFixture, WAIT_TIMEOUT, WEB_GROUP_ARGS, bind_free_port, request_ids};
use crate::{EXIT_FAILED, EXIT_REFUSED};

// An arbitrary owner and group for the configuration file.
const FILE_UID: u32 = 61_990;
const FILE_GID: u32 = 61_991;

#[test]
fn failed_reload_is_retried() {
    let (fixture, _, instance) = UpdateFixture::with_instance();
    let bind = |address| format!("bind {address}");
    // Use TCP instead of the fixture's Unix socket. During a reload (`-sf`), the old process releases its sockets. If
    // the reload fails, the old process can rebind a TCP port, but not a Unix socket.
    let address = bind_free_port().local_addr().unwrap();
    let expect_served = || {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert_eq!(request_ids(stream).unwrap(), [instance.as_str()]);
    };
    fixture.write_template(&[&bind(address)]);
    fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    expect_served();
    let pid = fixture.pid();

    let port_holder = bind_free_port();
    let occupied_address = port_holder.local_addr().unwrap();
    fixture.write_template(&[&bind(address), &bind(occupied_address)]);
    // Both updates fail, because the port is in use. The second finds the file unchanged, but must retry the reload.
    for _ in 0..2 {
        fixture.expect_failure(
            &WEB_GROUP_ARGS,
            EXIT_FAILED,
            &["the next update will retry"],
        );
        assert!(
            fixture.config().contains(&bind(occupied_address)),
            "the configuration is written"
        );
        expect_served();
    }
    assert!(
        Process::find(pid.unwrap()).is_some(),
        "the old process keeps running"
    );
    drop(port_holder);
    let retried = fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    assert!(retried.stdout.contains("HAProxy reloaded"), "{retried}");
    expect_served();
    let unchanged = fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    assert_eq!(unchanged.stdout, "");
}

/// Returns a command for `program`, with the environment variables that are set on `source`.
fn with_environment_of(source: &Command, program: &OsStr) -> Command {
    let variables = source.get_envs();
    let mut command = Command::new(program);
    command.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    command
}

/// An HAProxy that runs in the foreground, as under a process supervisor.
struct SupervisedHaproxy(Child);

impl SupervisedHaproxy {
    fn start(fixture: &UpdateFixture, mode_flag: &str) -> Self {
        let child = Command::new("haproxy")
            .current_dir(fixture.path(""))
            .args([mode_flag, "-f", "haproxy.cfg", "-p", "haproxy.pid"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        wait_for("HAProxy serves", WAIT_TIMEOUT, || {
            fixture.served_ids().map(|_| ())
        });
        Self(child)
    }
}

impl Drop for SupervisedHaproxy {
    fn drop(&mut self) {
        if let Some(process) = Process::find(self.0.id()) {
            process.signal(Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

#[test]
fn reloads_a_master_but_not_a_foreground_process() {
    let (fixture, web_group, instance) = UpdateFixture::with_instance();
    fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    // Keep the generated file, but replace the daemon with a foreground process (`-db`), which cannot be reloaded.
    let daemon = Process::find(fixture.pid().unwrap()).unwrap();
    daemon.signal(Signal::KILL);
    wait_until("the daemon exits", WAIT_TIMEOUT, || {
        Process::find(daemon.pid).is_none()
    });
    fs::remove_file(fixture.path("haproxy.pid")).unwrap();

    let foreground = SupervisedHaproxy::start(&fixture, "-db");
    let second_instance = fixture.cloud.launch_instance(&web_group, &[]);
    let before = fixture.config();
    fixture.expect_failure(
        &WEB_GROUP_ARGS,
        EXIT_REFUSED,
        &["in the foreground", "-W", "--servicename"],
    );
    assert_eq!(fixture.config(), before, "nothing was written");
    drop(foreground);
    let _ = fs::remove_file(fixture.path("haproxy.pid"));

    // In master-worker mode (`-W`), each update reloads through the same master.
    let master = SupervisedHaproxy::start(&fixture, "-W");
    let master_pid = master.0.id();
    let third_instance = fixture.cloud.launch_instance(&web_group, &[]);
    // The first update reloads because of the new instances. The second reloads because the loop has changed the
    // template. Only the second iteration checks which instances HAProxy serves.
    for added in [None, Some(third_instance)] {
        let result = fixture.update(&WEB_GROUP_ARGS).expect_code(0);
        assert!(result.stdout.contains("HAProxy reloaded"), "{result}");
        if let Some(added) = &added {
            fixture.assert_serves_instances(&[&instance, &second_instance, added]);
        }
        assert_eq!(
            fixture.pid(),
            Some(master_pid),
            "the master process is unchanged"
        );
        assert!(Process::find(master_pid).is_some());
        fixture.write_template(&["http-response set-header changed yes"]);
    }

    // A failed reload is retried in master-worker mode too. HAProxy pauses the old worker while it tries to bind the
    // occupied port. The old worker must be serving again by the time the command returns.
    let address = bind_free_port().local_addr().unwrap();
    let port_holder = bind_free_port();
    let [bind, occupied_bind] =
        [address, port_holder.local_addr().unwrap()].map(|address| format!("bind {address}"));
    fixture.write_template(&[&bind]);
    fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    fixture.write_template(&[&bind, &occupied_bind]);
    fixture.expect_failure(
        &WEB_GROUP_ARGS,
        EXIT_FAILED,
        &["the next update will retry"],
    );
    request_ids(TcpStream::connect(address).unwrap()).unwrap();
    drop(port_holder);
    let result = fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    assert!(result.stdout.contains("HAProxy reloaded"), "{result}");

    // The command rejects an `--output` path that differs from the master's configuration file.
    let update = fixture.command(&WEB_GROUP_ARGS);
    let mut command = with_environment_of(&update, hafleet_binary().as_os_str());
    let arguments: Vec<_> = update.get_args().map(ToOwned::to_owned).collect();
    let other_config = fixture.path("other.cfg");
    let replace_config_path = |argument: OsString| match argument == fixture.path("haproxy.cfg") {
        true => other_config.clone().into_os_string(),
        false => argument,
    };
    command.args(arguments.into_iter().map(replace_config_path));
    fixture
        .run(command)
        .expect_failure(EXIT_REFUSED, &["haproxy.cfg", "other.cfg", "--output"]);
    assert!(!other_config.exists());
}

#[test]
#[ignore = "needs root"]
fn daemon_of_a_container_with_the_same_paths_keeps_running() {
    let (fixture, _, instance) = UpdateFixture::with_instance();
    let script = "mount -t tmpfs tmpfs \"${0%/*}\" && printf 'frontend f\\n bind :8099\\n' > \"$0\" && \
        haproxy -q -D -f \"$0\" && exec sleep 600";
    let network = Namespace::new("container");
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "sh",
        "-c",
        script,
    ]);
    let mut container = network.spawn(command.arg(fixture.path("haproxy.cfg")));
    let runs = |program: &str| {
        let processes = network.processes();
        processes.iter().any(|process| process.program == program)
    };
    wait_until("the container starts", WAIT_TIMEOUT, || runs("sleep"));

    let output = fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    assert!(output.stdout.contains("HAProxy started"), "{output}");
    fixture.assert_serves_instances(&[&instance]);
    assert!(runs("haproxy"));
    container.kill().unwrap();
    container.wait().unwrap();
}

#[test]
#[ignore = "needs root"]
fn preserves_ownership_and_bind_mounts() {
    let (fixture, web_group, instance) = UpdateFixture::with_instance();
    fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    let config = fixture.path("haproxy.cfg");
    chown(&config, Some(FILE_UID), Some(FILE_GID)).unwrap();
    let owner = || {
        let metadata = fs::metadata(&config).unwrap();
        (metadata.uid(), metadata.gid())
    };
    let second_instance = fixture.cloud.launch_instance(&web_group, &[]);
    fixture.update(&WEB_GROUP_ARGS).expect_code(0);
    fixture.assert_serves_instances(&[&instance, &second_instance]);
    assert_eq!(owner(), (FILE_UID, FILE_GID));

    // A bind-mounted file, as in a container, cannot be replaced by a rename. The command must overwrite it in place.
    let third_instance = fixture.cloud.launch_instance(&web_group, &[]);
    let inode = fs::metadata(&config).unwrap().ino();
    let update = fixture.command(&WEB_GROUP_ARGS);
    let mut command = with_environment_of(&update, "unshare".as_ref());
    command
        .args([
            "--mount",
            "sh",
            "-c",
            "mount --bind \"$0\" \"$0\" && exec \"$@\"",
        ])
        .arg(&config)
        .arg(update.get_program())
        .args(update.get_args());
    fixture.run(command).expect_code(0);
    fixture.assert_serves_instances(&[&instance, &second_instance, &third_instance]);
    assert_eq!(
        (owner(), fs::metadata(&config).unwrap().ino()),
        ((FILE_UID, FILE_GID), inode)
    );
}

#[test]
#[ignore = "needs root"]
fn systemd_service_is_reloaded_through_systemd() {
    let debian_unit = Path::new("/lib/systemd/system/haproxy.service");
    if !debian_unit.exists() {
        return;
    }
    let (scratch, namespace) = (ScratchDir::new(), Namespace::new("update"));
    let directory = scratch.directory("machine");
    let write = |name: &str, text: &str| {
        let path = directory.join("files").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    let template = |version: u32| {
        format!(
            "defaults\n    mode http\n    timeout connect 5s\n    timeout client 5s\n    timeout server 5s\n\
             frontend web\n    bind 127.0.0.1:8080\n    \
             http-request return status 200 content-type text/plain string \"version {version}\"\n"
        )
    };
    write("etc/haproxy/haproxy.cfg", &template(0));
    write(
        "units/haproxy.service",
        &fs::read_to_string(debian_unit).unwrap(),
    );
    // Debian's unit bind-mounts the log socket, which the simulated machine does not have.
    write(
        "units/haproxy.service.d/log.conf",
        "[Service]\nBindReadOnlyPaths=\n",
    );
    let cloud = namespace.run(MockAws::start);
    namespace.run(|| cloud.launch_instance(&cloud.add_security_group("web"), &[]));
    let Some(systemd) = Systemd::boot(&namespace, &directory) else {
        return;
    };
    systemd.systemctl_checked(&["start", "haproxy.service"]);
    let update = |version: u32, extra_args: &[&str]| {
        fs::write(
            systemd.host_path("/etc/haproxy/haproxy.j2"),
            template(version),
        )
        .unwrap();
        let args = format!(
            "AWS_ENDPOINT_URL={} AWS_ACCESS_KEY_ID={ACCESS_KEY_ID} AWS_SECRET_ACCESS_KEY=s AWS_REGION={REGION} AWS_EC2_METADATA_DISABLED=true \
             hafleet update --security-group web --template /etc/haproxy/haproxy.j2 --output /etc/haproxy/haproxy.cfg",
            cloud.endpoint()
        );
        let args: Vec<_> = args.split(' ').chain(extra_args.iter().copied()).collect();
        let output = systemd.run("env", &args);
        let printed = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&printed).into_owned(),
        )
    };
    // `request_ids` drops the first word of the response `version N`, which leaves `N`.
    let served = || namespace.run(|| request_ids(TcpStream::connect((Ipv4Addr::LOCALHOST, 8080))?));
    for (version, extra_args) in [(1, &[][..]), (2, &["--servicename", "haproxy"])] {
        let (code, printed) = update(version, extra_args);
        assert_eq!(code, Some(0), "{printed}");
        assert!(printed.contains("HAProxy reloaded"), "{printed}");
        // Every response has the new version, so no second HAProxy is running.
        for _ in 0..50 {
            assert_eq!(served().unwrap(), [version.to_string()]);
        }
    }
    assert_eq!(systemd.property("haproxy.service", "NRestarts"), "0");

    let (code, printed) = update(3, &["--servicename", "nothing"]);
    assert_eq!(code, Some(EXIT_REFUSED), "{printed}");
    assert!(printed.contains("has no service nothing"), "{printed}");
    assert_eq!(served().unwrap(), ["2"]);
}

#[test]
#[ignore = "needs root"]
fn detects_a_reload_that_fails_before_systemctl_returns() {
    // A mock HAProxy master, which simulates a failed reload when it reads a line from stdin. It records the failure in
    // an environment variable, as HAProxy 3.0 and older do.
    const MASTER: &str = "read -r line
exec env HAPROXY_MWORKER_WAIT_ONLY=1 'HAPROXY_PROCESSES=|type=m;failedreloads=1;' cat";
    // A script that runs its arguments with a private /run and a mock `systemctl`. The mock `systemctl reload` writes a
    // line to the master's stdin, and returns only after the master has recorded the failure.
    const WITH_MOCK_SYSTEMD: &str = r#"
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system /run/bin
cat > /run/bin/systemctl <<'END'
#!/bin/sh
case $1 in
show) printf 'LoadState=loaded\nCanReload=yes\nMainPID=%s\n' "$MASTER_PID" ;;
reload)
    echo > "/proc/$MASTER_PID/fd/0"
    until grep -q failedreloads=1 "/proc/$MASTER_PID/environ"; do sleep 0.05; done ;;
esac
END
chmod +x /run/bin/systemctl
export PATH="/run/bin:$PATH"
exec "$@"
"#;
    let (fixture, _, _) = UpdateFixture::with_instance();
    let mut master = Command::new("sh")
        .args(["-c", MASTER, "master", "-f"])
        .arg(fixture.path("haproxy.cfg"))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let update = fixture.command(&["--security-group", "web", "--servicename", "mock"]);
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", WITH_MOCK_SYSTEMD, "sh"])
        .arg(update.get_program())
        .args(update.get_args())
        .env("MASTER_PID", master.id().to_string());
    for (name, value) in update.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let output = fixture.run(command);
    // `wait` closes the master's stdin, and the master then exits.
    master.wait().unwrap();
    output.expect_failure(EXIT_FAILED, &["the new process failed to load it"]);
}

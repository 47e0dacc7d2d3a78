//! HAProxy under a service manager: systemd, an init script or custom commands. For systemd, a fake systemctl drives a
//! real HAProxy *master* process, which starts a new *worker* on each reload.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use hafleet_haproxy::{ApplyError, ProcessMode, Proxy, ServiceError, Settings};
use hafleet_model::report::{ApplyMethod, DataPlaneHealth};
use rustix::process::Signal;

use crate::hangs::HANG_TIMEOUT;
use crate::harness::{
    Home, apply, apply_err, is_running, kill, render_spec, revision, sandboxed_as_root,
    wait_for_old_processes, wait_until,
};
use crate::web::{Traffic, served_by, spawn_app};

/// The server port for specs that get no requests.
const UNUSED_PORT: u16 = 9;

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec with one server. Tests change `client_timeout_secs` to force a reload. `extra_binds` is appended to
/// the list of binds, so it must be empty or start with a comma.
fn spec(app_port: u16, client_timeout_secs: u64, extra_binds: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}{extra_binds}], timeouts: {{client: {client_timeout_secs}s}}, default_backend: app}}\nbackends:\n\
         - name: app\n  servers: [{{name: one, address: 127.0.0.1, port: {app_port}}}]\n"
    )
}

fn write_script(path: &Path, text: &str) {
    std::fs::write(path, format!("#!/bin/sh\n{text}")).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Creates a directory with a space in its name, to test quoting. Returns the directory and its `haproxy.cfg` path.
pub(crate) fn create_service_dir(home: &Home) -> (PathBuf, PathBuf) {
    let dir = home.path().canonicalize().unwrap().join("the service");
    std::fs::create_dir(&dir).unwrap();
    let config = dir.join("haproxy.cfg");
    (dir, config)
}

pub(crate) fn settings(home: &Home, config: &Path, process: ProcessMode) -> Settings {
    let mut settings = home.settings();
    settings.config_file = Some(config.to_owned());
    settings.process = process;
    settings
}

/// A shell script that starts a master as a daemon. `$1` is the configuration file.
const START_DAEMON: &str = "exec haproxy -W -D -f \"$1\" -p master.pid -S \"$PWD/master.sock\"";

/// Like [`START_DAEMON`], but emulates systemd's `Type=notify`: runs a foreground master and waits for `READY=1`.
const START_NOTIFY: &str = "python3 - \"$1\" <<'END'\n\
    import os, socket, subprocess, sys\n\
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
    notify.bind('notify.sock')\n\
    notify.settimeout(60)\n\
    here = os.getcwd()\n\
    command = ['haproxy', '-Ws', '-f', sys.argv[1], '-p', 'master.pid', '-S', here + '/master.sock']\n\
    null = subprocess.DEVNULL\n\
    subprocess.Popen(command, env=dict(os.environ, NOTIFY_SOCKET=here + '/notify.sock'), start_new_session=True,\n\
    \x20                stdin=null, stdout=null, stderr=null)\n\
    while b'READY=1' not in notify.recv(4096):\n\
    \x20   pass\n\
    END";

/// Installs a fake systemctl in `/usr/local/sbin`. Returns `false` if the fake would not come first in `PATH`, or if it
/// cannot be installed.
///
/// `systemctl start` runs the shell script `start`. `systemctl reload` does nothing while the file `dir/broken` exists.
/// Every call is logged to the file `dir/calls`.
fn install_fake_systemctl(dir: &Path, config: &Path, start: &str) -> bool {
    let install_dir = "/usr/local/sbin";
    let shadows_real_systemctl = std::env::var("PATH").is_ok_and(|path| {
        let fake_position = path.split(':').position(|entry| entry == install_dir);
        let real_position = path
            .split(':')
            .position(|entry| Path::new(entry).join("systemctl").exists());
        fake_position.is_some_and(|fake| real_position.is_none_or(|real| fake < real))
    });
    if !shadows_real_systemctl {
        eprintln!("skipped: {install_dir} is not in PATH before systemctl");
        return false;
    }
    let bin = dir.join("bin");
    std::fs::create_dir(&bin).unwrap();
    let (dir, config) = (dir.display(), config.display());
    let text = format!(
        "cd '{dir}'; echo \"$@\" >> calls\ncase $1 in\nstart)\nset -- '{config}'\n{start}\n;;\n\
         reload) [ -e broken ] || kill -USR2 $(cat master.pid) ;;\nesac\n"
    );
    write_script(&bin.join("systemctl"), &text);
    let mut mount = Command::new("mount");
    mount.arg("--bind").arg(&bin).arg(install_dir);
    mount.status().unwrap().success()
}

#[test]
#[ignore = "needs root"]
fn systemd_manages_master_in_daemon_mode() {
    sandboxed_as_root(async || assert_systemd_manages_master(START_DAEMON).await);
}

#[test]
#[ignore = "needs root"]
fn systemd_manages_master_with_type_notify() {
    let build = Command::new("haproxy").arg("-vv").output().unwrap();
    if String::from_utf8_lossy(&build.stdout).contains("-SYSTEMD") {
        eprintln!("skipped: this HAProxy was built without systemd");
        return;
    }
    sandboxed_as_root(async || assert_systemd_manages_master(START_NOTIFY).await);
}

fn is_config_not_loaded(error: &ApplyError) -> bool {
    matches!(
        error,
        ApplyError::Service(ServiceError::ConfigNotLoaded { .. })
    )
}

/// Checks starts, reloads, an agent restart and failed reloads under a fake systemd. `start` is the start script.
async fn assert_systemd_manages_master(start: &str) {
    let home = Home::new();
    let (dir, config) = create_service_dir(&home);
    if !install_fake_systemctl(&dir, &config, start) {
        return;
    }
    let unit = "haproxy.service".to_owned();
    let mut settings = settings(&home, &config, ProcessMode::Systemd { unit });
    settings.master_socket = Some(dir.join("master.sock"));
    // HAProxy retries a failing bind for 2 s. The agent must wait longer than that to see the failure.
    settings.verify_timeout = Duration::from_secs(5);
    let mut proxy = Proxy::open(settings.clone()).await.unwrap();
    let port = spawn_app("a").await.port();
    let first = apply(&mut proxy, &spec(port, 100, ""), 1).await;
    assert_eq!(first.change, ApplyMethod::Start);
    assert_eq!(served_by(web(), "x", "/").await, "a");
    let master = std::fs::read_to_string(dir.join("master.pid")).unwrap();
    let master: u32 = master.trim().parse().unwrap();
    assert_ne!(first.pid, master, "the PID is the worker's");
    let command_line = std::fs::read_to_string(format!("/proc/{master}/cmdline")).unwrap();
    let is_notifying = command_line.split('\0').any(|arg| arg == "-Ws");
    assert_eq!(is_notifying, start == START_NOTIFY, "{command_line}");

    // Each reload calls systemctl, replaces the worker, keeps the master and loses no request.
    let traffic = Traffic::start(web(), 6);
    let mut worker = first.pid;
    for sequence in 2..5 {
        traffic.wait_for_responses(50).await;
        let applied = apply(&mut proxy, &spec(port, 100 + sequence, ""), sequence).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert!(applied.handover.unwrap().starts_with("migrate: "));
        assert_ne!(applied.pid, worker);
        worker = applied.pid;
    }
    traffic.wait_for_responses(50).await;
    assert_eq!(traffic.stop_after("migrate").await, Vec::<String>::new());
    assert!(is_running(master));
    let calls = std::fs::read_to_string(dir.join("calls")).unwrap();
    let reload = "reload haproxy.service\n";
    assert_eq!(
        calls,
        format!("start haproxy.service\n{reload}{reload}{reload}")
    );

    // A restarted agent finds the worker and changes nothing.
    drop(proxy);
    let mut proxy = Proxy::open(settings).await.unwrap();
    assert_eq!(proxy.observe().await.pid, Some(worker));
    let unchanged = apply(&mut proxy, &spec(port, 104, ""), 4).await;
    assert_eq!(
        (unchanged.change, unchanged.pid),
        (ApplyMethod::Nothing, worker)
    );

    // A runtime change does not involve systemd, so the worker stays the same.
    let reweighted = spec(port, 104, "").replace(
        &format!("port: {port}"),
        &format!("port: {port}, weight: 7"),
    );
    let applied_at_runtime = apply(&mut proxy, &reweighted, 5).await;
    assert_eq!(
        (applied_at_runtime.change, applied_at_runtime.pid),
        (ApplyMethod::Runtime, worker)
    );

    // The agent also finds the new worker after a manual reload.
    let manual_reload = Command::new("systemctl")
        .args(["reload", "haproxy"])
        .status();
    assert!(manual_reload.unwrap().success());
    wait_until("the next worker is found", async || {
        let status = proxy.observe().await;
        status.health == DataPlaneHealth::Up && status.pid != Some(worker)
    })
    .await;

    // A bind fails during a reload, but `systemctl reload` succeeds. The agent must detect the failure in the output of
    // the master's `show proc` command, and then restore `haproxy.cfg`.
    let before = std::fs::read_to_string(&config).unwrap();
    let failing = format!(
        "{}raw: |\n  frontend other\n    bind unix@/nowhere/at/all.sock\n    default_backend app\n",
        spec(port, 105, "")
    );
    let desired = render_spec(&proxy, &failing);
    let error = proxy.apply(&desired, revision(6)).await.unwrap_err();
    let message = error.to_string();
    assert!(
        is_config_not_loaded(&error) && message.contains("failed reloads"),
        "{message}"
    );
    assert_eq!(std::fs::read_to_string(&config).unwrap(), before);
    wait_until("HAProxy serves again", async || {
        served_by(web(), "x", "/").await == "a"
    })
    .await;

    // The agent detects a reload command that exits successfully but reloads nothing.
    std::fs::write(dir.join("broken"), "").unwrap();
    let desired = render_spec(&proxy, &spec(port, 106, ""));
    let error = proxy.apply(&desired, revision(7)).await.unwrap_err();
    assert!(is_config_not_loaded(&error), "{error}");
    assert_eq!(std::fs::read_to_string(&config).unwrap(), before);
    std::fs::remove_file(dir.join("broken")).unwrap();
    assert_eq!(
        proxy.apply(&desired, revision(8)).await.unwrap().change,
        ApplyMethod::Reload
    );
    proxy.stop(Duration::from_secs(1)).await;
    assert_eq!(
        served_by(web(), "x", "/").await,
        "a",
        "the agent does not stop a service's HAProxy"
    );
}

#[test]
#[ignore = "needs root"]
fn hung_worker_and_master_are_replaced() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let (dir, config) = create_service_dir(&home);
        if !install_fake_systemctl(&dir, &config, START_DAEMON) {
            return;
        }
        let unit = "haproxy.service".to_owned();
        let mut settings = settings(&home, &config, ProcessMode::Systemd { unit });
        settings.hang_timeout = Some(HANG_TIMEOUT);
        let mut proxy = Proxy::open(settings).await.unwrap();
        let port = spawn_app("a").await.port();
        apply(&mut proxy, &spec(port, 100, ""), 1).await;
        for does_master_hang in [false, true] {
            let master = std::fs::read_to_string(dir.join("master.pid")).unwrap();
            let master: u32 = master.trim().parse().unwrap();
            let worker = proxy.process().unwrap().pid;
            if does_master_hang {
                kill(master, Signal::STOP);
            }
            kill(worker, Signal::STOP);
            wait_until("the service is restarted", async || {
                !is_running(master) && proxy.restore_last().await.unwrap().is_some()
            })
            .await;
            assert_eq!(served_by(web(), "x", "/").await, "a");
        }
    });
}

fn master_pid(dir: &Path) -> u32 {
    let pid = std::fs::read_to_string(dir.join("master.pid")).unwrap();
    pid.trim().parse().unwrap()
}

/// Delays each fork of process `pid`, until the returned tracer is killed.
async fn delay_forks(pid: u32) -> Child {
    let tracer = Command::new("strace")
        .args(["--trace=clone", "--inject=clone:delay_enter=1s"])
        .arg(format!("--attach={pid}"))
        .spawn();
    wait_until("strace attaches", async || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        tracer.is_err() || !status.contains("TracerPid:\t0")
    })
    .await;
    tracer.expect("strace should be installed; run `make test-deps`")
}

async fn reload_master(dir: &Path) {
    let master = master_pid(dir);
    wait_until("the master accepts signals", async || {
        let sleeps_in = std::fs::read_to_string(format!("/proc/{master}/wchan")).unwrap();
        sleeps_in.contains("poll")
    })
    .await;
    kill(master, Signal::USR2);
}

#[test]
#[ignore = "needs root"]
fn external_reload_is_no_outage_while_the_old_worker_drains() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let (dir, config) = create_service_dir(&home);
        if !install_fake_systemctl(&dir, &config, START_DAEMON) {
            return;
        }
        let unit = "haproxy.service".to_owned();
        let settings = settings(&home, &config, ProcessMode::Systemd { unit });
        let mut proxy = Proxy::open(settings).await.unwrap();
        let spec = spec(spawn_app("a").await.port(), 100, "");
        let mut worker = apply(&mut proxy, &spec, 1).await.pid;
        // Reloads of hafleet's own file are not crashes, even while the master has no worker.
        let mut tracer = delay_forks(master_pid(&dir)).await;
        for _ in 0..3 {
            reload_master(&dir).await;
            wait_until("the worker exits", async || !is_running(worker)).await;
            wait_until("the next worker is found", async || {
                let report = proxy.observe().await;
                assert_eq!(report.health, DataPlaneHealth::Up, "{report:?}");
                assert_eq!(report.crash_loop, None);
                report.pid.inspect(|pid| worker = *pid).is_some()
            })
            .await;
        }

        // An unfinished request keeps the worker alive. The next response shows that the worker has accepted it.
        let mut client = TcpStream::connect(web()).unwrap();
        client.write_all(b"GET / HTTP/1.1\r\n").unwrap();
        assert_eq!(served_by(web(), "x", "/").await, "a");

        let other_app = spawn_app("b").await;
        let foreign = format!("listen web\n  bind :8080\n  mode http\n  server b {other_app}\n");
        std::fs::write(&config, foreign).unwrap();
        reload_master(&dir).await;
        wait_until("the worker is replaced", async || {
            let report = proxy.observe().await;
            assert_eq!(report.health, DataPlaneHealth::Up, "{report:?}");
            report.pid != Some(worker) && served_by(web(), "x", "/").await == "b"
        })
        .await;
        tracer.kill().unwrap();
        tracer.wait().unwrap();
        assert!(is_running(worker));
        let plan = proxy.plan(&render_spec(&proxy, &spec)).await.unwrap();
        assert_eq!(plan.change, ApplyMethod::Reload);
        wait_until("the foreign process is no longer trusted", async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            proxy.observe().await.health == DataPlaneHealth::Down
        })
        .await;
    });
}

/// Writes a minimal init script that reloads with `-sf`.
pub(crate) fn write_init_script(dir: &Path, config: &Path) -> PathBuf {
    let path = dir.join("init script");
    let (dir, config) = (dir.display(), config.display());
    let text = format!(
        "cd '{dir}'\ncase $1 in\nstart) exec haproxy -D -f '{config}' -p service.pid ;;\n\
         reload) haproxy -c -q -f '{config}' && exec haproxy -D -f '{config}' -p service.pid -sf $(cat service.pid) ;;\n\
         *) echo \"$1 is unknown\" >&2; exit 3 ;;\nesac\n"
    );
    write_script(&path, &text);
    path
}

/// Tests the service manager that `settings` selects: start, reloads under traffic, agent restart and a rejected bind.
async fn assert_starts_and_reloads(home: &Home, settings: Settings) {
    let mut proxy = Proxy::open(settings.clone()).await.unwrap();
    let port = spawn_app("a").await.port();
    let first = apply(&mut proxy, &spec(port, 100, ""), 1).await;
    assert_eq!(first.change, ApplyMethod::Start);
    let traffic = Traffic::start(web(), 6);
    let mut handover = String::new();
    for sequence in 2..5 {
        traffic.wait_for_responses(50).await;
        let applied = apply(&mut proxy, &spec(port, 100 + sequence, ""), sequence).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        handover = applied.handover.unwrap();
    }
    traffic.wait_for_responses(50).await;
    assert_eq!(traffic.stop_after(&handover).await, Vec::<String>::new());
    wait_for_old_processes(&mut proxy).await;

    let status = proxy.observe().await;
    drop(proxy);
    let mut proxy = Proxy::open(settings).await.unwrap();
    assert_eq!(proxy.observe().await.pid, status.pid);

    // A non-local address is rejected before the service is reloaded.
    let before = proxy.applied_revision();
    let error = apply_err(
        &mut proxy,
        &spec(port, 107, ", {port: 8085, address: 192.0.2.77}"),
    )
    .await;
    let message = error.to_string();
    assert!(
        message.contains("frontends[0].binds[1]") && message.contains("192.0.2.77"),
        "{message}"
    );
    assert_eq!(
        (proxy.applied_revision(), proxy.observe().await.pid),
        (before, status.pid)
    );
    assert!(home.path().join("applied.json").exists());
}

#[test]
#[ignore = "needs root"]
fn init_script_starts_and_reloads_haproxy() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let (dir, config) = create_service_dir(&home);
        let script = write_init_script(&dir, &config);
        let mode = ProcessMode::Sysvinit { script };
        assert_starts_and_reloads(&home, settings(&home, &config, mode)).await;
    });
}

#[test]
#[ignore = "needs root"]
fn custom_commands_start_and_reload_without_shell() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let (dir, config) = create_service_dir(&home);
        let script = write_init_script(&dir, &config).display().to_string();
        let mode = ProcessMode::Command {
            reload: vec![script.clone(), "reload".into()],
            start: Some(vec![script.clone(), "start".into()]),
        };
        assert_starts_and_reloads(&home, settings(&home, &config, mode)).await;

        // The script must receive this argument literally, without shell expansion.
        let mode = ProcessMode::Command {
            reload: vec![script, "$(echo expanded)".into()],
            start: None,
        };
        let mut proxy = Proxy::open(settings(&home, &config, mode)).await.unwrap();
        let before = std::fs::read_to_string(&config).unwrap();
        let error = apply_err(&mut proxy, &spec(UNUSED_PORT, 200, "")).await;
        let message = error.to_string();
        assert!(message.contains("$(echo expanded) is unknown"), "{message}");
        assert_eq!(std::fs::read_to_string(&config).unwrap(), before);
    });
}

#[test]
#[ignore = "needs root"]
fn unrelated_haproxy_is_not_mistaken_for_the_service() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let (dir, config) = create_service_dir(&home);
        let script = write_init_script(&dir, &config);
        let unrelated_config = dir.join("other.cfg");
        let text = "defaults\n timeout client 1s\n timeout connect 1s\n timeout server 1s\nfrontend f\n bind :8099\n";
        std::fs::write(&unrelated_config, text).unwrap();
        let mut start = Command::new("haproxy");
        start.args(["-D", "-f"]).arg(&unrelated_config);
        assert!(start.status().unwrap().success());
        let settings = settings(&home, &config, ProcessMode::Sysvinit { script });
        let mut proxy = Proxy::open(settings).await.unwrap();
        let status = proxy.observe().await;
        assert_eq!((status.health, status.pid), (DataPlaneHealth::Idle, None));
        // The unrelated HAProxy still holds port 8099, so the service starts without that bind.
        let desired = render_spec(&proxy, &spec(UNUSED_PORT, 100, ", {port: 8099}"));
        let first = proxy.apply(&desired, revision(1)).await.unwrap();
        assert_eq!(first.change, ApplyMethod::Start);
        let omitted = proxy.inspector().omitted().join("\n");
        assert!(omitted.contains("port 8099 is taken"), "{omitted}");
        assert!(
            tokio::net::TcpStream::connect("127.0.0.1:8099")
                .await
                .is_ok()
        );
    });
}

//! Failed reloads are reported, and the previous process keeps serving (I10).

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use hafleet_haproxy::{ApplyError, ApplyOutcome, HandoverChoice, Proxy, Settings};
use hafleet_model::report::{ApplyMethod, DataPlaneHealth};
use rustix::process::Signal;

use crate::harness::{
    Home, apply, apply_err, is_running, kill, render_spec, revision, sandboxed, sandboxed_as_root,
    settings_in, wait_for_old_processes, wait_until,
};
use crate::web::{Traffic, served_by, spawn_app};

/// The number of background clients in a `Traffic`. `Traffic::stop` returns the failed requests of these clients.
const CLIENTS: usize = 4;

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec whose only server is `app`. `extra_binds` is YAML with a leading comma, or empty.
fn spec(app: SocketAddr, extra_binds: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}{extra_binds}], default_backend: app}}\nbackends:\n- name: app\n  \
         servers: [{{name: one, address: 127.0.0.1, port: {}}}]\n",
        app.port()
    )
}

/// Starts an HAProxy with one server. Returns the proxy, the server's address and the result of the first apply.
async fn start_serving(settings: Settings) -> (Proxy, SocketAddr, ApplyOutcome) {
    let mut proxy = Proxy::open(settings).await.unwrap();
    let app = spawn_app("a").await;
    let first = apply(&mut proxy, &spec(app, ""), 1).await;
    (proxy, app, first)
}

#[test]
fn port_conflict_omits_only_that_bind() {
    sandboxed(async || {
        let home = Home::new();
        let (mut proxy, app, _) = start_serving(home.settings()).await;
        let port_holder = TcpListener::bind("0.0.0.0:8081").unwrap();
        let traffic = Traffic::start(web(), CLIENTS);
        traffic.wait_for_responses(50).await;

        let desired = render_spec(&proxy, &spec(app, ", {port: 8081, address: node}"));
        let applied = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        let omitted = proxy.inspector().omitted().join("\n");
        let holder = format!("(process {})", std::process::id());
        assert!(
            omitted.contains("8081") && omitted.contains(&holder),
            "{omitted}"
        );
        assert!(
            home.config().contains(":8081"),
            "the file has the full configuration"
        );
        let unchanged = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");
        traffic.wait_for_responses(50).await;
        assert_eq!(traffic.stop().await, Vec::<String>::new());

        // Once the port is free, the same spec adds the omitted bind.
        drop(port_holder);
        let completed = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(completed.change, ApplyMethod::Reload);
        assert_eq!(proxy.inspector().omitted(), Vec::<String>::new());
    });
}

#[test]
fn port_of_foreign_haproxy_is_not_shared() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("a").await;
        let other = home.path().join("other.cfg");
        let text = "defaults\n timeout client 1s\n timeout connect 1s\n timeout server 1s\nfrontend f\n bind :8080\n";
        std::fs::write(&other, text).unwrap();
        let started = std::process::Command::new("haproxy")
            .args(["-D", "-f"])
            .arg(&other)
            .status();
        assert!(started.unwrap().success());
        let error = apply_err(&mut proxy, &spec(app, "")).await;
        let message = error.to_string();
        assert!(
            message.contains("frontends[0].binds[0]: port 8080 is taken by haproxy (process"),
            "{message}"
        );
    });
}

#[test]
fn failed_bind_reports_haproxy_message() {
    sandboxed(async || {
        let home = Home::new();
        let (mut proxy, app, first) = start_serving(home.settings()).await;
        let before = home.config();
        let error = apply_err(
            &mut proxy,
            &spec(app, ", {port: 8085, address: 192.0.2.77}"),
        )
        .await;
        let message = error.to_string();
        assert!(
            message.contains("frontends[0].binds[1]") && message.contains("192.0.2.77:8085"),
            "{message}"
        );
        assert_eq!(
            (home.config(), proxy.observe().await.pid),
            (before, Some(first.pid))
        );
    });
}

#[test]
fn hung_new_process_is_killed_and_old_one_keeps_serving() {
    sandboxed(async || {
        let home = Home::new();
        let (proxy, app, first) = start_serving(home.settings()).await;
        // Shorten the timeout only now, because a healthy process may need longer on a busy machine.
        drop(proxy);
        let mut settings = home.settings();
        settings.verify_timeout = Duration::from_millis(200);
        let mut proxy = Proxy::open(settings).await.unwrap();
        let before = home.config();
        let traffic = Traffic::start(web(), CLIENTS);
        traffic.wait_for_responses(50).await;
        // A Lua task blocks HAProxy's single thread. Tasks run after startup, so validation and the start both succeed.
        let script = home.path().join("busy.lua");
        // Matching this pattern takes exponential time.
        let endless_match = "('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(40))";
        let lua = format!("core.register_task(function() {endless_match} end)");
        std::fs::write(&script, lua).unwrap();
        let load = format!("lua-load {}", script.display());
        let global = format!("global: {{threads: 1, raw: ['{load}']}}\n");
        let error = apply_err(&mut proxy, &format!("{}{global}", spec(app, ""))).await;
        assert!(matches!(error, ApplyError::Verify(_)), "{error}");
        assert_eq!(home.config(), before);
        traffic.wait_for_responses(50).await;
        // Connections that the new process accepted before it hung are lost, at most one per client.
        let lost = traffic.stop().await;
        assert!(lost.len() <= CLIENTS, "{lost:?}");
        wait_for_old_processes(&mut proxy).await;
        assert_eq!(proxy.observe().await.pid, Some(first.pid));
    });
}

#[test]
fn next_apply_cleans_up_after_cancelled_apply() {
    sandboxed(async || {
        let home = Home::new();
        let (mut proxy, app, _) = start_serving(home.settings()).await;
        let traffic = Traffic::start(web(), CLIENTS);
        // Cancel reloads after increasing delays, to interrupt them in different phases.
        for step in 1..12_u16 {
            let desired = render_spec(&proxy, &spec(app, &format!(", {{port: {}}}", 9000 + step)));
            let cancel_after = Duration::from_millis(10 * u64::from(step));
            let _ = tokio::time::timeout(cancel_after, proxy.apply(&desired, revision(2))).await;
        }
        let last = apply(&mut proxy, &spec(app, ", {port: 9100}"), 3).await;
        wait_until("one process is left", async || {
            let status = proxy.observe().await;
            (status.pid, status.old_processes) == (Some(last.pid), 0)
        })
        .await;
        assert_eq!(traffic.stop().await, Vec::<String>::new());
        // No cancelled apply may leak a process. The test has its own PID namespace, so `/proc` lists only its
        // processes.
        let daemons = std::fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter(|entry| {
                std::fs::read_to_string(entry.path().join("comm"))
                    .is_ok_and(|name| name == "haproxy\n")
            });
        let pids: Vec<_> = daemons.map(|entry| entry.file_name()).collect();
        assert_eq!(pids, [last.pid.to_string().as_str()]);
        assert!(home.config().contains(":9100"));
    });
}

#[test]
fn crashed_haproxy_is_detected_and_restarted() {
    sandboxed(async || {
        let home = Home::new();
        let (mut proxy, app, first) = start_serving(home.settings()).await;
        kill(first.pid, Signal::KILL);
        wait_until("HAProxy exits", async || !is_running(first.pid)).await;
        let status = proxy.observe().await;
        assert_eq!((status.health, status.pid), (DataPlaneHealth::Down, None));
        assert_eq!(proxy.applied_revision(), None);
        let again = apply(&mut proxy, &spec(app, ""), 1).await;
        assert_eq!(again.change, ApplyMethod::Start);
        assert_eq!(served_by(web(), "x", "/").await, "a");
    });
}

#[test]
fn haproxy_without_runtime_socket_is_reported_down_until_reloaded() {
    sandboxed(async || {
        let home = Home::new();
        let (mut proxy, app, first) = start_serving(home.settings()).await;
        std::fs::remove_file(home.path().join("run/haproxy-1.sock")).unwrap();
        assert_eq!(
            proxy.observe().await.health,
            DataPlaneHealth::Down,
            "the runtime socket is unreachable"
        );
        let repaired = apply(&mut proxy, &spec(app, ""), 2).await;
        assert_eq!(repaired.change, ApplyMethod::Reload);
        // The reload cannot use the `pass-fds` handover, which fetches the listening sockets over the runtime socket.
        assert!(!repaired.handover.unwrap().starts_with("pass-fds"));
        wait_until("the old process exits", async || !is_running(first.pid)).await;
        assert_eq!(proxy.observe().await.health, DataPlaneHealth::Up);
    });
}

#[test]
fn apply_fails_safely_if_required_handover_is_unavailable() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut settings = home.settings();
        settings.handover = HandoverChoice::PassFds;
        let mut proxy = Proxy::open(settings).await.unwrap();
        let first = apply(&mut proxy, &spec(app, ""), 1).await;
        // Remove the runtime socket. The required handover, `pass-fds`, needs it to fetch the listening sockets.
        std::fs::remove_file(home.path().join("run/haproxy-1.sock")).unwrap();
        let error = apply_err(&mut proxy, &spec(app, ", {port: 8085}")).await;
        assert!(
            error.is_permanent() && error.to_string().contains("pass-fds"),
            "{error}"
        );
        assert!(is_running(first.pid));
        assert_eq!(served_by(web(), "x", "/").await, "a");
    });
}

/// Asserts that a failed apply left the process, file and revision unchanged, and that clients are still served.
async fn assert_unchanged(proxy: &mut Proxy, config: &std::path::Path, before: &str, pid: u32) {
    assert_eq!(std::fs::read_to_string(config).unwrap(), before);
    assert_eq!(proxy.applied_revision(), Some(revision(1)));
    let status = proxy.observe().await;
    assert_eq!(
        (status.health, status.pid),
        (DataPlaneHealth::Up, Some(pid))
    );
    assert_eq!(served_by(web(), "x", "/").await, "a");
}

#[test]
#[ignore = "needs root"]
fn full_disk_does_not_affect_traffic() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let dir = home.mount_small_disk("1m");
        let (mut proxy, app, first) = start_serving(settings_in(&dir)).await;
        let config = dir.join("haproxy.cfg");
        let before = std::fs::read_to_string(&config).unwrap();
        let traffic = Traffic::start(web(), CLIENTS);
        let disk_filled = std::process::Command::new("sh")
            .args(["-c", "cat /dev/zero > full; true"])
            .current_dir(&dir)
            .stderr(std::process::Stdio::null())
            .status();
        assert!(disk_filled.unwrap().success());
        let desired = render_spec(&proxy, &spec(app, ", {port: 8081}"));
        let error = proxy.apply(&desired, revision(2)).await.unwrap_err();
        let is_expected_error = matches!(error, ApplyError::Files(_) | ApplyError::Tool(_));
        assert!(is_expected_error && !error.is_permanent(), "{error}");
        assert_unchanged(&mut proxy, &config, &before, first.pid).await;
        std::fs::remove_file(dir.join("full")).unwrap();
        let applied = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_eq!(traffic.stop().await, Vec::<String>::new());
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
#[ignore = "needs root"]
fn unwritable_directory_does_not_affect_traffic() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let dir = home.mount_small_disk("1m");
        let (mut proxy, app, first) = start_serving(settings_in(&dir)).await;
        let config = dir.join("haproxy.cfg");
        let before = std::fs::read_to_string(&config).unwrap();
        let chattr = |flag: &str| {
            let mut command = std::process::Command::new("chattr");
            command.arg(flag).arg(&dir);
            command.status().is_ok_and(|status| status.success())
        };
        if !chattr("+i") {
            eprintln!("skipped: chattr cannot make a directory immutable here");
            return;
        }
        let error = apply_err(&mut proxy, &spec(app, ", {port: 8081}")).await;
        let is_expected_error = matches!(error, ApplyError::Files(_) | ApplyError::Tool(_));
        assert!(is_expected_error, "{error}");
        assert!(chattr("-i"));
        assert_unchanged(&mut proxy, &config, &before, first.pid).await;
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
fn replaced_binary_is_used_only_if_it_works() {
    sandboxed(async || {
        let home = Home::new();
        let program = home.path().join("haproxy");
        // Simulates a package upgrade by replacing the HAProxy binary with a shell script.
        let install_script = |text: &str| {
            use std::os::unix::fs::PermissionsExt as _;
            let next = home.path().join("next");
            std::fs::write(&next, format!("#!/bin/sh\n{text}\n")).unwrap();
            std::fs::set_permissions(&next, std::fs::Permissions::from_mode(0o755)).unwrap();
            std::fs::rename(&next, &program).unwrap();
        };
        let passthrough = "exec haproxy \"$@\"";
        install_script(passthrough);
        let mut settings = home.settings();
        settings.binary = Some(program.clone());
        let (mut proxy, app, first) = start_serving(settings).await;
        let before = home.config();
        let config = home.path().join("haproxy.cfg");
        let desired = render_spec(&proxy, &spec(app, ", {port: 8081}"));

        let too_old = "echo 'HA-Proxy version 1.8.0 2017/11/26'";
        install_script(too_old);
        let error = proxy.apply(&desired, revision(2)).await.unwrap_err();
        assert!(matches!(error, ApplyError::Binary(_)), "{error}");
        assert_unchanged(&mut proxy, &config, &before, first.pid).await;

        // This script passes version queries and checks through. For a real start, it kills HAProxy as soon as HAProxy
        // has bound its ports. `$5` is the PID file.
        let crashing = "case \"$*\" in *-v*|*-c*) exec haproxy \"$@\";; esac\nhaproxy \"$@\" && kill -9 $(cat \"$5\")";
        install_script(crashing);
        let error = proxy.apply(&desired, revision(2)).await.unwrap_err();
        let is_expected_error = matches!(error, ApplyError::Start(_) | ApplyError::Verify(_));
        assert!(is_expected_error, "{error}");
        assert_unchanged(&mut proxy, &config, &before, first.pid).await;

        // A working binary with another patch version is used.
        let newer = r#"case "$1" in -v) haproxy -v | sed -E '1s/(version [0-9]+[.][0-9]+)[.][0-9]+/\1.99/';; *) exec haproxy "$@";; esac"#;
        install_script(newer);
        let applied = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
fn killed_check_is_repeated_and_does_not_reject_the_configuration() {
    sandboxed(async || {
        use std::os::unix::fs::PermissionsExt as _;
        let home = Home::new();
        let (program, kills) = (home.path().join("haproxy"), home.path().join("kills"));
        // Each line of the file `kills` kills one check.
        let script = format!(
            "#!/bin/sh\n[ \"$1\" = -c ] && [ -s {kills:?} ] && sed -i 1d {kills:?} && kill -9 $$\nexec haproxy \"$@\"\n"
        );
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut settings = home.settings();
        settings.binary = Some(program);
        let (mut proxy, app, _) = start_serving(settings).await;
        let desired = render_spec(&proxy, &spec(app, ", {port: 8081}"));

        std::fs::write(&kills, "\n\n\n").unwrap();
        let error = proxy.apply(&desired, revision(2)).await.unwrap_err();
        assert!(!error.is_permanent(), "{error}");
        assert!(error.to_string().contains("signal 9"), "{error}");

        let applied = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_eq!(std::fs::read_to_string(&kills).unwrap(), "");
        proxy.stop(Duration::from_secs(2)).await;
    });
}

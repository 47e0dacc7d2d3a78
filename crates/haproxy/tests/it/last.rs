//! After a boot: what ran last serves again, as much of it as there is, without anybody who knows what should run.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{Proxy, RuntimeSocket};
use hafleet_model::report::Change;
use rustix::process::Signal;
use tokio::net::TcpListener;

use crate::sandbox::{
    Home, apply, is_running, kill, rendered, revision, sandboxed, sandboxed_as_root, settings_in,
    until, until_alone,
};
use crate::web::{application, who};

fn at(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn spec(app: SocketAddr, binds: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}{binds}], default_backend: app}}\nbackends:\n- name: app\n  \
         servers: [{{name: one, address: 127.0.0.1, port: {0}}}, {{name: two, address: 127.0.0.1, port: {0}}}]\n",
        app.port()
    )
}

/// As a machine goes down: no process is left, nor what was in `lost`.
pub(crate) async fn go_down(proxy: Proxy, pid: u32, lost: &Path) {
    drop(proxy);
    kill(pid, Signal::KILL);
    until("HAProxy exits", async || !is_running(pid)).await;
    let _ = std::fs::remove_dir_all(lost);
}

async fn state(home: &Home, generation: u64, server: &str) -> AdminState {
    let socket = RuntimeSocket::new(home.path().join(format!("run/haproxy-{generation}.sock")));
    let states = socket.servers_state().await.unwrap();
    states.get("app", server).unwrap().admin()
}

#[test]
fn what_ran_last_serves_again_and_is_known() {
    sandboxed(async || {
        let home = Home::new();
        let app = application("a").await;
        let mut proxy = home.open().await;
        assert_eq!(proxy.restore_last().await.unwrap(), None, "nothing was ever applied");
        let mut wanted = rendered(&proxy, &spec(app, ""));
        wanted.set_admin("app", "one", AdminState::Maint);
        wanted.set_admin("app", "two", AdminState::Drain);
        let first = proxy.apply(&wanted, revision(7)).await.unwrap();
        assert_eq!(proxy.restore_last().await.unwrap(), None, "HAProxy is already running");
        let kept = home.config();
        go_down(proxy, first.pid, &home.path().join("run")).await;

        let mut proxy = home.open().await;
        let restart = proxy.restore_last().await.unwrap().unwrap();
        assert!(restart.took < Duration::from_secs(1), "{restart:?}");
        assert_eq!(restart.revision, Some(revision(7)));
        assert!(restart.left_out.is_empty());
        assert_eq!(home.config(), kept, "nothing had to be written");
        // Nobody comes back into service by it.
        assert_eq!(state(&home, 1, "one").await, AdminState::Maint);
        assert_eq!(state(&home, 1, "two").await, AdminState::Drain);
        let same = proxy.apply(&wanted, revision(7)).await.unwrap();
        assert_eq!((same.change, same.pid), (Change::Nothing, restart.pid));
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(proxy.observe().await.pid, Some(restart.pid), "the restored process was recorded");
        proxy.stop(Duration::from_secs(2)).await;
        assert_eq!(
            proxy.restore_last().await.unwrap(),
            None,
            "HAProxy was stopped deliberately"
        );
    });
}

#[test]
fn what_cannot_be_had_is_left_out_until_it_can() {
    sandboxed(async || {
        let home = Home::new();
        let app = application("a").await;
        let certificate = home.path().join("certs/site.pem");
        let mut proxy = home.open().await;
        let mut openssl = Command::new("openssl");
        openssl.args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
        ]);
        openssl
            .args(["-nodes", "-subj", "/CN=site", "-keyout"])
            .arg(&certificate);
        let made = openssl.arg("-out").arg(home.path().join("cert")).output();
        assert!(made.unwrap().status.success());
        let key = std::fs::read(&certificate).unwrap();
        let pem = [std::fs::read(home.path().join("cert")).unwrap(), key].concat();
        std::fs::write(&certificate, &pem).unwrap();
        let all = spec(
            app,
            ", {port: 8081}, {port: 8443, tls: {certificates: [site.pem]}}",
        );
        let first = apply(&mut proxy, &all, 1).await;
        let kept = home.config();
        go_down(proxy, first.pid, &certificate).await;
        std::fs::remove_file(&certificate).unwrap();
        let other = TcpListener::bind(at(8081)).await.unwrap();

        let mut proxy = home.open().await;
        let restart = proxy.restore_last().await.unwrap().unwrap();
        let words = restart.left_out.join("\n");
        assert!(words.contains("port 8081 is taken by"), "{words}");
        assert!(words.contains("site.pem"), "{words}");
        assert_eq!(who(at(8080), "x", "/").await, "a");
        assert_eq!(home.config(), kept, "the file has the full configuration");

        // The next agent knows of it, and it comes back by itself.
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(proxy.complete_last().await.unwrap(), None, "not yet");
        drop(other);
        std::fs::write(&certificate, &pem).unwrap();
        until("the omitted binds are restored", async || {
            proxy.complete_last().await.unwrap().is_some()
        })
        .await;
        assert_eq!(who(at(8081), "x", "/").await, "a");
        assert!(tokio::net::TcpStream::connect(at(8443)).await.is_ok());
        let same = apply(&mut proxy, &all, 1).await;
        assert_eq!(same.change, Change::Nothing, "{same:?}");
        until_alone(&mut proxy).await;
    });
}

#[test]
fn a_plan_brings_back_what_was_left_out() {
    sandboxed(async || {
        let home = Home::new();
        let app = application("a").await;
        let mut proxy = home.open().await;
        let all = spec(app, ", {port: 8081}");
        let first = apply(&mut proxy, &all, 1).await;
        go_down(proxy, first.pid, &home.path().join("run")).await;
        let other = TcpListener::bind(at(8081)).await.unwrap();
        let mut proxy = home.open().await;
        proxy.restore_last().await.unwrap().unwrap();
        let wanted = rendered(&proxy, &all);
        let same = proxy.apply(&wanted, revision(1)).await.unwrap();
        assert_eq!(same.change, Change::Nothing, "{same:?}");
        // Later changes go on without it, and what is new and cannot be had is left out like it.
        let third = TcpListener::bind(at(8082)).await.unwrap();
        let more = spec(app, ", {port: 8081}, {port: 8082}, {port: 8083}");
        let reloaded = apply(&mut proxy, &more, 2).await;
        assert_eq!(reloaded.change, Change::Reload);
        let left_out = proxy.inspector().left_out().join("\n");
        for port in [8081, 8082] {
            let words = format!("port {port} is taken by");
            assert!(left_out.contains(&words), "{left_out}");
        }
        for port in [8080, 8083] {
            assert_eq!(who(at(port), "x", "/").await, "a");
        }
        drop(third);
        drop(other);
        let applied = proxy.apply(&wanted, revision(1)).await.unwrap();
        assert_eq!(applied.change, Change::Reload);
        assert!(applied.plan.reason.contains("8081"), "{applied:?}");
        assert_eq!(who(at(8081), "x", "/").await, "a");
    });
}

#[test]
#[ignore = "needs root"]
fn damaged_notes_and_a_full_disk_are_no_obstacle() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let disk = home.small_disk("256k");
        let mut settings = settings_in(&disk);
        settings.runtime_dir = home.path().join("run");
        let app = application("a").await;
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let first = apply(&mut proxy, &spec(app, ""), 1).await;
        go_down(proxy, first.pid, &home.path().join("run")).await;
        // Until not a byte more fits.
        let mut dd = Command::new("dd");
        dd.arg("if=/dev/zero")
            .arg(format!("of={}/filler", disk.display()));
        assert!(!dd.output().unwrap().status.success());
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let restart = proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(who(at(8080), "x", "/").await, "a");
        std::fs::remove_file(disk.join("filler")).unwrap();

        go_down(proxy, restart.pid, &home.path().join("run")).await;
        std::fs::write(disk.join("applied.json"), "{").unwrap();
        let mut proxy = Proxy::open(settings).await.unwrap();
        let restart = proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(restart.revision, None);
        assert_eq!(who(at(8080), "x", "/").await, "a");
        let applied = apply(&mut proxy, &spec(app, ""), 1).await;
        assert_eq!(applied.change, Change::Reload, "{applied:?}");
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
fn a_data_directory_that_was_moved_has_its_haproxy_again() {
    sandboxed(async || {
        let home = Home::new();
        let (before, after) = (home.path().join("before"), home.path().join("after"));
        std::fs::create_dir(&before).unwrap();
        let app = application("a").await;
        let mut proxy = Proxy::open(settings_in(&before)).await.unwrap();
        let spec = "version: 1\nfrontends:\n- name: web\n  binds: [{port: 8080}]\n  default_backend: app\n  \
                    routes: [{host: b.example.com, backend: other}]\nbackends:\n\
                    - {name: app, servers: [{name: one, address: 127.0.0.1, port: PORT}]}\n\
                    - {name: other, servers: [{name: one, address: 127.0.0.1, port: PORT}]}\n"
            .replace("PORT", &app.port().to_string());
        let first = apply(&mut proxy, &spec, 1).await;
        drop(proxy);
        std::fs::rename(&before, &after).unwrap();

        let mut proxy = Proxy::open(settings_in(&after)).await.unwrap();
        assert_eq!(proxy.observe().await.pid, Some(first.pid), "the running HAProxy is found");
        let reloaded = apply(&mut proxy, &format!("{spec}defaults: {{maxconn: 99}}\n"), 2).await;
        assert_eq!(reloaded.change, Change::Reload);
        assert_eq!(who(at(8080), "b.example.com", "/").await, "a");
        until("the old process exits", async || !is_running(first.pid)).await;

        // And moved while nothing runs.
        go_down(proxy, reloaded.pid, &after.join("run")).await;
        std::fs::rename(&after, &before).unwrap();
        let mut proxy = Proxy::open(settings_in(&before)).await.unwrap();
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(who(at(8080), "b.example.com", "/").await, "a");

        // Whoever has another directory is told whose port that is.
        let stranger = home.path().join("stranger");
        std::fs::create_dir(&stranger).unwrap();
        let mut other = Proxy::open(settings_in(&stranger)).await.unwrap();
        let wanted = rendered(&other, &spec);
        let error = other
            .apply(&wanted, revision(1))
            .await
            .unwrap_err()
            .to_string();
        let place = before.canonicalize().unwrap().display().to_string();
        assert!(error.contains(&place), "{error}");
    });
}

#[test]
fn a_copied_directory_does_not_take_its_haproxy_from_a_living_agent() {
    sandboxed(async || {
        let home = Home::new();
        let (one, two) = (home.path().join("one"), home.path().join("two"));
        std::fs::create_dir(&one).unwrap();
        let app = application("a").await;
        let mut proxy = Proxy::open(settings_in(&one)).await.unwrap();
        let first = apply(&mut proxy, &spec(app, ""), 1).await;
        let copied = Command::new("cp").arg("-a").args([&one, &two]).status();
        assert!(copied.unwrap().success());
        let mut copy = Proxy::open(settings_in(&two)).await.unwrap();
        assert_eq!(copy.observe().await.pid, None);
        drop(copy);
        drop(proxy);
        let mut copy = Proxy::open(settings_in(&two)).await.unwrap();
        assert_eq!(copy.observe().await.pid, Some(first.pid), "no other agent manages the process");
        assert!(
            Proxy::open(settings_in(&one)).await.is_err(),
            "the copy now manages the process"
        );
    });
}

/// The mode of a file of which HAProxy, once it is no more root, knows nothing.
#[test]
#[ignore = "needs root"]
fn root_is_given_up_and_nothing_is_missed() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let app = application("a").await;
        let chroot = home.path().join("empty");
        std::fs::create_dir(&chroot).unwrap();
        std::fs::set_permissions(home.path(), PermissionsExt::from_mode(0o700)).unwrap();
        let mut proxy = home.open().await;
        let low = |maxconn: u16| {
            format!(
                "{}global: {{maxconn: {maxconn}, raw: ['chroot {}', 'stats socket {} mode 600']}}\n",
                spec(app, ", {port: 80}"),
                chroot.display(),
                home.path().join("admin.sock").display()
            )
        };
        apply(&mut proxy, &low(100), 1).await;
        let user = proxy.inspector().process_user().unwrap();
        assert_ne!(user.uid, 0, "{user:?}");
        assert_eq!(user.root_because, None);
        for maxconn in 101..104 {
            let applied = apply(&mut proxy, &low(maxconn), u64::from(maxconn)).await;
            assert_eq!(applied.change, Change::Reload);
            let handover = applied.handover.unwrap();
            assert!(handover.starts_with("pass-fds"), "{handover}");
            assert!(!handover.contains("; but"), "{handover}");
            assert_eq!(who(at(80), "x", "/").await, "a");
        }
        let own = RuntimeSocket::new(home.path().join("admin.sock"));
        assert!(own.info().await.is_ok());
        until_alone(&mut proxy).await;

        // Who asks for root has it, and so has Lua, which may write files.
        let root = low(1).replace("global: {", "global: {user: root, ");
        apply(&mut proxy, &root, 200).await;
        let user = proxy.inspector().process_user().unwrap();
        assert_eq!(user.uid, 0);
        assert!(user.root_because.unwrap().contains("configuration says so"));
        let written = home.path().join("written");
        let lua = home.path().join("x.lua");
        let text = format!(
            "core.register_action('note', {{'http-req'}}, function(txn)\n\
             local file = io.open('{}', 'w'); file:write('x'); file:close() end)\n",
            written.display()
        );
        std::fs::write(&lua, text).unwrap();
        let scripted = spec(app, "").replace(
            "default_backend: app}",
            "default_backend: app, raw: ['http-request lua.note']}",
        );
        let scripted = format!(
            "{scripted}global: {{raw: ['lua-load {}']}}\n",
            lua.display()
        );
        apply(&mut proxy, &scripted, 201).await;
        assert_eq!(who(at(8080), "x", "/").await, "a");
        assert!(written.exists(), "the Lua script can still write files");
        let user = proxy.inspector().process_user().unwrap();
        assert!(user.root_because.unwrap().contains("lua-load"));
        proxy.stop(Duration::from_secs(2)).await;
    });
}

//! After a reboot, the agent restores the last HAProxy configuration from local files, and omits unavailable binds.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{Proxy, RuntimeSocket};
use hafleet_model::report::ApplyMethod;
use rustix::process::Signal;
use tokio::net::TcpListener;

use crate::harness::{
    Home, apply, is_running, kill, render_spec, revision, sandboxed, sandboxed_as_root,
    settings_in, wait_for_old_processes, wait_until,
};
use crate::web::{served_by, spawn_app};

fn localhost(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

/// Builds a spec with the servers `one` and `two`, both at `app`. `extra_binds` is empty or starts with a comma.
fn spec(app: SocketAddr, extra_binds: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}{extra_binds}], default_backend: app}}\nbackends:\n- name: app\n  \
         servers: [{{name: one, address: 127.0.0.1, port: {0}}}, {{name: two, address: 127.0.0.1, port: {0}}}]\n",
        app.port()
    )
}

/// Simulates a reboot: drops `proxy`, kills HAProxy, and removes `lost_dir` if that path is a directory.
pub(crate) async fn simulate_reboot(proxy: Proxy, pid: u32, lost_dir: &Path) {
    drop(proxy);
    kill(pid, Signal::KILL);
    wait_until("HAProxy exits", async || !is_running(pid)).await;
    let _ = std::fs::remove_dir_all(lost_dir);
}

/// Returns the admin state of `server`. Each new HAProxy process gets the next `socket_number`, starting from 1.
async fn admin_state(home: &Home, socket_number: u64, server: &str) -> AdminState {
    let socket = RuntimeSocket::new(
        home.path()
            .join(format!("run/haproxy-{socket_number}.sock")),
    );
    let states = socket.servers_state().await.unwrap();
    states.get("app", server).unwrap().admin()
}

#[test]
fn last_configuration_is_restored_after_a_reboot() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        assert_eq!(
            proxy.restore_last().await.unwrap(),
            None,
            "nothing was ever applied"
        );
        let mut desired = render_spec(&proxy, &spec(app, ""));
        desired.set_admin("app", "one", AdminState::Maint);
        desired.set_admin("app", "two", AdminState::Drain);
        let first = proxy.apply(&desired, revision(7)).await.unwrap();
        assert_eq!(
            proxy.restore_last().await.unwrap(),
            None,
            "HAProxy is already running"
        );
        let original = home.config();
        simulate_reboot(proxy, first.pid, &home.path().join("run")).await;

        let mut proxy = home.open().await;
        let restored = proxy.restore_last().await.unwrap().unwrap();
        assert!(restored.duration < Duration::from_secs(1), "{restored:?}");
        assert_eq!(restored.revision, Some(revision(7)));
        assert!(restored.omitted.is_empty());
        assert_eq!(home.config(), original, "the file is unchanged");
        // Servers keep their admin state across the reboot.
        assert_eq!(admin_state(&home, 1, "one").await, AdminState::Maint);
        assert_eq!(admin_state(&home, 1, "two").await, AdminState::Drain);
        let unchanged = proxy.apply(&desired, revision(7)).await.unwrap();
        assert_eq!(
            (unchanged.change, unchanged.pid),
            (ApplyMethod::Nothing, restored.pid)
        );
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(
            proxy.observe().await.pid,
            Some(restored.pid),
            "the restored process was recorded"
        );
        proxy.stop(Duration::from_secs(2)).await;
        assert_eq!(
            proxy.restore_last().await.unwrap(),
            None,
            "HAProxy was stopped deliberately"
        );
    });
}

/// Writes a self-signed certificate and its key to `path`, and returns the PEM.
fn write_new_certificate(home: &Home, path: &Path) -> Vec<u8> {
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
        .arg(path);
    let output = openssl.arg("-out").arg(home.path().join("cert")).output();
    assert!(output.unwrap().status.success());
    let key = std::fs::read(path).unwrap();
    let pem = [std::fs::read(home.path().join("cert")).unwrap(), key].concat();
    std::fs::write(path, &pem).unwrap();
    pem
}

#[test]
fn unavailable_binds_are_omitted_until_available() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let certificate = home.path().join("certs/site.pem");
        let mut proxy = home.open().await;
        let pem = write_new_certificate(&home, &certificate);
        let full_spec = spec(
            app,
            ", {port: 8081}, {port: 8443, tls: {certificates: [site.pem]}}",
        );
        let first = apply(&mut proxy, &full_spec, 1).await;
        let original = home.config();
        // `simulate_reboot` removes only directories, so the certificate file is removed separately.
        simulate_reboot(proxy, first.pid, &certificate).await;
        std::fs::remove_file(&certificate).unwrap();
        let port_holder = TcpListener::bind(localhost(8081)).await.unwrap();

        let mut proxy = home.open().await;
        let restored = proxy.restore_last().await.unwrap().unwrap();
        let omitted = restored.omitted.join("\n");
        assert!(omitted.contains("port 8081 is taken by"), "{omitted}");
        assert!(omitted.contains("site.pem"), "{omitted}");
        assert_eq!(served_by(localhost(8080), "x", "/").await, "a");
        assert_eq!(
            home.config(),
            original,
            "the file has the full configuration"
        );

        // A restarted agent remembers the omitted binds, and adds them once their port and certificate are available.
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(
            proxy.restore_omitted().await.unwrap(),
            None,
            "the port and the certificate are still unavailable"
        );

        drop(port_holder);
        std::fs::write(&certificate, &pem).unwrap();
        wait_until("the omitted binds are restored", async || {
            proxy.restore_omitted().await.unwrap().is_some()
        })
        .await;
        assert_eq!(served_by(localhost(8081), "x", "/").await, "a");
        assert!(
            tokio::net::TcpStream::connect(localhost(8443))
                .await
                .is_ok()
        );
        let unchanged = apply(&mut proxy, &full_spec, 1).await;
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");
        wait_for_old_processes(&mut proxy).await;
    });
}

#[test]
fn apply_adds_omitted_binds_once_their_ports_are_free() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        let full_spec = spec(app, ", {port: 8081}");
        let first = apply(&mut proxy, &full_spec, 1).await;
        simulate_reboot(proxy, first.pid, &home.path().join("run")).await;
        let holder_8081 = TcpListener::bind(localhost(8081)).await.unwrap();
        let mut proxy = home.open().await;
        proxy.restore_last().await.unwrap().unwrap();
        let desired = render_spec(&proxy, &full_spec);
        let unchanged = proxy.apply(&desired, revision(1)).await.unwrap();
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");

        // Port 8081 is still in use, so a new spec is applied without it. The new port 8082 is in use and omitted too.
        let holder_8082 = TcpListener::bind(localhost(8082)).await.unwrap();
        let more_binds = spec(app, ", {port: 8081}, {port: 8082}, {port: 8083}");
        let reloaded = apply(&mut proxy, &more_binds, 2).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload);
        let omitted = proxy.inspector().omitted().join("\n");
        for port in [8081, 8082] {
            let expected = format!("port {port} is taken by");
            assert!(omitted.contains(&expected), "{omitted}");
        }
        for port in [8080, 8083] {
            assert_eq!(served_by(localhost(port), "x", "/").await, "a");
        }

        // Once the ports are free, applying the first spec again also binds port 8081.
        drop(holder_8082);
        drop(holder_8081);
        let applied = proxy.apply(&desired, revision(1)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert!(applied.plan.reason.contains("8081"), "{applied:?}");
        assert_eq!(served_by(localhost(8081), "x", "/").await, "a");
    });
}

#[test]
#[ignore = "needs root"]
fn restore_works_with_full_disk_or_corrupt_state() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let disk = home.mount_small_disk("256k");
        let mut settings = settings_in(&disk);
        settings.runtime_dir = home.path().join("run");
        let app = spawn_app("a").await;
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let first = apply(&mut proxy, &spec(app, ""), 1).await;
        simulate_reboot(proxy, first.pid, &home.path().join("run")).await;
        let mut fill_disk = Command::new("dd");
        fill_disk
            .arg("if=/dev/zero")
            .arg(format!("of={}/filler", disk.display()));
        assert!(
            !fill_disk.output().unwrap().status.success(),
            "dd stops when the disk is full"
        );
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let restored = proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(served_by(localhost(8080), "x", "/").await, "a");
        std::fs::remove_file(disk.join("filler")).unwrap();

        // After another reboot, the disk has space, but the applied state is corrupt.
        simulate_reboot(proxy, restored.pid, &home.path().join("run")).await;
        std::fs::write(disk.join("applied.json"), "{").unwrap();
        let mut proxy = Proxy::open(settings).await.unwrap();
        let restored = proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(
            restored.revision, None,
            "the revision was in the corrupt file"
        );
        assert_eq!(served_by(localhost(8080), "x", "/").await, "a");
        let applied = apply(&mut proxy, &spec(app, ""), 1).await;
        assert_eq!(applied.change, ApplyMethod::Reload, "{applied:?}");
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
fn haproxy_is_adopted_after_data_directory_moves() {
    sandboxed(async || {
        let home = Home::new();
        let (first_dir, second_dir) = (home.path().join("before"), home.path().join("after"));
        std::fs::create_dir(&first_dir).unwrap();
        let app = spawn_app("a").await;
        let mut proxy = Proxy::open(settings_in(&first_dir)).await.unwrap();
        let spec = "version: 1\nfrontends:\n- name: web\n  binds: [{port: 8080}]\n  default_backend: app\n  \
                    routes: [{host: b.example.com, backend: other}]\nbackends:\n\
                    - {name: app, servers: [{name: one, address: 127.0.0.1, port: PORT}]}\n\
                    - {name: other, servers: [{name: one, address: 127.0.0.1, port: PORT}]}\n"
            .replace("PORT", &app.port().to_string());
        let first = apply(&mut proxy, &spec, 1).await;
        drop(proxy);
        std::fs::rename(&first_dir, &second_dir).unwrap();

        let mut proxy = Proxy::open(settings_in(&second_dir)).await.unwrap();
        assert_eq!(
            proxy.observe().await.pid,
            Some(first.pid),
            "the running HAProxy is found"
        );
        // The reload needs the route maps, which have moved too.
        let reloaded = apply(&mut proxy, &format!("{spec}defaults: {{maxconn: 99}}\n"), 2).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload);
        assert_eq!(served_by(localhost(8080), "b.example.com", "/").await, "a");
        wait_until("the old process exits", async || !is_running(first.pid)).await;

        // Move the directory again while HAProxy is not running.
        simulate_reboot(proxy, reloaded.pid, &second_dir.join("run")).await;
        std::fs::rename(&second_dir, &first_dir).unwrap();
        let mut proxy = Proxy::open(settings_in(&first_dir)).await.unwrap();
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(served_by(localhost(8080), "b.example.com", "/").await, "a");

        // A second agent cannot bind the port. Its error names the data directory of the agent that owns the port.
        let other_dir = home.path().join("other");
        std::fs::create_dir(&other_dir).unwrap();
        let mut other = Proxy::open(settings_in(&other_dir)).await.unwrap();
        let desired = render_spec(&other, &spec);
        let error = other
            .apply(&desired, revision(1))
            .await
            .unwrap_err()
            .to_string();
        let owner_dir = first_dir.canonicalize().unwrap().display().to_string();
        assert!(error.contains(&owner_dir), "{error}");
    });
}

#[test]
fn agent_with_copied_directory_does_not_adopt_a_managed_haproxy() {
    sandboxed(async || {
        let home = Home::new();
        let (original_dir, copy_dir) = (home.path().join("one"), home.path().join("two"));
        std::fs::create_dir(&original_dir).unwrap();
        let app = spawn_app("a").await;
        let mut proxy = Proxy::open(settings_in(&original_dir)).await.unwrap();
        let first = apply(&mut proxy, &spec(app, ""), 1).await;
        let copied = Command::new("cp")
            .arg("-a")
            .args([&original_dir, &copy_dir])
            .status();
        assert!(copied.unwrap().success());
        let mut copy = Proxy::open(settings_in(&copy_dir)).await.unwrap();
        assert_eq!(
            copy.observe().await.pid,
            None,
            "the original agent still manages the process"
        );

        // Once the original agent has exited, an agent that uses the copied directory adopts HAProxy. That agent also
        // locks the original directory.
        drop(copy);
        drop(proxy);
        let mut copy = Proxy::open(settings_in(&copy_dir)).await.unwrap();
        assert_eq!(
            copy.observe().await.pid,
            Some(first.pid),
            "no other agent manages the process"
        );
        assert!(
            Proxy::open(settings_in(&original_dir)).await.is_err(),
            "the copy now manages the process"
        );
    });
}

/// After dropping root, HAProxy cannot access the agent's directory (mode 0700). Privileged ports, `chroot`, a custom
/// stats socket and reloads must still work.
#[test]
#[ignore = "needs root"]
fn haproxy_drops_root_without_losing_features() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let chroot = home.path().join("empty");
        std::fs::create_dir(&chroot).unwrap();
        std::fs::set_permissions(home.path(), PermissionsExt::from_mode(0o700)).unwrap();
        let mut proxy = home.open().await;
        let low_port_spec = |maxconn: u16| {
            format!(
                "{}global: {{maxconn: {maxconn}, raw: ['chroot {}', 'stats socket {} mode 600']}}\n",
                spec(app, ", {port: 80}"),
                chroot.display(),
                home.path().join("admin.sock").display()
            )
        };
        apply(&mut proxy, &low_port_spec(100), 1).await;
        let user = proxy.inspector().process_user().unwrap();
        assert_ne!(user.uid, 0, "{user:?}");
        assert_eq!(user.root_reason, None);
        // Each new `maxconn` forces a reload. The test also uses that value as the revision number.
        for maxconn in 101..104 {
            let applied = apply(&mut proxy, &low_port_spec(maxconn), u64::from(maxconn)).await;
            assert_eq!(applied.change, ApplyMethod::Reload);
            let handover = applied.handover.unwrap();
            assert!(handover.starts_with("pass-fds"), "{handover}");
            assert!(
                !handover.contains("; but"),
                "the handover had a problem: {handover}"
            );
            assert_eq!(served_by(localhost(80), "x", "/").await, "a");
        }
        let admin_socket = RuntimeSocket::new(home.path().join("admin.sock"));
        assert!(admin_socket.info().await.is_ok());
        wait_for_old_processes(&mut proxy).await;

        // HAProxy keeps running as root if the spec sets `user: root`.
        let root_spec = low_port_spec(1).replace("global: {", "global: {user: root, ");
        apply(&mut proxy, &root_spec, 200).await;
        let user = proxy.inspector().process_user().unwrap();
        assert_eq!(user.uid, 0);
        assert!(
            user.root_reason
                .unwrap()
                .contains("configuration specifies root")
        );

        // HAProxy also stays root if it loads Lua, which may write files.
        let lua_output = home.path().join("written");
        let lua = home.path().join("x.lua");
        let text = format!(
            "core.register_action('touch', {{'http-req'}}, function(txn)\n\
             local file = io.open('{}', 'w'); file:write('x'); file:close() end)\n",
            lua_output.display()
        );
        std::fs::write(&lua, text).unwrap();
        let lua_spec = spec(app, "").replace(
            "default_backend: app}",
            "default_backend: app, raw: ['http-request lua.touch']}",
        );
        let lua_spec = format!(
            "{lua_spec}global: {{raw: ['lua-load {}']}}\n",
            lua.display()
        );
        apply(&mut proxy, &lua_spec, 201).await;
        assert_eq!(served_by(localhost(8080), "x", "/").await, "a");
        assert!(lua_output.exists(), "the Lua script can still write files");
        let user = proxy.inspector().process_user().unwrap();
        assert!(user.root_reason.unwrap().contains("lua-load"));
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
#[ignore = "needs root"]
fn restart_keeps_servers_that_the_disk_rejected() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let disk = home.mount_small_disk("256k");
        let mut settings = settings_in(&disk);
        settings.runtime_dir = home.path().join("run");
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        apply(&mut proxy, &spec(spawn_app("old").await, ""), 1).await;
        std::fs::write(disk.join("filler"), vec![0; 1 << 20]).unwrap_err();
        let unsaved = spec(spawn_app("new").await, "").replace("name: two", "name: three");
        let mut pid = apply(&mut proxy, &unsaved, 1).await.pid;

        for _ in 0..2 {
            kill(pid, Signal::KILL);
            wait_until("HAProxy restarts", async || {
                let restored = proxy.restore_last().await.unwrap();
                restored.map(|restored| pid = restored.pid).is_some()
            })
            .await;
            assert_eq!(served_by(localhost(8080), "x", "/").await, "new");
        }

        // The next apply saves the servers without a reload.
        std::fs::remove_file(disk.join("filler")).unwrap();
        assert_eq!(apply(&mut proxy, &unsaved, 1).await.pid, pid);
        simulate_reboot(proxy, pid, &settings.runtime_dir).await;
        let mut proxy = Proxy::open(settings).await.unwrap();
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!(served_by(localhost(8080), "x", "/").await, "new");
        proxy.stop(Duration::from_secs(2)).await;
    });
}

#[test]
#[ignore = "needs root"]
fn failed_reloads_neither_delay_a_restart_nor_revert_its_servers() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let disk = home.mount_small_disk("256k");
        let mut settings = settings_in(&disk);
        settings.runtime_dir = home.path().join("run");
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let bind = ", {port: 8081}";
        let first = apply(&mut proxy, &spec(spawn_app("old").await, bind), 1).await;
        simulate_reboot(proxy, first.pid, &settings.runtime_dir).await;
        let port_holder = TcpListener::bind(localhost(8081)).await.unwrap();
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let pid = proxy.restore_last().await.unwrap().unwrap().pid;
        drop((proxy, port_holder));

        // A new agent has no backoff. It cannot add the omitted bind, because a reload needs the disk.
        let mut proxy = Proxy::open(settings).await.unwrap();
        std::fs::write(disk.join("filler"), vec![0; 1 << 20]).unwrap_err();
        let desired = render_spec(&proxy, &spec(spawn_app("new").await, bind));
        proxy.apply(&desired, revision(1)).await.unwrap_err();
        proxy.refresh_state(&desired, revision(1)).await.unwrap();
        proxy.restore_omitted().await.unwrap_err();

        kill(pid, Signal::KILL);
        wait_until("HAProxy exits", async || !is_running(pid)).await;
        assert!(proxy.restore_last().await.unwrap().is_some());
        assert_eq!(served_by(localhost(8081), "x", "/").await, "new");
        proxy.stop(Duration::from_secs(2)).await;
    });
}

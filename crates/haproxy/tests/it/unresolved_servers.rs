//! A server whose host name did not resolve at boot serves soon after the name resolves.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hafleet_haproxy::Proxy;
use hafleet_model::report::ApplyMethod;
use serde_json::json;
use tokio::net::UdpSocket;

use crate::harness::{Home, apply, sandboxed, sandboxed_as_root, settings_in, wait_until};
use crate::restore::simulate_reboot;
use crate::web::{served_by, spawn_app, spawn_app_at};

/// Returns the response of the backend for `host`.
async fn response(host: &str) -> String {
    served_by(SocketAddr::from(([127, 0, 0, 1], 8080)), host, "/").await
}

fn bind_mount(file: &Path, target: &str) {
    let mut mount = Command::new("mount");
    mount.arg("--bind").arg(file).arg(target);
    assert!(mount.status().unwrap().success());
}

/// The `/etc/hosts` of the test's mount namespace. Its network namespace has no name server for other names.
struct Hosts(PathBuf);

impl Hosts {
    fn mount(home: &Home, names: &str) -> Self {
        let hosts = Self(home.path().join("hosts"));
        hosts.set(names);
        bind_mount(&hosts.0, "/etc/hosts");
        hosts
    }

    fn set(&self, names: &str) {
        std::fs::write(&self.0, format!("127.0.0.1 localhost {names}\n")).unwrap();
    }
}

async fn use_silent_name_server(home: &Home) -> UdpSocket {
    let resolv_conf = home.path().join("resolv.conf");
    std::fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
    bind_mount(&resolv_conf, "/etc/resolv.conf");
    UdpSocket::bind("127.0.0.1:53").await.unwrap()
}

/// Opens a proxy that runs the shell command `hook` just before each HAProxy process starts.
async fn open_with_start_hook(home: &Home, hook: &str) -> Proxy {
    let wrapper = home.path().join("haproxy");
    let script = format!("#!/bin/sh\n[ \"$1\" = -D ] && {hook}\nexec haproxy \"$@\"\n");
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut settings = home.settings();
    settings.binary = Some(wrapper);
    Proxy::open(settings).await.unwrap()
}

/// Applies `spec` while `a.test` and `b.test` resolve, and then reboots while they do not.
async fn reboot_without_dns(home: &Home, spec: &str) -> (Proxy, Hosts) {
    let hosts = Hosts::mount(home, "a.test b.test");
    let mut proxy = home.open().await;
    let pid = apply(&mut proxy, spec, 1).await.pid;
    hosts.set("");
    simulate_reboot(proxy, pid, &home.path().join("run")).await;
    (home.open().await, hosts)
}

/// Like [`reboot_without_dns`], but also starts HAProxy, and without saved addresses.
async fn boot_without_dns(home: &Home, spec: &str) -> (Proxy, Hosts) {
    let (mut proxy, hosts) = reboot_without_dns(home, spec).await;
    std::fs::remove_file(home.path().join("host-addresses.json")).unwrap();
    proxy.restore_last().await.unwrap().unwrap();
    proxy.observe().await;
    assert_eq!(
        apply(&mut proxy, spec, 1).await.change,
        ApplyMethod::Nothing
    );
    assert_eq!([response("a").await, response("b").await], ["503", "503"]);
    (proxy, hosts)
}

/// Runs the agent's periodic work until the backend for `host` serves.
async fn wait_until_served(proxy: &mut Proxy, spec: &str, host: &str) {
    wait_until("the server responds", async || {
        proxy.observe().await;
        apply(proxy, spec, 1).await;
        response(host).await == "app"
    })
    .await;
}

/// Returns a spec with a whole `haproxy.cfg`. Its servers are `a.test` and `b.test`, with `defaults` in effect.
fn whole_file_spec(port: u16, defaults: &str) -> String {
    let config = format!(
        "resolvers dns\n  nameserver one 127.0.0.1:5353\n\
         defaults\n  mode http\n  timeout client 9s\n  timeout server 9s\n  timeout connect 9s\n  {defaults}\n\
         frontend web\n  bind :8080\n  use_backend %[req.hdr(host)]\n\
         backend a\n  server one a.test:{port}\n\
         backend b\n  server-template slot 2 b.test:{port} check\n"
    );
    json!({"version": 1, "haproxy_cfg": config}).to_string()
}

#[test]
fn saved_addresses_serve_until_dns_has_others() {
    sandboxed(async || {
        let home = Home::new();
        let spec = whole_file_spec(
            spawn_app("app").await.port(),
            "retries 0\nlog b.test:514 local0",
        );
        let (mut proxy, hosts) = reboot_without_dns(&home, &spec).await;
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);
        let spec = spec.replace("9s", "8s");
        apply(&mut proxy, &spec, 2).await;
        assert_eq!(response("a").await, "app");

        // A new agent still notices that the name has another address, on which no server listens.
        drop(proxy);
        let mut proxy = home.open().await;
        hosts.set("b.test\n192.0.2.1 a.test");
        wait_until("the new address is used", async || {
            proxy.observe().await;
            apply(&mut proxy, &spec, 2).await;
            response("a").await == "503"
        })
        .await;
    });
}

#[test]
#[ignore = "needs root"]
fn saved_addresses_serve_after_a_restart_on_a_full_disk() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let disk = home.mount_small_disk("256k");
        let mut settings = settings_in(&disk);
        settings.runtime_dir = home.path().join("run");
        let spec = whole_file_spec(spawn_app("app").await.port(), "errorfile 400 empty");
        // Relative paths start at the working directory, or at the configuration's directory.
        let spec = spec.replace(
            "backend b",
            r"global\n default-path config\nbackend b\n acl listed src -f empty",
        );
        std::fs::write(disk.join("empty"), "").unwrap();
        let hosts = Hosts::mount(&home, "a.test b.test");
        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        let pid = apply(&mut proxy, &spec, 1).await.pid;
        hosts.set("");
        simulate_reboot(proxy, pid, &settings.runtime_dir).await;

        let mut proxy = Proxy::open(settings.clone()).await.unwrap();
        std::fs::write(disk.join("filler"), vec![1; 256 * 1024]).unwrap_err();
        let pid = proxy.restore_last().await.unwrap().unwrap().pid;
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);

        // The next agent finds that process, and does not start a second one.
        drop(proxy);
        let mut proxy = Proxy::open(settings).await.unwrap();
        assert_eq!(proxy.restore_last().await.unwrap(), None);
        assert_eq!(proxy.process().unwrap().pid, pid);
    });
}

#[test]
fn server_added_at_runtime_keeps_its_address_after_a_reboot() {
    sandboxed(async || {
        let (home, port) = (Home::new(), spawn_app("app").await.port());
        let spec = |name: &str| {
            format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app}}]
backends: [{{name: app, servers: [{{name: {name}, address: {name}.test, port: {port}}}]}}]
"
            )
        };
        let hosts = Hosts::mount(&home, "a.test b.test");
        let mut proxy = home.open().await;
        let pid = apply(&mut proxy, &spec("a"), 1).await.pid;
        assert_eq!(apply(&mut proxy, &spec("b"), 2).await.pid, pid);
        // The system prefers the IPv6 address, on which no server listens.
        for names in ["b.test\n::1 b.test", ""] {
            hosts.set(names);
            let pid = apply(&mut proxy, &spec("b"), 2).await.pid;
            simulate_reboot(proxy, pid, &home.path().join("run")).await;
            proxy = home.open().await;
            proxy.restore_last().await.unwrap().unwrap();
            assert_eq!(response("any").await, "app", "{names}");
        }
    });
}

#[test]
fn server_added_at_runtime_uses_the_known_family_of_its_name() {
    sandboxed(async || {
        let home = Home::new();
        let port = spawn_app_at("[::1]:0", "app").await.port();
        let spec = |name: &str| {
            format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app}}]
backends: [{{name: app, servers: [{{name: {name}, address: a.test, port: {port}}}]}}]
"
            )
        };
        let _hosts = Hosts::mount(&home, "a.test\n::1 a.test");
        let mut proxy = home.open().await;
        let pid = apply(&mut proxy, &spec("old"), 1).await.pid;
        assert_eq!(response("any").await, "app");
        assert_eq!(apply(&mut proxy, &spec("new"), 2).await.pid, pid);
        assert_eq!(response("any").await, "app");
    });
}

#[test]
fn names_with_a_family_or_a_variable_keep_their_addresses() {
    sandboxed(async || {
        let home = Home::new();
        let spec = whole_file_spec(spawn_app("app").await.port(), "log udp4@b.test:514 local0")
            .replace(" a.test", " ipv4@a.test")
            .replace(" b.test", r#" \"${UNSET-b}.test\""#);
        let (mut proxy, _hosts) = reboot_without_dns(&home, &spec).await;
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);
        apply(&mut proxy, &spec.replace("9s", "8s"), 2).await;
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);
    });
}

#[test]
fn dual_stack_name_gets_the_family_that_each_line_requires() {
    sandboxed(async || {
        let home = Home::new();
        let logs = "retries 0\nlog udp4@logs.test:514 local0\nlog udp6@logs.test:514 local0";
        let spec = whole_file_spec(spawn_app("app").await.port(), logs);
        let hosts = Hosts::mount(&home, "a.test b.test logs.test\n::1 logs.test");
        let mut proxy = home.open().await;
        apply(&mut proxy, &spec, 1).await;
        hosts.set("");
        apply(&mut proxy, &spec.replace(" a.test", " ipv4@a.test"), 2).await;
        assert_eq!(response("a").await, "app");

        // This server was not added at runtime, so it switches to IPv6 once its name has such an address.
        hosts.set("a.test\n::1 a.test");
        apply(&mut proxy, &spec, 3).await;
        assert_eq!(response("a").await, "503", "no server listens on IPv6");
    });
}

#[test]
fn silent_dns_does_not_keep_haproxy_down_for_a_name_without_a_hint() {
    sandboxed(async || {
        let home = Home::new();
        // Only HAProxy knows the value of this variable.
        let spec = whole_file_spec(spawn_app("app").await.port(), "")
            .replace("b.test", r#"\"${.SECTION}.test\""#);
        let (proxy, hosts) = reboot_without_dns(&home, &spec).await;
        drop(proxy);
        hosts.set("a.test");
        let _name_server = use_silent_name_server(&home).await;

        let mut settings = home.settings();
        settings.start_timeout = Duration::from_secs(8);
        let mut proxy = Proxy::open(settings).await.unwrap();
        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!([response("a").await, response("b").await], ["app", "503"]);
    });
}

#[test]
fn dns_failure_after_the_agents_lookups_does_not_delay_haproxy() {
    sandboxed(async || {
        let home = Home::new();
        let _hosts = Hosts::mount(&home, "a.test b.test");
        let name_server = use_silent_name_server(&home).await;
        let mut proxy = open_with_start_hook(&home, r#": >"${0%/*}/hosts""#).await;

        let spec = whole_file_spec(spawn_app("app").await.port(), "");
        apply(&mut proxy, &spec, 1).await;
        assert_eq!(std::fs::read_to_string("/etc/hosts").unwrap(), "");
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);
        let query = name_server.try_recv(&mut [0; 512]);
        assert!(query.is_err(), "HAProxy queried DNS");
    });
}

/// While a name server is down, some queries fail immediately and others time out, because ICMP errors are rate limited.
#[test]
fn haproxy_does_not_repeat_a_lookup_that_failed_quickly() {
    sandboxed(async || {
        let home = Home::new();
        let spec = whole_file_spec(spawn_app("app").await.port(), "");
        let (proxy, _hosts) = reboot_without_dns(&home, &spec).await;
        drop(proxy);
        let name_server = use_silent_name_server(&home).await;
        std::fs::write(home.path().join("resolv.conf"), "nameserver 127.0.0.2\n").unwrap();
        let hook = r#"echo nameserver 127.0.0.1 >"${0%/*}/resolv.conf""#;
        let mut proxy = open_with_start_hook(&home, hook).await;

        proxy.restore_last().await.unwrap().unwrap();
        assert_eq!([response("a").await, response("b").await], ["app", "app"]);
        let query = name_server.try_recv(&mut [0; 512]);
        assert!(query.is_err(), "HAProxy queried DNS");
    });
}

#[test]
fn process_that_started_without_the_saved_addresses_receives_them() {
    sandboxed(async || {
        let home = Home::new();
        let spec = whole_file_spec(spawn_app("app").await.port(), "");
        let (mut proxy, _hosts) = reboot_without_dns(&home, &spec).await;
        // Hide the addresses during the start, because a service does not read them.
        let saved = home.path().join("host-addresses.json");
        let hidden = saved.with_extension("hidden");
        std::fs::rename(&saved, &hidden).unwrap();
        proxy.restore_last().await.unwrap().unwrap();
        std::fs::rename(&hidden, &saved).unwrap();
        assert_eq!(response("a").await, "503");
        wait_until_served(&mut proxy, &spec, "a").await;
    });
}

#[test]
fn structured_and_raw_servers_recover() {
    sandboxed(async || {
        let (home, port) = (Home::new(), spawn_app("app").await.port());
        let spec = format!(
            "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], routes: [{{host: a, backend: a}}, {{host: b, backend: b}}]}}]
backends:
- {{name: a, health_check: {{type: tcp, rise: 99}}, servers: [{{name: one, address: a.test, port: {port}}}]}}
- {{name: b, raw: ['server one b.test:{port}']}}
"
        );
        let (mut proxy, hosts) = boot_without_dns(&home, &spec).await;
        // A name that stays unresolved must not keep the other server down.
        hosts.set("a.test");
        wait_until_served(&mut proxy, &spec, "a").await;
        hosts.set("a.test b.test");
        wait_until_served(&mut proxy, &spec, "b").await;
    });
}

#[test]
fn servers_of_a_whole_file_recover_with_and_without_the_fleet() {
    sandboxed(async || {
        let home = Home::new();
        let spec = whole_file_spec(spawn_app("app").await.port(), "");
        let (mut proxy, hosts) = boot_without_dns(&home, &spec).await;
        hosts.set("a.test");
        wait_until_served(&mut proxy, &spec, "a").await;

        // An agent in standalone mode has no spec to apply.
        hosts.set("a.test b.test");
        wait_until("the server responds", async || {
            proxy.observe().await;
            proxy.restore_omitted().await.unwrap();
            response("b").await == "app"
        })
        .await;
    });
}

/// Starts the name server of [`whole_file_spec`], which responds to every query with the address 127.0.0.1.
async fn spawn_name_server() {
    const HEADER_LENGTH: usize = 12;
    const TYPE_AND_CLASS_LENGTH: usize = 4;
    let socket = UdpSocket::bind("127.0.0.1:5353").await.unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query).await {
            let name_length = query[HEADER_LENGTH..]
                .iter()
                .position(|byte| *byte == 0)
                .unwrap()
                + 1;
            let question = &query[HEADER_LENGTH..][..name_length + TYPE_AND_CLASS_LENGTH];
            let flags_and_counts = [0x85, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let a_record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 127, 0, 0, 1];
            let response = [&query[..2], &flags_and_counts, question, &a_record].concat();
            socket.send_to(&response, client).await.unwrap();
        }
    });
}

#[test]
fn servers_with_resolvers_recover_without_a_reload() {
    sandboxed(async || {
        let home = Home::new();
        let defaults = "default-server resolvers dns resolve-prefer ipv4";
        let spec = whole_file_spec(spawn_app("app").await.port(), defaults);
        let (mut proxy, hosts) = reboot_without_dns(&home, &spec).await;
        proxy.restore_last().await.unwrap().unwrap();
        proxy.observe().await;
        assert_eq!(
            apply(&mut proxy, &spec, 1).await.change,
            ApplyMethod::Nothing
        );
        assert_eq!(
            [response("a").await, response("b").await],
            ["503", "503"],
            "a saved address may be obsolete"
        );
        let process = proxy.process();
        hosts.set("a.test b.test");
        spawn_name_server().await;
        wait_until_served(&mut proxy, &spec, "a").await;
        wait_until_served(&mut proxy, &spec, "b").await;
        assert_eq!(proxy.process(), process);

        // The template's second slot stays without an address, although its name resolves. A new agent ignores it.
        drop(proxy);
        let mut proxy = home.open().await;
        for _ in 0..10 {
            proxy.observe().await;
            assert_eq!(
                apply(&mut proxy, &spec, 1).await.change,
                ApplyMethod::Nothing
            );
        }
    });
}

//! A server whose host name did not resolve at boot serves soon after the name resolves.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use hafleet_haproxy::Proxy;
use hafleet_model::report::ApplyMethod;
use serde_json::json;
use tokio::net::UdpSocket;

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::restore::simulate_reboot;
use crate::web::{served_by, spawn_app};

/// Returns the response of the backend for `host`.
async fn response(host: &str) -> String {
    served_by(SocketAddr::from(([127, 0, 0, 1], 8080)), host, "/").await
}

/// The `/etc/hosts` of the test's mount namespace. Its network namespace has no name server for other names.
struct Hosts(PathBuf);

impl Hosts {
    fn mount(home: &Home, names: &str) -> Self {
        let hosts = Self(home.path().join("hosts"));
        hosts.set(names);
        let mut mount = Command::new("mount");
        mount.arg("--bind").arg(&hosts.0).arg("/etc/hosts");
        assert!(mount.status().unwrap().success());
        hosts
    }

    fn set(&self, names: &str) {
        std::fs::write(&self.0, format!("127.0.0.1 localhost {names}\n")).unwrap();
    }
}

/// Applies `spec` while `a.test` and `b.test` resolve, and then reboots while they do not.
async fn boot_without_dns(home: &Home, spec: &str) -> (Proxy, Hosts) {
    let hosts = Hosts::mount(home, "a.test b.test");
    let mut proxy = home.open().await;
    let pid = apply(&mut proxy, spec, 1).await.pid;
    hosts.set("");
    simulate_reboot(proxy, pid, &home.path().join("run")).await;
    let mut proxy = home.open().await;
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
        let (mut proxy, hosts) = boot_without_dns(&home, &spec).await;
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

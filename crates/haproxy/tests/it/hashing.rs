//! Consistent hashing maps a client to the same server regardless of how the servers were added.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{served_by, spawn_app};

const KEY_COUNT: u16 = 100;

fn spec(port: u16, maxconn: u16, servers: &[(&str, SocketAddr)]) -> String {
    let servers = servers.iter().map(|(name, address)| {
        let (ip, port) = (address.ip(), address.port());
        format!("{{name: {name}, address: {ip}, port: {port}}}")
    });
    let servers: Vec<_> = servers.collect();
    format!(
        "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends: [{{name: web, binds: [{{port: {port}}}], default_backend: app}}]\n\
         backends: [{{name: app, balance: url_param key, hash_type: consistent, servers: [{}]}}]\n",
        servers.join(", ")
    )
}

/// Sends one request per value of the URL parameter `key`, which HAProxy hashes. Returns the server for each value.
async fn servers_by_key(port: u16) -> BTreeMap<u16, String> {
    let web = SocketAddr::from(([127, 0, 0, 1], port));
    let mut servers = BTreeMap::new();
    for key in 0..KEY_COUNT {
        servers.insert(key, served_by(web, "x", &format!("/?key={key}")).await);
    }
    servers
}

#[test]
fn consistent_hash_ignores_server_order_and_reloads() {
    sandboxed(async || {
        let a = ("a", spawn_app("a").await);
        let b = ("b", spawn_app("b").await);
        let c = ("c", spawn_app("c").await);
        let d = ("d", spawn_app("d").await);
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec(8080, 100, &[b, c, d]), 1).await;
        let initial_mapping = servers_by_key(8080).await;
        let counts = ["b", "c", "d"].map(|name| {
            initial_mapping
                .values()
                .filter(|server| *server == name)
                .count()
        });
        assert!(counts.iter().all(|count| *count > 10), "{counts:?}");

        let changed = apply(&mut proxy, &spec(8080, 100, &[a, b, c]), 2).await;
        assert_eq!(changed.change, ApplyMethod::Runtime, "{changed:?}");
        // A second HAProxy starts with the same servers in the opposite order.
        let (_other_home, mut other) = Home::with_proxy().await;
        apply(&mut other, &spec(8081, 100, &[c, b, a]), 1).await;
        let expected = servers_by_key(8081).await;
        wait_until(
            "both processes map each key to the same server",
            async || servers_by_key(8080).await == expected,
        )
        .await;
        // Only keys of the removed server `d`, and keys that now belong to the new server `a`, may have moved.
        let moved = initial_mapping
            .iter()
            .filter(|(key, server)| expected[key] != **server);
        let had_to_move = |(key, server): (&u16, &String)| server == "d" || expected[key] == "a";
        assert!(moved.clone().count() > 0 && moved.clone().all(had_to_move));

        // Changing the global `maxconn` forces a reload.
        let reloaded = apply(&mut proxy, &spec(8080, 99, &[a, b, c]), 3).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload, "{reloaded:?}");
        assert_eq!(servers_by_key(8080).await, expected);
    });
}

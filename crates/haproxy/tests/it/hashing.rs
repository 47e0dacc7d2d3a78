//! Where hashing is consistent, a client has one server, whichever way HAProxy came to its servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_model::report::Change;

use crate::sandbox::{Home, apply, sandboxed, until};
use crate::web::{application, who};

const KEYS: u16 = 100;

fn spec(port: u16, maxconn: u16, servers: &[(&str, SocketAddr)]) -> String {
    let servers = servers.iter().map(|(name, at)| {
        let (ip, port) = (at.ip(), at.port());
        format!("{{name: {name}, address: {ip}, port: {port}}}")
    });
    let servers: Vec<_> = servers.collect();
    format!(
        "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends: [{{name: web, binds: [{{port: {port}}}], default_backend: app}}]\n\
         backends: [{{name: app, balance: url_param key, hash_type: consistent, servers: [{}]}}]\n",
        servers.join(", ")
    )
}

/// Who serves each key.
async fn served(port: u16) -> BTreeMap<u16, String> {
    let web = SocketAddr::from(([127, 0, 0, 1], port));
    let mut served = BTreeMap::new();
    for key in 0..KEYS {
        served.insert(key, who(web, "x", &format!("/?key={key}")).await);
    }
    served
}

#[test]
fn a_client_has_one_server_in_whatever_order_they_came_and_after_a_reload() {
    sandboxed(async || {
        let a = ("a", application("a").await);
        let b = ("b", application("b").await);
        let c = ("c", application("c").await);
        let d = ("d", application("d").await);
        let (_home, mut proxy) = Home::opened().await;
        apply(&mut proxy, &spec(8080, 100, &[b, c, d]), 1).await;
        let first = served(8080).await;
        let names = ["b", "c", "d"].map(|name| first.values().filter(|who| *who == name).count());
        assert!(names.iter().all(|count| *count > 10), "{names:?}");

        let changed = apply(&mut proxy, &spec(8080, 100, &[a, b, c]), 2).await;
        assert_eq!(changed.change, Change::Runtime, "{changed:?}");
        let (_other_home, mut other) = Home::opened().await;
        apply(&mut other, &spec(8081, 100, &[c, b, a]), 1).await;
        let wanted = served(8081).await;
        until("both processes map each key to the same server", async || {
            served(8080).await == wanted
        })
        .await;
        let moved = first.iter().filter(|(key, who)| wanted[key] != **who);
        let are_due = |(key, who): (&u16, &String)| who == "d" || wanted[key] == "a";
        assert!(moved.clone().count() > 0 && moved.clone().all(are_due));

        let reloaded = apply(&mut proxy, &spec(8080, 99, &[a, b, c]), 3).await;
        assert_eq!(reloaded.change, Change::Reload, "{reloaded:?}");
        assert_eq!(served(8080).await, wanted);
    });
}

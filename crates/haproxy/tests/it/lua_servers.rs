//! A Lua script sees the same servers after a change as after a fresh start.

use hafleet_haproxy::{Proxy, Version};
use hafleet_model::report::ApplyMethod;
use serde_json::json;

use crate::harness::{Home, apply, render_spec, revision, sandboxed, wait_until};
use crate::web::served_by;

/// Lua statements that return the names of the servers of `app`.
const LIST_SERVERS: &str = "local names = {}
    for name in pairs(core.backends.app.servers) do table.insert(names, name) end
    table.sort(names)
    return table.concat(names, ' ')";

/// Builds a spec that responds with the result of the Lua `statements`. `app` has the space-separated `servers`.
fn spec(statements: &str, servers: &str, weight: u16) -> String {
    let server = |name| json!({"name": name, "address": "127.0.0.1", "port": 9, "weight": weight});
    let respond = "http-request return status 200 content-type text/plain lf-string %[lua.value]";
    let spec = json!({
        "version": 1,
        "files": {"script.lua": format!("core.register_fetches('value', function() {statements} end)")},
        "global": {"threads": 1, "raw": ["lua-load script.lua"]},
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "raw": [respond]}],
        "backends": [{"name": "app", "servers": Vec::from_iter(servers.split(' ').map(server))}],
    });
    spec.to_string()
}

/// Applies `spec` as the data plane does, with an incremental plan where possible.
async fn apply_fast(proxy: &mut Proxy, spec: &str) -> ApplyMethod {
    let desired = render_spec(proxy, spec);
    let plan = proxy.plan_fast(&desired).await.unwrap();
    let applied = proxy.execute(plan, &desired, revision(2)).await;
    applied.unwrap().change
}

#[test]
fn script_sees_added_and_removed_servers() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let expected = match proxy.binary().version < Version::new(2, 8, 0) {
            true => ApplyMethod::Reload,
            false => ApplyMethod::Runtime,
        };
        apply(&mut proxy, &spec(LIST_SERVERS, "a", 1), 1).await;
        for servers in ["a b", "b", "c"] {
            let change = apply_fast(&mut proxy, &spec(LIST_SERVERS, servers, 1)).await;
            assert_eq!(change, expected, "{servers}");
            wait_until("the script lists the new servers", async || {
                served_by(([127, 0, 0, 1], 8080).into(), "x", "/").await == servers
            })
            .await;
        }
        let reweighted = apply_fast(&mut proxy, &spec(LIST_SERVERS, "c", 2)).await;
        assert_eq!(reweighted, ApplyMethod::Runtime);
    });
}

#[test]
fn script_that_lists_no_servers_causes_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec("return 1", "a", 1), 1).await;
        let replaced = apply(&mut proxy, &spec("return 1", "b", 1), 2).await;
        assert_eq!(replaced.change, ApplyMethod::Runtime, "{replaced:?}");
    });
}

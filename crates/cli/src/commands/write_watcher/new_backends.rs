//! Warns about new backends that have no server up. Such a backend had no clients to lose, so it fails no change.

use std::time::Duration;

use hafleet_api::query::QueryOptions;
use hafleet_api::v1;
use hafleet_query::Expression;
use tokio::time::Instant;

use super::POLL_INTERVAL;
use crate::client::Client;
use crate::commands::queries::querier::Querier;
use crate::print;

/// How long to wait for the first health checks. By default, one starts within 2 s and times out after 2 s.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(6);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of backends whose names fit into one query.
const MAX_BACKENDS: usize = 25;

/// Waits until each backend that `response` adds has a server up on some node, or has failed its first health checks.
/// Prints a warning for each backend that has failed them. Prints nothing if the server states are unknown.
pub(super) async fn warn_if_down(client: &Client, response: &v1::WriteSpecResponse) {
    let options = QueryOptions {
        allow_missing: u32::MAX,
        node_timeout: NODE_TIMEOUT,
        ..QueryOptions::default()
    };
    let mut querier = Querier::from_client(client.clone(), options);
    let mut pending = Vec::from_iter(response.new_backends.iter().take(MAX_BACKENDS));
    let deadline = Instant::now() + FIRST_CHECK_TIMEOUT;
    while !pending.is_empty() {
        let Some(servers) = server_states(&mut querier, &pending).await else {
            return;
        };
        let is_over = Instant::now() >= deadline;
        pending.retain(|name| {
            let has_server = |states: &[&str]| {
                let mut servers = servers.iter();
                servers.any(|[backend, state]| backend == *name && states.contains(&&**state))
            };
            if has_server(&["up", "unchecked"]) {
                return false;
            }
            let may_be_up = has_server(&["untested", "going_down"]);
            if !is_over && (may_be_up || has_server(&["going_up"])) {
                return true;
            }
            if !may_be_up {
                print::note(&format!(
                    "the new backend {name} has no server up; see `hafleet server list {name}` (warning)"
                ));
            }
            false
        });
        if !pending.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the backend and the state of each server of `backends` on each node, or `None` if no node responds.
async fn server_states(querier: &mut Querier, backends: &[&String]) -> Option<Vec<[String; 2]>> {
    let names = serde_json::json!(backends);
    let text = format!(
        "lbs.map(lb, lb.servers.filter(s, s.backend in {names}).map(s, [s.backend, s.state]))"
    );
    let result = querier.evaluate(&Expression::compile(&text).ok()?).await;
    let by_node: Vec<Vec<_>> = serde_json::from_value(result.ok()?.outcome.ok()?).ok()?;
    (!by_node.is_empty()).then(|| by_node.concat())
}

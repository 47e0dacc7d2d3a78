//! Describes how a spec change, or taking a server out of service, would affect clients. Used for confirmation prompts.

use std::time::Duration;

use hafleet_api::query::QueryOptions;
use hafleet_model::overrides::ServerPath;
use hafleet_model::spec::{self, Spec};
use hafleet_query::losses;

use super::adopt::discarded;
use super::queries::querier::Querier;
use super::write_watcher::fetch_spec_text;
use crate::client::Client;
use crate::print::truncated_list;

/// The time that each load balancer has to report its server states.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a warning that lists the services and the configuration that `change` would remove from the current spec.
/// Returns `None` if nothing would be lost, or if the current spec cannot be fetched or parsed.
pub(crate) async fn for_spec_change(
    client: &mut Client,
    change: impl FnOnce(&Spec) -> Spec,
) -> Option<String> {
    let latest_revision = "";
    let current = fetch_parsed_spec(client, latest_revision).await?;
    let changed = change(&current);
    let mut lost = spec::service_losses(&current, &changed);
    lost.extend(
        backends_left_without_servers(client, &spec::removed_servers(&current, &changed)).await,
    );
    let mut warnings = discarded::warnings(&current, &changed);
    warnings.extend(describe(&lost));
    (!warnings.is_empty()).then(|| warnings.join("\n"))
}

/// Fetches and parses the spec of `revision`. An empty `revision` selects the latest.
pub(crate) async fn fetch_parsed_spec(client: &mut Client, revision: &str) -> Option<Spec> {
    let text = fetch_spec_text(client, revision).await.ok()?;
    spec::load(&text).ok().map(|loaded| loaded.spec)
}

/// Returns a warning if `server` is the last available server of its backend. Returns `None` if that is unknown.
pub(crate) async fn for_server(client: &Client, server: &ServerPath) -> Option<String> {
    describe(&backends_left_without_servers(client, std::slice::from_ref(server)).await)
}

fn describe(lost: &[String]) -> Option<String> {
    (!lost.is_empty()).then(|| format!("clients will lose {}", truncated_list(lost)))
}

/// Describes each backend that would have no available server once the `removed` servers are gone.
async fn backends_left_without_servers(client: &Client, removed: &[ServerPath]) -> Vec<String> {
    let Some(expression) = losses::serving_servers_query(removed) else {
        return Vec::new();
    };
    let options = QueryOptions {
        allow_missing: u32::MAX,
        node_timeout: NODE_TIMEOUT,
        ..QueryOptions::default()
    };
    let result = Querier::from_client(client.clone(), options)
        .evaluate(&expression)
        .await;
    let result = result.ok().and_then(|result| result.outcome.ok());
    result.map_or_else(Vec::new, |result| losses::last_servers(removed, result))
}

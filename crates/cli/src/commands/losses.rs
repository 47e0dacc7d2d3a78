//! Describes how a spec change, or taking a server out of service, would affect clients. Used for confirmation prompts.

use std::time::Duration;

use hafleet_api::query::Terms;
use hafleet_model::overrides::ServerPath;
use hafleet_model::spec::{self, Spec};
use hafleet_query::losses;

use super::following::text;
use super::questions::fleet::Asker;
use crate::client::Client;
use crate::print::named;

/// The time that each load balancer has to report its server states.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Describes what clients would lose if `change` were applied to the current spec.
///
/// Returns `None` if they would lose nothing, or if the current spec cannot be fetched or parsed.
pub(crate) async fn of_spec(
    client: &mut Client,
    change: impl FnOnce(&Spec) -> Spec,
) -> Option<String> {
    let current = spec_at(client, "").await?;
    let changed = change(&current);
    let mut lost = spec::losses(&current, &changed);
    lost.extend(last_servers(client, &spec::taken(&current, &changed)).await);
    words(&lost)
}

/// Fetches and parses the spec of `revision`, or of the latest revision if it is empty.
pub(crate) async fn spec_at(client: &mut Client, revision: &str) -> Option<Spec> {
    let text = text(client, revision).await.ok()?;
    spec::load(&text).ok().map(|loaded| loaded.spec)
}

/// Describes what clients would lose without `server`. Returns `None` if another server is available, or if the states
/// are unknown.
pub(crate) async fn of_server(client: &Client, server: &ServerPath) -> Option<String> {
    words(&last_servers(client, std::slice::from_ref(server)).await)
}

fn words(lost: &[String]) -> Option<String> {
    (!lost.is_empty()).then(|| format!("clients will lose {}", named(lost)))
}

/// Describes each backend that would have no available server without `removed`.
async fn last_servers(client: &Client, removed: &[ServerPath]) -> Vec<String> {
    let Some(expression) = losses::question(removed) else {
        return Vec::new();
    };
    let options = Terms {
        allow_missing: u32::MAX,
        node_timeout: NODE_TIMEOUT,
        ..Terms::default()
    };
    let result = Asker::by(client.clone(), options).evaluate(&expression).await;
    let result = result.ok().and_then(|result| result.outcome.ok());
    result.map_or_else(Vec::new, |result| losses::last_servers(removed, result))
}

//! What clients lose by a write of the spec, or by a server that is taken out of service.

use std::time::Duration;

use hafleet_api::query::Terms;
use hafleet_model::overrides::ServerPath;
use hafleet_model::spec::{self, Spec};
use hafleet_query::losses;

use super::following::text;
use super::questions::fleet::Asker;
use crate::client::Client;
use crate::print::named;

/// How long a load balancer may take to say how its servers are.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// What clients lose when the spec that `after` makes of the newest one takes its place; none where that is nothing, or where this
/// command cannot read one of the two.
pub(crate) async fn of_spec(
    client: &mut Client,
    after: impl FnOnce(&Spec) -> Spec,
) -> Option<String> {
    let newest = spec_at(client, "").await?;
    let after = after(&newest);
    let mut lost = spec::losses(&newest, &after);
    lost.extend(last_servers(client, &spec::taken(&newest, &after)).await);
    words(&lost)
}

/// The spec of `revision`, or the newest.
pub(crate) async fn spec_at(client: &mut Client, revision: &str) -> Option<Spec> {
    let text = text(client, revision).await.ok()?;
    spec::load(&text).ok().map(|loaded| loaded.spec)
}

/// What clients lose without `server`; none where another one serves, or nobody knows.
pub(crate) async fn of_server(client: &Client, server: &ServerPath) -> Option<String> {
    words(&last_servers(client, std::slice::from_ref(server)).await)
}

fn words(lost: &[String]) -> Option<String> {
    (!lost.is_empty()).then(|| format!("clients will lose {}", named(lost)))
}

/// The backends of which no server serves without `taken`, in words.
async fn last_servers(client: &Client, taken: &[ServerPath]) -> Vec<String> {
    let Some(question) = losses::question(taken) else {
        return Vec::new();
    };
    let terms = Terms {
        allow_missing: u32::MAX,
        node_timeout: NODE_TIMEOUT,
        ..Terms::default()
    };
    let answer = Asker::by(client.clone(), terms).evaluate(&question).await;
    let answer = answer.ok().and_then(|answer| answer.outcome.ok());
    answer.map_or_else(Vec::new, |answer| losses::last_servers(taken, answer))
}

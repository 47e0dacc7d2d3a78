//! Detects backends that would have no available server left if some servers were removed or drained.

use std::collections::BTreeSet;

use hafleet_model::overrides::ServerPath;
use serde_json::{Value, json};

use crate::Expression;

/// Builds a query that lists the available servers on each load balancer. The query covers only the backends of the
/// `removed` servers. Returns `None` if `removed` is empty.
pub fn serving_servers_query(removed: &[ServerPath]) -> Option<Expression> {
    if removed.is_empty() {
        return None;
    }
    let backends: BTreeSet<_> = removed.iter().map(|server| &server.backend).collect();
    let text = format!(
        "lbs.map(lb, lb.servers.filter(s, s.backend in {} && s.state in ['up', 'going_down', 'unchecked'])\
         .map(s, s.backend + '/' + s.name))",
        json!(backends)
    );
    Expression::compile(&text).ok()
}

/// Returns one phrase per backend that would have no available server, such as "the last available server of app".
/// Callers put "clients lose" before the phrase. `answer` is the result of [`serving_servers_query`].
pub fn last_servers(removed: &[ServerPath], answer: Value) -> Vec<String> {
    let serving: Vec<_> = serde_json::from_value(answer).unwrap_or_default();
    let emptied = emptied_backends(removed, &serving).into_iter();
    emptied
        .map(|backend| format!("the last available server of {backend}"))
        .collect()
}

/// Returns the backends that would lose all of their available servers on at least one load balancer.
fn emptied_backends<'s>(
    removed: &[ServerPath],
    serving_per_lb: &'s [Vec<ServerPath>],
) -> BTreeSet<&'s str> {
    let removed: BTreeSet<_> = removed.iter().collect();
    let emptied = serving_per_lb.iter().flat_map(|serving| {
        let (lost, remaining): (Vec<_>, Vec<_>) =
            serving.iter().partition(|server| removed.contains(server));
        let [affected_backends, surviving_backends] = [lost, remaining].map(|servers| {
            let backends = servers.into_iter().map(|server| server.backend.as_str());
            backends.collect::<BTreeSet<_>>()
        });
        &affected_backends - &surviving_backends
    });
    emptied.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(names: &[&str]) -> Vec<ServerPath> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn query_compiles_for_any_server_name() {
        for server in ["app/s1", "app/10.0.0.1:80"] {
            serving_servers_query(&servers(&[server])).unwrap();
        }
    }

    #[test]
    fn backend_is_reported_if_it_loses_its_last_server_on_any_node() {
        // `serving` has one list of servers per load balancer.
        let emptied_with = |serving: &[&[&str]]| {
            let serving: Vec<_> = serving.iter().map(|names| servers(names)).collect();
            let removed = servers(&["app/s1", "app/s2", "api/s1"]);
            let emptied = emptied_backends(&removed, &serving).into_iter();
            emptied.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            emptied_with(&[&["app/s1", "app/s2", "app/s3", "api/s2"]]),
            ""
        );
        assert_eq!(emptied_with(&[&["app/s1", "app/s3"], &["app/s2"]]), "app");
        assert_eq!(emptied_with(&[&["app/s3", "api/s1"]]), "api");
        assert_eq!(emptied_with(&[]), "");
    }
}

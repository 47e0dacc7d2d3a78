//! What clients lose when servers are taken: backends of which no other one serves.

use std::collections::BTreeSet;

use hafleet_model::overrides::ServerPath;
use serde_json::{Value, json};

use crate::Expression;

/// Asks which servers serve on each load balancer, of the backends of `taken`; none where nothing is taken.
pub fn question(taken: &[ServerPath]) -> Option<Expression> {
    if taken.is_empty() {
        return None;
    }
    let backends: BTreeSet<_> = taken.iter().map(|server| &server.backend).collect();
    let text = format!(
        "lbs.map(lb, lb.servers.filter(s, s.backend in {} && s.state in ['up', 'going_down', 'unchecked'])\
         .map(s, s.backend + '/' + s.name))",
        json!(backends)
    );
    Expression::compile(&text).ok()
}

/// What clients lose without `taken`, in words, where [`question`] had this `answer`.
pub fn last_servers(taken: &[ServerPath], answer: Value) -> Vec<String> {
    let serving: Vec<_> = serde_json::from_value(answer).unwrap_or_default();
    let emptied = emptied(taken, &serving).into_iter();
    emptied
        .map(|backend| format!("the last available server of {backend}"))
        .collect()
}

/// The backends of which `taken` are the last that serve, on one load balancer or more.
fn emptied<'s>(taken: &[ServerPath], serving: &'s [Vec<ServerPath>]) -> BTreeSet<&'s str> {
    let taken: BTreeSet<_> = taken.iter().collect();
    let emptied = serving.iter().flat_map(|serving| {
        let (gone, left): (Vec<_>, Vec<_>) =
            serving.iter().partition(|server| taken.contains(server));
        let [gone, left] = [gone, left].map(|servers| {
            let backends = servers.into_iter().map(|server| server.backend.as_str());
            backends.collect::<BTreeSet<_>>()
        });
        &gone - &left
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
    fn the_question_can_be_asked_of_any_name() {
        for server in ["app/s1", "app/10.0.0.1:80"] {
            question(&servers(&[server])).unwrap();
        }
    }

    #[test]
    fn a_backend_is_emptied_where_one_load_balancer_sees_no_other_server() {
        let seen = |seen: &[&[&str]]| {
            let seen: Vec<_> = seen.iter().map(|names| servers(names)).collect();
            let taken = servers(&["app/s1", "app/s2", "api/s1"]);
            let emptied = emptied(&taken, &seen).into_iter();
            emptied.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(seen(&[&["app/s1", "app/s2", "app/s3", "api/s2"]]), "");
        assert_eq!(seen(&[&["app/s1", "app/s3"], &["app/s2"]]), "app");
        assert_eq!(seen(&[&["app/s3", "api/s1"]]), "api");
        assert_eq!(seen(&[]), "");
    }
}

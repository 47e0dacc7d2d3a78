//! `hafleet server list [BACKEND]`: how each server is, since when, and what its last health check said.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_api::query::Terms;
use hafleet_kit::words;
use hafleet_query::Overview;
use hafleet_query::overview::ServerView;
use serde::Serialize;

use super::questions::fleet::Asker;
use crate::args::ServersArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};

/// How long a load balancer may take.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// A server as one load balancer sees it.
#[derive(Debug, Clone, Serialize)]
struct Sight {
    load_balancer: String,
    backend: String,
    server: String,
    /// HAProxy's word for its state.
    status: String,
    /// Seconds since it has been in it.
    seconds: String,
    /// What its last health check said; empty without one.
    check: String,
}

/// Queries the backends and servers of all load balancers, and warns about each load balancer that does not respond.
pub(super) async fn overview(target: &Target) -> Result<Overview, Failure> {
    let terms = Terms {
        allow_missing: u32::MAX,
        node_timeout: NODE_TIMEOUT,
        ..Terms::default()
    };
    let mut asker = Asker::of_fleet(terms, target).await?;
    let question = Overview::question().map_err(Failure::invalid)?;
    let evaluation = asker.evaluate(&question).await?;
    for missing in &evaluation.missing {
        print::note(&format!("no data from {}: {}", missing.node_id, missing.reason));
    }
    Overview::of(evaluation).map_err(Failure::invalid)
}

/// Shows the servers of a backend, or all.
pub(crate) async fn run(
    args: &ServersArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let overview = overview(target).await?;
    let nodes = overview.nodes.into_iter();
    let sights = nodes.flat_map(|node| {
        let servers = node.servers.into_iter();
        servers.map(move |seen| sight(&node.id, seen))
    });
    let mut sights: Vec<_> = sights.collect();
    if let Some(backend) = &args.backend {
        let known: Vec<_> = sights.iter().map(|sight| sight.backend.clone()).collect();
        sights.retain(|sight| sight.backend == *backend);
        if sights.is_empty() {
            return Err(unknown(backend, known));
        }
    }
    printer.answer(&sights, |sights| table(sights))
}

fn sight(load_balancer: &str, seen: ServerView) -> Sight {
    Sight {
        load_balancer: load_balancer.to_owned(),
        backend: seen.backend,
        server: seen.name,
        status: seen.status,
        seconds: seen.seconds.to_string(),
        check: seen.detail,
    }
}

fn unknown(backend: &str, mut known: Vec<String>) -> Failure {
    known.sort_unstable();
    known.dedup();
    let nearest = known.iter().max_by(|one, other| {
        let alike = |name: &str| strsim::jaro_winkler(name, backend);
        alike(one).total_cmp(&alike(other))
    });
    let hint = nearest.map_or("no backend has servers".to_owned(), |nearest| {
        format!("did you mean {nearest:?}?")
    });
    Failure::invalid(format!(
        "backend {backend:?} does not exist or has no servers; {hint}"
    ))
}

/// One line for a server where all load balancers agree, one for each state where they do not.
fn table(sights: &[Sight]) -> String {
    let all = |sight: &Sight| (sight.backend.clone(), sight.server.clone());
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    let mut lines: BTreeMap<_, Vec<&Sight>> = BTreeMap::new();
    for sight in sights {
        *counts.entry(all(sight)).or_default() += 1;
        lines
            .entry((all(sight), &sight.status))
            .or_default()
            .push(sight);
    }
    let rows = lines.into_iter().map(|((server, status), alike)| {
        let longest = alike
            .iter()
            .filter_map(|sight| sight.seconds.parse().ok())
            .max();
        let since = longest.map_or("-".to_owned(), words::span);
        let seen_by: Vec<_> = alike
            .iter()
            .map(|sight| sight.load_balancer.as_str())
            .collect();
        let seen_by = match counts.get(&server) == Some(&alike.len()) {
            true => "all".to_owned(),
            false => seen_by.join(", "),
        };
        let tone = match status.as_str() {
            "UP" => Tone::Good,
            status if status.starts_with("DOWN") => Tone::Bad,
            _ => Tone::Warning,
        };
        let check = alike
            .first()
            .map(|sight| sight.check.clone())
            .unwrap_or_default();
        vec![
            plain(format!("{}/{}", server.0, server.1)),
            (status.clone(), tone),
            plain(since),
            plain(seen_by),
            plain(check),
        ]
    });
    print::table(
        &["server", "state", "duration", "seen by", "last check"],
        rows.collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(load_balancer: &str, status: &str) -> Sight {
        let seen = ServerView {
            backend: "site".into(),
            name: "s1".into(),
            status: status.into(),
            seconds: 300,
            detail: "Layer4 connection problem: Connection refused".into(),
            ..ServerView::default()
        };
        sight(load_balancer, seen)
    }

    #[test]
    fn a_server_has_one_line_where_all_agree() {
        let told = table(&[row("lb1", "DOWN"), row("lb2", "DOWN")]);
        assert!(
            told.contains("Layer4 connection problem: Connection refused"),
            "{told}"
        );
        assert!(told.contains(" all "), "{told}");
        assert_eq!(told.lines().count(), 2, "{told}");
        let told = table(&[row("lb1", "DOWN"), row("lb2", "UP")]);
        assert_eq!(told.lines().count(), 3, "{told}");
    }

    #[test]
    fn a_backend_that_is_not_there_is_told_with_the_nearest() {
        let told = unknown("sight", vec!["site".into(), "api".into()]).to_string();
        assert!(told.contains("did you mean \"site\"?"), "{told}");
    }
}

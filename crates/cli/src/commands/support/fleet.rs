//! Collects diagnostics from the whole fleet through one agent.

use hafleet_api::query::Terms;
use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_query::{Expression, Overview};
use serde_json::Value;

use super::Contents;
use super::secrets::Secrets;
use crate::client::{Client, answer};
use crate::commands::questions::args::CheckCommand;
use crate::commands::questions::fleet::Asker;
use crate::commands::questions::question;
use crate::failure::Failure;

const RECORDS: u32 = 500;
/// The maximum number of revisions that are listed and scanned for secrets.
const REVISIONS: u32 = 20;
/// The maximum number of revisions whose traces are included.
const TRACES: usize = 5;

/// The expression that returns `show info` for each load balancer.
const INFO: &str = r#"lbs.map(lb, {"node": lb.id, "info": lb.info})"#;

/// Adds the fleet's diagnostics to `bundle`, and returns the fleet's name.
///
/// # Errors
/// Fails if the status cannot be fetched. Failures of later requests are recorded in the bundle.
pub(super) async fn ask(
    client: &mut Client,
    redactor: &mut Secrets,
    bundle: &mut Contents,
) -> Result<String, Failure> {
    let request = client.request(v1::GetStatusRequest {});
    let status = answer(client.admin.get_status(request).await)?;
    bundle.add(
        "status.json",
        "the fleet's status, as seen by the connected agent",
        Ok::<_, Failure>(&status),
    );

    let mut nodes = Vec::new();
    for node in &status.nodes {
        if node.liveness() != Liveness::Live {
            bundle.lack(&node.id, &node.liveness_reason);
            continue;
        }
        let request = client.request(v1::GetNodeRequest {
            node_id: node.id.clone(),
        });
        match answer(client.admin.get_node(request).await) {
            Ok(detail) => nodes.push(detail),
            Err(failure) => bundle.lack(&node.id, failure),
        }
    }
    bundle.add(
        "nodes.json",
        "each node's details and recent reloads",
        Ok::<_, Failure>(nodes),
    );

    let request = client.request(v1::ListAuditRequest {
        limit: RECORDS,
        this_node_only: false,
    });
    let audit = answer(client.admin.list_audit(request).await);
    bundle.add("audit.json", "recent changes and denied requests", audit);

    changes(client, redactor, bundle).await;
    haproxies(client, bundle).await;
    Ok(status.fleet)
}

/// Adds the current spec, the recent revisions and their traces.
async fn changes(client: &mut Client, redactor: &mut Secrets, bundle: &mut Contents) {
    let request = client.request(v1::ListSpecHistoryRequest { limit: REVISIONS });
    let history = answer(client.admin.list_spec_history(request).await);
    let revisions: Vec<_> = history
        .iter()
        .flat_map(|history| &history.revisions)
        .collect();
    let revisions: Vec<_> = revisions.iter().map(|info| info.revision.clone()).collect();
    bundle.add("history.json", "recent revisions of the spec", history);
    let mut traces = Vec::new();
    for (index, revision) in revisions.into_iter().enumerate() {
        let request = client.request(v1::GetSpecRequest {
            revision: revision.clone(),
        });
        let spec = answer(client.admin.get_spec(request).await);
        // Earlier revisions are scanned too, because the log may quote their secrets.
        let spec = spec.map_err(|failure| failure.to_string());
        let spec = spec.and_then(|response| redactor.spec(&response.spec));
        if index == 0 {
            bundle.add("spec.yaml", "the current spec", spec);
        }
        if index < TRACES {
            let request = client.request(v1::GetTraceRequest {
                revision,
                this_node_only: false,
            });
            traces.extend(answer(client.admin.get_trace(request).await));
        }
    }
    bundle.add(
        "traces.json",
        "timings of recent changes",
        Ok::<_, Failure>(traces),
    );
}

/// Adds HAProxy's statistics and the results of `hafleet check`.
async fn haproxies(client: &Client, bundle: &mut Contents) {
    let options = Terms {
        // Tolerate unresponsive load balancers. The results list them.
        allow_missing: u32::MAX,
        ..Terms::default()
    };
    let mut querier = Asker::by(client.clone(), options);
    for (name, description, expression) in [
        (
            "info.json",
            "`show info` from each HAProxy",
            Expression::compile(INFO),
        ),
        (
            "haproxies.json",
            "backend and server states on each HAProxy",
            Overview::question(),
        ),
    ] {
        let evaluation = match expression.map_err(Failure::invalid) {
            Ok(expression) => querier.evaluate(&expression).await,
            Err(failure) => Err(failure),
        };
        let evaluation = evaluation.map_err(|failure| failure.to_string());
        let value = match name {
            "info.json" => evaluation.and_then(|evaluation| evaluation.outcome),
            _ => evaluation
                .and_then(Overview::of)
                .map(|overview| serde_json::json!(overview)),
        };
        bundle.add(name, description, value);
    }
    let checks = [
        CheckCommand::Health,
        CheckCommand::Converged,
        CheckCommand::Security,
        CheckCommand::Certificates {
            days: None,
            critical_days: None,
        },
    ];
    let mut lines = Vec::new();
    for check in checks.map(question) {
        match querier.check(&check).await {
            Ok(result) => lines.push(result.lines()),
            Err(failure) => bundle.lack(&format!("check {}", check.name()), failure),
        }
    }
    bundle.add(
        "check.txt",
        "the results of `hafleet check`",
        Ok::<Value, Failure>(lines.join("\n\n").into()),
    );
}

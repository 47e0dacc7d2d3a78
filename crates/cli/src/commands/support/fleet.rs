//! What the agents of a fleet tell, by way of the one that answers.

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

/// The most records of the audit log.
const RECORDS: u32 = 500;
/// As many revisions are listed, and their secrets known.
const REVISIONS: u32 = 20;
/// As many have their traces told.
const TRACES: usize = 5;

/// `show info` of each.
const INFO: &str = r#"lbs.map(lb, {"node": lb.id, "info": lb.info})"#;

/// Adds all that is known of the fleet, whose name it gives.
///
/// # Errors
/// When nobody answers. What single questions fail with is noted.
pub(super) async fn ask(
    client: &mut Client,
    secrets: &mut Secrets,
    contents: &mut Contents,
) -> Result<String, Failure> {
    let request = client.request(v1::GetStatusRequest {});
    let status = answer(client.admin.get_status(request).await)?;
    contents.add(
        "status.json",
        "the fleet's status, as seen by the connected agent",
        Ok::<_, Failure>(&status),
    );

    let mut nodes = Vec::new();
    for node in &status.nodes {
        if node.liveness() != Liveness::Live {
            contents.lack(&node.id, &node.liveness_reason);
            continue;
        }
        let request = client.request(v1::GetNodeRequest {
            node_id: node.id.clone(),
        });
        match answer(client.admin.get_node(request).await) {
            Ok(detail) => nodes.push(detail),
            Err(failure) => contents.lack(&node.id, failure),
        }
    }
    contents.add(
        "nodes.json",
        "each node's details and recent reloads",
        Ok::<_, Failure>(nodes),
    );

    let request = client.request(v1::ListAuditRequest {
        limit: RECORDS,
        this_node_only: false,
    });
    let audit = answer(client.admin.list_audit(request).await);
    contents.add("audit.json", "recent changes and denied requests", audit);

    changes(client, secrets, contents).await;
    haproxies(client, contents).await;
    Ok(status.fleet)
}

/// The spec, its last revisions, and how long those took.
async fn changes(client: &mut Client, secrets: &mut Secrets, contents: &mut Contents) {
    let request = client.request(v1::ListSpecHistoryRequest { limit: REVISIONS });
    let history = answer(client.admin.list_spec_history(request).await);
    let revisions: Vec<_> = history
        .iter()
        .flat_map(|history| &history.revisions)
        .collect();
    let revisions: Vec<_> = revisions.iter().map(|info| info.revision.clone()).collect();
    contents.add("history.json", "recent revisions of the spec", history);
    let mut traces = Vec::new();
    for (number, revision) in revisions.into_iter().enumerate() {
        let request = client.request(v1::GetSpecRequest {
            revision: revision.clone(),
        });
        let spec = answer(client.admin.get_spec(request).await);
        // The log may repeat what earlier ones had.
        let spec = spec.map_err(|failure| failure.to_string());
        let spec = spec.and_then(|answer| secrets.spec(&answer.spec));
        if number == 0 {
            contents.add("spec.yaml", "the current spec", spec);
        }
        if number < TRACES {
            let request = client.request(v1::GetTraceRequest {
                revision,
                this_node_only: false,
            });
            traces.extend(answer(client.admin.get_trace(request).await));
        }
    }
    contents.add(
        "traces.json",
        "timings of recent changes",
        Ok::<_, Failure>(traces),
    );
}

/// What the HAProxies say, and what `hafleet check` makes of it.
async fn haproxies(client: &Client, contents: &mut Contents) {
    let terms = Terms {
        // Who does not answer is named.
        allow_missing: u32::MAX,
        ..Terms::default()
    };
    let mut asker = Asker::by(client.clone(), terms);
    for (name, what, question) in [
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
        let asked = match question.map_err(Failure::invalid) {
            Ok(question) => asker.evaluate(&question).await,
            Err(failure) => Err(failure),
        };
        let asked = asked.map_err(|failure| failure.to_string());
        let value = match name {
            "info.json" => asked.and_then(|evaluation| evaluation.outcome),
            _ => asked
                .and_then(Overview::of)
                .map(|overview| serde_json::json!(overview)),
        };
        contents.add(name, what, value);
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
        match asker.check(&check).await {
            Ok(answer) => lines.push(answer.lines()),
            Err(failure) => contents.lack(&format!("check {}", check.name()), failure),
        }
    }
    contents.add(
        "check.txt",
        "the results of `hafleet check`",
        Ok::<Value, Failure>(lines.join("\n\n").into()),
    );
}

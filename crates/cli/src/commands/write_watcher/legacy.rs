//! Does the leader's work in a fleet with agents older than 0.5.0: assesses a change, and reverts it.

use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_api::WriteResponse as _;
use hafleet_api::v1::change_outcome::Kind;
use hafleet_api::v1::get_change_outcome_request::Checks;
use hafleet_api::v1::{self, problem};
use hafleet_model::rollout::Verdict;
use hafleet_model::spec;
use hafleet_rollout::{Assessment, Outage, OutageCheck};
use tokio::time::Instant;
use tonic::Code;

use super::{WriteScope, backend_outages, fetch_spec_text, fetch_status};
use crate::client::{Client, into_message};
use crate::commands::part_client;
use crate::failure::Failure;

/// The time that 0.3.0 agents, which give no verdict, take to report unanswered requests after a change.
const UNANSWERED_DELAY: Duration = Duration::from_secs(13);

pub(super) struct ChangeAssessment {
    info: v1::RevisionInfo,
    started_at: Instant,
    outages: OutageCheck,
}

impl ChangeAssessment {
    async fn start(client: &mut Client, revision: &str) -> Result<Self, Failure> {
        let request = client.request(v1::GetSpecRequest {
            revision: revision.to_owned(),
        });
        let response = into_message(client.admin.get_spec(request).await)?;
        let info = response.revision.unwrap_or_default();
        let outages = if let Ok(id) = info.part.parse() {
            let part = part_client::fetch(client, &id, revision).await?;
            OutageCheck::of_backends(Some(
                part.into_iter().flat_map(|part| part.backends).collect(),
            ))
        } else if let Ok(after) = spec::load(&response.spec) {
            // Without a readable parent, all backends count as added.
            let before = match info.parent.as_str() {
                "" => None,
                parent => fetch_spec_text(client, parent).await.ok(),
            };
            let before = before.and_then(|text| Some(spec::load(&text).ok()?.spec));
            let watch_added = false;
            OutageCheck::between(&before.unwrap_or_default(), &after.spec, watch_added)
        } else {
            OutageCheck::of_backends(None)
        };
        Ok(Self {
            info,
            started_at: Instant::now(),
            outages,
        })
    }
}

/// Stands in for `GetChangeOutcome`. `state` keeps the assessment from one poll to the next.
pub(super) async fn assess(
    client: &mut Client,
    request: &v1::GetChangeOutcomeRequest,
    state: &mut Option<ChangeAssessment>,
) -> Result<v1::ChangeOutcome, Failure> {
    if request.checks() == Checks::Unspecified {
        return Ok(v1::ChangeOutcome::new(Kind::Applied, ""));
    }
    let ChangeAssessment {
        info,
        started_at,
        outages,
    } = match state {
        Some(state) => state,
        None => state.insert(ChangeAssessment::start(client, &request.revision).await?),
    };
    let call = client.request(v1::GetRolloutRequest {
        brief: true,
        revision: request.revision.clone(),
        accept: request.accept.clone(),
        part: info.part.clone(),
    });
    let response = match client.admin.get_rollout(call).await {
        Err(status) if status.code() == Code::Unimplemented => v1::GetRolloutResponse::default(),
        result => into_message(result)?,
    };
    // With `rollout` and a single load balancer, the leader analyses the change as a last wave.
    if response
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.digest == info.digest)
    {
        return Ok(v1::ChangeOutcome::new(
            Kind::Unspecified,
            "analysing traffic",
        ));
    }
    if let Some(outcome) = response.outcome_of(&info.digest, info.written_at) {
        return Ok(outcome);
    }

    let status = fetch_status(client).await?;
    let mut ignored: BTreeSet<_> = request
        .down_before
        .iter()
        .chain(&request.accept)
        .cloned()
        .collect();
    let down = backend_outages(&status).map(|problem| Outage {
        backend: problem.subject.clone(),
        description: format!("{} ({})", problem.sentence, problem.cause),
    });
    let down: Vec<_> = down.collect();
    // A team's later mistake must not roll back the fleet's spec.
    if !down.is_empty()
        && info.part.is_empty()
        && let Ok(revision) = info.revision.parse()
    {
        ignored.extend(part_client::backends_changed_after(client, revision).await?);
    }
    let elapsed = started_at.elapsed();
    // A fleet with parts has no 0.3.0 agents.
    let unanswered = unanswered_requests(&status, request).filter(|_| info.part.is_empty());
    let traffic = match (unanswered, response.analysis) {
        _ if request.checks() == Checks::Health => v1::ChangeOutcome::new(Kind::Applied, ""),
        (Some(reason), _) => v1::ChangeOutcome::new(Kind::Failed, reason),
        (_, Some(analysis)) => analysis.into(),
        _ if elapsed < UNANSWERED_DELAY => {
            v1::ChangeOutcome::new(Kind::Unspecified, "analysing traffic")
        }
        _ => v1::ChangeOutcome::new(
            Kind::Inconclusive,
            "the leader is too old to analyse traffic",
        ),
    };
    Ok(match outages.observe(elapsed, elapsed, &down, &ignored) {
        Assessment::Done(health) if health.verdict == Verdict::Failed => {
            v1::ChangeOutcome::new(Kind::Failed, health.reason)
        }
        Assessment::Pending(reason) if traffic.kind() != Kind::Failed => {
            v1::ChangeOutcome::new(Kind::Unspecified, reason)
        }
        _ => traffic,
    })
}

/// Describes a critical problem of a proxy whose requests started to go unanswered with the requested revision.
fn unanswered_requests(
    status: &v1::FleetStatus,
    request: &v1::GetChangeOutcomeRequest,
) -> Option<String> {
    let answers = status.nodes.iter().filter_map(|node| node.answers.as_ref());
    let mut proxies = answers.flat_map(|answers| &answers.unanswered);
    proxies.find_map(|proxy| {
        let is_caused =
            proxy.began_with == request.revision && !request.accept.contains(&proxy.name);
        let mut problems = status.problems.iter();
        let problem = problems.find(|problem| {
            is_caused
                && problem.subject == proxy.name
                && problem.level() == problem::Level::Critical
        })?;
        Some(problem.sentence.clone())
    })
}

/// Rolls back the failed write in `response`, and records the result in `outcome`. The rollback fails if a later write
/// has changed the same spec or part.
pub(super) async fn revert(
    client: &mut Client,
    response: &v1::WriteSpecResponse,
    scope: &WriteScope,
    outcome: &mut v1::ChangeOutcome,
) {
    let failed = response.revision.clone().unwrap_or_default();
    if response.unchanged || failed.parent.is_empty() {
        outcome.reason += "\nthere is no earlier revision to roll back to";
        return;
    }
    let comment = format!("roll back failed revision {}", failed.revision);
    let result = if let WriteScope::Parts(parts) = scope {
        part_client::revert(client, parts, &failed, comment).await
    } else {
        let request = client.request(v1::RollbackSpecRequest {
            revision: failed.parent,
            expected_revision: failed.revision,
            comment,
            include_feeds: !failed.feed_file.is_empty(),
            with_parts: *scope == WriteScope::SpecWithParts,
            ..v1::RollbackSpecRequest::default()
        });
        into_message(client.admin.rollback_spec(request).await)
    };
    let result = result.and_then(|restored| {
        restored.require_commit()?;
        Ok(restored)
    });
    match result {
        Ok(restored) if restored.unchanged => {
            outcome.revert_error = "the rollback would change nothing".to_owned();
        }
        Ok(restored) => {
            outcome.set_kind(Kind::Reverted);
            outcome.reverted_by = restored.revision.unwrap_or_default().revision;
        }
        Err(error) => outcome.revert_error = error.to_string(),
    }
}

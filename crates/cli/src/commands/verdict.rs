//! Waits for the *verdict* on a change, and turns it into an exit status. The verdict is the result of analysing the
//! traffic after the change: passed, failed or inconclusive.
//!
//! *Legacy* agents (release 0.3.0) produce no verdict. They only report *unanswered* requests, which are requests that
//! got no response from a server. The CLI evaluates those reports itself, and may conclude that the change has failed.
//!
//! As in HAProxy, a *proxy* is a frontend or a backend.

use std::time::Duration;

use hafleet_api::v1::traffic_analysis::Verdict;
use hafleet_api::v1::{self, problem};
use hafleet_model::Revision;
use hafleet_model::spec::PartId;
use tokio::time::Instant;

use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::WriteArgs;
use crate::print;
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time that legacy agents (release 0.3.0) take to report unanswered requests after a change.
const LEGACY_WAIT: Duration = Duration::from_secs(13);

pub(super) fn inconclusive(reason: &str) -> v1::TrafficAnalysis {
    v1::TrafficAnalysis {
        verdict: Verdict::Inconclusive.into(),
        reason: reason.to_owned(),
    }
}

pub(super) fn describe(analysis: &v1::TrafficAnalysis) -> String {
    let verdict = match analysis.verdict() {
        Verdict::Unspecified => "in progress",
        Verdict::Passed => "passed",
        Verdict::Failed => "failed",
        Verdict::Inconclusive => "inconclusive",
    };
    match analysis.reason.as_str() {
        "" => format!("traffic analysis {verdict}"),
        reason => format!(
            "traffic analysis {verdict}: {}",
            print::sanitize_line(reason)
        ),
    }
}

/// Prints the verdict, or returns it as an error. An inconclusive verdict is an error only with `--require-pass`.
pub(super) fn report(analysis: &v1::TrafficAnalysis, write: &WriteArgs) -> Result<(), Failure> {
    let text = describe(analysis);
    match analysis.verdict() {
        Verdict::Failed => return Err(Failure::new(Exit::Failed, text)),
        Verdict::Passed => print::note(&text),
        _ if write.require_pass => return Err(Failure::new(Exit::Unreachable, text)),
        _ => print::note(&format!("{text} (warning)")),
    }
    Ok(())
}

/// Waits until `deadline` for the verdict on `revision`. All nodes must already run that revision.
///
/// The analysis ignores `excluded_proxies`, which the user lists with `--accept`. If `part` is set, the analysis covers
/// only that part's backends.
pub(super) async fn wait(
    client: &mut Client,
    revision: Revision,
    excluded_proxies: &[String],
    part: Option<&PartId>,
    deadline: Instant,
) -> Result<v1::TrafficAnalysis, Failure> {
    let _progress = Progress::start("analysing traffic");
    let legacy_deadline = Instant::now() + LEGACY_WAIT;
    let leader_too_old = || inconclusive("the leader is too old to analyse traffic");
    loop {
        let request = client.request(v1::GetRolloutRequest {
            brief: true,
            revision: revision.to_string(),
            accept: excluded_proxies.to_vec(),
            part: part.map(ToString::to_string).unwrap_or_default(),
        });
        let leader_verdict = match client.admin.get_rollout(request).await {
            Ok(response) => match response.into_inner().analysis {
                Some(analysis) if analysis.verdict() == Verdict::Unspecified => None,
                // The legacy agents' reports are irrelevant if the verdict is already a failure. They are also
                // irrelevant for a part, because a fleet with parts has no legacy agents.
                Some(analysis) if analysis.verdict() == Verdict::Failed || part.is_some() => {
                    return Ok(analysis);
                }
                Some(analysis) => Some(analysis),
                None => Some(leader_too_old()),
            },
            Err(status) if status.code() == tonic::Code::Unimplemented => Some(leader_too_old()),
            // A leader election may be in progress.
            Err(_) => None,
        };

        // A legacy agent may report a failure that the leader did not find.
        if let Some(leader_verdict) = leader_verdict {
            match legacy_analysis(client, revision, excluded_proxies).await {
                LegacyAnalysis::Failed(reason) => {
                    let verdict = Verdict::Failed.into();
                    return Ok(v1::TrafficAnalysis { verdict, reason });
                }
                // Keep polling: the legacy agents may not have reported yet.
                LegacyAnalysis::Pending if Instant::now() < legacy_deadline => {}
                LegacyAnalysis::Pending | LegacyAnalysis::Done => return Ok(leader_verdict),
            }
        }
        if Instant::now() + POLL_INTERVAL >= deadline {
            return Ok(inconclusive("--wait expired before the analysis ended"));
        }
        client.pause(POLL_INTERVAL).await?;
    }
}

/// The result of checking the reports of legacy agents.
enum LegacyAnalysis {
    /// The revision caused a critical problem. The string describes the problem.
    Failed(String),
    /// Some node has not analysed the revision yet, or the fleet's status is unavailable.
    Pending,
    /// All nodes have analysed the revision, and found no failure.
    Done,
}

/// Checks the reports of legacy agents. `revision` has failed if some proxy meets both of these conditions:
///
/// - The proxy started to have unanswered requests when `revision` changed it.
/// - The fleet's status has a critical problem for the proxy.
async fn legacy_analysis(
    client: &mut Client,
    revision: Revision,
    excluded_proxies: &[String],
) -> LegacyAnalysis {
    let request = client.request(v1::GetStatusRequest {});
    let Ok(status) = into_message(client.admin.get_status(request).await) else {
        return LegacyAnalysis::Pending;
    };

    // Skip witnesses (vote-only nodes) and nodes with a local configuration, because they do not run `revision`.
    let nodes = status.nodes.iter().filter(|node| {
        let is_live = node.liveness() == v1::node_status::Liveness::Live;
        is_live && !node.witness && node.own_configuration.is_none()
    });
    // `answers.unanswered` lists a node's proxies with unanswered requests. If a proxy's failures started just after a
    // revision changed the proxy, `began_with` is that revision.
    let mut request_outcomes = nodes.filter_map(|node| node.answers.as_ref());
    let unanswered = request_outcomes
        .clone()
        .flat_map(|answers| &answers.unanswered);
    let caused_by_revision = unanswered.filter(|proxy| proxy.began_with == revision.to_string());
    let failing_proxies: Vec<_> = caused_by_revision
        .map(|proxy| &proxy.name)
        .filter(|name| !excluded_proxies.contains(name))
        .collect();
    let mut critical_problems = status
        .problems
        .iter()
        .filter(|problem| problem.level() == problem::Level::Critical);
    if let Some(problem) =
        critical_problems.find(|problem| failing_proxies.contains(&&problem.subject))
    {
        return LegacyAnalysis::Failed(problem.sentence.clone());
    }

    let has_analysed_revision = |answers: &v1::Answers| {
        (answers.watched_revision.parse::<Revision>()).is_ok_and(|watched| watched >= revision)
    };
    match request_outcomes.all(has_analysed_revision) {
        true => LegacyAnalysis::Done,
        false => LegacyAnalysis::Pending,
    }
}

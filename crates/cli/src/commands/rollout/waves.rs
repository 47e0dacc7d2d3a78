//! Handles *staged* rollouts (rollouts with waves) for `hafleet apply`. The command requests a rollout, and shows its
//! progress. With `--wait`, it first waits for an earlier rollout to end.
//!
//! In a `v1::Rollout`, `digest` identifies the candidate spec, and `waits` explains why the rollout is not advancing.
//! The *verdict* is the result of the leader's traffic analysis. The *outcome* is either a promotion or a rollback.

use std::time::Duration;

use hafleet_api::failure::is_rollout_in_progress;
use hafleet_api::v1::{self, change_outcome::Kind, rollout_node::State, traffic_analysis::Verdict};
use pbjson_types::Timestamp;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{DEFAULT_WAIT, POLL_INTERVAL, canary_names, comparison, fetch_rollout, is_last_wave};
use crate::client::{Client, into_message};
use crate::commands::write_output::with_access_changes;
use crate::commands::{trace, write_watcher};
use crate::failure::{Exit, Failure};
use crate::options::WriteArgs;
use crate::print::{self, Printer};
use crate::progress::Progress;

/// The maximum time to wait for the leader to record a rollout's outcome. The record may be late if the rollout ended
/// because a different spec was written.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends `request`. If another rollout is in progress, the command *queues*: it waits up to `wait`, and then retries.
///
/// `base_revision` is the revision that was current before queuing. A retry sends it as `seen_revision`, so that the
/// leader can reject a spec that would undo changes made while the command was queued.
pub(crate) async fn apply_queued(
    client: &mut Client,
    mut request: v1::ApplySpecRequest,
    base_revision: Option<&str>,
    wait: Option<Duration>,
) -> Result<v1::WriteSpecResponse, Status> {
    let deadline = Instant::now() + wait.unwrap_or_default();
    let mut may_retry_on_conflict = false;
    loop {
        let attempt = client.request(request.clone());
        let rejection = match client.admin.apply_spec(attempt).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        let should_queue = is_rollout_in_progress(&rejection) && wait.is_some();
        if !should_queue {
            // Several commands may queue behind the same rollout, and then race to write. The losers get a conflict.
            // Retry in that case, unless the request expects a specific revision.
            let is_conflict = rejection.code() == Code::Aborted;
            if is_conflict && may_retry_on_conflict && Instant::now() < deadline {
                continue;
            }
            return Err(rejection);
        }

        base_revision
            .unwrap_or_default()
            .clone_into(&mut request.seen_revision);
        may_retry_on_conflict = request.expected_revision.is_empty();
        let is_staged = |rollout: &v1::Rollout| !rollout.waves.is_empty();
        if !wait_in_queue(client, &rejection, deadline, is_staged).await {
            return Err(rejection);
        }
    }
}

/// Waits for a blocking rollout to end, and returns false on timeout. `blocks_write` decides whether a rollout blocks
/// the caller's write. `rejection` is the error from that write, and provides the progress message.
///
/// This function polls instead of retrying the write, because the audit log records every rejected write.
pub(crate) async fn wait_in_queue(
    client: &mut Client,
    rejection: &Status,
    deadline: Instant,
    blocks_write: fn(&v1::Rollout) -> bool,
) -> bool {
    let first_sentence = rejection.message().split(". ").next().unwrap_or_default();
    let _progress = Progress::start(format!("{first_sentence}; waiting for it to end"));
    while Instant::now() < deadline {
        if client.pause(POLL_INTERVAL).await.is_err() {
            return false;
        }
        let Ok(response) = fetch_rollout(client).await else {
            continue;
        };
        let is_blocked = response.rollout.as_ref().is_some_and(blocks_write);
        if !is_blocked {
            return true;
        }
    }
    false
}

/// Prints the rollout in `response`, and follows its progress.
pub(crate) async fn finish(
    client: &mut Client,
    response: &v1::WriteSpecResponse,
    write: &WriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let rollout = response.rollout.clone().unwrap_or_default();
    printer.print(response, |_| {
        let waves = format!("rolling out in waves: {}", rollout.waves.join(", then "));
        with_access_changes(&waves, &response.exposures, &response.sign_in_changes)
    })?;
    // With `--wait`, the rollout's outcome decides instead.
    if write.wait.is_none() {
        write_watcher::ensure_committed(response, write)?;
    }
    follow(client, &rollout, write).await?;
    if write.explain && write.wait.is_some() {
        let latest_revision = "";
        trace::show(client, latest_revision, printer).await?;
    }
    Ok(())
}

/// The state of a rollout without its traffic counters, which change with every poll.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RolloutPhase {
    wave: u32,
    is_paused: bool,
    /// Whether the leader has suspended the rollout because it suspects a regression. The canaries run the committed
    /// spec until the leader retries the candidate.
    is_suspended: bool,
    has_wait_reason: bool,
}

impl RolloutPhase {
    fn new(rollout: &v1::Rollout, traffic: Option<&v1::RolloutComparison>) -> Self {
        Self {
            wave: rollout.wave,
            is_paused: rollout.paused,
            is_suspended: traffic.is_some_and(|traffic| !traffic.suspicion.is_empty()),
            has_wait_reason: !rollout.waits.is_empty(),
        }
    }
}

/// Shows the progress of the `started` rollout. With `--wait`, returns when the rollout ends. Otherwise returns as soon
/// as one canary runs the candidate.
pub(super) async fn follow(
    client: &mut Client,
    started: &v1::Rollout,
    write: &WriteArgs,
) -> Result<(), Failure> {
    let mut progress = Progress::start(format!(
        "waiting for {} to apply the new spec",
        canary_names(started)
    ));
    let deadline = Instant::now() + write.wait.unwrap_or(DEFAULT_WAIT);
    let mut last_line = "the rollout has started".to_owned();
    let mut last_phase: Option<RolloutPhase> = None;
    while Instant::now() < deadline {
        let Ok(response) = fetch_rollout(client).await else {
            // Ignore errors and poll again, because a leader election may be in progress.
            client.pause(POLL_INTERVAL).await?;
            continue;
        };
        let Some(rollout) =
            (response.rollout.as_ref()).filter(|rollout| rollout.digest == started.digest)
        else {
            drop(progress);
            return report_ended(client, started, deadline, write).await;
        };

        let any_running = (rollout.nodes.iter()).any(|node| node.state() == State::Running);
        if write.wait.is_none() && any_running {
            let names = canary_names(rollout);
            progress.finish(&format!(
                "the new spec is running on {names}; follow the rollout with `hafleet rollout`"
            ));
            return Ok(());
        }

        let analysis = response.analysis.unwrap_or_default();
        // With `--require-pass`, an inconclusive wave pauses the rollout until a user decides, so stop waiting.
        if write.require_pass && rollout.paused && analysis.verdict() == Verdict::Inconclusive {
            last_line = summary(rollout, None);
            last_phase = Some(RolloutPhase::new(rollout, None));
            break;
        }

        let new_line = summary(rollout, response.comparison.as_ref());
        let phase = Some(RolloutPhase::new(rollout, response.comparison.as_ref()));
        // Start a new line for each wave. Without a terminal, print only when the phase changes.
        if last_phase.is_some_and(|last| last.wave != rollout.wave) {
            progress.finish(&last_line);
            progress = Progress::start(new_line.clone());
        } else if write.wait.is_some() && (print::stderr_is_terminal() || last_phase != phase) {
            progress.set_message(new_line.clone());
        }
        last_phase = phase;
        last_line = new_line;
        client.pause(POLL_INTERVAL).await?;
    }

    // The command stops waiting, although the rollout is still in progress.
    let advice = match last_phase.is_some_and(|last| last.is_paused) {
        true => "continue with `hafleet rollout resume`, or roll back with `hafleet rollout abort`",
        false => "the rollout continues; follow it with `hafleet rollout`",
    };
    Err(Failure::new(
        Exit::Unreachable,
        format!("{last_line}\n{advice}"),
    ))
}

/// Reports the verdict of a rollout that has ended, once the nodes have applied the resulting spec. Fails if the
/// rollout was rolled back.
async fn report_ended(
    client: &mut Client,
    rollout: &v1::Rollout,
    deadline: Instant,
    write: &WriteArgs,
) -> Result<(), Failure> {
    let started_at = rollout
        .provenance
        .as_ref()
        .and_then(|provenance| provenance.since);
    let outcome = wait_for_outcome(client, &rollout.digest, started_at).await?;
    match outcome.kind() {
        Kind::Reverted => super::wait_for_rollback_or_warn(client, rollout).await,
        Kind::Superseded | Kind::Failed => {}
        _ => {
            let timeout = deadline.saturating_duration_since(Instant::now());
            write_watcher::wait_for_latest_revision(client, timeout).await?;
        }
    }
    write_watcher::report(client, &outcome, " the last wave", write).await
}

/// Returns the outcome of the finished rollout with `digest`. Ignores outcomes recorded before `started_at`.
///
/// # Errors
/// Fails if the outcome is still unknown after [`OUTCOME_TIMEOUT`].
async fn wait_for_outcome(
    client: &mut Client,
    digest: &str,
    started_at: Option<Timestamp>,
) -> Result<v1::ChangeOutcome, Failure> {
    let deadline = Instant::now() + OUTCOME_TIMEOUT;
    while Instant::now() < deadline {
        // Check whether the candidate is now the committed spec. If so, it counts as promoted even without a recorded
        // outcome. The leader normally records the outcome before it stops reporting the rollout, but the record can be
        // missing if another write of the spec ended the rollout.
        let request = client.request(v1::GetSpecRequest::default());
        let latest = into_message(client.admin.get_spec(request).await).ok();
        let is_current_spec = latest
            .and_then(|spec| spec.revision)
            .is_some_and(|info| info.digest == digest);
        if let Ok(response) = fetch_rollout(client).await {
            if let Some(outcome) = response.outcome_of(digest, started_at) {
                return Ok(outcome);
            }
            if is_current_spec
                && response
                    .rollout
                    .is_none_or(|rollout| rollout.digest != digest)
            {
                return Ok(v1::ChangeOutcome::new(
                    Kind::Inconclusive,
                    "the leader recorded no verdict",
                ));
            }
        }
        client.pause(POLL_INTERVAL).await?;
    }
    let message = "the rollout has ended with an unknown outcome; see `hafleet spec history`";
    Err(Failure::new(Exit::Unreachable, message))
}

pub(super) fn summary(rollout: &v1::Rollout, traffic: Option<&v1::RolloutComparison>) -> String {
    let wave = format!("wave {} of {}", rollout.wave, rollout.waves.len());
    if is_last_wave(rollout) {
        return format!("{wave}: all load balancers run the new spec; analysing their traffic");
    }
    let names = canary_names(rollout);
    let traffic_line = traffic.map(|traffic| comparison::line(&names, traffic));
    let wait_reason = match (rollout.waits.as_str(), rollout.paused) {
        ("", _) => String::new(),
        (reason, true) => format!("; paused: {}", print::sanitize_line(reason)),
        (reason, false) => format!("; waiting: {}", print::sanitize_line(reason)),
    };
    format!("{wave}: {}{wait_reason}", traffic_line.unwrap_or(names))
}

pub(crate) fn suggest_rollouts(has_rollout: bool, response: &v1::WriteSpecResponse) {
    let revision = response.revision.clone().unwrap_or_default().revision;
    let sequence = revision.rsplit_once('.').map(|(_, sequence)| sequence);
    // Show the hint only for the fleet's second and third revisions, so that it does not nag. A revision has the form
    // `TERM.SEQUENCE`.
    let is_early_revision = sequence.is_some_and(|sequence| matches!(sequence, "2" | "3"));
    if !has_rollout && response.known_nodes >= 3 && is_early_revision && print::stderr_is_terminal()
    {
        print::note(
            "add `rollout: {}` to the spec to test each change on one load balancer first, with automatic rollback",
        );
    }
}

//! `hafleet apply --canary` and `hafleet rollout`: starts, shows and controls rollouts.
//!
//! There are two kinds of rollout. A *manual canary* runs a candidate spec on chosen nodes, the *canary nodes*, until a
//! user promotes the candidate or it expires. A *staged rollout* (see [`waves`]) advances automatically.
//!
//! The protobuf field `taken_back` is the record of the last rollback.

mod comparison;
pub(crate) mod waves;

use std::collections::HashMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::WriteResponse as _;
use hafleet_api::convert::{duration as to_proto_duration, timestamp_order};
use hafleet_api::v1::{self, change_outcome::Kind, rollout_node::State, traffic_analysis::Verdict};
use pbjson_types::Timestamp;
use tokio::time::Instant;

use super::write_watcher::{self, WriteScope, WriteWatcher};
use super::{overrides, write_output};
use crate::client::{Client, into_message};
use crate::commands::args::ApplyArgs;
use crate::failure::{Exit, Failure};
use crate::options::{DEFAULT_WRITE_WAIT, Target, WriteArgs, duration};
use crate::print::{self, Printer, Tone, plain};
use crate::progress::Progress;
use crate::prompt::ConfirmArgs;
use crate::spec_file::SpecFile;
use crate::times::format_timestamp;

/// The maximum time to wait for the canary nodes to apply the candidate, if `--wait` is not given.
const DEFAULT_WAIT: Duration = Duration::from_secs(30);
/// The maximum time to wait for the nodes to roll back after a rollout has failed.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An empty `expected_digest`, which makes a request apply to whichever rollout is in progress.
const ANY_CANDIDATE: String = String::new();

/// Options of `rollout`.
#[derive(Debug, Args)]
pub(crate) struct RolloutArgs {
    /// The subcommand. Defaults to `status`.
    #[command(subcommand)]
    pub command: Option<RolloutCommand>,
}

/// The commands of `rollout`.
#[derive(Debug, Subcommand)]
pub(crate) enum RolloutCommand {
    /// Show the rollout's canaries, progress and diff against the fleet's spec [default]
    #[command(alias = "list")]
    Status,
    /// Start the next wave, or promote a manual canary to the whole fleet
    Promote {
        /// Skip the remaining waves and apply to the whole fleet
        #[arg(long)]
        all: bool,
        /// Comment to record in the history
        #[arg(long, short = 'm', value_name = "TEXT", default_value = "")]
        comment: String,
        /// Wait up to this long for every live node to apply the change [default: 15m]
        #[arg(long, value_parser = duration, value_name = "DURATION", num_args = 0..=1, default_missing_value = DEFAULT_WRITE_WAIT)]
        wait: Option<Duration>,
    },
    /// Pause at the current wave until `resume` or `promote`, for up to a day
    Pause(PauseArgs),
    /// Resume a paused rollout
    Resume(PauseArgs),
    /// Roll back to the previous spec, even during the last wave
    Abort {
        /// Write options.
        #[command(flatten)]
        write: crate::options::BasicWriteArgs,
    },
}

/// Options of `rollout pause` and `rollout resume`.
#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    /// Comment to record in the history
    #[arg(long, short = 'm', value_name = "TEXT", default_value = "")]
    pub comment: String,
}

pub(crate) async fn run(
    command: Option<RolloutCommand>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    match command.unwrap_or(RolloutCommand::Status) {
        RolloutCommand::Status => {
            let request = client.request(v1::GetRolloutRequest::default());
            let rollout = into_message(client.admin.get_rollout(request).await)?;
            printer.print(&rollout, format_rollout)
        }
        RolloutCommand::Promote { all, comment, wait } => {
            let write = WriteArgs {
                expect: None,
                comment,
                wait,
                rollback_on_failure: false,
                require_pass: false,
                accept: Vec::new(),
                explain: false,
                force_without_majority: false,
                consent: ConfirmArgs { yes: true },
            };
            let watcher = WriteWatcher::prepare(&mut client, &write, WriteScope::Spec).await?;
            let rollout = fetch_rollout(&mut client).await?.rollout;
            let request = client.request(v1::PromoteRolloutRequest {
                expected_digest: ANY_CANDIDATE,
                comment: write.comment.clone(),
                all,
            });
            let response = into_message(client.admin.promote_rollout(request).await)?;
            // The response has a rollout if another wave has started. Otherwise the candidate was written as the spec.
            if response.rollout.is_some() {
                return waves::finish(&mut client, &response, &write, printer).await;
            }
            let Some(staged) =
                rollout.filter(|rollout| !rollout.waves.is_empty() && wait.is_some())
            else {
                return write_watcher::finish(client, &response, &write, watcher, printer).await;
            };
            // The promotion has only started the last wave.
            printer.print(&response, write_output::format_write)?;
            waves::follow(&mut client, &staged, &write).await?;
            write_watcher::ensure_committed(&response, &write)
        }
        RolloutCommand::Pause(args) => {
            let request = client.request(v1::PauseRolloutRequest {
                expected_digest: ANY_CANDIDATE,
                comment: args.comment,
            });
            let response = into_message(client.admin.pause_rollout(request).await)?;
            response.require_commit()?;
            let summary =
                "the rollout is paused for up to a day; continue with `hafleet rollout resume`";
            printer.print(&response, |_| summary.to_owned())
        }
        RolloutCommand::Resume(args) => {
            let request = client.request(v1::ResumeRolloutRequest {
                expected_digest: ANY_CANDIDATE,
                comment: args.comment,
            });
            let response = into_message(client.admin.resume_rollout(request).await)?;
            response.require_commit()?;
            printer.print(&response, |_| "the rollout is resumed".to_owned())
        }
        RolloutCommand::Abort { write } => {
            let request = client.request(v1::AbortRolloutRequest {
                expected_digest: ANY_CANDIDATE,
                comment: write.comment.clone(),
                force_without_majority: write.force_without_majority,
            });
            let response = into_message(client.admin.abort_rollout(request).await)?;
            let summary =
                "the rollout is aborted, and all load balancers return to the previous spec";
            overrides::report_override_write(&response, summary, &write, printer)
        }
    }
}

/// Starts a manual canary with the spec in `file`, and waits until the canary nodes run that spec.
pub(crate) async fn start(
    mut client: Client,
    (file, attached_files): (&SpecFile, HashMap<String, String>),
    expected_revision: String,
    args: &ApplyArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let canary = &args.canary;
    let write = &args.write;
    let request = client.request(v1::StartRolloutRequest {
        spec: file.text.clone(),
        files: attached_files,
        node_ids: canary.nodes.iter().map(ToString::to_string).collect(),
        lasting: canary.expires_in.map(to_proto_duration),
        expected_revision,
        comment: write.comment.clone(),
        without_tests: args.without_tests,
        parts: file.part_texts(),
        with_parts: file.with_parts,
    });
    let response = client.admin.start_rollout(request).await;
    let response = response.map_err(|status| write_output::apply_failure(file, &status))?;
    let response = response.into_inner();
    write_output::print_warnings(&response.warnings, file);
    let rollout = response.rollout.clone().unwrap_or_default();
    follow_canary(&mut client, &rollout, write.wait).await?;
    printer.print(&response, |_| format_canary_started(&rollout))
}

/// Fetches the current rollout without its diff, and the outcomes of the most recent rollouts.
async fn fetch_rollout(client: &mut Client) -> Result<v1::GetRolloutResponse, Failure> {
    let request = client.request(v1::GetRolloutRequest {
        brief: true,
        ..v1::GetRolloutRequest::default()
    });
    into_message(client.admin.get_rollout(request).await)
}

/// Returns whether `rollout` is in its last wave, in which the candidate is already the fleet's spec.
fn is_last_wave(rollout: &v1::Rollout) -> bool {
    // Waves are numbered from 1, and a manual canary has none.
    rollout.wave > 0 && usize::try_from(rollout.wave) == Ok(rollout.waves.len())
}

/// Returns the staged rollout or manual canary in progress, unless its candidate has already become the fleet's spec.
pub(super) async fn fetch_unpromoted_rollout(
    client: &mut Client,
) -> Result<Option<v1::Rollout>, Failure> {
    let rollout = fetch_rollout(client).await?.rollout;
    Ok(rollout.filter(|rollout| !is_last_wave(rollout)))
}

/// Waits for the rollback of the `aborted` rollout, and then for the nodes to apply the latest spec. The rollback is
/// complete once no live node runs a candidate, or once another rollout has started.
pub(super) async fn wait_for_rollback(
    client: &mut Client,
    aborted: &v1::Rollout,
    timeout: Duration,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let progress = Progress::start("waiting for the rollback");
    while Instant::now() < deadline {
        let request = client.request(v1::GetStatusRequest {});
        let status = into_message(client.admin.get_status(request).await)?;
        let has_next_rollout = status
            .rollout
            .is_some_and(|next| next.digest != aborted.digest);
        let mut live = status
            .nodes
            .iter()
            .filter(|node| node.liveness() == v1::node_status::Liveness::Live);
        // `node.tries` is the digest of the candidate that the node runs, or empty if it runs none.
        if has_next_rollout || live.all(|node| node.tries.is_empty()) {
            drop(progress);
            return write_watcher::wait_for_latest_revision(
                client,
                deadline.saturating_duration_since(Instant::now()),
            )
            .await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(
        Exit::Unreachable,
        "not all load balancers have rolled back yet",
    ))
}

/// Waits briefly for the nodes to roll back, so that traffic has recovered by the time the command reports the
/// rollback. A timeout causes only a warning.
async fn wait_for_rollback_or_warn(client: &mut Client, rollout: &v1::Rollout) {
    if let Err(failure) = wait_for_rollback(client, rollout, ROLLBACK_TIMEOUT).await {
        print::note(&format!("{failure} (warning)"));
    }
}

/// Waits until the canary nodes run the candidate. With `wait`, also waits for the leader's verdict on their traffic.
async fn follow_canary(
    client: &mut Client,
    started: &v1::Rollout,
    wait: Option<Duration>,
) -> Result<(), Failure> {
    let names = canary_names(started);
    let mut progress = Progress::start(format!("waiting for {names} to apply the canary spec"));
    let mut deadline = Instant::now() + wait.unwrap_or(DEFAULT_WAIT);
    // `traffic_summary` is `None` until all canary nodes have been seen running the candidate.
    let mut traffic_summary = None;
    let mut has_suspected_regression = false;
    let mut analysis = inconclusive("--wait expired before the analysis ended");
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
            return Err(ended_canary_error(client, started, &response).await);
        };

        let comparison = response.comparison.unwrap_or_default();
        let all_running = rollout
            .nodes
            .iter()
            .all(|node| node.state() == State::Running);
        if all_running && wait.is_none() {
            progress.finish(&format!("the canary spec is running on {names}"));
            return Ok(());
        }

        // Once the canary nodes have run the candidate, show their traffic until the leader has a verdict.
        if all_running || traffic_summary.is_some() {
            let text = comparison::line(&names, &comparison);
            if print::stderr_is_terminal() {
                progress.set_message(text.clone());
            }
            traffic_summary = Some(text);
        }
        // `settled` means that the leader has finished its analysis.
        if all_running && comparison.settled {
            let no_verdict = || inconclusive("the leader gave no verdict");
            analysis = response.analysis.unwrap_or_else(no_verdict);
            break;
        }

        // If the leader suspects a regression, it reverts the canary nodes and later retries the candidate. Keep
        // extending the deadline past `wait`, so that the command can report the result of that retry.
        has_suspected_regression |= !comparison.suspicion.is_empty();
        if has_suspected_regression {
            deadline = deadline.max(Instant::now() + 2 * POLL_INTERVAL);
        }
        client.pause(POLL_INTERVAL).await?;
    }

    let Some(traffic_summary) = traffic_summary else {
        let message = format!(
            "the canary spec is not running on {names} yet; follow it with `hafleet rollout`"
        );
        return Err(Failure::new(Exit::Unreachable, message));
    };
    progress.finish(&traffic_summary);
    print::note(&describe_analysis(&analysis));
    Ok(())
}

/// Returns the error for a manual canary that was rolled back, promoted or replaced while the command was waiting.
/// After a rollback, this function first waits for the nodes to revert.
async fn ended_canary_error(
    client: &mut Client,
    canary: &v1::Rollout,
    response: &v1::GetRolloutResponse,
) -> Failure {
    let started_at = canary
        .provenance
        .as_ref()
        .and_then(|provenance| provenance.since);
    let outcome = response.outcome_of(&canary.digest, started_at);
    if let Some(outcome) = outcome.filter(|outcome| outcome.kind() == Kind::Reverted) {
        wait_for_rollback_or_warn(client, canary).await;
        return Failure::new(
            Exit::Failed,
            format!("rolled back: {}", print::sanitize_line(&outcome.reason)),
        );
    }
    let message = "the canary has ended; `hafleet spec history` shows whether it was promoted";
    Failure::new(Exit::Failed, message)
}

/// Returns whether `time` is earlier than `other`. `None` is earlier than any time.
fn is_before(time: Option<Timestamp>, other: Option<Timestamp>) -> bool {
    timestamp_order(time) < timestamp_order(other)
}

fn inconclusive(reason: &str) -> v1::TrafficAnalysis {
    v1::TrafficAnalysis {
        verdict: Verdict::Inconclusive.into(),
        reason: reason.to_owned(),
    }
}

fn describe_analysis(analysis: &v1::TrafficAnalysis) -> String {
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

fn canary_names(rollout: &v1::Rollout) -> String {
    let names = rollout.nodes.iter().map(|node| node.node_id.as_str());
    names.collect::<Vec<_>>().join(", ")
}

fn format_canary_started(rollout: &v1::Rollout) -> String {
    let provenance = rollout.provenance.clone().unwrap_or_default();
    format!(
        "the canary spec runs on {} until {}; the other load balancers keep the fleet's spec\nto \
         promote: hafleet rollout promote\nto roll back: hafleet rollout abort",
        canary_names(rollout),
        format_timestamp(provenance.until.as_ref())
    )
}

fn format_rollout(response: &v1::GetRolloutResponse) -> String {
    let Some(rollout) = &response.rollout else {
        return format!("no rollout is in progress{}", format_last_outcome(response));
    };
    let provenance = rollout.provenance.clone().unwrap_or_default();
    let comment = match provenance.comment.as_str() {
        "" => String::new(),
        text => format!(": {}", print::sanitize_line(text)),
    };
    let rows = rollout.nodes.iter().map(|node| {
        let (state, tone) = match node.state() {
            State::Running => ("running", Tone::Good),
            State::Refused => ("rejected", Tone::Bad),
            State::Silent => ("unreachable", Tone::Bad),
            State::Apart => ("local configuration", Tone::Warning),
            State::Waiting | State::Unspecified => ("pending", Tone::Warning),
        };
        vec![
            plain(&node.node_id),
            (state.to_owned(), tone),
            plain(&node.error),
        ]
    });
    let table = print::table(&["node", "state", "error"], rows.collect());
    let comparison = response.comparison.as_ref();
    let comparison = comparison.map(|traffic| comparison::table(&canary_names(rollout), traffic));
    let analysis = response
        .analysis
        .iter()
        .map(|analysis| describe_analysis(analysis) + "\n");
    let traffic_report: String = comparison.into_iter().chain(analysis).collect();

    let headline = format!(
        "started by {} at {}{comment}",
        provenance.author,
        format_timestamp(provenance.since.as_ref())
    );

    if is_last_wave(rollout) {
        let summary = waves::summary(rollout, None);
        return format!("{headline}\n{summary}\n\nto roll back: hafleet rollout abort");
    }
    if !rollout.waves.is_empty() {
        let next_step = match (rollout.paused, &rollout.next) {
            (true, _) => "\nto continue: hafleet rollout resume".to_owned(),
            (false, Some(time)) => format!("\nnext wave at {}", format_timestamp(Some(time))),
            (false, None) => String::new(),
        };
        return format!(
            "{headline}\n{}{next_step}\n\n{table}\n{traffic_report}\n{}\n\
             to advance now: hafleet rollout promote\nto roll back: hafleet rollout abort",
            waves::summary(rollout, None),
            response.diff
        );
    }
    // A rollout without waves is a manual canary.
    format!(
        "{headline}\nexpires at {}\n\n{table}\n{traffic_report}\n{}\n\
         to promote: hafleet rollout promote\nto roll back: hafleet rollout abort",
        format_timestamp(provenance.until.as_ref()),
        response.diff
    )
}

/// Describes the last promotion or the last rollback, whichever is newer.
fn format_last_outcome(response: &v1::GetRolloutResponse) -> String {
    let rolled_back_at = response
        .taken_back
        .as_ref()
        .and_then(|rollback| rollback.at);
    match (&response.promotion, &response.taken_back) {
        (Some(promotion), _) if !is_before(promotion.at, rolled_back_at) => format!(
            "\nthe last rollout completed at {} as revision {}\n{}",
            format_timestamp(promotion.at.as_ref()),
            promotion.revision,
            describe_analysis(&promotion.analysis.clone().unwrap_or_default())
        ),
        (_, Some(rollback)) => format!(
            "\nthe last rollout, by {}, {} at {}: {}",
            rollback.provenance.clone().unwrap_or_default().author,
            match response
                .last_wave_outcome
                .as_ref()
                .map(v1::ChangeOutcome::kind)
            {
                Some(Kind::Superseded) => "was superseded",
                Some(Kind::Failed) => "failed",
                _ => "was rolled back",
            },
            format_timestamp(rollback.at.as_ref()),
            print::sanitize_line(&rollback.reason)
        ),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_canaries_and_last_outcome() {
        let node = |id: &str, state: State, error: &str| v1::RolloutNode {
            node_id: id.into(),
            state: state.into(),
            error: error.into(),
        };
        let mut response = v1::GetRolloutResponse {
            rollout: Some(v1::Rollout {
                digest: "ab".into(),
                nodes: vec![
                    node("lb2", State::Refused, "port 80 is taken"),
                    node("lb3", State::Running, ""),
                ],
                provenance: Some(v1::Provenance {
                    author: "ada (admin)".into(),
                    comment: "a new route".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            comparison: Some(v1::RolloutComparison {
                nodes: Some(v1::RolloutTraffic {
                    requests: 118,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            diff: "+ new".into(),
            taken_back: Some(v1::TakenBack {
                node_ids: vec!["lb3".into()],
                reason: "the canary expired".into(),
                ..Default::default()
            }),
            analysis: Some(v1::TrafficAnalysis::default()),
            ..Default::default()
        };
        let text = format_rollout(&response);
        for expected in [
            "ada (admin)",
            ": a new route",
            "port 80 is taken",
            "running",
            "+ new",
            "rollout promote",
            "118",
            "traffic analysis in progress",
        ] {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
        // In the last wave, the status offers only a rollback.
        if let Some(rollout) = &mut response.rollout {
            (rollout.waves, rollout.wave) = (vec!["1".into(), "100%".into()], 2);
        }
        let text = format_rollout(&response);
        assert!(
            text.ends_with("to roll back: hafleet rollout abort"),
            "{text}"
        );
        // Without a rollout, the last outcome is shown.
        response.rollout = None;
        let text = format_rollout(&response);
        assert!(text.contains("was rolled back"), "{text}");
    }
}

//! Implements `--wait`: waits for the outcome of a write, and turns that outcome into a message and an exit status.
//!
//! The leader decides the outcome, and reverts a watched change that fails. The CLI reverts only a [`forced`] write.

mod applied;
mod forced;
mod new_backends;

use std::time::Duration;

use hafleet_api::v1;
use hafleet_api::v1::change_outcome::Kind;
use hafleet_api::v1::get_change_outcome_request::Checks;
use hafleet_model::spec::PartSelection;
use tokio::time::Instant;

use super::trace;
use super::write_output::{check_commit, format_write};
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::WriteArgs;
use crate::print::{self, Printer};
use crate::progress::Progress;
pub(super) use applied::{wait_for_latest_revision, wait_for_nodes, wait_for_revision};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time that `--explain` waits for all nodes if `--wait` is not given.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after the end of a watch in which the leader may still finish a revert and record the outcome.
const RECORD_TIMEOUT: Duration = Duration::from_secs(15);
/// How long polls may keep failing, for example during a leader election.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time to wait for the traffic analysis of a revert.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(35);

/// The configuration that a write replaces. A rollback of the write restores only that configuration.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteScope {
    Spec,
    SpecWithParts,
    /// A team's parts. Failures of backends outside the changed parts are ignored.
    Parts(PartSelection),
}

impl WriteScope {
    pub(crate) fn of_spec(with_parts: bool) -> Self {
        match with_parts {
            true => Self::SpecWithParts,
            false => Self::Spec,
        }
    }
}

/// Watches the effects of a write, relative to the fleet's state just before it.
pub(crate) struct WriteWatcher {
    scope: WriteScope,
    timeout: Duration,
    /// The backends that were already down before the write.
    down_before: Vec<String>,
    /// The latest revision before the write, or empty if the fleet had no spec.
    pub(super) base_revision: String,
}

impl WriteWatcher {
    /// Records the state of the backends before a write. Returns `None` if `write` does not request a wait.
    pub(crate) async fn prepare(
        client: &mut Client,
        write: &WriteArgs,
        scope: WriteScope,
    ) -> Result<Option<Self>, Failure> {
        let Some(timeout) = write.wait.or(write.explain.then_some(EXPLAIN_TIMEOUT)) else {
            return Ok(None);
        };
        let status = fetch_status(client).await?;
        Ok(Some(Self {
            scope,
            timeout,
            down_before: down_backends(&status),
            base_revision: status.spec.map(|spec| spec.revision).unwrap_or_default(),
        }))
    }

    /// Waits for the outcome of the write. The result is never pending.
    async fn wait(
        &self,
        client: &mut Client,
        response: &v1::WriteSpecResponse,
        write: &WriteArgs,
    ) -> Result<v1::ChangeOutcome, Failure> {
        let info = response.revision.clone().unwrap_or_default();
        let revision = info.revision.parse().map_err(anyhow::Error::from)?;
        // A write that changed nothing has no effects to check, but `--require-pass` still needs a verdict. A repeated
        // command also picks up the watch that its first run started.
        let checks = match (write.watch(), response.unchanged) {
            (Some(_), false) => Checks::Traffic,
            (_, true) if write.require_pass => Checks::Traffic,
            (_, true) => Checks::Unspecified,
            (None, false) => Checks::Health,
        };
        let request = v1::GetChangeOutcomeRequest {
            revision: info.revision,
            checks: checks.into(),
            accept: write.accept.clone(),
            down_before: self.down_before.clone(),
        };
        let deadline = Instant::now() + self.timeout;
        if response.watched {
            let outcome = poll_outcome(client, &request, deadline + RECORD_TIMEOUT).await?;
            match outcome.kind() {
                Kind::Unspecified => {
                    return Err(unknown_outcome(&request, "the leader is still watching it"));
                }
                // The watch can expire before all nodes have applied the revision.
                Kind::Passed | Kind::Inconclusive => {
                    wait_for_revision(client, revision, RECORD_TIMEOUT).await?;
                }
                _ => {}
            }
            return Ok(outcome);
        }

        if let Some(rejection) =
            applied::find_rejection(client, revision, self.timeout, &[]).await?
        {
            return Ok(v1::ChangeOutcome::new(Kind::Failed, rejection));
        }
        // Only the leader can tell whether a later revision has undone this one.
        if checks == Checks::Unspecified
            && !write.rollback_on_failure
            && (fetch_status(client).await?.spec).is_none_or(|latest| latest.digest == info.digest)
        {
            return Ok(v1::ChangeOutcome::new(Kind::Applied, ""));
        }
        let outcome = poll_outcome(client, &request, deadline).await?;
        let expired = format!(
            "--wait expired before the analysis ended: {}",
            outcome.reason
        );
        Ok(match outcome.is_pending() {
            true => v1::ChangeOutcome {
                kind: Kind::Inconclusive.into(),
                reason: expired,
                ..outcome
            },
            false => outcome,
        })
    }
}

/// Prints the result of a write. With a `watcher`, also waits for its outcome.
pub(crate) async fn finish(
    mut client: Client,
    response: &v1::WriteSpecResponse,
    write: &WriteArgs,
    watcher: Option<WriteWatcher>,
    printer: Printer,
) -> Result<(), Failure> {
    printer.print(response, format_write)?;
    let Some(watcher) = watcher else {
        return ensure_committed(response, write);
    };
    let info = response.revision.clone().unwrap_or_default();
    let outcome = watcher.wait(&mut client, response, write).await;
    if write.explain {
        trace::show(&mut client, &info.revision, printer).await?;
    }
    let mut outcome = outcome?;
    if outcome.kind() == Kind::Failed && outcome.revert_error.is_empty() {
        if !write.rollback_on_failure {
            outcome.reason += &rollback_hint(response, &watcher.scope);
        } else if !response.watched {
            forced::revert(&mut client, response, &watcher.scope, &mut outcome).await;
        }
    }
    let target = match &watcher.scope {
        WriteScope::Parts(parts) => format!(" part {parts} to {}", info.parent),
        WriteScope::Spec | WriteScope::SpecWithParts => format!(" to {}", info.parent),
    };
    report(&mut client, &outcome, &target, write).await?;
    new_backends::warn_if_down(&client, response).await;
    ensure_committed(response, write)
}

/// Prints a successful `outcome`, and returns any other as an error. `target` follows the words "rolled back".
pub(super) async fn report(
    client: &mut Client,
    outcome: &v1::ChangeOutcome,
    target: &str,
    write: &WriteArgs,
) -> Result<(), Failure> {
    let v1::ChangeOutcome {
        reason,
        reverted_by,
        revert_error,
        ..
    } = outcome;
    let message = match outcome.kind() {
        Kind::Applied => return Ok(()),
        Kind::Passed => {
            print::note(&format!("traffic analysis passed: {reason}"));
            return Ok(());
        }
        Kind::Inconclusive | Kind::Unspecified => {
            let text = format!("traffic analysis inconclusive: {reason}");
            if write.require_pass {
                return Err(Failure::new(Exit::Unreachable, text));
            }
            ensure_observed(outcome, &text)?;
            if let Some(address) = unobserved_address(&fetch_status(client).await?) {
                let message = format!(
                    "{text}\nthe change stays, but no running agent sees the clients of {address}; \
                     test that address, and see `hafleet status`"
                );
                return Err(Failure::new(Exit::Unreachable, message));
            }
            print::note(&format!("{text} (warning)"));
            return Ok(());
        }
        // Only the canaries ran the change.
        Kind::Reverted if reverted_by.is_empty() => format!("rolled back: {reason}"),
        Kind::Reverted => {
            let recovery = describe_recovery(client, reverted_by).await;
            format!("{reason}\nrolled back{target}, as revision {reverted_by}\n{recovery}")
        }
        Kind::Superseded => format!("the change was superseded: {reason}"),
        Kind::Failed if revert_error.is_empty() => format!("the change failed: {reason}"),
        Kind::Failed => {
            format!("the change failed: {reason}\ncould not roll back{target}: {revert_error}")
        }
    };
    Err(Failure::new(Exit::Failed, message))
}

/// Fails if the inconclusive `outcome`, which `text` describes, lacks the evidence of a live node.
fn ensure_observed(outcome: &v1::ChangeOutcome, text: &str) -> Result<(), Failure> {
    if outcome.stalled_nodes.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{text}\nthe change stays, but the analysis has stalled on {}; test your services, and see `hafleet status`",
        print::truncated_list(&outcome.stalled_nodes)
    );
    Err(Failure::new(Exit::Unreachable, message))
}

/// Returns a floating IP that may be held by a node whose agent is down. The other nodes then lack traffic for a verdict,
/// however many clients the fleet has.
fn unobserved_address(status: &v1::FleetStatus) -> Option<&str> {
    let balancers = status.nodes.iter().filter(|node| !node.witness);
    let (live, silent): (Vec<_>, Vec<_>) =
        balancers.partition(|node| node.liveness() == v1::node_status::Liveness::Live);
    let is_live = |holder: &v1::AddressHolder| live.iter().any(|node| node.id == holder.node_id);
    let mut addresses = status.addresses.iter();
    let unobserved = addresses.find(|entry| !entry.holders.iter().any(is_live))?;
    (!silent.is_empty()).then_some(&unobserved.address)
}

/// Returns whether clients have recovered, according to the traffic analysis of the reverting `revision`.
async fn describe_recovery(client: &mut Client, revision: &str) -> String {
    print::note(&format!(
        "revision {revision} reverts the change; checking whether clients recover"
    ));
    let status = fetch_status(client).await.unwrap_or_default();
    let request = v1::GetChangeOutcomeRequest {
        revision: revision.to_owned(),
        checks: Checks::Traffic.into(),
        accept: Vec::new(),
        // A backend that the change took down needs a few health checks to come back.
        down_before: down_backends(&status),
    };
    let reason = match poll_outcome(client, &request, Instant::now() + RECOVERY_TIMEOUT).await {
        Ok(outcome) if outcome.kind() == Kind::Passed => {
            return format!("clients have recovered: {}", outcome.reason);
        }
        Ok(outcome) if outcome.kind() == Kind::Failed => {
            return format!(
                "clients have not recovered: {}; see `hafleet status`",
                outcome.reason
            );
        }
        Ok(outcome) => outcome.reason,
        Err(failure) => failure.to_string(),
    };
    format!("could not confirm that clients have recovered: {reason}; see `hafleet status`")
}

/// Polls for the outcome of a revision. The result is pending only if `deadline` has passed.
async fn poll_outcome(
    client: &mut Client,
    request: &v1::GetChangeOutcomeRequest,
    deadline: Instant,
) -> Result<v1::ChangeOutcome, Failure> {
    let mut progress: Option<Progress> = None;
    let mut last_contact = Instant::now();
    loop {
        let call = client.request(request.clone());
        let result = into_message(client.admin.get_change_outcome(call).await);
        let is_over = Instant::now() >= deadline;
        match result {
            Ok(outcome) if is_over || !outcome.is_pending() => {
                // Every other outcome gets its own message.
                if let (Some(progress), Kind::Applied) = (progress, outcome.kind()) {
                    progress.finish(&format!("{} took no backend down", request.revision));
                }
                return Ok(outcome);
            }
            Ok(outcome) => {
                last_contact = Instant::now();
                let start = || Progress::start(format!("checking {}", request.revision));
                let reason = print::sanitize_line(&outcome.reason);
                progress
                    .get_or_insert_with(start)
                    .update(format!("{}: {reason}", request.revision));
            }
            Err(failure) if is_over || last_contact.elapsed() > CONTACT_TIMEOUT => {
                return Err(unknown_outcome(request, failure));
            }
            Err(_) => {}
        }
        client.pause(POLL_INTERVAL).await?;
    }
}

fn unknown_outcome(
    request: &v1::GetChangeOutcomeRequest,
    cause: impl std::fmt::Display,
) -> Failure {
    let revision = &request.revision;
    let message = format!(
        "{revision} is stored, but its outcome is unknown: {cause}; see `hafleet spec history`"
    );
    Failure::new(Exit::Unreachable, message)
}

pub(super) fn ensure_committed(
    response: &v1::WriteSpecResponse,
    write: &WriteArgs,
) -> Result<(), Failure> {
    check_commit(response, write.force_without_majority)
}

/// Returns a line with the `hafleet rollback` command that undoes the write, if there is a change to roll back.
fn rollback_hint(response: &v1::WriteSpecResponse, scope: &WriteScope) -> String {
    let info = response.revision.clone().unwrap_or_default();
    let options = match scope {
        _ if response.unchanged || info.parent.is_empty() => return String::new(),
        WriteScope::Spec if info.feed_file.is_empty() => String::new(),
        WriteScope::Spec => " --include-feeds".to_owned(),
        WriteScope::SpecWithParts => " --with-parts".to_owned(),
        WriteScope::Parts(parts) => format!(" {}", parts.rollback_option()),
    };
    format!(
        "\nto roll back: hafleet rollback {}{options} --wait 30s",
        info.parent
    )
}

async fn fetch_status(client: &mut Client) -> Result<v1::FleetStatus, Failure> {
    let request = client.request(v1::GetStatusRequest {});
    into_message(client.admin.get_status(request).await)
}

/// Returns the backends that have no available server on some or all load balancers.
fn down_backends(status: &v1::FleetStatus) -> Vec<String> {
    let problems = status.problems.iter();
    let outages = problems.filter(|problem| problem.id.starts_with("backend-down"));
    outages.map(|problem| problem.subject.clone()).collect()
}

/// Fetches the spec text of `revision`. An empty string selects the latest revision.
pub(crate) async fn fetch_spec_text(
    client: &mut Client,
    revision: &str,
) -> Result<String, Failure> {
    let request = client.request(v1::GetSpecRequest {
        revision: revision.to_owned(),
    });
    Ok(into_message(client.admin.get_spec(request).await)?.spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_analysis_is_not_a_success() {
        let mut outcome = v1::ChangeOutcome::new(Kind::Inconclusive, "");
        ensure_observed(&outcome, "inconclusive").unwrap();
        outcome.stalled_nodes.push("lb1".to_owned());
        let failure = ensure_observed(&outcome, "inconclusive").unwrap_err();
        assert_eq!(failure.exit, Exit::Unreachable);
        assert!(failure.to_string().contains("stalled on lb1"), "{failure}");
    }
}

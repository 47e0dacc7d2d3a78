//! The data plane's fields in the node's report, kept small enough for gossip.

use hafleet_cluster::View;
use hafleet_model::Revision;
use hafleet_model::report::{ApplyState, CanaryState};

/// The maximum length of an error in gossip.
const MAX_REASON_BYTES: usize = 800;

/// Returns the form of `state` that is gossiped, which never contains `Revision::LOCAL`.
///
/// `Revision::LOCAL` is a placeholder for specs outside the fleet's history. It is used for a rollout's candidate, and
/// for a *local configuration*: a spec that an operator has set for this node only.
pub(crate) fn reported_apply_state(state: &ApplyState) -> ApplyState {
    let is_fleet_revision = |revision: &Revision| *revision != Revision::LOCAL;
    match state {
        ApplyState::Applying { revision }
        | ApplyState::Applied { revision, .. }
        | ApplyState::Failed { revision, .. }
            if !is_fleet_revision(revision) =>
        {
            ApplyState::Waiting
        }
        ApplyState::Failed {
            revision,
            error,
            running,
        } => ApplyState::Failed {
            revision: *revision,
            error: error.clone(),
            running: running.filter(is_fleet_revision),
        },
        other => other.clone(),
    }
}

pub(crate) fn shorten(reason: &str) -> String {
    let line = reason
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join("; ");
    if line.len() <= MAX_REASON_BYTES {
        return line;
    }
    let end = (0..=MAX_REASON_BYTES)
        .rev()
        .find(|end| line.is_char_boundary(*end))
        .unwrap_or(0);
    format!("{}…", &line[..end])
}

/// What a node is running: `(spec revision, endpoints revision, HAProxy PID, canary state)`. Callers compare two
/// values to detect that HAProxy's configuration or process has changed.
pub type RunningState = (
    Option<Revision>,
    Option<Revision>,
    Option<u32>,
    Option<CanaryState>,
);

pub fn running_state(view: &View) -> RunningState {
    let report = view.local_member().map(|member| &member.report);
    report.map_or_else(RunningState::default, |report| {
        let pid = report.data_plane.pid;
        (
            report.apply.running(),
            report.endpoints.applied,
            pid,
            report.canary,
        )
    })
}

#[cfg(test)]
mod tests {
    use hafleet_model::report::ApplyMethod;

    use super::*;

    #[test]
    fn local_config_is_not_reported_as_revision() {
        let fleet_revision = "2.5".parse().unwrap();
        let applied = |revision| ApplyState::Applied {
            revision,
            change: ApplyMethod::Reload,
        };
        let failed = |revision, running| ApplyState::Failed {
            revision,
            error: "reload failed".into(),
            running,
        };
        assert_eq!(
            reported_apply_state(&applied(fleet_revision)),
            applied(fleet_revision)
        );
        assert_eq!(
            reported_apply_state(&applied(Revision::LOCAL)),
            ApplyState::Waiting
        );
        assert_eq!(
            reported_apply_state(&failed(Revision::LOCAL, Some(fleet_revision))),
            ApplyState::Waiting
        );
        assert_eq!(
            reported_apply_state(&failed(fleet_revision, Some(Revision::LOCAL))),
            failed(fleet_revision, None)
        );
    }

    #[test]
    fn reason_is_shortened_to_one_line() {
        assert_eq!(shorten("a\n  b\n"), "a; b");
        let long = shorten(&"ü".repeat(1_000));
        assert!(long.len() <= MAX_REASON_BYTES + '…'.len_utf8() && long.ends_with('…'));
    }
}

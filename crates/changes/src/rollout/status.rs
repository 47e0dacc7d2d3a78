//! Converts the state of rollouts to API messages.

use std::collections::BTreeSet;

use hafleet_api::convert::{duration, timestamp};
use hafleet_api::v1;
use hafleet_cluster::{Member, View};
use hafleet_model::rollout::{RollbackRecord, Rollout};
use hafleet_model::{Digest, NodeId};
use hafleet_rollout::{Assessment, CanaryProgress, Counts};

/// Converts `rollout` to its API message. The caller fills in `next`, the start time of the next wave.
pub fn rollout_message(view: &View, rollout: &Rollout) -> v1::Rollout {
    let node = |id: &NodeId| {
        let (state, error) = node_state(view.member(id), rollout);
        v1::RolloutNode {
            node_id: id.to_string(),
            state: state.into(),
            error,
        }
    };
    let plan = rollout.plan.as_ref();
    let waves = plan.map_or([].as_slice(), |plan| &plan.rules.waves);
    // The API numbers waves from 1. A promoted rollout is in its last wave.
    let wave_number = plan.map_or(0, |plan| match plan.promoted {
        Some(_) => waves.len(),
        None => plan.wave + 1,
    });
    // After the promotion, all nodes run the spec, so no canaries are listed.
    let nodes = match rollout.promoted() {
        Some(_) => Vec::new(),
        None => rollout.nodes.iter().map(node).collect(),
    };
    v1::Rollout {
        digest: rollout.submitted_digest.to_string(),
        nodes,
        provenance: Some(rollout.provenance.clone().into()),
        waves: waves.iter().map(ToString::to_string).collect(),
        wave: u32::try_from(wave_number).unwrap_or(u32::MAX),
        next: None,
        waits: plan
            .and_then(|plan| plan.paused.clone())
            .unwrap_or_default(),
        paused: plan.is_some_and(|plan| plan.paused.is_some()),
    }
}

/// Returns a canary's state and its error message, if any. In the API, `Silent` means unreachable. `Refused` means
/// that HAProxy rejected the candidate. `Apart` means that the node runs a local configuration instead.
fn node_state(member: Option<&Member>, rollout: &Rollout) -> (v1::rollout_node::State, String) {
    use v1::rollout_node::State;
    let Some(member) = member.filter(|member| member.liveness.is_live()) else {
        return (State::Silent, String::new());
    };
    let local_config = member.report.local_config.as_ref();
    let Some(canary) = member.report.canary else {
        return match local_config {
            Some(_) => (State::Apart, String::new()),
            None => (State::Waiting, String::new()),
        };
    };
    // The node may still report its state for the candidate of an earlier rollout.
    if !rollout.has_candidate(canary.candidate) {
        return (State::Waiting, String::new());
    }
    match local_config.and_then(|local_config| local_config.error.clone()) {
        Some(error) => (State::Refused, error),
        None if canary.is_running => (State::Running, String::new()),
        None => (State::Waiting, String::new()),
    }
}

/// Builds the API message that compares the canaries (`nodes`) with the nodes on the old spec (`others`). `settled`
/// means that there is a verdict. `suspicion` is the reason why the wave is suspended (see [`RolloutStatus`]).
pub(crate) fn comparison_message(status: RolloutStatus) -> v1::RolloutComparison {
    let traffic = |counts: Counts| v1::RolloutTraffic {
        requests: counts.responses,
        errors: counts.errors,
        refused: counts.rejections,
        connections: counts.connections,
        failed_connections: counts.failed_handshakes.saturating_add(counts.unanswered),
    };
    let progress = status.progress;
    v1::RolloutComparison {
        lasted: Some(duration(progress.elapsed)),
        nodes: Some(traffic(progress.canaries)),
        others: Some(traffic(progress.peers)),
        settled: matches!(progress.assessment, Assessment::Done(_)),
        suspicion: progress.suspension.unwrap_or_default(),
    }
}

pub(crate) fn analysis_message(assessment: Assessment) -> v1::TrafficAnalysis {
    match assessment {
        Assessment::Done(conclusion) => conclusion.into(),
        Assessment::Pending(reason) => v1::TrafficAnalysis {
            reason,
            ..v1::TrafficAnalysis::default()
        },
    }
}

pub(crate) fn rollback_message(rollback: RollbackRecord) -> v1::TakenBack {
    v1::TakenBack {
        digest: rollback.spec.to_string(),
        node_ids: rollback.nodes.iter().map(ToString::to_string).collect(),
        at: Some(timestamp(rollback.at_ms)),
        reason: rollback.reason,
        harmful: rollback.is_regression,
        provenance: Some(rollback.provenance.into()),
    }
}

/// The progress of the wave that the leader is analysing. If the leader suspects a regression, it *suspends* the wave:
/// the canaries return to the old spec until a retry.
#[derive(Debug, Clone)]
pub(crate) struct RolloutStatus {
    pub(crate) candidate_digest: Digest,
    /// All canaries, even while the wave is suspended.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) progress: CanaryProgress,
    /// The earliest start of the next wave in Unix milliseconds, if known.
    pub(crate) next_wave_at_ms: Option<i64>,
    /// The reason why the next wave has not started. May be empty.
    pub(crate) wait_reason: String,
}

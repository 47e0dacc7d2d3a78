//! Rollouts as callers are told of them.

use std::collections::BTreeSet;

use hafleet_api::convert::{duration, timestamp};
use hafleet_api::v1;
use hafleet_cluster::{Member, View};
use hafleet_model::rollout::{Rollout, TakenBack};
use hafleet_model::{Digest, NodeId};
use hafleet_rollout::{Assessment, Counts, Progress};

/// `rollout` as callers are told of it, and how far each of its nodes is.
pub fn rollout_message(view: &View, rollout: &Rollout) -> v1::Rollout {
    let node = |id: &NodeId| {
        let (state, error) = progress(view.member(id), rollout);
        v1::RolloutNode {
            node_id: id.to_string(),
            state: state.into(),
            error,
        }
    };
    let plan = rollout.plan.as_ref();
    let waves = plan.map_or([].as_slice(), |plan| &plan.rules.waves);
    let wave = plan.map_or(0, |plan| match plan.promoted {
        Some(_) => waves.len(),
        None => plan.wave + 1,
    });
    let nodes = rollout.nodes.iter();
    let nodes = nodes.filter(|_| rollout.promoted().is_none());
    v1::Rollout {
        digest: rollout.given.to_string(),
        nodes: nodes.map(node).collect(),
        provenance: Some(rollout.provenance.clone().into()),
        waves: waves.iter().map(ToString::to_string).collect(),
        wave: u32::try_from(wave).unwrap_or(u32::MAX),
        next: None,
        waits: plan
            .and_then(|plan| plan.paused.clone())
            .unwrap_or_default(),
        paused: plan.is_some_and(|plan| plan.paused.is_some()),
    }
}

fn progress(member: Option<&Member>, rollout: &Rollout) -> (v1::rollout_node::State, String) {
    use v1::rollout_node::State;
    let Some(member) = member.filter(|member| member.liveness.is_live()) else {
        return (State::Silent, String::new());
    };
    let (own, tries) = (&member.report.own_configuration, member.report.tries);
    let error = own.as_ref().and_then(|own| own.error.clone());
    match (tries.filter(|tries| rollout.makes(tries.spec)), error) {
        (Some(_), Some(error)) => (State::Refused, error),
        (Some(tries), None) if tries.runs => (State::Running, String::new()),
        (None, _) if own.is_some() && tries.is_none() => (State::Apart, String::new()),
        _ => (State::Waiting, String::new()),
    }
}

pub(crate) fn comparison(status: RolloutStatus) -> v1::RolloutComparison {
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

pub(crate) fn taken_back_message(tried: TakenBack) -> v1::TakenBack {
    v1::TakenBack {
        digest: tried.spec.to_string(),
        node_ids: tried.nodes.iter().map(ToString::to_string).collect(),
        at: Some(timestamp(tried.at_ms)),
        reason: tried.reason,
        harmful: tried.does_harm,
        provenance: Some(tried.provenance.into()),
    }
}

/// How a trial goes.
#[derive(Debug, Clone)]
pub(crate) struct RolloutStatus {
    /// The digest of what is tried.
    pub(crate) spec: Digest,
    /// All nodes of the trial.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) progress: Progress,
    /// When the next wave follows at the earliest, in milliseconds since 1970, where that is known.
    pub(crate) next_ms: Option<i64>,
    /// Why it does not follow yet; may be empty.
    pub(crate) waits: String,
}

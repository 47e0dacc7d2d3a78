//! Conversions for watched changes and their outcomes.

use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_model::watch::{ChangeOutcome, OutcomeKind};

use crate::v1::change_outcome::Kind;
use crate::{Failure, v1};

/// The maximum total length of the names in `accept`, which are replicated with the overrides.
const MAX_ACCEPT_BYTES: usize = 16 * 1024;

/// A validated [`v1::WatchOptions`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOptions {
    pub timeout: Duration,
    pub reverts: bool,
    pub accept: BTreeSet<String>,
}

impl TryFrom<v1::WatchOptions> for WatchOptions {
    type Error = Failure;

    fn try_from(options: v1::WatchOptions) -> Result<Self, Failure> {
        let timeout = options.timeout.and_then(|timeout| timeout.try_into().ok());
        let timeout = timeout.ok_or_else(|| {
            Failure::invalid(
                "watch.timeout",
                "is missing or negative; specify a duration such as 60s",
            )
        })?;
        let bytes: usize = options.accept.iter().map(String::len).sum();
        if bytes > MAX_ACCEPT_BYTES {
            let problem = format!("has {bytes} bytes of names; shorten it to {MAX_ACCEPT_BYTES}");
            return Err(Failure::invalid("watch.accept", problem));
        }
        Ok(Self {
            timeout,
            reverts: options.revert,
            accept: options.accept.into_iter().collect(),
        })
    }
}

impl From<ChangeOutcome> for v1::ChangeOutcome {
    fn from(outcome: ChangeOutcome) -> Self {
        let kind = match outcome.kind {
            OutcomeKind::Pending => Kind::Unspecified,
            OutcomeKind::Applied => Kind::Applied,
            OutcomeKind::Passed => Kind::Passed,
            OutcomeKind::Inconclusive => Kind::Inconclusive,
            OutcomeKind::Reverted => Kind::Reverted,
            OutcomeKind::Superseded => Kind::Superseded,
            OutcomeKind::Failed => Kind::Failed,
        };
        let reverted_by = outcome.reverted_by.map(|revision| revision.to_string());
        Self {
            reverted_by: reverted_by.unwrap_or_default(),
            revert_error: outcome.revert_error.unwrap_or_default(),
            stalled_nodes: outcome
                .stalled_nodes
                .iter()
                .map(ToString::to_string)
                .collect(),
            ..Self::new(kind, outcome.reason)
        }
    }
}

impl From<v1::TrafficAnalysis> for v1::ChangeOutcome {
    fn from(analysis: v1::TrafficAnalysis) -> Self {
        use v1::traffic_analysis::Verdict;
        let kind = match analysis.verdict() {
            Verdict::Unspecified => Kind::Unspecified,
            Verdict::Passed => Kind::Passed,
            Verdict::Failed => Kind::Failed,
            Verdict::Inconclusive => Kind::Inconclusive,
        };
        Self::new(kind, analysis.reason)
    }
}

impl v1::ChangeOutcome {
    pub fn new(kind: Kind, reason: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            reason: reason.into(),
            ..Self::default()
        }
    }

    pub fn is_pending(&self) -> bool {
        self.kind() == Kind::Unspecified
    }
}

impl v1::GetRolloutResponse {
    /// Returns the recorded outcome of the rollout with `digest`, unless the record is older than `started_at`. If the
    /// rollout ended before its last wave, no revision was written, and `reverted_by` is empty.
    pub fn outcome_of(
        &self,
        digest: &str,
        started_at: Option<pbjson_types::Timestamp>,
    ) -> Option<v1::ChangeOutcome> {
        use crate::convert::timestamp_order;
        let is_match =
            |other: &str, at| other == digest && timestamp_order(at) >= timestamp_order(started_at);
        if let Some(rollback) = &self.taken_back
            && is_match(&rollback.digest, rollback.at)
        {
            let rolled_back = || v1::ChangeOutcome::new(Kind::Reverted, &rollback.reason);
            return Some(self.last_wave_outcome.clone().unwrap_or_else(rolled_back));
        }
        let promotion = self.promotion.as_ref()?;
        let analysis = promotion.analysis.clone().unwrap_or_default();
        is_match(&promotion.digest, promotion.at).then(|| v1::ChangeOutcome {
            stalled_nodes: self.stalled_nodes.clone(),
            ..v1::ChangeOutcome::from(analysis)
        })
    }
}

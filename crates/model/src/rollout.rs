//! The replicated state of a canary rollout.
//!
//! During a rollout, the spec document keeps the current spec. A [`Rollout`] in the overrides describes the *candidate*
//! spec, the *canary* nodes that run it, and its deadline. Each node derives what to run from its documents and its
//! clock alone ([`desired_config`]).
//!
//! An *automatic* rollout advances according to a [`RolloutPlan`]. A rollout without a plan is a *manual canary*,
//! and only a user can promote its candidate.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::NodeId;
use crate::overrides::{Overrides, Provenance};
use crate::revision::{Digest, Revision, RevisionId};
use crate::spec::RolloutRules;

/// The difference between a spec text and its candidate: the bytes `from..to` of the spec are replaced by `text`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecPatch {
    /// The digest of the spec text that the patch applies to.
    #[serde(rename = "of")]
    pub base: Digest,
    from: usize,
    to: usize,
    text: Arc<str>,
    /// The digest of the candidate that the patch produces.
    #[serde(rename = "makes")]
    pub result: Digest,
}

/// Omits the replacement text, which may contain passwords.
impl fmt::Debug for SpecPatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change")
            .field("of", &self.base)
            .field("makes", &self.result)
            .finish_non_exhaustive()
    }
}

impl SpecPatch {
    /// The maximum size of the replacement text, which is sent to all nodes with every write of the overrides.
    pub const MAX_BYTES: usize = 1024 * 1024;

    pub fn between(old: &str, new: &str) -> Self {
        let from = common_prefix_len(old.chars(), new.chars());
        let old_rest = old.get(from..).unwrap_or_default();
        let new_rest = new.get(from..).unwrap_or_default();
        let suffix_len = common_prefix_len(old_rest.chars().rev(), new_rest.chars().rev());
        let text = new_rest.get(..new_rest.len().saturating_sub(suffix_len));
        Self {
            base: Digest::of(old.as_bytes()),
            from,
            to: old.len().saturating_sub(suffix_len),
            text: text.unwrap_or_default().into(),
            result: Digest::of(new.as_bytes()),
        }
    }

    /// Returns the candidate, or `None` if patching `spec` does not produce the expected digest.
    pub fn apply(&self, spec: &str) -> Option<String> {
        let candidate = [spec.get(..self.from)?, &*self.text, spec.get(self.to..)?].concat();
        (Digest::of(candidate.as_bytes()) == self.result).then_some(candidate)
    }

    /// Returns the length of the replacement text, in bytes.
    pub fn size(&self) -> usize {
        self.text.len()
    }
}

/// Returns the length in bytes of the common prefix of two character sequences.
fn common_prefix_len(left: impl Iterator<Item = char>, right: impl Iterator<Item = char>) -> usize {
    let common = left.zip(right).take_while(|(left, right)| left == right);
    common.map(|(left, _)| left.len_utf8()).sum()
}

/// A rollout in progress: a candidate spec, the nodes that run it, and its deadline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The patches that produce the candidate. A rollout starts with one patch, for the current spec. After an edit of
    /// the spec, there is one patch for the old text and one for the new text (see [`Self::with_edit`]). Empty if
    /// [`Self::skipped_canary`] is true.
    #[serde(rename = "changes")]
    pub patches: Vec<SpecPatch>,
    /// The digest of the candidate as submitted. It identifies the rollout even after edits have changed the candidate.
    #[serde(rename = "given")]
    pub submitted_digest: Digest,
    /// The canaries: the nodes that run the candidate.
    pub nodes: BTreeSet<NodeId>,
    /// The state of an automatic rollout; `None` for a manual canary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<RolloutPlan>,
    /// The author, comment and deadline.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// The rules and progress of an automatic rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPlan {
    /// The spec's rollout rules when the rollout started.
    pub rules: RolloutRules,
    /// Frontends and backends whose regressions do not cause a rollback.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<String>,
    /// The critical problems that `hafleet status` reported before the rollout started. Any other critical problem
    /// stops the rollout from advancing.
    #[serde(rename = "known", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub preexisting_problems: BTreeSet<ProblemKey>,
    /// The index of the current wave in `rules.waves`.
    pub wave: usize,
    /// Why the rollout is waiting for a user; `None` while it advances automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// The spec revision to which the candidate was promoted. All nodes then run that revision. The rollout continues
    /// only so that the revision's traffic is monitored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted: Option<Revision>,
    /// The result of the wave that led to the pause or to the promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conclusion: Option<Conclusion>,
}

/// The identity of a problem in `hafleet status`. It is stored as `ID SUBJECT`, or as `ID` without a subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct ProblemKey {
    pub id: String,
    pub subject: String,
}

impl ProblemKey {
    pub const BACKEND_DOWN: &str = "backend-down";
    pub const BACKEND_DOWN_ON_SOME: &str = "backend-down-on-some";
}

impl From<String> for ProblemKey {
    fn from(text: String) -> Self {
        let (id, subject) = text.split_once(' ').unwrap_or((&text, ""));
        let (id, subject) = (id.to_owned(), subject.to_owned());
        Self { id, subject }
    }
}

impl From<ProblemKey> for String {
    fn from(key: ProblemKey) -> Self {
        format!("{} {}", key.id, key.subject).trim_end().to_owned()
    }
}

/// The result of the traffic analysis of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every changed frontend and backend served enough requests, and no metric became worse.
    Passed,
    /// The change caused a regression.
    Failed,
    /// The analysis had too little data, or the data was unclear.
    #[serde(other)]
    Inconclusive,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conclusion {
    pub verdict: Verdict,
    /// The measurements that support the verdict. For an inconclusive verdict, this explains what is missing.
    pub reason: String,
}

impl Conclusion {
    pub fn passed(reason: String) -> Self {
        let verdict = Verdict::Passed;
        Self { verdict, reason }
    }

    pub fn failed(reason: String) -> Self {
        let verdict = Verdict::Failed;
        Self { verdict, reason }
    }

    pub fn inconclusive(reason: String) -> Self {
        let verdict = Verdict::Inconclusive;
        Self { verdict, reason }
    }
}

/// The record of the last rollout that completed. A CLI command that waits for its rollout reports success only if
/// `spec` matches the spec that the command submitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The digest of the spec as it was submitted.
    pub spec: Digest,
    /// The spec revision that the candidate was promoted to.
    pub revision: Revision,
    /// When the last wave ended, in Unix milliseconds by the leader's clock.
    pub at_ms: i64,
    pub conclusion: Conclusion,
}

/// How long a paused rollout waits for a user before it expires.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Extra time that is added to a wave's analysis time to get the rollout's deadline.
const DEADLINE_MARGIN: Duration = Duration::from_secs(60);

impl RolloutPlan {
    pub fn new(rules: RolloutRules) -> Self {
        Self {
            rules,
            accept: BTreeSet::new(),
            preexisting_problems: BTreeSet::new(),
            wave: 0,
            paused: None,
            promoted: None,
            conclusion: None,
        }
    }

    /// Returns the backends that had no available server on some node before the rollout started.
    pub fn down_before(&self) -> BTreeSet<String> {
        let ids = [ProblemKey::BACKEND_DOWN, ProblemKey::BACKEND_DOWN_ON_SOME];
        let problems = self.preexisting_problems.iter();
        let outages = problems.filter(|problem| ids.contains(&problem.id.as_str()));
        outages.map(|problem| problem.subject.clone()).collect()
    }

    /// Returns how far ahead [`Rollout::renew`] sets the deadline. The deadline must leave time for a wave's analysis.
    /// After a promotion, the TTL is shorter, because the promoted spec is analysed only for the minimum time.
    fn ttl(&self) -> Duration {
        let min_analysis_time = self.rules.settle;
        let max_analysis_time = min_analysis_time.max(self.rules.patience);
        match self.paused {
            Some(_) => PAUSE_TIMEOUT,
            None if self.promoted.is_some() => min_analysis_time.duration() + DEADLINE_MARGIN,
            None => max_analysis_time.duration() + DEADLINE_MARGIN,
        }
    }
}

impl Rollout {
    /// Moves the deadline to one TTL after `now_ms`. A manual canary keeps its deadline.
    pub fn renew(&mut self, now_ms: i64) {
        if let Some(plan) = &self.plan {
            let ttl_ms = i64::try_from(plan.ttl().as_millis()).unwrap_or(i64::MAX);
            self.provenance.until_ms = Some(now_ms.saturating_add(ttl_ms));
        }
    }

    /// Returns whether [`Self::renew`] would extend the deadline by more than half of `DEADLINE_MARGIN`.
    pub fn needs_renewal(&self, now_ms: i64) -> bool {
        let mut renewed = self.clone();
        renewed.renew(now_ms);
        let (Some(renewed_ms), Some(current_ms)) =
            (renewed.provenance.until_ms, self.provenance.until_ms)
        else {
            return false;
        };
        let tolerance_ms = i64::try_from(DEADLINE_MARGIN.as_millis() / 2).unwrap_or(i64::MAX);
        renewed_ms.saturating_sub(current_ms) > tolerance_ms
    }

    /// Returns the time at which the rollout was paused, in Unix milliseconds, and the reason.
    ///
    /// The time is not stored. Pausing sets the deadline `PAUSE_TIMEOUT` ahead, so this method subtracts that timeout.
    pub fn paused(&self) -> Option<(i64, &str)> {
        let reason = self.plan.as_ref()?.paused.as_deref()?;
        let timeout_ms = i64::try_from(PAUSE_TIMEOUT.as_millis()).ok()?;
        Some((self.provenance.until_ms?.saturating_sub(timeout_ms), reason))
    }

    /// Returns whether any of the patches produces the text with `digest`.
    pub fn has_candidate(&self, digest: Digest) -> bool {
        self.patches.iter().any(|patch| patch.result == digest)
    }

    pub fn has_same_candidate(&self, other: &Self) -> bool {
        self.submitted_digest == other.submitted_digest
    }

    /// Returns whether the candidate was promoted to the spec revision `id`, or to an earlier one. Always `false` for a
    /// manual canary.
    ///
    /// A promotion first writes the spec, and then records the revision in the plan. Between these two steps, this
    /// method recognizes the promoted revision by its digest.
    pub fn is_promoted_to(&self, id: RevisionId) -> bool {
        let Some(plan) = &self.plan else {
            return false;
        };
        match plan.promoted {
            Some(revision) => revision <= id.revision,
            None => self.has_candidate(id.digest),
        }
    }

    pub fn promoted(&self) -> Option<Revision> {
        self.plan.as_ref()?.promoted
    }

    /// Returns whether the spec was committed without a canary, because the fleet has only one load balancer.
    pub fn skipped_canary(&self) -> bool {
        self.patches.is_empty()
    }

    /// Returns the patch that applies to the spec text with `spec_digest`. After a promotion, no patch applies.
    pub fn patch_for(&self, spec_digest: Digest) -> Option<&SpecPatch> {
        if self.promoted().is_some() {
            return None;
        }
        self.patches.iter().find(|patch| patch.base == spec_digest)
    }

    /// Returns the rollout after an edit that turned `old_spec` into `new_spec`. `candidate` is the candidate with the
    /// same edit applied. The patch for `old_spec` is kept for nodes that do not have `new_spec` yet (invariant I19).
    pub fn with_edit(&self, (old_spec, new_spec): (&str, &str), candidate: &str) -> Self {
        let old_patch = self.patch_for(Digest::of(old_spec.as_bytes())).cloned();
        let new_patch = SpecPatch::between(new_spec, candidate);
        // If the edit left the spec text unchanged, the new patch replaces the old one.
        let patches = match old_patch {
            Some(old_patch) if old_patch.base != new_patch.base => vec![old_patch, new_patch],
            _ => vec![new_patch],
        };
        Self {
            patches,
            ..self.clone()
        }
    }
}

/// The record of the last rollout that was rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackRecord {
    /// The digest of the candidate as submitted.
    pub spec: Digest,
    pub nodes: BTreeSet<NodeId>,
    /// When the rollback happened, in Unix milliseconds by the leader's clock.
    pub at_ms: i64,
    /// The reason, as a clause such as "the rollout was aborted".
    pub reason: String,
    /// Whether the fleet rolled back automatically because of a regression.
    #[serde(
        rename = "does_harm",
        default,
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_regression: bool,
    /// Whether a user aborted the rollout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_aborted: bool,
    /// The author and comment of the rollout.
    #[serde(flatten)]
    pub provenance: Provenance,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredConfig<'a> {
    /// The node's own configuration, which it runs instead of the fleet's spec.
    Local,
    /// The candidate that this patch produces from the spec.
    Candidate(&'a SpecPatch),
    Spec,
}

/// Determines the configuration that `node` should run (invariant I15).
///
/// `spec_digest` identifies the newest spec that the node has stored. `now_ms` must use the same clock as the
/// timestamps in `overrides`.
pub fn desired_config<'a>(
    has_local_config: bool,
    spec_digest: Digest,
    overrides: &'a Overrides,
    now_ms: i64,
    node: &NodeId,
) -> DesiredConfig<'a> {
    if has_local_config {
        return DesiredConfig::Local;
    }
    let rollout = overrides.rollout.as_deref();
    let patch = rollout
        .filter(|rollout| rollout.provenance.is_active(now_ms) && rollout.nodes.contains(node))
        .and_then(|rollout| rollout.patch_for(spec_digest));
    patch.map_or(DesiredConfig::Spec, DesiredConfig::Candidate)
}

#[cfg(test)]
#[path = "rollout_tests.rs"]
mod tests;

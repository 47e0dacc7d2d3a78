//! A change of the spec that some nodes run before the others: the *candidate*.
//!
//! The newest spec stays the one that is proved. The overrides name the nodes that run the candidate, and when that ends
//! ([`Rollout`]). What a node runs follows from its documents and a clock alone ([`wanted`]).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::NodeId;
use crate::overrides::{Overrides, Provenance};
use crate::revision::{Digest, Revision, Stamp};
use crate::spec::RolloutRules;

/// How a candidate differs from a text of the spec: what stands in place of one part of it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The digest of the text that it changes.
    pub of: Digest,
    /// The byte at which the part begins.
    from: usize,
    /// The byte after it.
    to: usize,
    /// What stands in its place.
    text: Arc<str>,
    /// The digest of the candidate.
    pub makes: Digest,
}

/// Passwords may be in the text.
impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change")
            .field("of", &self.of)
            .field("makes", &self.makes)
            .finish_non_exhaustive()
    }
}

impl Change {
    /// The most bytes that may stand in place of the part: each write of the overrides sends them to all nodes.
    pub const MAX_BYTES: usize = 1024 * 1024;

    /// What makes `new` of `old`.
    pub fn between(old: &str, new: &str) -> Self {
        let from = alike(old.chars(), new.chars());
        let old_rest = old.get(from..).unwrap_or_default();
        let new_rest = new.get(from..).unwrap_or_default();
        let after = alike(old_rest.chars().rev(), new_rest.chars().rev());
        let text = new_rest.get(..new_rest.len().saturating_sub(after));
        Self {
            of: Digest::of(old.as_bytes()),
            from,
            to: old.len().saturating_sub(after),
            text: text.unwrap_or_default().into(),
            makes: Digest::of(new.as_bytes()),
        }
    }

    /// The candidate that it makes of `spec`; none where that is not the text that was meant.
    pub fn apply(&self, spec: &str) -> Option<String> {
        let made = [spec.get(..self.from)?, &*self.text, spec.get(self.to..)?].concat();
        (Digest::of(made.as_bytes()) == self.makes).then_some(made)
    }

    /// How many bytes stand in place of the part.
    pub fn size(&self) -> usize {
        self.text.len()
    }
}

/// How many bytes two texts have alike, from where they begin.
fn alike(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    let alike = one.zip(other).take_while(|(one, other)| one == other);
    alike.map(|(one, _)| one.len_utf8()).sum()
}

/// Nodes that run a candidate, since when and until when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// How the candidate differs from the spec, for each text of the spec beside which it holds.
    pub changes: Vec<Change>,
    /// The digest of the candidate as it was given. Edits of the spec change the candidate, and not this.
    pub given: Digest,
    /// Which nodes.
    pub nodes: BTreeSet<NodeId>,
    /// How it goes on by itself; none where a person has it in hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<Plan>,
    /// Who began it, why, and until when.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// How a candidate gets from some nodes to all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// What the spec said when it began.
    pub rules: RolloutRules,
    /// Frontends and backends whose figures take nothing back.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<String>,
    /// What was critically wrong with the fleet when it began, by id and subject. Nothing else may be when it goes on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub known: BTreeSet<String>,
    /// The place of the current wave in `rules.waves`.
    pub wave: usize,
    /// Why it waits for a person; none while it goes on by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// The revision of the spec that the candidate has become. It is watched for a while, and tried by nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted: Option<Revision>,
    /// The verdict of the current wave if it has caused a pause, or of the wave that led to the promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conclusion: Option<Conclusion>,
}

/// What the traffic analysis says about a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every changed proxy served enough requests, and no metric became worse.
    Passed,
    /// The change harms clients.
    Failed,
    /// The evidence is missing or unclear.
    #[serde(other)]
    Inconclusive,
}

/// A verdict and its reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conclusion {
    /// The verdict.
    pub verdict: Verdict,
    /// The evidence for it, or what is missing.
    pub reason: String,
}

impl Conclusion {
    /// Returns the verdict "passed".
    pub fn passed(reason: String) -> Self {
        let verdict = Verdict::Passed;
        Self { verdict, reason }
    }

    /// Returns the verdict "failed".
    pub fn failed(reason: String) -> Self {
        let verdict = Verdict::Failed;
        Self { verdict, reason }
    }

    /// Returns the verdict "inconclusive".
    pub fn inconclusive(reason: String) -> Self {
        let verdict = Verdict::Inconclusive;
        Self { verdict, reason }
    }
}

/// The record of the last rollout that completed. A waiting command reports success only if it finds its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The digest of the spec as it was submitted.
    pub spec: Digest,
    /// The revision that it became.
    pub revision: Revision,
    /// When the last wave ended, in milliseconds since 1970 by the leader's clock.
    pub at_ms: i64,
    /// The verdict.
    pub conclusion: Conclusion,
}

/// How long a candidate holds that waits for a person.
const WAITING: Duration = Duration::from_secs(24 * 3_600);
/// For how much longer than a wave is watched its nodes run the candidate.
const SPARE: Duration = Duration::from_secs(60);

impl Plan {
    /// Returns the plan of a rollout that has not begun.
    pub fn new(rules: RolloutRules) -> Self {
        Self {
            rules,
            accept: BTreeSet::new(),
            known: BTreeSet::new(),
            wave: 0,
            paused: None,
            promoted: None,
            conclusion: None,
        }
    }

    /// For how long it holds if the leader says no more: as long as a wave may be watched, and a minute.
    fn lasting(&self) -> Duration {
        let (settle, patience) = (self.rules.settle, self.rules.patience);
        match self.paused {
            Some(_) => WAITING,
            None if self.promoted.is_some() => settle.duration() + SPARE,
            None => settle.max(patience).duration() + SPARE,
        }
    }
}

impl Rollout {
    /// Has the nodes run the candidate for as long from `now_ms` as its plan asks for. By hand its end stays.
    pub fn renew(&mut self, now_ms: i64) {
        if let Some(plan) = &self.plan {
            let lasting = i64::try_from(plan.lasting().as_millis()).unwrap_or(i64::MAX);
            self.provenance.until_ms = Some(now_ms.saturating_add(lasting));
        }
    }

    /// Whether so little time is left at `now_ms` that a wave which is watched from now on would end before that.
    pub fn is_short(&self, now_ms: i64) -> bool {
        let mut renewed = self.clone();
        renewed.renew(now_ms);
        let missing = renewed.provenance.until_ms.zip(self.provenance.until_ms);
        let spare = i64::try_from(SPARE.as_millis() / 2).unwrap_or(i64::MAX);
        missing.is_some_and(|(wanted, has)| wanted.saturating_sub(has) > spare)
    }

    /// Since when it waits for a person, and why.
    pub fn paused(&self) -> Option<(i64, &str)> {
        let reason = self.plan.as_ref()?.paused.as_deref()?;
        let waiting = i64::try_from(WAITING.as_millis()).ok()?;
        Some((self.provenance.until_ms?.saturating_sub(waiting), reason))
    }

    /// Whether the text with the digest `made` is the candidate, beside whichever text of the spec.
    pub fn makes(&self, made: Digest) -> bool {
        self.changes.iter().any(|change| change.makes == made)
    }

    /// Whether both have nodes run the same candidate.
    pub fn is_of(&self, other: &Self) -> bool {
        self.given == other.given
    }

    /// Whether the candidate has become the spec with `stamp`, and is still watched.
    pub fn has_become(&self, stamp: Stamp) -> bool {
        let Some(plan) = &self.plan else {
            return false;
        };
        match plan.promoted {
            Some(revision) => revision == stamp.revision,
            None => self.makes(stamp.digest),
        }
    }

    /// The revision of the spec that the candidate has become, while that is watched.
    pub fn promoted(&self) -> Option<Revision> {
        self.plan.as_ref()?.promoted
    }

    /// Returns whether the spec was committed without a canary, because the fleet has only one load balancer.
    pub fn skipped_canary(&self) -> bool {
        self.changes.is_empty()
    }

    /// What makes the candidate of the spec with the digest `spec`; none where it was not begun beside that one.
    pub fn change_of(&self, spec: Digest) -> Option<&Change> {
        if self.promoted().is_some() {
            return None;
        }
        self.changes.iter().find(|change| change.of == spec)
    }

    /// The same where the spec `old` becomes `new`, and its candidate `candidate`.
    pub fn edited(&self, (old, new): (&str, &str), candidate: &str) -> Self {
        let change = self.change_of(Digest::of(old.as_bytes())).cloned();
        let next = Change::between(new, candidate);
        let changes = change.filter(|change| change.of != next.of).into_iter();
        Self {
            changes: changes.chain([next]).collect(),
            ..self.clone()
        }
    }
}

/// The last candidate that was taken back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenBack {
    /// The digest of its text.
    pub spec: Digest,
    /// The nodes that were to run it.
    pub nodes: BTreeSet<NodeId>,
    /// When it was taken back, in milliseconds since 1970 by the leader's clock.
    pub at_ms: i64,
    /// Why, in words that begin a sentence.
    pub reason: String,
    /// Whether the fleet took it back because of what it did there, and no person.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub does_harm: bool,
    /// Whether a person has aborted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_aborted: bool,
    /// Who had begun it, and why.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// What a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// Its own configuration.
    Own,
    /// The candidate that this makes of the spec.
    Candidate(&'a Change),
    /// The spec.
    Spec,
}

/// What `node` runs at `now_ms`, by the clock that the times in `overrides` count by, where `spec` is the digest of the newest
/// spec that it has stored.
pub fn wanted<'a>(
    has_own: bool,
    spec: Digest,
    overrides: &'a Overrides,
    now_ms: i64,
    node: &NodeId,
) -> Wanted<'a> {
    if has_own {
        return Wanted::Own;
    }
    let rollout = overrides.rollout.as_deref();
    let rollout = rollout.filter(|rollout| rollout.provenance.holds(now_ms));
    let rollout = rollout.filter(|rollout| rollout.nodes.contains(node));
    let change = rollout.and_then(|rollout| rollout.change_of(spec));
    change.map_or(Wanted::Spec, Wanted::Candidate)
}

#[cfg(test)]
#[path = "rollout_tests.rs"]
mod tests;

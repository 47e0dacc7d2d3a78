//! The health checks of a zone. They are made apart from the records, which never wait for them: what the account allows of
//! the one is little, and what the other has to do is urgent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use hafleet_kit::Backoff;
use hafleet_model::FleetName;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::decide::{Action, Decision, Decisions};
use crate::checks::{CheckKey, Kept, WantedCheck};
use crate::lease::Lease;
use crate::provider::{Provider, ProviderError};

/// How often health checks are looked at when nothing about them changes.
const CHECKS_EVERY: Duration = Duration::from_secs(3600);

/// The first pause after a check could not be made; each next one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_secs(5);

/// The longest one. Who lifts a quota or mends a policy waits no longer.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// How soon the outcome of work that is under way is looked for.
const SOON: Duration = Duration::from_millis(250);

/// Keeps the health checks of one zone.
pub(super) struct CheckKeeper {
    /// The checks that were wanted when `ids` were learned.
    wanted: Vec<WantedCheck>,
    /// The checks that there are; none while that is not known.
    ids: Option<BTreeMap<CheckKey, String>>,
    looked_at: Option<Instant>,
    /// Whether there may be checks on which nothing depends any more.
    has_leftovers: bool,
    work: Option<Work>,
    pauses: Backoff,
    not_before: Option<Instant>,
    error: Option<String>,
}

/// Something that is being done. It ends with whoever leads.
struct Work {
    task: JoinHandle<Result<Done, ProviderError>>,
}

enum Done {
    Kept(Vec<WantedCheck>, Kept),
    Dropped,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Default for CheckKeeper {
    fn default() -> Self {
        Self {
            wanted: Vec::new(),
            ids: None,
            looked_at: None,
            has_leftovers: false,
            work: None,
            pauses: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            not_before: None,
            error: None,
        }
    }
}

impl CheckKeeper {
    /// The checks that there are; none if that is not known.
    pub(super) fn ids(&self) -> Option<&BTreeMap<CheckKey, String>> {
        self.ids.as_ref()
    }

    /// Why checks are missing.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Has them looked at anew: one that somebody removed may be why records are not taken.
    pub(super) fn doubt(&mut self) {
        self.looked_at = None;
    }

    /// When there is something to see or to do.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        match &self.work {
            Some(_) => Some(now + SOON),
            None => self.not_before.filter(|at| *at > now),
        }
    }

    /// Takes what was done since the last time. Says whether decisions may be others now.
    pub(super) fn look(&mut self) -> bool {
        let Some(work) = &mut self.work else {
            return false;
        };
        let Some(ended) = (&mut work.task).now_or_never() else {
            return false;
        };
        self.work = None;
        match ended {
            Ok(Ok(Done::Kept(wanted, kept))) => self.kept(wanted, kept),
            Ok(Ok(Done::Dropped)) => {
                self.has_leftovers = false;
                self.went_well();
            }
            Ok(Err(error)) => self.failed(&error),
            // It was ended, or it panicked: then it is begun anew.
            Err(_) => self.not_before = Some(Instant::now() + FIRST_PAUSE),
        }
        true
    }

    fn kept(&mut self, wanted: Vec<WantedCheck>, kept: Kept) {
        let is_whole = wanted.iter().all(|check| kept.ids.contains_key(&check.key));
        self.wanted = wanted;
        self.ids = Some(kept.ids);
        self.looked_at = Some(Instant::now());
        self.has_leftovers = true;
        match &kept.trouble {
            Some(error) => self.failed(error),
            None => self.went_well(),
        }
        let rest = kept.rest_after.or((!is_whole).then_some(FIRST_PAUSE));
        if let Some(rest) = rest {
            let at = Instant::now() + rest;
            self.not_before = Some(self.not_before.map_or(at, |before| before.max(at)));
        }
    }

    fn went_well(&mut self) {
        self.error = None;
        self.not_before = None;
        self.pauses.reset();
    }

    fn failed(&mut self, error: &ProviderError) {
        tracing::warn!(%error, "failed to update health checks");
        self.error = Some(format!("failed to update health checks: {error}"));
        self.not_before = Some(Instant::now() + self.pauses.failed());
    }

    /// Notes checks of an earlier leader, whose spec had some, before the records change that tell of them.
    pub(super) fn note(&mut self, decisions: &Decisions) {
        let has_none = decisions.checks.is_empty() && self.ids.is_none();
        if has_none && are_published(&decisions.names) {
            self.ids = Some(BTreeMap::new());
            self.has_leftovers = true;
        }
    }

    /// Begins what there is to do, and waits for none of it.
    pub(super) fn go_on(
        &mut self,
        provider: &Arc<dyn Provider>,
        fleet: &FleetName,
        decisions: &Decisions,
    ) {
        let wanted = &decisions.checks;
        if let Some(ids) = &mut self.ids {
            // Those that nobody needs any more go after the records that depend on them.
            let before = ids.len();
            ids.retain(|key, _| wanted.iter().any(|check| check.key == *key));
            self.has_leftovers |= ids.len() < before;
        }
        let now = Instant::now();
        if self.work.is_some() || self.not_before.is_some_and(|at| now < at) {
            return;
        }
        let (provider, fleet) = (Arc::clone(provider), fleet.clone());
        if self.is_wanting(wanted, now) {
            let wanted = wanted.clone();
            let keeping = async move {
                let kept = provider.keep_checks(&fleet, &wanted).await?;
                Ok(Done::Kept(wanted, kept))
            };
            let task = tokio::spawn(keeping);
            self.work = Some(Work { task });
        } else if self.has_leftovers && are_settled(&decisions.names) {
            // Changes that are not taken for now leave records as they were, and those need their checks.
            let sets = decisions.names.iter().flat_map(|name| &name.present.sets);
            let used = sets.filter_map(|set| set.health_check.clone());
            let ids = self.ids.iter().flat_map(BTreeMap::values);
            let keep = ids.cloned().chain(used).collect();
            let dropping = async move {
                provider.drop_checks(&fleet, &keep).await?;
                Ok(Done::Dropped)
            };
            let task = tokio::spawn(dropping);
            self.work = Some(Work { task });
        }
    }

    /// Whether one is missing, or other than it should be, or they were not looked at for long.
    fn is_wanting(&self, wanted: &[WantedCheck], now: Instant) -> bool {
        let is_old = |at: Instant| now.saturating_duration_since(at) >= CHECKS_EVERY;
        let is_there = |check: &WantedCheck| {
            let ids = self.ids.as_ref();
            self.wanted.contains(check) && ids.is_some_and(|ids| ids.contains_key(&check.key))
        };
        !wanted.is_empty() && (self.looked_at.is_none_or(is_old) || !wanted.iter().all(is_there))
    }
}

/// Whether records that this leader may write depend on health checks.
fn are_published(names: &[Decision]) -> bool {
    names.iter().any(|decision| {
        let mut sets = decision.present.sets.iter();
        decision.lease.may_write() && sets.any(|set| set.health_check.is_some())
    })
}

/// Whether no record is about to change.
fn are_settled(names: &[Decision]) -> bool {
    names.iter().all(|decision| {
        matches!(decision.lease, Lease::Held | Lease::Free) && decision.action == Action::Rest
    })
}

//! How it stands with each certificate that the spec orders. Pure: the time comes in.

use std::collections::BTreeSet;

use hafleet_acme::due::{self, Validity};
use hafleet_acme::{AcmeError, Kind, Window};
use hafleet_identity::TrafficCertificate;
use hafleet_model::secrets::Issued;
use hafleet_model::spec::CertificateOrder;
use jiff::{SignedDuration, Timestamp};

/// How often it is looked whether names lead here by now.
const LOOK: SignedDuration = SignedDuration::from_mins(1);
/// When an issuer is asked again that has not said when to renew.
const SILENCE: SignedDuration = SignedDuration::from_hours(6);
/// After so long a time an issuer is asked what it sees, whatever this node does: a look from inside may be wrong.
const DOUBT: SignedDuration = SignedDuration::from_mins(10);
/// A certificate that is missing for so long is missing for good.
const MISSING: SignedDuration = SignedDuration::from_mins(10);
/// What certificates mostly live for, where there is none yet to tell.
const USUAL_LIFE: SignedDuration = SignedDuration::from_hours(64 * 24);

/// The certificate that the fleet has under the name of an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Present {
    pub(super) validity: Validity,
    pub(super) names: BTreeSet<String>,
    pub(super) sha256: String,
    /// Where it came from, if the fleet got it itself.
    pub(super) directory: Option<String>,
    /// Others may have its key.
    pub(super) is_exposed: bool,
    /// A person wants another in its place at once.
    pub(super) is_wanted: bool,
}

impl Present {
    /// The certificate `leaf`; `issued` is what the fleet noted of the one that it got under that name.
    pub(super) fn of(leaf: &TrafficCertificate, issued: Option<&Issued>) -> Self {
        let own = issued.filter(|issued| issued.sha256 == leaf.sha256);
        Self {
            validity: Validity {
                from: leaf.not_before,
                until: leaf.not_after,
            },
            names: leaf.names.iter().cloned().collect(),
            sha256: leaf.sha256.clone(),
            directory: own.map(|issued| issued.directory.clone()),
            is_exposed: own.is_some_and(|issued| issued.is_exposed),
            is_wanted: own.is_some_and(|issued| issued.is_wanted || issued.is_exposed),
        }
    }
}

/// What has become of an order so far, since this node leads.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// What was ordered.
    order: Option<CertificateOrder>,
    /// An order is under way.
    pub(super) is_running: bool,
    /// Somebody wants it at once.
    is_asked: bool,
    /// When its issuer wants it to be renewed, if that says so.
    window: Option<Window>,
    /// When to ask it that again; none before the first time.
    ask_again: Option<Timestamp>,
    /// It is being asked.
    is_asking: bool,
    failures: u32,
    /// Not before then.
    next: Option<Timestamp>,
    /// Since when it is wanted and not there.
    since: Option<Timestamp>,
    /// Since when its names do not lead here.
    elsewhere: Option<Timestamp>,
    /// Why it is not there.
    pub(super) words: Option<String>,
    /// Where a person can have its issuer go on.
    pub(super) link: Option<String>,
}

/// How an order is begun.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Manner {
    /// The names have to lead here first.
    pub(super) looks: bool,
    /// It is tried at the issuer's staging first.
    pub(super) rehearses: bool,
}

/// What is to be said of a certificate that does not come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// There is none.
    Missing,
    /// The one that there is gets old.
    Late,
}

impl Progress {
    /// `order` is what is wanted. When it has changed, what was in the way before may be no more.
    pub(super) fn follow(&mut self, order: &CertificateOrder) {
        if self.order.as_ref() != Some(order) {
            *self = Self {
                order: Some(order.clone()),
                is_running: self.is_running,
                is_asking: self.is_asking,
                ..Self::default()
            };
        }
    }

    /// Somebody wants it at once.
    pub(super) fn ask(&mut self) {
        self.is_asked = true;
        self.next = None;
    }

    /// When a certificate is to be ordered that takes the place of `present`.
    pub(super) fn due(
        &self,
        order: &CertificateOrder,
        present: Option<&Present>,
        now: Timestamp,
    ) -> Timestamp {
        let Some(present) = present.filter(|_| !self.is_asked) else {
            return now;
        };
        let is_known = |issuer: &str| {
            let mut issuers = order.issuers.iter();
            issuers.any(|known| known.directory() == issuer)
        };
        let wanted: BTreeSet<_> = order.names.iter().cloned().collect();
        let is_own = present.directory.as_deref().is_some_and(is_known);
        if !is_own || present.is_wanted || wanted != present.names {
            return now;
        }
        due::renewal(present.validity, self.window, &present.sha256)
    }

    /// Whether its issuer is to be asked now when to renew `present`; then it is.
    pub(super) fn asks(&mut self, present: &Present, now: Timestamp) -> bool {
        let is_time = self.ask_again.is_none_or(|at| at <= now);
        let asks = is_time && !self.is_running && !self.is_asking && present.directory.is_some();
        self.is_asking |= asks;
        asks
    }

    /// What it has answered; none where it did not.
    pub(super) fn answered(&mut self, window: Option<(Window, Timestamp)>, now: Timestamp) {
        self.is_asking = false;
        self.ask_again = Some(window.map_or(now + SILENCE, |(_, next)| next));
        self.window = window.map(|(window, _)| window).or(self.window);
    }

    /// How to begin an order now; none where one is under way, or it has to wait.
    pub(super) fn begin(&self, now: Timestamp) -> Option<Manner> {
        let may = !self.is_running && !self.is_asking && self.next.is_none_or(|next| next <= now);
        let is_doubtful = self
            .elsewhere
            .is_some_and(|since| now.duration_since(since) >= DOUBT);
        may.then_some(Manner {
            looks: !is_doubtful,
            rehearses: self.failures > 0 || is_doubtful,
        })
    }

    /// When it is tried again, after a failure; none where its issuer waits for a person.
    pub(super) fn next_attempt(&self) -> Option<Timestamp> {
        self.next.filter(|next| *next < Timestamp::MAX)
    }

    /// The names do not lead here, as `words` say.
    pub(super) fn is_elsewhere(&mut self, words: String, now: Timestamp) {
        self.is_running = false;
        self.elsewhere.get_or_insert(now);
        self.since.get_or_insert(now);
        self.next = Some(now + LOOK);
        self.link = None;
        self.words = Some(words);
    }

    /// An order has failed, for what takes the place of `present`.
    pub(super) fn failed(&mut self, error: AcmeError, present: Option<&Present>, now: Timestamp) {
        self.is_running = false;
        self.failures = self.failures.saturating_add(1);
        let life = present.map_or(USUAL_LIFE, |present| present.validity.lifetime());
        let next = now + due::pause(self.failures, life);
        self.next = Some(error.retry_after.map_or(next, |at| at.max(next)));
        self.since.get_or_insert(now);
        self.link = error.link;
        self.words = Some(match error.kind {
            Kind::Unproven if error.words.contains("econdary validation") => format!(
                "{} (only some of the CA's validation locations can connect; check whether a \
                 firewall filters by country)",
                error.words
            ),
            _ => error.words,
        });
    }

    /// It is there, or about to be stored.
    pub(super) fn succeeded(&mut self) {
        let order = self.order.take();
        *self = Self {
            order,
            ..Self::default()
        };
    }

    /// What should be said of it, if it is time to: a day after the first failure, or a 24th of a short life.
    pub(super) fn lack(&self, present: Option<&Present>, now: Timestamp) -> Option<Lack> {
        let lasting = now.duration_since(self.since?);
        match present.filter(|present| present.validity.until > now) {
            None => (lasting >= MISSING).then_some(Lack::Missing),
            Some(present) => {
                let patience = due::pause(u32::MAX, present.validity.lifetime());
                (lasting >= patience).then_some(Lack::Late)
            }
        }
    }
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;

//! Decides whether an attempt to apply a spec must wait, and why. This module performs no I/O.
//!
//! | Step | Waits while | For at most |
//! |---|---|---|
//! | Rendering | The node entirely lacks a document that a peer has | 4 s |
//! | Rendering a new spec | A backend has no servers, and one of its sources has no record yet | 4 s |
//! | Decrypting the secrets | No peer has sent the key yet | 10 s, after which the attempt fails |
//! | Changing a running HAProxy | The agent has just started, and its documents may be old | 4 s, or 12 s if a peer has newer ones |
//! | A routine reload | It is not this node's turn, in a fleet of over 32 load balancers | 3 s |
//! | A reload or start | The last reload was recent | The reload interval; if it replaces a candidate, the stick table transfer |

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_haproxy::elb;
use hafleet_model::endpoints::SourceId;
use hafleet_model::report::ApplyMethod;
use hafleet_model::{Endpoints, Spec};
use hafleet_state::freshness::Freshness;
use tokio::time::Instant;

use crate::reloads::ReloadLimiter;
use crate::startup_wait::StartupWait;

/// This allows for fetching a document, and for the leader to merge a fork of the endpoints.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(4);
const KEY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The next step of an attempt, with the facts that can delay it.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Render {
        lacks_document: bool,
        /// The result of [`unknown_sources`], or `None` if HAProxy already runs the spec.
        unknown_sources: Option<BTreeSet<SourceId>>,
    },
    /// Rendering has failed for lack of the key.
    Decrypt,
    Execute(PlannedChange),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PlannedChange {
    pub(super) method: ApplyMethod,
    /// The freshness of the documents from which the change was rendered.
    pub(super) freshness: Freshness,
    /// This node's delay if the fleet spreads the reload, which makes it *routine*.
    pub(super) turn: Option<Duration>,
    /// Whether the change replaces a running candidate, so that it may be a rollback.
    pub(super) replaces_candidate: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// A node that has lost its store fetches the spec first. Without the other documents, that spec would remove the
    /// running HAProxy's discovered servers, certificates and overrides.
    Documents,
    /// The leader stores the servers first, but a node that catches up may receive the documents in any order.
    Servers,
    Key,
    NewestDocuments,
    Turn,
    ReloadInterval,
}

impl WaitReason {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Documents => "waiting for the fleet's other documents",
            Self::Servers => "waiting for the servers of new discovery sources",
            Self::Key => "waiting for the certificate encryption key from other nodes",
            Self::NewestDocuments => "waiting for the fleet's newest documents",
            Self::Turn => "waiting for this node's turn to reload",
            Self::ReloadInterval => "waiting for the minimum interval between reloads",
        }
    }

    /// Returns the label under which metrics and traces show the wait, if they do.
    pub(super) fn label(self) -> Option<&'static str> {
        match self {
            Self::Turn => Some("wait: the fleet spreads its reloads"),
            Self::ReloadInterval => Some("wait: the last reload was a moment ago"),
            Self::Documents | Self::Servers | Self::Key | Self::NewestDocuments => None,
        }
    }
}

/// The time limits of the waits. Each starts when its cause first appears, and later changes do not extend it.
#[derive(Debug)]
pub(super) struct Waits {
    documents_deadline: Option<Instant>,
    servers_deadline: Option<Instant>,
    /// The unknown sources that have already delayed a spec for the full time. They do not delay another.
    given_up: BTreeSet<SourceId>,
    key_deadline: Option<Instant>,
    startup: StartupWait,
    turn_at: Option<Instant>,
    pub(super) reload_limiter: ReloadLimiter,
}

impl Waits {
    pub(super) fn new(reload_limiter: ReloadLimiter) -> Self {
        Self {
            documents_deadline: None,
            servers_deadline: None,
            given_up: BTreeSet::new(),
            key_deadline: None,
            startup: StartupWait::default(),
            turn_at: None,
            reload_limiter,
        }
    }

    /// Returns why `step` must wait and when to try again, or `None` if it need not wait.
    pub(super) fn reason(&mut self, step: Step, now: Instant) -> Option<(WaitReason, Instant)> {
        let pending = |deadline: &mut Option<Instant>, limit| {
            Some(*deadline.get_or_insert(now + limit)).filter(|deadline| now < *deadline)
        };
        match step {
            Step::Render {
                lacks_document,
                unknown_sources,
            } => {
                if !lacks_document {
                    self.documents_deadline = None;
                } else if pending(&mut self.documents_deadline, DOCUMENT_TIMEOUT).is_some() {
                    return Some((WaitReason::Documents, now + POLL_INTERVAL));
                }
                let unknown = unknown_sources?;
                if !unknown.is_subset(&self.given_up)
                    && let Some(until) = pending(&mut self.servers_deadline, DOCUMENT_TIMEOUT)
                {
                    return Some((WaitReason::Servers, until));
                }
                (self.given_up, self.servers_deadline) = (unknown, None);
                None
            }
            Step::Decrypt => Some((
                WaitReason::Key,
                pending(&mut self.key_deadline, KEY_TIMEOUT)?,
            )),
            Step::Execute(change) => {
                self.key_deadline = None;
                if let Some(until) = self.startup.next_check(change.freshness, now)
                    && matches!(change.method, ApplyMethod::Runtime | ApplyMethod::Reload)
                {
                    return Some((WaitReason::NewestDocuments, until));
                }
                if change.method == ApplyMethod::Reload
                    && let Some(until) = change
                        .turn
                        .and_then(|turn| pending(&mut self.turn_at, turn))
                {
                    return Some((WaitReason::Turn, until));
                }
                let next_reload = match change.replaces_candidate {
                    true => self.reload_limiter.rollback_deferred_until(now),
                    false => self.reload_limiter.deferred_until(now),
                };
                if let Some(until) = next_reload.filter(|_| change.method >= ApplyMethod::Reload) {
                    return Some((WaitReason::ReloadInterval, until));
                }
                self.turn_at = None;
                None
            }
        }
    }
}

/// Returns the sources without a record of those backends that would have no server.
pub(super) fn unknown_sources(spec: &Spec, endpoints: &Endpoints) -> BTreeSet<SourceId> {
    let backends = spec.backends.iter().map(Cow::Borrowed);
    let backends = backends.chain(elb::backends(spec).map(Cow::Owned));
    let empty = backends.filter(|backend| {
        backend.servers.is_empty() && endpoints.servers_of(spec, backend).is_empty()
    });
    let ids = empty.flat_map(|backend| SourceId::of_backend(spec, &backend));
    ids.filter(|id| !endpoints.sources.contains_key(id))
        .collect()
}

#[cfg(test)]
mod tests {
    use hafleet_model::endpoints::SourceRecord;
    use hafleet_model::spec;

    use super::*;

    const RELOAD: PlannedChange = PlannedChange {
        method: ApplyMethod::Reload,
        freshness: Freshness::Current,
        turn: None,
        replaces_candidate: false,
    };
    const METHODS: [ApplyMethod; 4] = [
        ApplyMethod::Nothing,
        ApplyMethod::Runtime,
        ApplyMethod::Reload,
        ApplyMethod::Start,
    ];

    /// Waits with a reload interval of 5 s, and the time at which they were created.
    struct Clock(Waits, Instant);

    impl Clock {
        fn new() -> Self {
            let limiter = ReloadLimiter::new(Duration::from_secs(5));
            Self(Waits::new(limiter), Instant::now())
        }

        fn at(&mut self, second: u64, step: Step) -> Option<WaitReason> {
            let now = self.1 + Duration::from_secs(second);
            let (reason, until) = self.0.reason(step, now)?;
            assert!(until > now);
            Some(reason)
        }
    }

    fn render(lacks_document: bool, unknown_sources: Option<BTreeSet<SourceId>>) -> Step {
        Step::Render {
            lacks_document,
            unknown_sources,
        }
    }

    #[test]
    fn missing_document_delays_specs_for_a_limited_time() {
        let mut clock = Clock::new();
        let reasons = [(0, true), (3, true), (4, true), (4, false), (4, true)]
            .map(|(second, lacks)| clock.at(second, render(lacks, None)));
        let waits = Some(WaitReason::Documents);
        assert_eq!(reasons, [waits, waits, None, None, waits]);
    }

    #[test]
    fn unknown_source_delays_one_spec_for_a_limited_time() {
        let text = "version: 1\nbackends: [{name: app, sources: [{file: {path: /one}}]}]";
        let (spec, mut endpoints) = (spec::load(text).unwrap().spec, Endpoints::default());
        let step = render(false, Some(unknown_sources(&spec, &endpoints)));
        let mut clock = Clock::new();
        assert_eq!(clock.at(0, step.clone()), Some(WaitReason::Servers));
        // An attempt with the running spec neither waits nor restarts the time limit.
        assert_eq!(clock.at(1, render(false, None)), None);
        assert_eq!([clock.at(4, step.clone()), clock.at(4, step)], [None; 2]);

        // A source that is known to list no servers causes no delay.
        let id = SourceId::of_backend(&spec, &spec.backends[0]).remove(0);
        endpoints.sources.insert(id, SourceRecord::default());
        assert!(unknown_sources(&spec, &endpoints).is_empty());
    }

    #[test]
    fn each_missing_key_is_awaited_for_a_limited_time() {
        let mut clock = Clock::new();
        let reasons = [0, 9, 10].map(|second| clock.at(second, Step::Decrypt));
        assert_eq!(
            reasons,
            [Some(WaitReason::Key), Some(WaitReason::Key), None]
        );
        assert_eq!(clock.at(11, Step::Execute(RELOAD)), None);
        assert_eq!(clock.at(12, Step::Decrypt), Some(WaitReason::Key));
    }

    #[test]
    fn old_documents_may_start_haproxy_but_not_change_it() {
        let reasons = METHODS.map(|method| {
            let change = PlannedChange {
                method,
                freshness: Freshness::Behind,
                ..RELOAD
            };
            Clock::new().at(0, Step::Execute(change))
        });
        let waits = Some(WaitReason::NewestDocuments);
        assert_eq!(reasons, [None, waits, waits, None]);
    }

    #[test]
    fn only_reloads_wait_for_their_turn_and_each_waits_once() {
        let routine = |method| {
            Step::Execute(PlannedChange {
                method,
                turn: Some(Duration::from_secs(2)),
                ..RELOAD
            })
        };
        let waits = Some(WaitReason::Turn);
        let reasons = METHODS.map(|method| Clock::new().at(0, routine(method)));
        assert_eq!(reasons, [None, None, waits, None]);
        let mut clock = Clock::new();
        let reasons = [0, 1, 2, 2].map(|second| clock.at(second, routine(ApplyMethod::Reload)));
        assert_eq!(reasons, [waits, waits, None, waits]);
    }

    #[test]
    fn reload_interval_delays_neither_runtime_changes_nor_rollbacks() {
        let mut clock = Clock::new();
        let limiter = &mut clock.0.reload_limiter;
        limiter.record_reload(clock.1, Duration::from_secs(1), 0.0);
        let rollback = Step::Execute(PlannedChange {
            replaces_candidate: true,
            ..RELOAD
        });
        let waits = Some(WaitReason::ReloadInterval);
        assert_eq!(
            [0, 1].map(|second| clock.at(second, rollback.clone())),
            [waits, None]
        );
        let reasons =
            METHODS.map(|method| clock.at(4, Step::Execute(PlannedChange { method, ..RELOAD })));
        assert_eq!(reasons, [None, None, waits, waits]);
        assert_eq!(clock.at(5, Step::Execute(RELOAD)), None);
    }
}

//! Computes the desired HAProxy configuration from the spec, discovered endpoints, certificates and overrides.
//!
//! The spec is written by users and is applied as is. Endpoints come from discovery and must never block a node: if
//! HAProxy cannot use a revision of the endpoints, the composer rejects it and falls back to an earlier one.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_haproxy::elb::places::Known;
use hafleet_haproxy::render::Machine;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{ApplyError, Rendered};
use hafleet_kit::occupy;
use hafleet_model::spec::LoadedSpec;
use hafleet_model::{Document, Revision, Stamp, with_causes};
use hafleet_state::{Earlier, Found};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::address_lists::Lists;
use crate::certificate_files::BringError;
use crate::renderer::Renderer;
use crate::resolver::Names;
use crate::server_overrides::{Asked, ServerOverrides};

/// The number of endpoints revisions that may be rejected before the node stops falling back and keeps its running
/// configuration.
const MAX_REFUSED: usize = 4;

/// A rendered configuration with all of its inputs, which are compared to avoid rendering it again.
pub(crate) struct Wanted {
    stamp: Stamp,
    secrets: Option<Stamp>,
    found: Found,
    /// The agent ports and resolved host names.
    known: Known,
    /// The number of load balancers that share fleet-wide limits, or `None` if the spec has no such limits.
    among: Option<u32>,
    lists: Lists,
    overrides: ServerOverrides,
    /// Server states that an operator set manually before the agent took over HAProxy.
    by_hand: BTreeMap<String, AdminState>,
    /// The machine and HAProxy version that the configuration targets.
    machine: Machine,
    pub(crate) rendered: Rendered,
}

/// The reason why no configuration could be composed.
pub(crate) enum Fault {
    /// The inputs cannot be read or rendered.
    Refused(String),
    /// The key that decrypts the secrets is still being requested from other nodes.
    LacksKey(String),
}

impl From<BringError> for Fault {
    fn from(error: BringError) -> Self {
        let message = with_causes(&error);
        match error.lacks_key() {
            true => Self::LacksKey(message),
            false => Self::Refused(message),
        }
    }
}

/// Combines the spec, endpoints, certificates and overrides, and renders again only when an input has changed.
pub(crate) struct Composer {
    renderer: Renderer,
    spec: Option<Arc<LoadedSpec>>,
    wanted: Option<Wanted>,
    /// The endpoints that were last applied successfully.
    good: Option<Found>,
    /// The revision IDs of the latest spec, secrets and endpoints at the last attempt.
    parts: Option<(Stamp, Option<Stamp>, Option<Stamp>)>,
    /// The endpoints revisions that HAProxy cannot use with those inputs, each with the reason.
    refused: BTreeMap<Stamp, String>,
    /// The reason why the latest endpoints cannot be parsed.
    problem: Option<String>,
    /// The agent ports and resolved host names at the last attempt.
    known: Known,
    asked: Asked,
    /// The revision of the overrides that was last applied successfully.
    applied_overrides: Option<Revision>,
}

impl Composer {
    pub(crate) fn new(renderer: Renderer) -> Self {
        Self {
            renderer,
            spec: None,
            wanted: None,
            good: None,
            parts: None,
            refused: BTreeMap::new(),
            problem: None,
            known: Known::default(),
            asked: Asked::default(),
            applied_overrides: None,
        }
    }

    /// Subscribes to encryption keys received from other nodes.
    pub(crate) fn learned_keys(&self) -> watch::Receiver<u64> {
        self.renderer.fleet.secrets.vault.learned()
    }

    /// Subscribes to changes in the addresses of host names.
    pub(crate) fn learned_names(&self) -> watch::Receiver<Names> {
        self.renderer.resolver.changes()
    }

    pub(crate) fn renderer(&self) -> &Renderer {
        &self.renderer
    }

    /// Resolves the new host names in `document`, which [`Composer::compose`] needs but cannot await.
    pub(crate) async fn prepare(&self, document: &Document) {
        // `compose` reports an invalid spec.
        if let Ok(loaded) = self.renderer.fleet.specs.read(document) {
            self.renderer.resolver.look_up(&loaded.spec).await;
        }
    }

    /// Returns the configuration from the last successful [`Composer::compose`].
    pub(crate) fn wanted(&self) -> Option<&Wanted> {
        self.wanted.as_ref()
    }

    /// Returns when the next override expires, as of the last [`Composer::compose`].
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.asked.next_expiry
    }

    /// Forgets the rejected endpoints revisions, so that they are retried.
    pub(crate) fn try_anew(&mut self) {
        self.refused.clear();
    }

    /// Renders the configuration for the spec in `document`, unless no input has changed.
    pub(crate) fn compose(&mut self, document: &Document) -> Result<(), Fault> {
        // Refresh the overrides before any step can fail, so that the loop never waits for an expiry that has already
        // passed.
        self.asked = Asked::from(self.renderer.fleet.overrides.newest());
        self.asked
            .servers
            .release(self.renderer.inspector.by_hand());
        let manual_states = self.renderer.inspector.by_hand().servers();
        let machine = self.renderer.inspector.machine();
        let secrets = self.renderer.certificates.bring()?;
        let latest = self.renderer.fleet.endpoints.newest();
        self.problem = latest.problem;
        let inputs = (document.stamp(), secrets, latest.found.stamp);
        if self.parts != Some(inputs) {
            self.parts = Some(inputs);
            self.refused.clear();
        }
        self.load(document)?;
        self.known = self.renderer.resolver.known();
        let has_shared_limits = |loaded: &Arc<LoadedSpec>| loaded.spec.shared_limits().next().is_some();
        let share_count = self.spec.as_ref().filter(|loaded| has_shared_limits(loaded));
        let share_count = share_count.map(|_| self.renderer.shared_limits.among());
        let lists = self.spec.as_ref();
        let lists = lists.map_or_else(Lists::new, |loaded| {
            self.renderer.lists.current(&loaded.spec)
        });
        let mut endpoints = latest.found;
        loop {
            endpoints = self.last_usable_endpoints(endpoints)?;
            let is_unchanged = |desired: &Wanted| {
                desired.stamp == document.stamp()
                    && desired.secrets == secrets
                    && desired.found.stamp == endpoints.stamp
                    && desired.known == self.known
                    && desired.among == share_count
                    && desired.lists == lists
                    && desired.overrides == self.asked.servers
                    && desired.by_hand == manual_states
                    && desired.machine == machine
            };
            if self.wanted.as_ref().is_some_and(is_unchanged) {
                return Ok(());
            }
            self.wanted = None;
            match self.render(&endpoints) {
                Ok(rendered) => {
                    self.wanted = Some(Wanted {
                        stamp: document.stamp(),
                        secrets,
                        found: endpoints,
                        known: self.known.clone(),
                        among: share_count,
                        lists,
                        overrides: self.asked.servers.clone(),
                        by_hand: manual_states,
                        machine,
                        rendered,
                    });
                    return Ok(());
                }
                Err(reason) => match (endpoints.stamp, self.render(&Found::default())) {
                    (Some(stamp), Ok(_)) => self.refuse(stamp, reason),
                    _ => return Err(Fault::Refused(reason)),
                },
            }
        }
    }

    /// Records that HAProxy now runs the desired configuration.
    pub(crate) fn accept(&mut self) {
        self.good = self.wanted.as_ref().map(|desired| desired.found.clone());
        self.applied_overrides = self.asked.revision;
        if let Some(loaded) = &self.spec {
            occupy(|| self.renderer.lists.keep(&loaded.spec));
        }
    }

    pub(crate) fn overrides(&self) -> Option<Revision> {
        self.applied_overrides
    }

    /// Rejects the current endpoints if they caused `error`. Returns `true` in that case, because earlier endpoints may
    /// still work.
    pub(crate) async fn reject_endpoints(&mut self, error: &ApplyError, reason: &str) -> bool {
        let Some(desired) = &self.wanted else {
            return false;
        };
        let without_endpoints = occupy(|| self.render(&Found::default()));
        let (Some(stamp), Ok(without_endpoints)) = (desired.found.stamp, without_endpoints) else {
            return false;
        };
        let is_caused_by_endpoints = match error {
            ApplyError::Invalid(_) => {
                without_endpoints.digest() != desired.rendered.digest()
                    && self.renderer.inspector.check(&without_endpoints).await.is_ok()
            }
            // A discovered service listens on an address that is already in use on this machine.
            ApplyError::Start(_) | ApplyError::Verify(_) => {
                without_endpoints.listeners() != desired.rendered.listeners()
            }
            _ => false,
        };
        if is_caused_by_endpoints {
            self.refuse(stamp, reason.to_owned());
        }
        is_caused_by_endpoints
    }

    /// Returns the applied endpoints and, if they are not the latest, the reason.
    pub(crate) fn endpoints(&self) -> (Option<&Found>, Option<String>) {
        let rejection = self.refused.iter().next_back();
        let rejection = rejection.map(|(stamp, reason)| format!("{}: {reason}", stamp.revision));
        (self.good.as_ref(), self.problem.clone().or(rejection))
    }

    fn refuse(&mut self, stamp: Stamp, reason: String) {
        let endpoints = stamp.revision;
        tracing::error!(%endpoints, reason, "rejected the discovered endpoints; keeping the previous revision");
        self.refused.insert(stamp, reason);
    }

    /// Returns `endpoints`, or the latest earlier revision that has not been rejected.
    fn last_usable_endpoints(&self, mut endpoints: Found) -> Result<Found, Fault> {
        while let Some(stamp) = endpoints.stamp.filter(|stamp| self.refused.contains_key(stamp)) {
            let applied = self.good.as_ref();
            let applied = applied.filter(|applied| applied.stamp < Some(stamp));
            let earlier = match applied {
                Some(applied) => Earlier::Found(applied.clone()),
                None => Earlier::than(stamp, &self.renderer.fleet.cluster),
            };
            endpoints = match earlier {
                _ if self.refused.len() > MAX_REFUSED => return Err(self.fault()),
                Earlier::Found(earlier) => earlier,
                Earlier::Nothing => Found::default(),
                Earlier::Unknown => return Err(self.fault()),
            };
        }
        Ok(endpoints)
    }

    fn fault(&self) -> Fault {
        let (_, reason) = self.endpoints();
        Fault::Refused(format!("endpoints {}", reason.unwrap_or_default()))
    }

    fn load(&mut self, document: &Document) -> Result<(), Fault> {
        self.spec = None;
        let loaded = self.renderer.fleet.specs.read(document);
        self.spec = Some(loaded.map_err(|error| Fault::Refused(error.to_string()))?);
        Ok(())
    }

    fn render(&self, endpoints: &Found) -> Result<Rendered, String> {
        let loaded = self.spec.as_ref().ok_or("there is no spec")?;
        let spec = self
            .renderer
            .with_endpoints(loaded, &endpoints.endpoints, &self.known);
        self.renderer
            .compose(loaded, spec, &self.asked.servers)
            .map_err(|diagnostics| diagnostics.to_string())
    }
}

#[cfg(test)]
#[path = "composer_tests.rs"]
mod tests;

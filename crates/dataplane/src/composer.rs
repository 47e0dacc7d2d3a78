//! What this node's HAProxy should run: the fleet's spec with what discovery found, the certificates that both name, and
//! what operators ask of servers by hand.
//!
//! The spec is people's and counts as written. The endpoints are found, and must never be what stops a node: those that
//! HAProxy cannot have are refused, and the ones before them are taken.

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

/// How many revisions of the endpoints are tried at most before the node stays with what it runs.
const MAX_REFUSED: usize = 4;

/// The configuration that a node should have.
pub(crate) struct Wanted {
    /// The spec's revision.
    stamp: Stamp,
    /// The secrets whose certificates it names.
    secrets: Option<Stamp>,
    /// The endpoints whose servers it has.
    found: Found,
    /// What was known of places.
    known: Known,
    /// How many load balancers share its limits; none where it has none to share.
    among: Option<u32>,
    /// The lists of this node that it names.
    lists: Lists,
    /// What is asked of its servers by hand.
    overrides: ServerOverrides,
    /// Those that somebody had taken out of service before there was an agent.
    by_hand: BTreeMap<String, AdminState>,
    /// For which machine and version of HAProxy it is.
    machine: Machine,
    /// What HAProxy gets.
    pub(crate) rendered: Rendered,
}

/// Why there is no configuration, in words.
pub(crate) enum Fault {
    /// It cannot be.
    Refused(String),
    /// It cannot be yet: a key lacks, and other nodes are asked for it.
    LacksKey(String),
}

impl From<BringError> for Fault {
    fn from(error: BringError) -> Self {
        let words = with_causes(&error);
        match error.lacks_key() {
            true => Self::LacksKey(words),
            false => Self::Refused(words),
        }
    }
}

/// Puts spec, endpoints, certificates and overrides together, anew only when one of them is another.
pub(crate) struct Composer {
    renderer: Renderer,
    spec: Option<Arc<LoadedSpec>>,
    wanted: Option<Wanted>,
    /// The endpoints that HAProxy has, as far as this agent knows.
    good: Option<Found>,
    /// The newest spec, secrets and endpoints of the last attempt.
    parts: Option<(Stamp, Option<Stamp>, Option<Stamp>)>,
    /// Endpoints that HAProxy cannot have together with those, and why.
    refused: BTreeMap<Stamp, String>,
    /// Why the newest endpoints cannot be read.
    problem: Option<String>,
    /// What is known of places, as of the last attempt.
    known: Known,
    /// What is asked of servers by hand.
    asked: Asked,
    /// The revision of the overrides that HAProxy has.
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

    /// Changes whenever another node has given a key of certificates.
    pub(crate) fn learned_keys(&self) -> watch::Receiver<u64> {
        self.renderer.fleet.secrets.vault.learned()
    }

    /// Changes whenever a host name has another address.
    pub(crate) fn learned_names(&self) -> watch::Receiver<Names> {
        self.renderer.resolver.changes()
    }

    /// What it is made from.
    pub(crate) fn renderer(&self) -> &Renderer {
        &self.renderer
    }

    /// Finds out what [`Composer::compose`] has to know and does not yet.
    pub(crate) async fn prepare(&self, document: &Document) {
        // What is wrong with it is said there.
        if let Ok(loaded) = self.renderer.fleet.specs.read(document) {
            self.renderer.resolver.look_up(&loaded.spec).await;
        }
    }

    /// The configuration of the last [`Composer::compose`] that went well.
    pub(crate) fn wanted(&self) -> Option<&Wanted> {
        self.wanted.as_ref()
    }

    /// When something that operators asked for is over, as of the last [`Composer::compose`].
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.asked.next_expiry
    }

    /// Forgets which endpoints were refused, so that they are tried once more.
    pub(crate) fn try_anew(&mut self) {
        self.refused.clear();
    }

    /// Makes the configuration of `document`.
    pub(crate) fn compose(&mut self, document: &Document) -> Result<(), Fault> {
        // First of all, so that nobody waits for the end of what is over.
        self.asked = Asked::from(self.renderer.fleet.overrides.newest());
        self.asked
            .servers
            .release(self.renderer.inspector.by_hand());
        let by_hand = self.renderer.inspector.by_hand().servers();
        let machine = self.renderer.inspector.machine();
        let secrets = self.renderer.certificates.bring()?;
        let newest = self.renderer.fleet.endpoints.newest();
        self.problem = newest.problem;
        let parts = (document.stamp(), secrets, newest.found.stamp);
        if self.parts != Some(parts) {
            self.parts = Some(parts);
            self.refused.clear();
        }
        self.load(document)?;
        self.known = self.renderer.resolver.known();
        let has_shares = |loaded: &Arc<LoadedSpec>| loaded.spec.shared_limits().next().is_some();
        let among = self.spec.as_ref().filter(|loaded| has_shares(loaded));
        let among = among.map(|_| self.renderer.shared_limits.among());
        let lists = self.spec.as_ref();
        let lists = lists.map_or_else(Lists::new, |loaded| {
            self.renderer.lists.current(&loaded.spec)
        });
        let mut found = newest.found;
        loop {
            found = self.last_usable_endpoints(found)?;
            let is_same = |wanted: &Wanted| {
                wanted.stamp == document.stamp()
                    && wanted.secrets == secrets
                    && wanted.found.stamp == found.stamp
                    && wanted.known == self.known
                    && wanted.among == among
                    && wanted.lists == lists
                    && wanted.overrides == self.asked.servers
                    && wanted.by_hand == by_hand
                    && wanted.machine == machine
            };
            if self.wanted.as_ref().is_some_and(is_same) {
                return Ok(());
            }
            self.wanted = None;
            match self.render(&found) {
                Ok(rendered) => {
                    self.wanted = Some(Wanted {
                        stamp: document.stamp(),
                        secrets,
                        found,
                        known: self.known.clone(),
                        among,
                        lists,
                        overrides: self.asked.servers.clone(),
                        by_hand,
                        machine,
                        rendered,
                    });
                    return Ok(());
                }
                Err(reason) => match (found.stamp, self.render(&Found::default())) {
                    (Some(stamp), Ok(_)) => self.refuse(stamp, reason),
                    _ => return Err(Fault::Refused(reason)),
                },
            }
        }
    }

    /// HAProxy has it now.
    pub(crate) fn accept(&mut self) {
        self.good = self.wanted.as_ref().map(|wanted| wanted.found.clone());
        self.applied_overrides = self.asked.revision;
        if let Some(loaded) = &self.spec {
            occupy(|| self.renderer.lists.keep(&loaded.spec));
        }
    }

    /// The revision of the overrides that HAProxy has.
    pub(crate) fn overrides(&self) -> Option<Revision> {
        self.applied_overrides
    }

    /// HAProxy did not take it. Whether that is for the endpoints, and others may do.
    pub(crate) async fn reject_endpoints(&mut self, error: &ApplyError, reason: &str) -> bool {
        let Some(wanted) = &self.wanted else {
            return false;
        };
        let alone = occupy(|| self.render(&Found::default()));
        let (Some(stamp), Ok(alone)) = (wanted.found.stamp, alone) else {
            return false;
        };
        let is_to_blame = match error {
            ApplyError::Invalid(_) => {
                alone.digest() != wanted.rendered.digest()
                    && self.renderer.inspector.check(&alone).await.is_ok()
            }
            // A service listens where this machine has something else.
            ApplyError::Start(_) | ApplyError::Verify(_) => {
                alone.listeners() != wanted.rendered.listeners()
            }
            _ => false,
        };
        if is_to_blame {
            self.refuse(stamp, reason.to_owned());
        }
        is_to_blame
    }

    /// The endpoints that HAProxy has, and why they are not the newest.
    pub(crate) fn endpoints(&self) -> (Option<&Found>, Option<String>) {
        let refused = self.refused.iter().next_back();
        let refused = refused.map(|(stamp, reason)| format!("{}: {reason}", stamp.revision));
        (self.good.as_ref(), self.problem.clone().or(refused))
    }

    fn refuse(&mut self, stamp: Stamp, reason: String) {
        let endpoints = stamp.revision;
        tracing::error!(%endpoints, reason, "rejected the discovered endpoints; keeping the previous revision");
        self.refused.insert(stamp, reason);
    }

    /// `found`, or the newest before it that were not refused.
    fn last_usable_endpoints(&self, mut found: Found) -> Result<Found, Fault> {
        while let Some(stamp) = found.stamp.filter(|stamp| self.refused.contains_key(stamp)) {
            let good = self.good.as_ref();
            let good = good.filter(|good| good.stamp < Some(stamp));
            let earlier = match good {
                Some(good) => Earlier::Found(good.clone()),
                None => Earlier::than(stamp, &self.renderer.fleet.cluster),
            };
            found = match earlier {
                _ if self.refused.len() > MAX_REFUSED => return Err(self.fault()),
                Earlier::Found(earlier) => earlier,
                Earlier::Nothing => Found::default(),
                Earlier::Unknown => return Err(self.fault()),
            };
        }
        Ok(found)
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

    fn render(&self, found: &Found) -> Result<Rendered, String> {
        let loaded = self.spec.as_ref().ok_or("there is no spec")?;
        let spec = self
            .renderer
            .with_endpoints(loaded, &found.endpoints, &self.known);
        self.renderer
            .compose(loaded, spec, &self.asked.servers)
            .map_err(|findings| findings.to_string())
    }
}

#[cfg(test)]
#[path = "composer_tests.rs"]
mod tests;

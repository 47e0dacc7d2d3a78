//! The inputs of the desired configuration, whose changes start a round.

use std::sync::Arc;

use hafleet_model::{Document, DocumentKind};
use tokio::sync::watch;

use crate::composer::Composer;
use crate::fallback::AttemptInputs;
use crate::local_config::LocalConfig;
use crate::local_node::LocalNode;
use crate::resolver::HostAddresses;
use crate::shared_limits::SharedLimits;

pub(super) struct Inputs {
    pub(super) spec: watch::Receiver<Option<Arc<Document>>>,
    secrets: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    pub(super) overrides: watch::Receiver<Option<Arc<Document>>>,
    pub(super) local_config: watch::Receiver<Option<Arc<LocalConfig>>>,
    /// Changes when another node provides an encryption key.
    keys: watch::Receiver<u64>,
    /// Changes when a host name resolves to a different address.
    host_addresses: watch::Receiver<HostAddresses>,
    /// Signals changes in the number of load balancers that share fleet-wide limits.
    shared_limits: SharedLimits,
    /// The total number of explicitly requested reloads.
    reload_requests: watch::Receiver<u64>,
    handled_reload_requests: u64,
}

impl Inputs {
    /// The first call of [`Self::changed`] returns immediately.
    pub(super) fn new(local: &LocalNode, composer: &Composer) -> Self {
        let cluster = &local.fleet.cluster;
        let mut spec = cluster.document(DocumentKind::Spec);
        spec.mark_changed();
        Self {
            spec,
            secrets: cluster.document(DocumentKind::Secrets),
            endpoints: cluster.document(DocumentKind::Endpoints),
            overrides: cluster.document(DocumentKind::Overrides),
            local_config: local.local_config.watch(),
            keys: composer.watch_keys(),
            host_addresses: composer.watch_host_addresses(),
            shared_limits: local.renderer.shared_limits.clone(),
            reload_requests: local.reloads.watch_requests(),
            handled_reload_requests: 0,
        }
    }

    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.secrets.changed() => {}
            Ok(()) = self.endpoints.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            Ok(()) = self.local_config.changed() => {}
            Ok(()) = self.keys.changed() => {}
            Ok(()) = self.host_addresses.changed() => {}
            () = self.shared_limits.changed() => {}
            Ok(()) = self.reload_requests.changed() => {}
        }
    }

    /// Records that the current round covers all changes so far. Call this before reading the inputs.
    pub(super) fn mark_unchanged(&mut self) {
        self.spec.mark_unchanged();
        self.secrets.mark_unchanged();
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        self.local_config.mark_unchanged();
        self.keys.mark_unchanged();
        self.host_addresses.mark_unchanged();
    }

    pub(super) fn is_reload_requested(&self) -> bool {
        *self.reload_requests.borrow() > self.handled_reload_requests
    }

    pub(super) fn mark_reload_requests_handled(&mut self) {
        self.handled_reload_requests = *self.reload_requests.borrow();
    }

    pub(super) fn of_attempt(&self, spec: &Document) -> AttemptInputs {
        AttemptInputs {
            spec: spec.header().clone(),
            secrets: self.secrets.borrow().as_deref().map(Document::revision_id),
            received_keys: *self.keys.borrow(),
            reload_requests: *self.reload_requests.borrow(),
        }
    }
}

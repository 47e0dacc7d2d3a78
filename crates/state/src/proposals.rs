//! Passes proposed specs to the leader's discovery task, which reads their sources before any node runs them.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_model::endpoints::SourceId;
use hafleet_model::spec::LoadedSpec;
use tokio::sync::watch;

/// The channel between changes and discovery. Clones share it.
#[derive(Clone, Default)]
pub struct Proposals {
    specs: watch::Sender<Vec<Arc<LoadedSpec>>>,
    errors: watch::Sender<BTreeMap<SourceId, String>>,
}

/// Keeps discovery reading the sources of a proposed spec. Drop it once the spec is stored.
#[must_use]
pub struct ProposalGuard {
    proposals: Proposals,
    spec: Arc<LoadedSpec>,
}

impl Proposals {
    pub fn add(&self, spec: Arc<LoadedSpec>) -> ProposalGuard {
        self.specs
            .send_modify(|specs| specs.push(Arc::clone(&spec)));
        let proposals = self.clone();
        ProposalGuard { proposals, spec }
    }

    pub fn watch_specs(&self) -> watch::Receiver<Vec<Arc<LoadedSpec>>> {
        self.specs.subscribe()
    }

    /// Announces that a round of discovery has written its endpoints, and that the sources in `errors` are failing.
    pub fn finish_round(&self, errors: BTreeMap<SourceId, String>) {
        self.errors.send_replace(errors);
    }

    /// Returns a receiver that is notified after each round of discovery, and has the error of each failing source.
    pub fn watch_rounds(&self) -> watch::Receiver<BTreeMap<SourceId, String>> {
        self.errors.subscribe()
    }
}

impl Drop for ProposalGuard {
    fn drop(&mut self) {
        self.proposals.specs.send_modify(|specs| {
            if let Some(index) = specs.iter().position(|spec| Arc::ptr_eq(spec, &self.spec)) {
                specs.remove(index);
            }
        });
    }
}

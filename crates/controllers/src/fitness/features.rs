//! Keeps a binary that was built without a feature, such as `ec2`, from leading a fleet whose spec needs that feature.

use hafleet_state::{Features, Fleet};

use super::resources::{Revisions, active_specs, revisions};

/// Compares the fleet's spec and any rollout's candidate spec with this binary's features.
pub struct FeatureCheck {
    features: Features,
    fleet: Fleet,
    /// The last result of `check`, and the document revisions that it applies to. The result is cached because
    /// `unfit_reason` is called on every gossip update.
    cached: Option<(Revisions, Option<String>)>,
}

impl FeatureCheck {
    pub fn new(features: Features, fleet: Fleet) -> Self {
        Self {
            features,
            fleet,
            cached: None,
        }
    }

    /// Returns the reason why this binary must not lead, if a feature is missing.
    pub(super) fn unfit_reason(&mut self) -> Option<String> {
        if self.features.is_complete() {
            return None;
        }
        let revisions = revisions(&self.fleet);
        self.cached.take_if(|(cached, _)| *cached != revisions);
        if self.cached.is_none() {
            self.cached = Some((revisions, self.check()));
        }
        let (_, reason) = self.cached.as_ref()?;
        reason.clone()
    }

    fn check(&self) -> Option<String> {
        let mut loaded = active_specs(&self.fleet);
        let diagnostics = loaded.find_map(|loaded| self.features.check(&loaded).err())?;
        let first = diagnostics.0.first()?;
        Some(format!("the spec {}", first.message))
    }
}

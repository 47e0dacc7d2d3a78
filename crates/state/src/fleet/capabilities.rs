//! The check that all agents of a mixed-version fleet support a feature before the leader uses it.

use hafleet_api::Failure;
use hafleet_kit::block_in_place;
use hafleet_model::report::Capability;
use hafleet_model::spec::{self, Diagnostics, MAX_SPEC_VALUES};

use super::Fleet;

impl Fleet {
    /// Fails if a live agent is older than 0.5.0. Call this before a change that such an agent could misread or ignore.
    pub fn require_supported_agents(&self) -> Result<(), Failure> {
        let view = self.view();
        let too_old = view.too_old().map(|member| member.report.id.as_str());
        match too_old.collect::<Vec<_>>().as_slice() {
            [] => Ok(()),
            nodes => Err(Failure::AgentTooOld(nodes.join(", ") + " to 0.5.0")),
        }
    }

    /// Fails if an agent lacks `capability`. Unreachable members are included, because they may return.
    pub fn require(&self, capability: Capability) -> Result<(), Failure> {
        let view = self.view();
        let nodes = view.members.iter();
        let nodes = nodes.filter(|member| member.is_counted || member.liveness.is_live());
        let lacking = nodes.filter(|member| !member.report.supports(capability));
        let ids = lacking.map(|member| member.report.id.as_str());
        match ids.collect::<Vec<_>>().as_slice() {
            [] => Ok(()),
            nodes => Err(Failure::AgentTooOld(nodes.join(", "))),
        }
    }

    /// Fails if the spec `text` or one of its parts uses a feature that some agent does not support. `text` must be a
    /// valid spec, whose parts are stored or registered.
    pub fn require_for_spec(&self, text: &str) -> Result<(), Failure> {
        self.require_supported_agents()?;
        // Check the newest capability first, so that the error names every node that needs an upgrade. This works
        // because a node that lacks an older capability also lacks all newer capabilities.
        for &(capability, _) in Capability::SPEC_FIELDS.iter().rev() {
            if let Err(too_old) = self.require(capability) {
                let is_required = block_in_place(|| self.is_required(capability, text));
                if is_required.map_err(Failure::InvalidSpec)? {
                    return Err(too_old);
                }
            }
        }
        Ok(())
    }

    fn is_required(&self, capability: Capability, text: &str) -> Result<bool, Diagnostics> {
        for part in self.specs.parts(text)?.values() {
            if capability.is_required_by_part(&spec::parse_yaml(&part.text, MAX_SPEC_VALUES)?) {
                return Ok(true);
            }
        }
        Ok(capability.is_required_by(&spec::parse_yaml(text, MAX_SPEC_VALUES)?))
    }
}

//! The check that all agents of a mixed-version fleet support a feature before the leader uses it.

use hafleet_api::Failure;
use hafleet_kit::block_in_place;
use hafleet_model::report::Capability;
use hafleet_model::spec::{
    self, Diagnostic, Diagnostics, MAX_SPEC_VALUES, needs_unlimited_aliases,
};

use super::Fleet;

impl Fleet {
    /// Returns the nodes whose agent lacks `capability`. Unreachable members are included, because they may return.
    pub fn nodes_without(&self, capability: Capability) -> Vec<String> {
        let view = self.view();
        let nodes = view
            .members
            .iter()
            .filter(|member| member.is_counted || member.liveness.is_live());
        let unsupported = nodes.filter(|member| !member.report.supports(capability));
        unsupported
            .map(|member| member.report.id.to_string())
            .collect()
    }

    pub fn require(&self, capability: Capability) -> Result<(), Failure> {
        match self.nodes_without(capability).as_slice() {
            [] => Ok(()),
            nodes => Err(Failure::AgentTooOld(nodes.join(", "))),
        }
    }

    /// Fails if the spec `text` or one of its parts uses a feature that some agent does not support. `text` must be a
    /// valid spec, whose parts are stored or registered.
    pub fn require_for_spec(&self, text: &str) -> Result<(), Failure> {
        // Check the newest capability first, so that the error names every node that needs an upgrade. This works
        // because a node that lacks an older capability also lacks all newer capabilities.
        for &(capability, _) in Capability::SPEC_FIELDS.iter().rev() {
            if let Err(outdated) = self.require(capability) {
                let is_required = block_in_place(|| self.is_required(capability, text));
                if is_required.map_err(Failure::InvalidSpec)? {
                    return Err(outdated);
                }
            }
        }

        let nodes = self.nodes_without(Capability::UnlimitedAliases).join(", ");
        if !nodes.is_empty() && block_in_place(|| needs_unlimited_aliases(text)) {
            let message = format!(
                "agents before 0.4.0 reject a spec with 100 or more YAML aliases and more than 10 per anchor: upgrade {nodes} first"
            );
            return Err(Failure::InvalidSpec(Diagnostic::new("", message).into()));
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

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;

    use super::*;

    #[test]
    fn capabilities_of_older_agents_are_derived_from_their_flags() {
        let mut report = blank_report("n1".parse().unwrap(), 1, ([10, 0, 0, 1], 7440).into());
        let capabilities = [
            Capability::Spec02,
            Capability::Spec03,
            Capability::UnlimitedAliases,
        ];
        assert_eq!(
            capabilities.map(|capability| report.supports(capability)),
            [false, false, false]
        );
        // Older agents advertise `supports_*` flags instead of a list of capabilities. `Spec02` and `Spec03` stand for the
        // spec fields of releases 0.2 and 0.3.
        report.supports_fleet_ids = true;
        assert_eq!(
            capabilities.map(|capability| report.supports(capability)),
            [true, false, false]
        );
        (report.supports_files, report.supports_rollouts) = (true, true);
        assert_eq!(
            capabilities.map(|capability| report.supports(capability)),
            [true, true, false]
        );
        report.capabilities = Capability::SUPPORTED.into();
        assert_eq!(
            capabilities.map(|capability| report.supports(capability)),
            [true, true, true]
        );
    }
}

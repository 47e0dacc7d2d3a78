//! The fleet's documents as this node has them, and the one way from them to a configuration: what `plan` shows, what is
//! checked and what HAProxy gets is made here.

use hafleet_haproxy::elb::places::{self, Known};
use hafleet_haproxy::{Inspector, Rendered};
use hafleet_model::spec::{BindAddress, Findings, LoadedSpec};
use hafleet_model::{Endpoints, Spec};

use crate::node::certificates::CertificateCache;
use crate::node::endpoints::EndpointsCache;
use crate::node::lists::ListsCache;
use crate::node::overrides::{OverridesCache, ServerOverrides};
use crate::node::places::Places;
use crate::node::sharing::Sharing;
use crate::node::spec::SpecCache;

/// All of them, and the HAProxy that they are for. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Documents {
    pub(crate) inspector: Inspector,
    pub(crate) specs: SpecCache,
    pub(crate) certificates: CertificateCache,
    pub(crate) endpoints: EndpointsCache,
    pub(crate) overrides: OverridesCache,
    pub(crate) places: Places,
    pub(crate) sharing: Sharing,
    pub(crate) lists: ListsCache,
    /// Whether binds of all addresses are of the node's own alone, since other nodes run on this machine.
    pub(crate) shares_machine: bool,
}

impl Documents {
    /// `loaded` with the servers and services of `endpoints`, as far as their places are `known` to be no agent's.
    pub(crate) fn with_endpoints(
        &self,
        loaded: &LoadedSpec,
        endpoints: &Endpoints,
        known: &Known,
    ) -> Spec {
        let zone = self.inspector.node().zone.as_deref();
        let mut spec = places::compose(&loaded.spec, endpoints, zone, known);
        if self.shares_machine {
            let binds = spec.frontends.iter_mut();
            let binds = binds.flat_map(|frontend| &mut frontend.binds);
            binds
                .filter(|bind| bind.address == BindAddress::Any)
                .for_each(|bind| bind.address = BindAddress::Node);
        }
        spec
    }

    /// The configuration of `spec`, which `loaded` became with endpoints, and of what operators ask of its servers.
    ///
    /// # Errors
    /// What cannot be rendered, and where it was written.
    pub(crate) fn compose(
        &self,
        loaded: &LoadedSpec,
        mut spec: Spec,
        overrides: &ServerOverrides,
    ) -> Result<Rendered, Findings> {
        overrides.weigh(&mut spec);
        self.sharing.divide(&mut spec);
        self.lists.bring(&mut spec);
        let mut rendered = self.inspector.render(spec).map_err(|error| {
            let findings = error.0.0.into_iter().map(|finding| loaded.locate(finding));
            Findings(findings.collect())
        })?;
        overrides.ask_states(&mut rendered);
        Ok(rendered)
    }
}

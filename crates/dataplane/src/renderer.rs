//! The one path from the fleet's documents to an HAProxy configuration. Plans, validation and the control loop all use it.

use std::path::Path;

use hafleet_haproxy::elb::instances::{self, AddressContext};
use hafleet_haproxy::{Inspector, RenderedConfig};
use hafleet_model::spec::{BindAddress, Diagnostics, LoadedSpec};
use hafleet_model::{Endpoints, Spec};
use hafleet_state::Fleet;

use crate::address_lists::ListsCache;
use crate::certificate_files::CertificateFiles;
use crate::lockout::LockoutGuard;
use crate::resolver::HostResolver;
use crate::server_overrides::ServerOverrides;
use crate::shared_limits::SharedLimits;

/// Renders specs for this node. Clones share all caches.
#[derive(Clone)]
pub struct Renderer {
    /// The documents that are combined with a spec.
    pub fleet: Fleet,
    /// Read-only access to the local HAProxy.
    pub inspector: Inspector,
    /// The addresses of agents and of host names.
    pub resolver: HostResolver,
    /// The address lists in files on this node.
    pub lists: ListsCache,
    /// This node's share of fleet-wide limits.
    pub shared_limits: SharedLimits,
    /// The fleet's certificates as files for HAProxy.
    pub certificates: CertificateFiles,
    /// Whether wildcard binds use only the node's address, because other nodes run on this machine.
    pub shares_machine: bool,
    /// Whether this node runs no HAProxy.
    pub is_witness: bool,
}

impl Renderer {
    /// Creates the renderer for a load balancer that is the only node on its machine.
    pub fn new(fleet: Fleet, inspector: Inspector, data_dir: &Path) -> Self {
        let guard_fleet = fleet.clone();
        let guard = move || {
            let (view, latest) = (guard_fleet.view(), guard_fleet.specs.newest());
            LockoutGuard::new(&view, latest.as_ref().map(|latest| &latest.spec))
        };
        Self {
            resolver: HostResolver::new(&fleet.cluster, inspector.clone()),
            lists: ListsCache::new(data_dir, guard),
            shared_limits: SharedLimits::new(&fleet.cluster, fleet.overrides.clone()),
            certificates: CertificateFiles::new(
                fleet.secrets.clone(),
                inspector.certificates().clone(),
            ),
            shares_machine: false,
            is_witness: false,
            fleet,
            inspector,
        }
    }

    /// Merges the servers and services of `endpoints` into the spec. Uses `addresses` to exclude those that point to an
    /// agent's port.
    pub(crate) fn with_endpoints(
        &self,
        loaded: &LoadedSpec,
        endpoints: &Endpoints,
        addresses: &AddressContext,
    ) -> Spec {
        let zone = self.inspector.node().zone.as_deref();
        let mut spec = instances::compose(&loaded.spec, endpoints, zone, addresses);
        if self.shares_machine {
            let binds = spec.frontends.iter_mut();
            let binds = binds.flat_map(|frontend| &mut frontend.binds);
            binds
                .filter(|bind| bind.address == BindAddress::Any)
                .for_each(|bind| bind.address = BindAddress::Node);
        }
        spec
    }

    /// Applies overrides, shared limits and address lists to `spec`, and renders it. `spec` is `loaded` after merging
    /// the endpoints.
    ///
    /// # Errors
    /// Returns the rendering errors with their locations in the text of `loaded`.
    pub(crate) fn compose(
        &self,
        loaded: &LoadedSpec,
        mut spec: Spec,
        overrides: &ServerOverrides,
    ) -> Result<RenderedConfig, Diagnostics> {
        overrides.apply_weights(&mut spec);
        self.shared_limits.divide(&mut spec);
        self.lists.embed_in(&mut spec);
        let mut rendered = self.inspector.render(spec).map_err(|error| {
            let diagnostics = error
                .0
                .0
                .into_iter()
                .map(|diagnostic| loaded.locate(diagnostic));
            Diagnostics(diagnostics.collect())
        })?;
        overrides.apply_states(&mut rendered);
        Ok(rendered)
    }
}

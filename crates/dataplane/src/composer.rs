//! Computes the desired HAProxy configuration from the spec, discovered endpoints, certificates and overrides.
//!
//! The spec is written by users and is applied as is. The endpoints come from discovery, and must never stop a node
//! from applying the spec. If HAProxy cannot use a revision of the endpoints, the composer *rejects* that revision and
//! uses an earlier one.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_haproxy::certificates::InstalledCertificates;
use hafleet_haproxy::elb::instances::AddressContext;
use hafleet_haproxy::render::HaproxyPlatform;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{ApplyError, RenderedConfig, Version};
use hafleet_kit::block_in_place;
use hafleet_model::spec::LoadedSpec;
use hafleet_model::{Document, Revision, RevisionId, with_causes};
use hafleet_state::{EndpointsRevision, PreviousEndpoints};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::address_lists::Lists;
use crate::certificate_files::CertificateSyncError;
use crate::renderer::Renderer;
use crate::resolver::HostAddresses;
use crate::server_overrides::{ActiveOverrides, ServerOverrides};

/// The limit for falling back to earlier endpoints. If more revisions are rejected, composing fails and the node keeps
/// its running configuration.
const MAX_REJECTED_REVISIONS: usize = 4;

/// A rendered configuration and all of its inputs. The composer compares the inputs to avoid rendering again.
pub(crate) struct ComposedConfig {
    pub(crate) spec_id: RevisionId,
    secrets: Option<RevisionId>,
    endpoints: EndpointsRevision,
    /// The resolved host names and the agents' ports, which are needed to check the addresses of servers.
    addresses: AddressContext,
    /// The number of load balancers that share fleet-wide limits, or `None` if the spec has no such limits.
    share_count: Option<u32>,
    /// The content of the local allow and deny list files that the spec references.
    lists: Lists,
    overrides: ServerOverrides,
    /// Server states that an operator set manually before the agent took over HAProxy.
    manual_states: BTreeMap<String, AdminState>,
    /// The machine and HAProxy version that the configuration targets.
    platform: HaproxyPlatform,
    certificates: Arc<InstalledCertificates>,
    pub(crate) rendered: Arc<RenderedConfig>,
}

pub(crate) enum ComposeError {
    /// No configuration can be composed, because an input cannot be read or rendered.
    Rejected(String),
    /// The key that decrypts the secrets is still being requested from other nodes.
    KeyMissing(String),
}

impl From<CertificateSyncError> for ComposeError {
    fn from(error: CertificateSyncError) -> Self {
        let message = with_causes(&error);
        match error.is_key_missing() {
            true => Self::KeyMissing(message),
            false => Self::Rejected(message),
        }
    }
}

/// The revisions of the documents that are the inputs of a configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
struct InputRevisions {
    spec: RevisionId,
    secrets: Option<RevisionId>,
    endpoints: Option<RevisionId>,
}

pub(crate) struct Composer {
    renderer: Renderer,
    spec: Option<Arc<LoadedSpec>>,
    desired: Option<ComposedConfig>,
    /// The endpoints that were last applied successfully.
    applied_endpoints: Option<EndpointsRevision>,
    /// The spec that was last applied successfully, and the certificates with which it was rendered.
    applied_certificates: Option<(RevisionId, Arc<InstalledCertificates>)>,
    /// The newest input revisions at the last call of [`Composer::compose`].
    last_inputs: Option<InputRevisions>,
    /// The revisions of the endpoints that HAProxy cannot use, with the reasons. Cleared when `last_inputs` changes.
    rejected: BTreeMap<RevisionId, String>,
    endpoints_parse_error: Option<String>,
    /// The resolved host names and the agents' ports at the last call of [`Composer::compose`].
    addresses: AddressContext,
    active_overrides: ActiveOverrides,
    /// The revision of the overrides that was last applied successfully.
    applied_overrides: Option<Revision>,
}

impl Composer {
    pub(crate) fn new(renderer: Renderer) -> Self {
        Self {
            renderer,
            spec: None,
            desired: None,
            applied_endpoints: None,
            applied_certificates: None,
            last_inputs: None,
            rejected: BTreeMap::new(),
            endpoints_parse_error: None,
            addresses: AddressContext::default(),
            active_overrides: ActiveOverrides::default(),
            applied_overrides: None,
        }
    }

    /// Returns a receiver that is notified when a peer provides a key that decrypts the secrets.
    pub(crate) fn watch_keys(&self) -> watch::Receiver<u64> {
        self.renderer.fleet.secrets.vault.watch_keys()
    }

    pub(crate) fn watch_host_addresses(&self) -> watch::Receiver<HostAddresses> {
        self.renderer.resolver.changes()
    }

    pub(crate) fn renderer(&self) -> &Renderer {
        &self.renderer
    }

    /// Resolves the new host names in `document`. Call this before [`Composer::compose`], which is not async.
    pub(crate) async fn prepare(&self, document: &Document) {
        // An invalid spec is ignored here, because `compose` reports it.
        if let Ok(loaded) = self.renderer.fleet.specs.read(document) {
            self.renderer.resolver.resolve_new(&loaded.spec).await;
        }
    }

    /// Returns the configuration that [`Composer::compose`] last rendered. A failed render clears it.
    pub(crate) fn desired(&self) -> Option<&ComposedConfig> {
        self.desired.as_ref()
    }

    /// Returns whether a node-local address list has changed since [`Composer::desired`] was rendered.
    pub(crate) fn has_outdated_lists(&self) -> bool {
        let composed = self.desired.as_ref().zip(self.spec.as_ref());
        composed.is_some_and(|(desired, loaded)| {
            desired.lists != self.renderer.lists.current(&loaded.spec)
        })
    }

    /// Returns when the next override expires, as of the last [`Composer::compose`].
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.active_overrides.next_expiry
    }

    pub(crate) fn clear_rejections(&mut self) {
        self.rejected.clear();
    }

    /// Renders the configuration for the spec in `document`, and stores it as [`Composer::desired`]. Skips rendering if
    /// no input has changed.
    pub(crate) fn compose(
        &mut self,
        document: &Document,
    ) -> Result<Arc<RenderedConfig>, ComposeError> {
        // Refresh the overrides before any step that can fail. Otherwise `next_expiry` could stay in the past, and
        // would wake the control loop constantly.
        self.active_overrides = ActiveOverrides::from(self.renderer.fleet.overrides.newest());
        // A manual state is a server state that an operator set directly in HAProxy. An override of the same server's
        // state takes precedence, so discard the manual state.
        self.active_overrides
            .servers
            .release_manual_states(self.renderer.inspector.manual_states());
        let manual_states = self.renderer.inspector.manual_states().servers();
        let platform = self.renderer.inspector.platform();

        let secrets = self.renderer.certificates.sync()?;
        let latest_endpoints = self.renderer.fleet.endpoints.newest();
        self.endpoints_parse_error = latest_endpoints.error;
        self.clear_rejections_if_changed(InputRevisions {
            spec: document.revision_id(),
            secrets,
            endpoints: latest_endpoints.readable.id,
        });

        self.load_spec(document)?;
        self.addresses = self.renderer.resolver.known();
        let spec = self.spec.as_ref().map(|loaded| &loaded.spec);
        let has_shared_limits = spec.is_some_and(|spec| spec.shared_limits().next().is_some());
        let share_count = has_shared_limits.then(|| self.renderer.shared_limits.share_count());
        let lists = spec.map_or_else(Lists::new, |spec| self.renderer.lists.current(spec));

        // `readable` is the newest revision of the endpoints that can be parsed.
        let mut endpoints = latest_endpoints.readable;
        // Fall back to earlier endpoints until a revision renders.
        loop {
            endpoints = self.newest_usable_endpoints(endpoints)?;
            let is_unchanged = |desired: &ComposedConfig| {
                desired.spec_id == document.revision_id()
                    && desired.secrets == secrets
                    && desired.endpoints.id == endpoints.id
                    && desired.addresses == self.addresses
                    && desired.share_count == share_count
                    && desired.lists == lists
                    && desired.overrides == self.active_overrides.servers
                    && desired.manual_states == manual_states
                    && desired.platform == platform
            };
            if let Some(desired) = self
                .desired
                .as_ref()
                .filter(|desired| is_unchanged(desired))
            {
                return Ok(Arc::clone(&desired.rendered));
            }
            self.desired = None;
            match self.render(&self.renderer, &endpoints, None) {
                Ok((rendered, certificates)) => {
                    let rendered = Arc::new(rendered);
                    self.desired = Some(ComposedConfig {
                        spec_id: document.revision_id(),
                        secrets,
                        endpoints,
                        addresses: self.addresses.clone(),
                        share_count,
                        lists,
                        overrides: self.active_overrides.servers.clone(),
                        manual_states,
                        platform,
                        certificates,
                        rendered: Arc::clone(&rendered),
                    });
                    return Ok(rendered);
                }
                Err(reason) => self.reject_unrenderable_endpoints(&endpoints, reason)?,
            }
        }
    }

    fn clear_rejections_if_changed(&mut self, inputs: InputRevisions) {
        if self.last_inputs != Some(inputs) {
            self.last_inputs = Some(inputs);
            self.rejected.clear();
        }
    }

    /// Finds the cause of a render failure by rendering the spec again, without endpoints. If that succeeds, the
    /// endpoints are at fault, and their revision is rejected. Otherwise the spec is at fault, and `reason` is returned
    /// as the error.
    fn reject_unrenderable_endpoints(
        &mut self,
        endpoints: &EndpointsRevision,
        reason: String,
    ) -> Result<(), ComposeError> {
        if self.render_without_endpoints().is_ok()
            && let Some(revision_id) = endpoints.id
        {
            self.reject_revision(revision_id, reason);
            return Ok(());
        }
        Err(ComposeError::Rejected(reason))
    }

    /// Records that HAProxy runs the [`Composer::desired`] configuration. If later endpoints are rejected, the composer
    /// falls back to this configuration's endpoints.
    pub(crate) fn mark_applied(&mut self) {
        let desired = self.desired.as_ref();
        self.applied_certificates =
            desired.map(|desired| (desired.spec_id, Arc::clone(&desired.certificates)));
        self.mark_servers_applied();
    }

    /// Renders the desired configuration with the choice of certificates that HAProxy runs. Returns `None` unless only
    /// that choice is new, and not the spec.
    pub(crate) fn render_with_applied_certificates(&self) -> Option<(Revision, RenderedConfig)> {
        let (desired, (spec_id, applied)) =
            (self.desired.as_ref()?, self.applied_certificates.as_ref()?);
        if desired.spec_id != *spec_id || desired.certificates.renders_same_as(applied) {
            return None;
        }
        let (rendered, _) = self
            .render(&self.renderer, &desired.endpoints, Some(applied))
            .ok()?;
        Some((
            spec_id.revision,
            rendered.with_certificates(&desired.certificates),
        ))
    }

    /// Renders [`Composer::desired`] for another `version` of HAProxy.
    pub(crate) fn render_for(&self, version: Version) -> Result<RenderedConfig, String> {
        let desired = self.desired.as_ref().ok_or("there is no spec")?;
        if desired.rendered.haproxy_version == Some(version) {
            return Ok(RenderedConfig::clone(&desired.rendered));
        }
        if self.last_inputs.map(|inputs| inputs.spec) != Some(desired.spec_id) {
            return Err("the spec has changed".to_owned());
        }
        let renderer = Renderer {
            inspector: self.renderer.inspector.targeting(version),
            ..self.renderer.clone()
        };
        let certificates = Some(&desired.certificates);
        let (rendered, _) = self.render(&renderer, &desired.endpoints, certificates)?;
        Ok(rendered)
    }

    /// Records that HAProxy has the endpoints, overrides and address lists of [`Composer::desired`].
    pub(crate) fn mark_servers_applied(&mut self) {
        self.applied_endpoints = self
            .desired
            .as_ref()
            .map(|desired| desired.endpoints.clone());
        self.applied_overrides = self.active_overrides.revision;
        if let Some(loaded) = &self.spec {
            block_in_place(|| self.renderer.lists.persist(&loaded.spec));
        }
    }

    pub(crate) fn applied_overrides(&self) -> Option<Revision> {
        self.applied_overrides
    }

    /// Handles a failure to apply the desired configuration. If the endpoints caused `error`, rejects their revision
    /// and returns `true`. The caller should then compose again, which selects earlier endpoints.
    pub(crate) async fn reject_endpoints(&mut self, error: &ApplyError, reason: &str) -> bool {
        let Some(desired) = &self.desired else {
            return false;
        };
        let without_endpoints = block_in_place(|| self.render_without_endpoints());
        let (Some(revision_id), Ok(without_endpoints)) = (desired.endpoints.id, without_endpoints)
        else {
            return false;
        };
        let is_caused_by_endpoints = match error {
            // Blame the endpoints if HAProxy accepts the configuration without them.
            ApplyError::Invalid(_) => {
                without_endpoints.digest() != desired.rendered.digest()
                    && self
                        .renderer
                        .inspector
                        .check(&without_endpoints)
                        .await
                        .is_ok()
            }
            // The new HAProxy process did not come up. Blame the endpoints if they add listeners, because a discovered
            // service may listen on an address that is already in use.
            ApplyError::Start(_) | ApplyError::Verify(_) => {
                without_endpoints.listeners() != desired.rendered.listeners()
            }
            _ => false,
        };
        if is_caused_by_endpoints {
            self.reject_revision(revision_id, reason.to_owned());
        }
        is_caused_by_endpoints
    }

    /// Returns the applied endpoints, and an error message if newer endpoints were unreadable or rejected.
    pub(crate) fn endpoints(&self) -> (Option<&EndpointsRevision>, Option<String>) {
        let newest_rejected = self.rejected.last_key_value();
        let rejection = newest_rejected
            .map(|(revision_id, reason)| format!("{}: {reason}", revision_id.revision));
        (
            self.applied_endpoints.as_ref(),
            self.endpoints_parse_error.clone().or(rejection),
        )
    }

    fn reject_revision(&mut self, revision_id: RevisionId, reason: String) {
        let endpoints = revision_id.revision;
        tracing::error!(%endpoints, reason, "rejected the discovered endpoints; keeping the previous revision");
        self.rejected.insert(revision_id, reason);
    }

    /// Returns `endpoints` unless they were rejected. Otherwise tries the applied endpoints if they are older, and then
    /// earlier revisions. Fails if too many revisions were rejected, or if an earlier one is not in this node's store.
    fn newest_usable_endpoints(
        &self,
        mut endpoints: EndpointsRevision,
    ) -> Result<EndpointsRevision, ComposeError> {
        while let Some(revision_id) = endpoints.id
            && self.rejected.contains_key(&revision_id)
        {
            let applied = self.applied_endpoints.as_ref();
            let applied = applied.filter(|applied| applied.id < Some(revision_id));
            let earlier = match applied {
                Some(applied) => PreviousEndpoints::Found(applied.clone()),
                None => PreviousEndpoints::before(revision_id, &self.renderer.fleet.cluster),
            };
            if self.rejected.len() > MAX_REJECTED_REVISIONS {
                return Err(self.endpoints_rejection());
            }
            endpoints = match earlier {
                PreviousEndpoints::Found(earlier) => earlier,
                // The first revision was rejected, so run without endpoints.
                PreviousEndpoints::Absent => EndpointsRevision::default(),
                PreviousEndpoints::Unknown => return Err(self.endpoints_rejection()),
            };
        }
        Ok(endpoints)
    }

    fn endpoints_rejection(&self) -> ComposeError {
        let (_, reason) = self.endpoints();
        ComposeError::Rejected(format!("endpoints {}", reason.unwrap_or_default()))
    }

    fn load_spec(&mut self, document: &Document) -> Result<(), ComposeError> {
        self.spec = None;
        let loaded = self.renderer.fleet.specs.read(document);
        self.spec = Some(loaded.map_err(|error| ComposeError::Rejected(error.to_string()))?);
        Ok(())
    }

    fn render_without_endpoints(&self) -> Result<RenderedConfig, String> {
        let (rendered, _) = self.render(&self.renderer, &EndpointsRevision::default(), None)?;
        Ok(rendered)
    }

    /// Renders the spec with `certificates`, or else with the newest ones. Also returns the certificates that it used.
    fn render(
        &self,
        renderer: &Renderer,
        endpoints: &EndpointsRevision,
        certificates: Option<&Arc<InstalledCertificates>>,
    ) -> Result<(RenderedConfig, Arc<InstalledCertificates>), String> {
        let loaded = self.spec.as_ref().ok_or("there is no spec")?;
        let spec = renderer.with_endpoints(loaded, &endpoints.endpoints, &self.addresses);
        let certificates =
            certificates.map_or_else(|| renderer.inspector.certificates_for(&spec), Arc::clone);
        let overrides = &self.active_overrides.servers;
        let rendered = renderer.compose(loaded, spec, overrides, Arc::clone(&certificates));
        Ok((
            rendered.map_err(|diagnostics| diagnostics.to_string())?,
            certificates,
        ))
    }
}

#[cfg(test)]
#[path = "composer_tests.rs"]
mod tests;

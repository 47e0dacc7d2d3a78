//! A summary of the applied configuration. It holds the facts that the Runtime API does not report.
//!
//! - A *spec server* is defined by the spec's fields. A *raw server* is defined in user-written HAProxy syntax.
//! - A server's *form* is the set of its options that cannot be changed at runtime.
//! - A *leaving* server or backend is no longer in the configuration, but HAProxy keeps it until its connections close.
//!   If the configuration adds it again in the meantime, the planner can *reuse* it instead of creating a new one.
//!
//! Serialized field names are part of the stored format.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Digest;
use serde::{Deserialize, Serialize};

use super::{ServerRef, files};
use crate::binary::Version;
use crate::external_files::ExternalFiles;
use crate::render::{
    RawServer, ReloadSignature, RenderedBackend, RenderedConfig, RenderedServer, TextBackends,
};
use crate::runtime::AdminState;

/// The configuration last applied to a process, as persisted in `applied.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedConfig {
    /// The digest of the rendered configuration, including its maps.
    pub digest: Digest,
    /// The parts of the configuration that only a reload can change.
    #[serde(rename = "skeleton")]
    pub reload_signature: ReloadSignature,
    /// The form of each spec server.
    #[serde(default)]
    pub servers: ServerForms,
    /// The backup servers of each backend that has any, in HAProxy's order of preference. This is `None` if an older
    /// agent wrote the state.
    #[serde(default)]
    pub(crate) backups: Option<BTreeMap<String, Vec<Arc<str>>>>,
    /// The digest of each configured health check, by backend.
    #[serde(default)]
    pub checks: BTreeMap<String, Digest>,
    /// The digest of each health check that the process has loaded, by backend. Only these checks can be enabled at
    /// runtime. Unlike `checks`, this includes leaving backends and checks that were disabled at runtime.
    #[serde(default)]
    pub loaded_checks: BTreeMap<String, Digest>,
    /// The backend templates that the process has loaded.
    #[serde(rename = "kinds", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) backend_templates: BTreeSet<Arc<str>>,
    /// The template of each backend that has one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) backends: BTreeMap<String, Arc<str>>,
    /// Removed backends whose deletion may still be pending.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) leaving_backends: BTreeSet<String>,
    /// The template of each leaving backend. A leaving backend can be reused only with the same template.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) leaving_templates: BTreeMap<String, Arc<str>>,
    /// The form of each leaving server, by `BACKEND/SERVER`. A leaving server can be reused only with the same form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    leaving_forms: BTreeMap<String, Arc<str>>,
    /// The `drain_timeout` of each backend that sets one, including `leaving_backends`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) drain_timeouts: BTreeMap<String, Duration>,
    /// Whether any server, including a leaving server, may have a `maxconn`.
    #[serde(default)]
    pub(crate) has_limits: bool,
    /// The requested admin states, by `BACKEND/SERVER`. It omits spec servers that are `ready`, and raw servers that
    /// have no override.
    #[serde(default)]
    pub admin: BTreeMap<String, AdminState>,
    /// The digest of each certificate that hafleet manages, by path. The digest covers the chain and the key.
    #[serde(default)]
    pub certificates: BTreeMap<String, Digest>,
    /// The digest of each map and list attached to the spec, by name.
    #[serde(rename = "given", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) attachment_digests: BTreeMap<String, Digest>,
    /// The backends whose raw servers can be changed at runtime, with those servers.
    #[serde(
        rename = "text",
        default,
        skip_serializing_if = "TextBackends::is_empty"
    )]
    pub(crate) raw_backends: TextBackends,
    /// Removed raw servers whose deletion may still be pending, by `BACKEND/SERVER`.
    #[serde(
        rename = "leaving",
        default,
        skip_serializing_if = "BTreeSet::is_empty"
    )]
    pub(crate) leaving_raw_servers: BTreeSet<String>,
    /// The files that the process has loaded and that hafleet does not manage. Empty if an older agent wrote the state.
    #[serde(default, skip_serializing_if = "ExternalFiles::is_empty")]
    pub(crate) files: ExternalFiles,
    /// See [`RenderedConfig::haproxy_version`]. The applied state stores it beside this summary.
    #[serde(skip)]
    pub(crate) haproxy_version: Option<Version>,
}

impl AppliedConfig {
    /// Summarizes `rendered` for a process that was started with it.
    pub(crate) fn new(rendered: &RenderedConfig) -> Self {
        let certificates = rendered.certificates().iter();
        let certificates =
            certificates.map(|certificate| (certificate.path().to_owned(), certificate.digest()));
        Self {
            digest: rendered.digest(),
            reload_signature: rendered.reload_signature().clone(),
            servers: ServerForms::new(rendered),
            backups: Some(backups(rendered)),
            checks: rendered.health_check_digests(),
            loaded_checks: rendered.health_check_digests(),
            backend_templates: backend_templates(rendered)
                .map(|(_, template)| Arc::clone(template))
                .collect(),
            backends: backend_templates(rendered)
                .map(|(name, template)| (name.to_owned(), Arc::clone(template)))
                .collect(),
            leaving_backends: BTreeSet::new(),
            leaving_templates: BTreeMap::new(),
            leaving_forms: BTreeMap::new(),
            drain_timeouts: drain_timeouts(rendered),
            has_limits: rendered.servers().any(|server| server.maxconn.is_some()),
            admin: requested_admin_states(rendered),
            certificates: certificates.collect(),
            attachment_digests: files::digests(rendered),
            raw_backends: rendered.text_backends().clone(),
            leaving_raw_servers: BTreeSet::new(),
            files: ExternalFiles::default(),
            haproxy_version: rendered.haproxy_version,
        }
    }

    /// Summarizes a process that was started with the text of `rendered`, but with the files of this summary.
    pub(crate) fn with_text_of(&self, rendered: &RenderedConfig) -> Self {
        Self {
            // With the digest of `rendered`, outdated map entries would count as drift.
            digest: self.digest,
            certificates: self.certificates.clone(),
            attachment_digests: self.attachment_digests.clone(),
            ..Self::new(rendered)
        }
    }

    pub(crate) fn with_external_files(self, files: ExternalFiles) -> Self {
        Self { files, ..self }
    }

    /// Returns whether backends can be added and removed at runtime.
    pub(crate) fn has_dynamic_backends(&self) -> bool {
        !self.backend_templates.is_empty()
    }

    /// Returns the applied and leaving raw servers that `desired` does not contain, as `BACKEND/SERVER`.
    fn removed_raw_servers(&self, desired: &RenderedConfig) -> BTreeSet<String> {
        let server_refs = |backends: &TextBackends| -> BTreeSet<String> {
            let pairs = backends.iter().flat_map(|(backend, raw_backend)| {
                raw_backend
                    .servers
                    .keys()
                    .map(move |name| ServerRef::new(backend, name))
            });
            pairs.map(|target| target.to_string()).collect()
        };
        let desired_servers = server_refs(desired.text_backends());
        let known_servers = self
            .leaving_raw_servers
            .iter()
            .cloned()
            .chain(server_refs(&self.raw_backends));
        known_servers
            .filter(|target| !desired_servers.contains(target))
            .collect()
    }

    /// Returns whether the `server` line of a raw server is the same in this summary and in `desired`. Only lines that
    /// can be changed at runtime are compared. A server that has such a line in neither counts as unchanged.
    pub(crate) fn has_same_line(
        &self,
        desired: &RenderedConfig,
        backend: &str,
        name: &str,
    ) -> bool {
        let line_in = |backends: &TextBackends| {
            backends
                .get(backend)
                .and_then(|raw_backend| raw_backend.servers.get(name).cloned())
        };
        line_in(&self.raw_backends) == line_in(desired.text_backends())
    }

    /// Returns whether every raw server in `desired` has the same options as some applied server of its backend. If so,
    /// HAProxy is known to accept those options.
    pub(crate) fn has_accepted_options_of(&self, desired: &RenderedConfig) -> bool {
        desired.text_backends().iter().all(|(name, backend)| {
            let applied_servers = self.raw_backends.get(name).map(|applied| &applied.servers);
            backend.servers.values().all(|server| {
                let mut accepted_servers = applied_servers.into_iter().flat_map(BTreeMap::values);
                accepted_servers.any(|accepted| accepted.options == server.options)
            })
        })
    }

    pub(crate) fn raw_server_override(&self, server: &RawServer) -> Option<AdminState> {
        // Avoid building the key in the common case.
        if self.admin.is_empty() {
            return None;
        }
        let target = ServerRef::new(&server.backend, &server.name);
        self.admin.get(&target.to_string()).copied()
    }

    pub(crate) fn requested_admin_state(&self, server: &RenderedServer) -> AdminState {
        // Avoid building the key in the common case.
        if self.admin.is_empty() {
            return AdminState::Ready;
        }
        let requested = self.admin.get(&ServerRef::for_server(server).to_string());
        requested.copied().unwrap_or_default()
    }

    /// Returns the new summary after the running process has been updated to `rendered` without a reload.
    pub(crate) fn updated_to(&self, rendered: &RenderedConfig) -> Self {
        // A new backend loads its health check from its template.
        let mut loaded_checks = rendered.health_check_digests();
        loaded_checks.retain(|name, _| !self.servers.has_backend(name));
        // An existing backend keeps the check that it has loaded, whatever `rendered` specifies.
        let already_loaded = rendered.backends().iter().filter_map(|backend| {
            let loaded = self.loaded_checks.get(&backend.name)?;
            Some((backend.name.clone(), *loaded))
        });
        loaded_checks.extend(already_loaded);
        Self {
            loaded_checks,
            backend_templates: self.backend_templates.clone(),
            files: self.files.clone(),
            leaving_raw_servers: self.removed_raw_servers(rendered),
            ..Self::new(rendered)
        }
    }

    /// Returns a copy with the admin states that `rendered` requests for the servers in this summary.
    pub(crate) fn with_admin_states_of(&self, rendered: &RenderedConfig) -> Self {
        let mut admin = requested_admin_states(rendered);
        let servers = rendered.servers();
        for server in servers.filter(|server| server.admin != AdminState::Ready) {
            let target = ServerRef::for_server(server);
            if self.servers.form_of(&target).is_none() {
                admin.remove(&target.to_string());
            }
        }
        Self {
            admin,
            ..self.clone()
        }
    }

    /// Records the removed `backends` and `servers` that await deletion. Their settings are no longer in the spec, and
    /// are copied from `previous`, the summary before the update.
    pub(crate) fn record_pending_removals<'s>(
        &mut self,
        previous: &Self,
        backends: &BTreeSet<String>,
        servers: impl Iterator<Item = &'s ServerRef>,
    ) {
        self.leaving_backends.clone_from(backends);
        // A backend's template is in `previous.backends` if this update removed the backend. It is in
        // `previous.leaving_templates` if an earlier update did.
        copy_entries(&previous.backends, &mut self.leaving_templates, backends);
        copy_entries(
            &previous.leaving_templates,
            &mut self.leaving_templates,
            backends,
        );
        copy_entries(&previous.loaded_checks, &mut self.loaded_checks, backends);
        copy_entries(&previous.drain_timeouts, &mut self.drain_timeouts, backends);
        for target in servers {
            let form = previous.leaving_form(target);
            if let Some(form) = form.or_else(|| previous.servers.form_of(target)) {
                self.leaving_forms
                    .insert(target.to_string(), Arc::clone(form));
                self.has_limits |= previous.has_limits;
            }
        }
    }

    /// Marks `servers` as reusable, because an interrupted apply may already have added them to HAProxy. The planner
    /// reuses only leaving servers, so each server that is not yet applied counts as leaving until the next update.
    pub(crate) fn allow_reuse<'s>(&mut self, servers: impl Iterator<Item = &'s RenderedServer>) {
        let mut forms_by_backend = BTreeMap::new();
        for server in servers {
            let forms = forms_by_backend.entry(&server.backend);
            let forms = forms.or_insert_with(|| self.servers.forms(&server.backend));
            if !forms.contains_key(&*server.name) {
                let target = ServerRef::for_server(server);
                let form = self.leaving_forms.entry(target.to_string());
                form.or_insert_with(|| Arc::clone(&server.fixed_options));
            }
        }
    }

    pub(crate) fn leaving_form(&self, target: &ServerRef) -> Option<&Arc<str>> {
        self.leaving_forms.get(&target.to_string())
    }
}

fn copy_entries<V: Clone>(
    source: &BTreeMap<String, V>,
    destination: &mut BTreeMap<String, V>,
    keys: &BTreeSet<String>,
) {
    let entries = keys.iter().filter_map(|key| source.get_key_value(key));
    destination.extend(entries.map(|(key, value)| (key.clone(), value.clone())));
}

fn drain_timeouts(rendered: &RenderedConfig) -> BTreeMap<String, Duration> {
    let backends = rendered.backends().iter();
    let backends = backends.filter_map(|backend| Some((backend.drain_timeout?, &backend.name)));
    backends
        .map(|(timeout, name)| (name.clone(), timeout))
        .collect()
}

/// Returns the name and template of each backend that has a template.
fn backend_templates(rendered: &RenderedConfig) -> impl Iterator<Item = (&str, &Arc<str>)> {
    let backends = rendered.backends().iter();
    backends.filter_map(|backend| Some((&*backend.name, backend.template.as_ref()?)))
}

fn backups(rendered: &RenderedConfig) -> BTreeMap<String, Vec<Arc<str>>> {
    let backends = rendered.backends().iter();
    let backends = backends.filter(|backend| !backend.backups.is_empty());
    backends
        .map(|backend| (backend.name.clone(), backend.backups.clone()))
        .collect()
}

fn requested_admin_states(rendered: &RenderedConfig) -> BTreeMap<String, AdminState> {
    let servers = rendered.servers();
    let servers = servers
        .filter(|server| server.admin != AdminState::Ready)
        .map(|server| (ServerRef::for_server(server), server.admin));
    let raw_servers = rendered.raw_servers().iter().filter_map(|server| {
        let target = ServerRef::new(&server.backend, &server.name);
        Some((target, server.admin_override?))
    });
    servers
        .chain(raw_servers)
        .map(|(target, admin)| (target.to_string(), admin))
        .collect()
}

/// Server names, by backend and then by form ([`crate::RenderedServer::fixed_options`]). Grouping keeps the stored
/// state small, because the servers of a backend usually share one form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServerForms(BTreeMap<String, BTreeMap<Arc<str>, Vec<Arc<str>>>>);

impl ServerForms {
    fn new(rendered: &RenderedConfig) -> Self {
        let backend_forms = |backend: &RenderedBackend| {
            let mut forms: BTreeMap<Arc<str>, Vec<Arc<str>>> = BTreeMap::new();
            // Adjacent servers usually share a form.
            let has_same_form = |a: &Arc<RenderedServer>, b: &Arc<RenderedServer>| {
                a.fixed_options == b.fixed_options
            };
            for servers in backend.servers.chunk_by(has_same_form) {
                let names = servers.iter().map(|server| Arc::clone(&server.name));
                if let Some(first) = servers.first() {
                    let group = forms.entry(Arc::clone(&first.fixed_options)).or_default();
                    group.extend(names);
                }
            }
            (backend.name.clone(), forms)
        };
        Self(rendered.backends().iter().map(backend_forms).collect())
    }

    /// Returns the form of each server of `backend`, by server name.
    pub(crate) fn forms(&self, backend: &str) -> BTreeMap<&str, &str> {
        let forms = self.0.get(backend).into_iter().flatten();
        forms
            .flat_map(|(form, names)| names.iter().map(|name| (&**name, &**form)))
            .collect()
    }

    pub(crate) fn form_of(&self, target: &ServerRef) -> Option<&Arc<str>> {
        let mut forms = self.0.get(target.backend())?.iter();
        let has_server = |names: &[Arc<str>]| names.iter().any(|name| **name == *target.name());
        forms.find_map(|(form, names)| has_server(names).then_some(form))
    }

    pub(crate) fn has_backend(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn has_form(&self, backend: &str, form: &str) -> bool {
        self.0
            .get(backend)
            .is_some_and(|forms| forms.contains_key(form))
    }
}

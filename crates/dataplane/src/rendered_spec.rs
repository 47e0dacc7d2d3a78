//! Validates a proposed spec and renders it as this node would run it. [`Renderer::read`] does the checks that need no
//! HAProxy process. The resulting [`RenderedSpec`] can then be checked, tested and planned with HAProxy.

mod routing_tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::{Failure, access};
use hafleet_cluster::View;
use hafleet_haproxy::dry_run::{DryRunInput, FleetState, RequestTraces};
use hafleet_haproxy::elb::instances::invalid_instances;
use hafleet_haproxy::render::RenderedSpecFile;
use hafleet_haproxy::{CheckError, Inspector, Plan, RenderedConfig};
use hafleet_identity::Caller;
use hafleet_kit::block_in_place;
use hafleet_model::spec::{
    self, Backend, Diagnostic, Diagnostics, LoadedPart, LoadedSpec, PartId, RouteTest,
    SpecPermission, Team,
};
use hafleet_model::{Endpoints, Spec, with_causes};
use hafleet_state::{Features, superseded_specs};

use crate::lockout::LockoutGuard;
use crate::renderer::Renderer;
use crate::server_load::{check_rate_warnings, count_load_balancers};
use crate::server_overrides::{ServerOverrides, renamed_backend_warnings};
use crate::{sign_in_checks, vip_checks};

/// The source of a spec, which determines the checks that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecOrigin {
    /// A spec from the fleet's history. Checks that apply only to new specs are skipped.
    Stored,
    /// A new spec from a caller. The permission states whether the caller may apply the spec, or only preview it.
    Proposed(SpecPermission),
    /// A new spec from a caller who may apply it and has chosen to skip its routing tests.
    Untested,
    /// A change to a team's part. Team members are not admins, so the restrictions of [`SpecPermission::Preview`] apply
    /// even if the change is to be applied.
    ///
    /// `skip_team_tests` skips the routing tests in the team's parts, but not those in the spec itself.
    Part { skip_team_tests: bool },
}

impl SpecOrigin {
    /// Returns the origin of a new spec from a caller who may apply it.
    pub fn to_apply(skip_tests: bool) -> Self {
        match skip_tests {
            true => Self::Untested,
            false => Self::Proposed(SpecPermission::Apply),
        }
    }

    /// Returns the permission that determines what HAProxy may read in the sandbox.
    fn permission(self) -> SpecPermission {
        match self {
            Self::Stored | Self::Untested => SpecPermission::Apply,
            Self::Proposed(permission) => permission,
            Self::Part { .. } => SpecPermission::Preview,
        }
    }

    pub fn skips_team_tests(self) -> bool {
        matches!(
            self,
            Self::Part {
                skip_team_tests: true
            }
        )
    }
}

impl Renderer {
    /// Parses, validates and renders the spec in `text`, combined with the fleet's current endpoints and overrides.
    /// Discovered endpoints that conflict with the spec cause a warning instead of an error.
    pub fn read(&self, text: &str, origin: SpecOrigin) -> Result<RenderedSpec, Failure> {
        // The leader has already authorized a part change.
        self.read_as(text, origin, |_| matches!(origin, SpecOrigin::Part { .. }))
    }

    /// Like [`Self::read`], for a spec that `caller` submits for a preview.
    pub fn read_preview(&self, text: &str, caller: &Caller) -> Result<RenderedSpec, Failure> {
        let origin = SpecOrigin::Proposed(access::spec_permission(caller));
        self.read_as(text, origin, |team| caller.is_member_of(team))
    }

    fn read_as(
        &self,
        text: &str,
        origin: SpecOrigin,
        is_member: impl Fn(&Team) -> bool,
    ) -> Result<RenderedSpec, Failure> {
        let loaded = self
            .fleet
            .specs
            .read_text(text)
            .map_err(Failure::InvalidSpec)?;
        let stored = self.fleet.specs.newest();
        let current = stored.as_ref().map(|stored| &stored.spec);
        let is_proposal = origin != SpecOrigin::Stored;
        let no_parts = spec::PartRecords::new();
        let current_parts = current.map_or(&no_parts, |current| &current.parts);
        let changed_parts = spec::changed_parts(current_parts, &loaded.spec.parts);
        let proposal_warnings = match is_proposal {
            true => self.check_proposal(&loaded, origin, current, &changed_parts)?,
            false => Vec::new(),
        };
        let synced = self.certificates.sync();
        synced.map_err(|error| Failure::Internal(with_causes(&error)))?;
        let overrides = ServerOverrides::from(&self.fleet.overrides.unexpired());
        let mut rendered_spec = block_in_place(|| {
            self.render_loaded(Arc::clone(&loaded), origin.permission(), &overrides)
        })?;
        if origin.permission() == SpecPermission::Preview {
            rendered_spec.check_evaluated_files(current)?;
            block_in_place(|| {
                spec::check_guards(&rendered_spec.loaded, stored.as_deref(), is_member)
            })
            .map_err(Failure::InvalidSpec)?;
        }
        rendered_spec.enforces_tests =
            matches!(origin, SpecOrigin::Proposed(_) | SpecOrigin::Part { .. });
        if is_proposal && !origin.skips_team_tests() {
            let changed_teams = changed_parts.into_iter().map(PartId::team).collect();
            rendered_spec.select_part_tests(&changed_teams, stored.as_deref());
        }
        if is_proposal {
            let shadowed_routes = block_in_place(|| rendered_spec.loaded.part_warnings());
            rendered_spec.warnings.extend(shadowed_routes);
        }
        let proposal_warnings = rendered_spec.locate(proposal_warnings);
        rendered_spec.warnings.extend(proposal_warnings);
        Ok(rendered_spec)
    }

    /// Runs the checks that apply only to a proposed spec, and returns the warnings. The spec would replace `current`.
    fn check_proposal(
        &self,
        loaded: &LoadedSpec,
        origin: SpecOrigin,
        current: Option<&Spec>,
        changed_parts: &BTreeSet<&PartId>,
    ) -> Result<Vec<Diagnostic>, Failure> {
        block_in_place(|| spec::check_proposal(loaded, origin.permission(), current))
            .map_err(Failure::InvalidSpec)?;

        let mut warnings = spec::hash_type_warnings(&loaded.spec, current);
        warnings.extend(spec::warnings(&loaded.spec));
        let view = self.fleet.view();
        warnings.extend(vip_checks::warnings(&loaded.spec, current, &view));
        warnings.extend(block_in_place(|| {
            lockout_warnings(&loaded.spec, current, &view)
        }));

        let errors: Vec<_> = vip_checks::errors(&loaded.spec, current, &view)
            .into_iter()
            .chain(backup_recipients_error(&loaded.spec))
            .chain(sign_in_checks::errors(&loaded.spec, current, &self.fleet))
            .map(|diagnostic| loaded.locate(diagnostic))
            .collect();
        if !errors.is_empty() {
            return Err(Failure::InvalidSpec(Diagnostics(errors)));
        }

        // A changed part must not have a server that points at one of the fleet's nodes.
        let agents = &self.resolver.known().agents;
        for id in changed_parts {
            (loaded.check_part_addresses(id, agents)).map_err(Failure::InvalidSpec)?;
        }
        if let Some(current) = current {
            let overrides = self.fleet.overrides.unexpired();
            warnings.extend(renamed_backend_warnings(&loaded.spec, current, &overrides));
            let endpoints = self.fleet.endpoints.newest().readable.endpoints;
            warnings.extend(spec::dropped_server_warnings(
                &loaded.spec,
                current,
                &endpoints,
                agents,
            ));
        }
        Ok(warnings)
    }

    /// Returns the fleet's current spec, or `None` if there is none or this node cannot render it.
    pub fn current(&self) -> Option<RenderedSpec> {
        let document = self.fleet.specs.document()?;
        self.read(document.body(), SpecOrigin::Stored).ok()
    }

    /// Returns the current spec and any rollout's candidate, omitting those that this node cannot render.
    pub fn all_current(&self) -> impl Iterator<Item = RenderedSpec> {
        let candidate = self.fleet.rollout();
        let candidate = candidate.and_then(|(_, text)| self.read(&text, SpecOrigin::Stored).ok());
        self.current().into_iter().chain(candidate)
    }

    /// Returns the specs of the nodes that cannot move to a newer one, omitting those that this node cannot render.
    pub fn superseded(&self) -> impl Iterator<Item = RenderedSpec> {
        let specs = superseded_specs(&self.fleet.view()).into_iter();
        specs.filter_map(|spec| {
            self.read(&self.fleet.superseded_text(spec)?, SpecOrigin::Stored)
                .ok()
        })
    }

    /// Renders `loaded`, including the discovered endpoints unless they conflict with it. In the result,
    /// the fields that select routing tests are placeholders, which [`Self::read`] fills in.
    fn render_loaded(
        &self,
        loaded: Arc<LoadedSpec>,
        permission: SpecPermission,
        overrides: &ServerOverrides,
    ) -> Result<RenderedSpec, Failure> {
        let render = |spec| {
            let certificates = self.inspector.certificates_for(&spec);
            self.compose(&loaded, spec, overrides, certificates)
        };
        // First render without the discovered endpoints. An error here makes the spec invalid.
        let address_context = self.resolver.known();
        let mut spec = self.with_endpoints(&loaded, &Endpoints::default(), &address_context);
        let mut rendered = render(spec.clone()).map_err(Failure::InvalidSpec)?;

        // Then render with the discovered endpoints. An error here is only a warning, and the first result is kept.
        let discovered = self.fleet.endpoints.newest().readable;
        let mut without_endpoints = None;
        let mut endpoints_warning = None;
        if *discovered.endpoints != Endpoints::default() {
            let merged = self.with_endpoints(&loaded, &discovered.endpoints, &address_context);
            if merged != spec {
                spec = merged;
                match render(spec.clone()) {
                    Ok(with_endpoints) => {
                        without_endpoints = Some(rendered);
                        rendered = with_endpoints;
                    }
                    Err(diagnostics) => {
                        endpoints_warning = Some(endpoints_conflict_warning(&diagnostics));
                    }
                }
            }
        }

        let mut warnings = address_context.agents.warnings(&loaded.spec);
        warnings.extend(self.shared_limits.warnings(&loaded.spec));
        let view = self.fleet.view();
        warnings.extend(missing_zone_warning(&loaded.spec, &view));
        warnings.extend(check_rate_warnings(
            &loaded.spec,
            count_load_balancers(&view),
        ));
        let invalid_elb_instances =
            invalid_instances(&loaded.spec, &discovered.endpoints, &address_context).into_iter();
        warnings.extend(
            invalid_elb_instances.map(|item| Diagnostic::new("load_balancers", item.to_string())),
        );
        let warnings = warnings
            .into_iter()
            .map(|diagnostic| loaded.locate(diagnostic));
        let warnings = endpoints_warning.into_iter().chain(warnings).collect();
        Ok(RenderedSpec {
            permission,
            enforces_tests: false,
            tested_parts: Vec::new(),
            affected_parts: Vec::new(),
            uses_cached_check: false,
            loaded,
            spec,
            rendered,
            without_endpoints,
            warnings,
        })
    }
}

/// Returns an error if the recipients in the spec's `backup` section are not usable for encryption.
fn backup_recipients_error(spec: &Spec) -> Option<Diagnostic> {
    if spec.backup.is_empty() {
        return None;
    }
    // Encrypting an empty text is enough to validate the recipients.
    let error = hafleet_identity::backup::encrypt(&spec.backup.recipients, "").err()?;
    Some(Diagnostic::new("backup.recipients", error.to_string()))
}

fn missing_zone_warning(spec: &Spec, view: &View) -> Option<Diagnostic> {
    let index = spec.backends.iter().position(Backend::prefers_own_zone)?;
    let members = view.members.iter().filter(|member| member.is_counted);
    let nodes: Vec<_> = members
        .filter(|member| !member.report.is_witness && member.liveness.is_live())
        .filter(|member| member.report.zone.is_none())
        .map(|member| member.report.id.as_str())
        .collect();
    let message = format!(
        "`prefer_own_zone` has no effect on nodes without a zone ({}): set `zone` in agent.toml, and restart the agent",
        nodes.join(", ")
    );
    (!nodes.is_empty()).then(|| Diagnostic::new(format!("backends[{index}]"), message))
}

/// A valid spec and its configuration for this node.
pub struct RenderedSpec {
    /// The permission that determines what HAProxy may read in the sandbox.
    pub permission: SpecPermission,
    /// Whether the spec's routing tests must pass.
    pub enforces_tests: bool,
    /// The parts whose tests run together with the spec's: those of each team whose parts change.
    pub tested_parts: Vec<Arc<LoadedPart>>,
    /// The other parts whose tests a change of the admin's spec may break. Their failures are only warnings.
    pub affected_parts: Vec<Arc<LoadedPart>>,
    /// Whether [`Self::check`] skips HAProxy if the configuration is known to be valid.
    pub uses_cached_check: bool,
    loaded: Arc<LoadedSpec>,
    /// The spec, merged with discovered servers and services.
    pub spec: Spec,
    rendered: RenderedConfig,
    /// The configuration without discovered endpoints. `None` if `rendered` has no discovered endpoints either.
    without_endpoints: Option<RenderedConfig>,
    /// The warnings found before HAProxy's check, such as a conflict with the discovered endpoints.
    warnings: Vec<Diagnostic>,
}

impl RenderedSpec {
    pub fn rendered(&self) -> &RenderedConfig {
        &self.rendered
    }

    /// Fails if the spec changes a file that HAProxy evaluates as code or configuration. This check applies with
    /// [`SpecPermission::Preview`], which allows changes only to data files, such as maps and lists.
    fn check_evaluated_files(&self, current: Option<&Spec>) -> Result<(), Failure> {
        let renderings = [&self.rendered].into_iter().chain(&self.without_endpoints);
        let files = renderings.flat_map(RenderedConfig::spec_files);
        let evaluated: BTreeSet<_> = files
            .filter(|file| !file.is_data())
            .map(RenderedSpecFile::name)
            .collect();
        spec::check_evaluated_files(&self.loaded, current, |name| evaluated.contains(name))
            .map_err(Failure::InvalidSpec)
    }

    /// Rejects the spec if it needs an integration that this binary lacks.
    pub fn check_features(&self, features: Features) -> Result<(), Failure> {
        features.check(&self.loaded).map_err(Failure::InvalidSpec)
    }

    /// Validates the configuration with HAProxy and returns all warnings. If HAProxy rejects the configuration but
    /// accepts it without the discovered endpoints, the rejection is only a warning.
    pub async fn check(&self, inspector: &Inspector) -> Result<Vec<Diagnostic>, Failure> {
        if self.uses_cached_check
            && let Some(warnings) = self.cached_warnings(inspector)
        {
            return Ok(warnings);
        }
        let mut warnings = self.warnings.clone();
        let permission = self.permission;
        let result = inspector.check_for(&self.rendered, permission).await;
        let result = match (result, &self.without_endpoints) {
            (Err(CheckError::Invalid(diagnostics)), Some(without_endpoints)) => {
                let result = inspector.check_for(without_endpoints, permission).await;
                if result.is_ok() {
                    warnings.push(endpoints_conflict_warning(&diagnostics));
                }
                result
            }
            (result, _) => result,
        };
        match result {
            Ok(diagnostics) => {
                warnings.extend(self.locate(diagnostics));
                Ok(warnings)
            }
            Err(CheckError::Invalid(diagnostics)) => Err(Failure::InvalidSpec(Diagnostics(
                self.locate(diagnostics.0),
            ))),
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    pub async fn trace_routes(
        &self,
        inspector: &Inspector,
        requests: &[RouteTest],
        state: FleetState<'_>,
    ) -> Result<Vec<RequestTraces>, Failure> {
        let traces = inspector.trace_routes(self.dry_run_input(state), requests);
        traces.await.map_err(|error| match error {
            CheckError::Invalid(diagnostics) => {
                Failure::InvalidSpec(Diagnostics(self.locate(diagnostics.0)))
            }
            CheckError::Tool(_) => Failure::Internal(with_causes(&error)),
        })
    }

    fn dry_run_input<'a>(&'a self, state: FleetState<'a>) -> DryRunInput<'a> {
        DryRunInput {
            rendered: &self.rendered,
            loaded: &self.loaded,
            state,
            frontends: &self.spec.frontends,
            permission: self.permission,
        }
    }

    /// Returns the warnings that [`Self::check`] would return, but without running HAProxy. Returns `None` if the
    /// result of HAProxy's check is not cached.
    pub fn cached_warnings(&self, inspector: &Inspector) -> Option<Vec<Diagnostic>> {
        let cached = inspector.cached_warnings(&self.rendered)?;
        let warnings = self.warnings.iter().cloned();
        Some(warnings.chain(self.locate(cached)).collect())
    }

    pub async fn plan(&self, inspector: &Inspector) -> Result<Plan, String> {
        let plan = inspector.plan(&self.rendered).await;
        plan.map_err(|error| with_causes(&error))
    }

    pub fn adds_listeners_to(&self, current: Option<&Self>) -> bool {
        let existing = current.map_or(&[][..], |current| current.rendered.listeners());
        let mut desired = self.rendered.listeners().iter();
        desired.any(|listener| !existing.contains(listener))
    }

    /// Returns a diagnostic for each new listener whose port another program on this machine uses.
    pub fn port_conflicts(&self, inspector: &Inspector, current: Option<&Self>) -> Vec<Diagnostic> {
        let existing = current.map_or(&[][..], |current| current.rendered.listeners());
        self.locate(inspector.port_conflicts(&self.rendered, existing))
    }

    /// Adds to each diagnostic its position in the spec's text.
    fn locate(&self, diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
        diagnostics
            .into_iter()
            .map(|diagnostic| self.loaded.locate(diagnostic))
            .collect()
    }
}

/// Warns about deny lists that lock out all clients, a node or a trusted proxy. Unchanged lists are not checked.
fn lockout_warnings(spec: &Spec, current: Option<&Spec>, view: &View) -> Vec<Diagnostic> {
    let guard = LockoutGuard::new(view, Some(spec));
    let current_lists = current.map(Spec::deny_lists).unwrap_or_default();
    let warning_for_list = |name: &str| {
        let file = spec.files.get(name)?;
        let current_file = current.and_then(|current| current.files.get(name));
        if current_lists.contains(name) && current_file == Some(file) {
            return None;
        }
        Some(Diagnostic::new(
            format!("files.{name}"),
            guard.warning(file.text()?)?,
        ))
    };
    spec.deny_lists()
        .into_iter()
        .filter_map(warning_for_list)
        .collect()
}

fn endpoints_conflict_warning(diagnostics: &Diagnostics) -> Diagnostic {
    let message = format!(
        "the discovered endpoints conflict with this spec, so nodes would keep their current endpoints: {diagnostics}"
    );
    // The empty path means that the warning is about the whole spec.
    Diagnostic::new("", message)
}

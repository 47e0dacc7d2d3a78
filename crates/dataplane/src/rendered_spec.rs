//! Validates a proposed spec and renders it as this node would run it. [`Renderer::read`] does the checks that need no
//! HAProxy process. The resulting [`RenderedSpec`] can then be checked, tested and planned with HAProxy.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_haproxy::dry_run::{self, DryRunInput, RouteTrace};
use hafleet_haproxy::elb::instances::invalid_instances;
use hafleet_haproxy::render::RenderedSpecFile;
use hafleet_haproxy::{CheckError, Inspector, Plan, RenderedConfig};
use hafleet_kit::block_in_place;
use hafleet_model::spec::{self, Diagnostic, Diagnostics, LoadedSpec, RouteTest, SpecPermission};
use hafleet_model::{Endpoints, Spec, with_causes};
use hafleet_state::Features;

use crate::lockout::LockoutGuard;
use crate::renderer::Renderer;
use crate::server_overrides::ServerOverrides;
use crate::vip_checks;

/// The source of a spec, which determines the checks that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecOrigin {
    /// A spec from the fleet's history. The checks for proposals are skipped.
    Stored,
    /// A proposal from a caller with this permission.
    Proposed(SpecPermission),
    /// A proposal from a caller who may apply it and has chosen to skip its routing tests.
    Untested,
}

impl SpecOrigin {
    /// Returns the origin for a caller who may apply the spec, with or without routing tests.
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
        }
    }
}

impl Renderer {
    /// Parses, validates and renders the spec in `text`, combined with the fleet's current endpoints and overrides.
    /// Discovered endpoints that conflict with the spec cause a warning instead of an error.
    pub fn read(&self, text: &str, origin: SpecOrigin) -> Result<RenderedSpec, Failure> {
        let loaded = self
            .fleet
            .specs
            .read_text(text)
            .map_err(Failure::InvalidSpec)?;
        let mut proposal_warnings = Vec::new();
        let current = self.fleet.specs.newest();
        let current = current.as_ref().map(|current| &current.spec);
        if origin != SpecOrigin::Stored {
            block_in_place(|| spec::check_proposal(&loaded, origin.permission(), current))
                .map_err(Failure::InvalidSpec)?;
            proposal_warnings = spec::hash_type_warnings(&loaded.spec, current);
            proposal_warnings.extend(spec::certificate_warnings(&loaded.spec));
            let view = self.fleet.view();
            proposal_warnings.extend(vip_checks::warnings(&loaded.spec, current, &view));
            proposal_warnings.extend(block_in_place(|| {
                lockout_warnings(&loaded.spec, current, &view)
            }));
            let errors = vip_checks::errors(&loaded.spec, &view).into_iter();
            let errors: Vec<_> = errors.map(|diagnostic| loaded.locate(diagnostic)).collect();
            if !errors.is_empty() {
                return Err(Failure::InvalidSpec(Diagnostics(errors)));
            }
        }
        let synced = self.certificates.sync();
        synced.map_err(|error| Failure::Internal(with_causes(&error)))?;
        let overrides = ServerOverrides::from(&self.fleet.overrides.unexpired());
        let mut rendered_spec =
            block_in_place(|| self.render_loaded(loaded, origin.permission(), &overrides))?;
        if origin.permission() == SpecPermission::Preview {
            rendered_spec.check_evaluated_files(current)?;
        }
        rendered_spec.enforces_tests = matches!(origin, SpecOrigin::Proposed(_));
        let proposal_warnings = rendered_spec.locate(proposal_warnings);
        rendered_spec.warnings.extend(proposal_warnings);
        Ok(rendered_spec)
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

    fn render_loaded(
        &self,
        loaded: Arc<LoadedSpec>,
        permission: SpecPermission,
        overrides: &ServerOverrides,
    ) -> Result<RenderedSpec, Failure> {
        let render = |spec| self.compose(&loaded, spec, overrides);
        let address_context = self.resolver.known();
        let static_spec = self.with_endpoints(&loaded, &Endpoints::default(), &address_context);
        let static_config = render(static_spec.clone()).map_err(Failure::InvalidSpec)?;
        let discovered = self.fleet.endpoints.newest().readable;
        let has_endpoints = *discovered.endpoints != Endpoints::default();
        let spec_with_endpoints = has_endpoints
            .then(|| self.with_endpoints(&loaded, &discovered.endpoints, &address_context));
        // If the discovered endpoints prevent rendering, fall back to the configuration without them and warn.
        let mut without_endpoints = None;
        let mut endpoints_warning = None;
        let (spec, rendered) = match spec_with_endpoints.filter(|spec| *spec != static_spec) {
            None => (static_spec, static_config),
            Some(spec) => match render(spec.clone()) {
                Ok(rendered) => {
                    without_endpoints = Some(static_config);
                    (spec, rendered)
                }
                Err(diagnostics) => {
                    endpoints_warning = Some(endpoints_conflict_warning(&diagnostics));
                    (spec, static_config)
                }
            },
        };
        let mut warnings = address_context.agents.warnings(&loaded.spec);
        warnings.extend(self.shared_limits.warnings(&loaded.spec));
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
            loaded,
            spec,
            rendered,
            without_endpoints,
            warnings,
        })
    }
}

/// A valid spec and its configuration for this node.
pub struct RenderedSpec {
    /// The permission that determines what HAProxy may read in the sandbox.
    pub permission: SpecPermission,
    /// Whether the spec's routing tests must pass.
    pub enforces_tests: bool,
    loaded: Arc<LoadedSpec>,
    /// The spec, merged with discovered servers and services.
    pub spec: Spec,
    rendered: RenderedConfig,
    /// The configuration without discovered endpoints. It is `None` if `rendered` contains none of them either.
    without_endpoints: Option<RenderedConfig>,
    /// The warnings found before HAProxy's check, such as a conflict with the discovered endpoints.
    warnings: Vec<Diagnostic>,
}

impl RenderedSpec {
    pub fn rendered(&self) -> &RenderedConfig {
        &self.rendered
    }

    /// Rejects a preview that changes a file which HAProxy evaluates as code or configuration, because the caller may
    /// not apply specs. Data files, such as maps and lists, may change.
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

    /// Validates the configuration with HAProxy and returns all warnings. If the configuration is invalid only because
    /// of the discovered endpoints, the errors are returned as a warning.
    pub async fn check(&self, inspector: &Inspector) -> Result<Vec<Diagnostic>, Failure> {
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

    /// Traces the route of each request in `tests`, in order. An entry is an error if its request could not be sent.
    pub async fn trace_routes(
        &self,
        inspector: &Inspector,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<RouteTrace, String>>, Failure> {
        let locate = |diagnostic| self.loaded.locate(diagnostic);
        match inspector.trace_routes(self.dry_run_input(), tests).await {
            Ok(traces) => Ok(traces
                .into_iter()
                .map(|trace| trace.map(|trace| trace.with_line_numbers(locate)))
                .collect()),
            Err(CheckError::Invalid(diagnostics)) => Err(Failure::InvalidSpec(Diagnostics(
                self.locate(diagnostics.0),
            ))),
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Returns whether the spec has enforced routing tests and differs from `current` in more than its servers.
    pub fn needs_tests(&self, current: Option<&Spec>) -> bool {
        let spec = &self.loaded.spec;
        self.enforces_tests
            && !spec.tests.is_empty()
            && !current.is_some_and(|current| spec.eq_ignoring_servers(current))
    }

    /// Runs the spec's routing tests with HAProxy, if they are enforced. Returns the rules that no test covers.
    ///
    /// # Errors
    /// Returns a diagnostic for each failed test.
    pub async fn test(&self, inspector: &Inspector) -> Result<Vec<Diagnostic>, Failure> {
        let tests = &self.loaded.spec.tests;
        if tests.is_empty() || !self.enforces_tests {
            return Ok(Vec::new());
        }
        match self.run_tests(inspector).await? {
            (failures, uncovered) if failures.is_empty() => Ok(uncovered),
            (failures, _) => Err(Failure::InvalidSpec(Diagnostics(failures))),
        }
    }

    /// Runs the routing tests even if they are not enforced. Returns the failures and the rules that no test covers.
    pub async fn run_tests(
        &self,
        inspector: &Inspector,
    ) -> Result<(Vec<Diagnostic>, Vec<Diagnostic>), Failure> {
        let tests = &self.loaded.spec.tests;
        let traces = self.trace_routes(inspector, tests).await?;
        let failures = self.locate(dry_run::failed_tests(tests, &traces));
        let uncovered = dry_run::uncovered_rules(self.dry_run_input(), &traces);
        Ok((failures, self.locate(uncovered)))
    }

    fn dry_run_input(&self) -> DryRunInput<'_> {
        DryRunInput {
            rendered: &self.rendered,
            frontends: &self.spec.frontends,
            permission: self.permission,
        }
    }

    /// Returns all warnings without running HAProxy, or `None` if the result of HAProxy's check is not cached.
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

/// Warns about the new and changed deny lists of `spec` that lock out all clients, a node or a trusted proxy.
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

/// Builds the warning for discovered endpoints that conflict with the spec. The spec itself remains valid.
fn endpoints_conflict_warning(diagnostics: &Diagnostics) -> Diagnostic {
    let message = format!(
        "the discovered endpoints conflict with this spec, so nodes would keep their current endpoints: {diagnostics}"
    );
    Diagnostic::new("", message)
}

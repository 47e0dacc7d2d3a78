//! Validates a proposed spec and renders it as this node would run it.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_cluster::View;
use hafleet_haproxy::dry_run::{self, Subject, Way};
use hafleet_haproxy::elb::places::misplaced;
use hafleet_haproxy::render::GivenFile;
use hafleet_haproxy::{CheckError, Inspector, Plan, Rendered};
use hafleet_kit::occupy;
use hafleet_model::spec::{self, Finding, Findings, LoadedSpec, RouteTest, Standing};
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
    Proposed(Standing),
    /// A proposal from a caller who may apply it and has chosen to skip its routing tests.
    Untested,
}

impl SpecOrigin {
    /// Returns the origin for a caller who may apply the spec, with or without routing tests.
    pub fn to_apply(skip_tests: bool) -> Self {
        match skip_tests {
            true => Self::Untested,
            false => Self::Proposed(Standing::MayApply),
        }
    }

    /// Returns the permission that determines what HAProxy may read in the sandbox.
    fn standing(self) -> Standing {
        match self {
            Self::Stored | Self::Untested => Standing::MayApply,
            Self::Proposed(permission) => permission,
        }
    }
}

impl Renderer {
    /// Parses, validates and renders `text` with the current endpoints and overrides. Neither affects whether the spec
    /// is valid.
    ///
    /// # Errors
    /// Fails if the spec is invalid, or if this node cannot sync its certificate files.
    pub fn read(&self, text: &str, origin: SpecOrigin) -> Result<RenderedSpec, Failure> {
        let loaded = self
            .fleet
            .specs
            .read_text(text)
            .map_err(Failure::InvalidSpec)?;
        let mut advice = Vec::new();
        let current = self.fleet.specs.newest();
        let current = current.as_ref().map(|current| &current.spec);
        if origin != SpecOrigin::Stored {
            occupy(|| spec::examine(&loaded, origin.standing(), current))
                .map_err(Failure::InvalidSpec)?;
            advice = spec::advice(&loaded.spec, current);
            let view = self.fleet.view();
            advice.extend(vip_checks::warnings(&loaded.spec, current, &view));
            advice.extend(occupy(|| lockouts(&loaded.spec, current, &view)));
            let errors = vip_checks::faults(&loaded.spec, &view).into_iter();
            let errors: Vec<_> = errors.map(|diagnostic| loaded.locate(diagnostic)).collect();
            if !errors.is_empty() {
                return Err(Failure::InvalidSpec(Findings(errors)));
            }
        }
        let synced = self.certificates.bring();
        synced.map_err(|error| Failure::Internal(with_causes(&error)))?;
        let overrides = ServerOverrides::from(&self.fleet.overrides.holding());
        let mut rendered = occupy(|| self.rendered(loaded, origin.standing(), &overrides))?;
        if origin.standing() == Standing::MayLook {
            rendered.check_evaluated_files(current)?;
        }
        rendered.is_tested = matches!(origin, SpecOrigin::Proposed(_));
        let advice = rendered.locate(advice);
        rendered.warnings.extend(advice);
        Ok(rendered)
    }

    /// Returns the fleet's current spec, or `None` if there is none or this node cannot render it.
    pub fn current(&self) -> Option<RenderedSpec> {
        let document = self.fleet.specs.document()?;
        self.read(document.body(), SpecOrigin::Stored).ok()
    }

    /// Returns the fleet's current spec and the candidate of a rollout in progress, omitting any that this node cannot
    /// render.
    pub fn all_current(&self) -> impl Iterator<Item = RenderedSpec> {
        let candidate = self.fleet.rollout();
        let candidate = candidate.and_then(|(_, text)| self.read(&text, SpecOrigin::Stored).ok());
        self.current().into_iter().chain(candidate)
    }

    fn rendered(
        &self,
        loaded: Arc<LoadedSpec>,
        permission: Standing,
        overrides: &ServerOverrides,
    ) -> Result<RenderedSpec, Failure> {
        let render = |spec| self.compose(&loaded, spec, overrides);
        let addresses = self.resolver.known();
        let static_spec = self.with_endpoints(&loaded, &Endpoints::default(), &addresses);
        let without_endpoints = render(static_spec.clone()).map_err(Failure::InvalidSpec)?;
        let discovered = self.fleet.endpoints.newest().found;
        let has_endpoints = *discovered.endpoints != Endpoints::default();
        let merged_spec = has_endpoints.then(|| self.with_endpoints(&loaded, &discovered.endpoints, &addresses));
        let (spec, rendered, without_endpoints, endpoints_warning) = match merged_spec.filter(|spec| *spec != static_spec) {
            None => (static_spec, without_endpoints, None, None),
            Some(spec) => match render(spec.clone()) {
                Ok(rendered) => (spec, rendered, Some(without_endpoints), None),
                Err(diagnostics) => (spec, without_endpoints, None, Some(of_endpoints(&diagnostics))),
            },
        };
        let mut warnings = addresses.agents.warnings(&loaded.spec);
        warnings.extend(self.shared_limits.warnings(&loaded.spec));
        let misplaced = misplaced(&loaded.spec, &discovered.endpoints, &addresses).into_iter();
        warnings.extend(misplaced.map(|item| Finding::new("load_balancers", item.to_string())));
        let warnings = warnings.into_iter().map(|diagnostic| loaded.locate(diagnostic));
        let warnings = endpoints_warning.into_iter().chain(warnings).collect();
        Ok(RenderedSpec {
            standing: permission,
            is_tested: false,
            loaded,
            spec,
            rendered,
            alone: without_endpoints,
            warnings,
        })
    }
}

/// A valid spec and its configuration for this node.
pub struct RenderedSpec {
    /// The permission that determines what HAProxy may read in the sandbox.
    pub standing: Standing,
    /// Whether the spec's routing tests must pass.
    pub is_tested: bool,
    loaded: Arc<LoadedSpec>,
    /// The spec, merged with discovered servers and services.
    pub spec: Spec,
    rendered: Rendered,
    /// The configuration without discovered endpoints, or `None` if it equals `rendered`.
    alone: Option<Rendered>,
    /// The warnings found before HAProxy's check, such as a conflict with the discovered endpoints.
    warnings: Vec<Finding>,
}

impl RenderedSpec {
    pub fn rendered(&self) -> &Rendered {
        &self.rendered
    }

    /// Rejects the spec if it changes a file that HAProxy does not treat as plain data.
    fn check_evaluated_files(&self, current: Option<&Spec>) -> Result<(), Failure> {
        let renderings = [&self.rendered].into_iter().chain(&self.alone);
        let files = renderings.flat_map(Rendered::given);
        let evaluated: BTreeSet<_> = files
            .filter(|file| !file.is_data())
            .map(GivenFile::name)
            .collect();
        spec::check_evaluated_files(&self.loaded, current, |name| evaluated.contains(name))
            .map_err(Failure::InvalidSpec)
    }

    /// Rejects the spec if it needs an integration that this binary lacks.
    pub fn check_features(&self, features: Features) -> Result<(), Failure> {
        features.check(&self.loaded).map_err(Failure::InvalidSpec)
    }

    /// Validates the configuration with HAProxy and returns all warnings. An error that only the endpoints cause
    /// becomes a warning.
    pub async fn check(&self, inspector: &Inspector) -> Result<Vec<Finding>, Failure> {
        let mut warnings = self.warnings.clone();
        let permission = self.standing;
        let result = inspector.check_for(&self.rendered, permission).await;
        let result = match (result, &self.alone) {
            (Err(CheckError::Invalid(diagnostics)), Some(without_endpoints)) => {
                let result = inspector.check_for(without_endpoints, permission).await;
                if result.is_ok() {
                    warnings.push(of_endpoints(&diagnostics));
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
            Err(CheckError::Invalid(diagnostics)) => {
                Err(Failure::InvalidSpec(Findings(self.locate(diagnostics.0))))
            }
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Traces the route of each request in `tests`, in order. An entry is an error if its request could not be sent.
    pub async fn ways(
        &self,
        inspector: &Inspector,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, Failure> {
        let locate = |diagnostic| self.loaded.locate(diagnostic);
        match inspector.ways(self.subject(), tests).await {
            Ok(traces) => Ok(traces
                .into_iter()
                .map(|trace| trace.map(|trace| trace.located(locate)))
                .collect()),
            Err(CheckError::Invalid(diagnostics)) => {
                Err(Failure::InvalidSpec(Findings(self.locate(diagnostics.0))))
            }
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Returns whether the spec has enforced routing tests and differs from the `current` spec in more than its
    /// servers.
    pub fn needs_tests(&self, current: Option<&Spec>) -> bool {
        let spec = &self.loaded.spec;
        self.is_tested
            && !spec.tests.is_empty()
            && !current.is_some_and(|current| spec.is_like_but_for_servers(current))
    }

    /// Runs the spec's routing tests with HAProxy, if they are enforced. Returns the rules that no test covers.
    ///
    /// # Errors
    /// Returns a diagnostic for each failed test.
    pub async fn test(&self, inspector: &Inspector) -> Result<Vec<Finding>, Failure> {
        let tests = &self.loaded.spec.tests;
        if tests.is_empty() || !self.is_tested {
            return Ok(Vec::new());
        }
        match self.judge(inspector).await? {
            (failures, uncovered) if failures.is_empty() => Ok(uncovered),
            (failures, _) => Err(Failure::InvalidSpec(Findings(failures))),
        }
    }

    /// Runs the routing tests even if they are not enforced. Returns the failures and the rules that no test covers.
    pub async fn judge(
        &self,
        inspector: &Inspector,
    ) -> Result<(Vec<Finding>, Vec<Finding>), Failure> {
        let tests = &self.loaded.spec.tests;
        let traces = self.ways(inspector, tests).await?;
        let failures = self.locate(dry_run::faults(tests, &traces));
        let uncovered = dry_run::unreached(self.subject(), &traces);
        Ok((failures, self.locate(uncovered)))
    }

    fn subject(&self) -> Subject<'_> {
        Subject {
            rendered: &self.rendered,
            frontends: &self.spec.frontends,
            standing: self.standing,
        }
    }

    /// Returns all warnings if the result of HAProxy's check is cached.
    pub fn known_warnings(&self, inspector: &Inspector) -> Option<Vec<Finding>> {
        let cached = inspector.known_warnings(&self.rendered)?;
        let warnings = self.warnings.iter().cloned();
        Some(warnings.chain(self.locate(cached)).collect())
    }

    /// Plans the steps that would apply this spec to the local HAProxy.
    pub async fn plan(&self, inspector: &Inspector) -> Result<Plan, String> {
        let plan = inspector.plan(&self.rendered).await;
        plan.map_err(|error| with_causes(&error))
    }

    /// Returns whether this spec has a listener that `current` does not have.
    pub fn binds_more_than(&self, current: Option<&Self>) -> bool {
        let existing = current.map_or(&[][..], |current| current.rendered.listeners());
        let mut desired = self.rendered.listeners().iter();
        desired.any(|listener| !existing.contains(listener))
    }

    /// Returns a diagnostic for each new listener whose port another program on this machine uses.
    pub fn taken_ports(&self, inspector: &Inspector, current: Option<&Self>) -> Vec<Finding> {
        let existing = current.map_or(&[][..], |current| current.rendered.listeners());
        self.locate(inspector.taken_ports(&self.rendered, existing))
    }

    fn locate(&self, diagnostics: Vec<Finding>) -> Vec<Finding> {
        diagnostics
            .into_iter()
            .map(|diagnostic| self.loaded.locate(diagnostic))
            .collect()
    }
}

/// Warns about the new and changed deny lists of `spec` that lock out all clients, a node or a trusted proxy.
fn lockouts(spec: &Spec, current: Option<&Spec>, view: &View) -> Vec<Finding> {
    let guard = LockoutGuard::new(view, Some(spec));
    let stored_lists = current.map(Spec::deny_lists).unwrap_or_default();
    let warning = |name: &str| {
        let file = spec.files.get(name)?;
        let stored = current.and_then(|current| current.files.get(name));
        if stored_lists.contains(name) && stored == Some(file) {
            return None;
        }
        Some(Finding::new(
            format!("files.{name}"),
            guard.warning(file.text()?)?,
        ))
    };
    spec.deny_lists().into_iter().filter_map(warning).collect()
}

/// Builds the warning for discovered endpoints that conflict with the spec. The spec itself remains valid.
fn of_endpoints(diagnostics: &Findings) -> Finding {
    let message = format!(
        "the discovered endpoints conflict with this spec, so nodes would keep their current endpoints: {diagnostics}"
    );
    Finding::new("", message)
}

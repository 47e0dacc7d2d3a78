//! A proposed spec, examined and rendered as this node would run it.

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

/// Whose text it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecOrigin {
    /// The fleet's, which has it in its history: it counts as it is.
    Stored,
    /// Somebody's of this standing, who proposes it.
    Proposed(Standing),
    /// The same of one who may apply it, and wants it whatever its tests say.
    Untested,
}

impl SpecOrigin {
    /// Of one who may apply it, and wants it so or only if its tests pass.
    pub fn to_apply(without_tests: bool) -> Self {
        match without_tests {
            true => Self::Untested,
            false => Self::Proposed(Standing::MayApply),
        }
    }

    /// What it may have HAProxy see.
    fn standing(self) -> Standing {
        match self {
            Self::Stored | Self::Untested => Standing::MayApply,
            Self::Proposed(standing) => standing,
        }
    }
}

impl Renderer {
    /// Reads, validates and renders `text`, with what discovery found and what operators ask of servers. That has no say
    /// in whether it is valid.
    ///
    /// # Errors
    /// What is wrong with it, or why this node cannot say.
    pub fn read(&self, text: &str, origin: SpecOrigin) -> Result<RenderedSpec, Failure> {
        let loaded = self
            .fleet
            .specs
            .read_text(text)
            .map_err(Failure::InvalidSpec)?;
        let mut advice = Vec::new();
        let newest = self.fleet.specs.newest();
        let newest = newest.as_ref().map(|newest| &newest.spec);
        if origin != SpecOrigin::Stored {
            occupy(|| spec::examine(&loaded, origin.standing(), newest))
                .map_err(Failure::InvalidSpec)?;
            advice = spec::advice(&loaded.spec, newest);
            let view = self.fleet.view();
            advice.extend(vip_checks::warnings(&loaded.spec, newest, &view));
            advice.extend(occupy(|| lockouts(&loaded.spec, newest, &view)));
            let faults = vip_checks::faults(&loaded.spec, &view).into_iter();
            let faults: Vec<_> = faults.map(|fault| loaded.locate(fault)).collect();
            if !faults.is_empty() {
                return Err(Failure::InvalidSpec(Findings(faults)));
            }
        }
        let brought = self.certificates.bring();
        brought.map_err(|error| Failure::Internal(with_causes(&error)))?;
        let overrides = ServerOverrides::from(&self.fleet.overrides.holding());
        let mut candidate = occupy(|| self.rendered(loaded, origin.standing(), &overrides))?;
        if origin.standing() == Standing::MayLook {
            candidate.check_evaluated_files(newest)?;
        }
        candidate.is_tested = matches!(origin, SpecOrigin::Proposed(_));
        let advice = candidate.locate(advice);
        candidate.warnings.extend(advice);
        Ok(candidate)
    }

    /// The fleet's own spec; none where there is none, or this node cannot have it.
    pub fn current(&self) -> Option<RenderedSpec> {
        let document = self.fleet.specs.document()?;
        self.read(document.body(), SpecOrigin::Stored).ok()
    }

    /// The fleet's spec, and what some nodes run in its place; without those that this node cannot have.
    pub fn all_current(&self) -> impl Iterator<Item = RenderedSpec> {
        let tried = self.fleet.rollout();
        let tried = tried.and_then(|(_, text)| self.read(&text, SpecOrigin::Stored).ok());
        self.current().into_iter().chain(tried)
    }

    fn rendered(
        &self,
        loaded: Arc<LoadedSpec>,
        standing: Standing,
        overrides: &ServerOverrides,
    ) -> Result<RenderedSpec, Failure> {
        let render = |spec| self.compose(&loaded, spec, overrides);
        let known = self.resolver.known();
        let own = self.with_endpoints(&loaded, &Endpoints::default(), &known);
        let alone = render(own.clone()).map_err(Failure::InvalidSpec)?;
        let found = self.fleet.endpoints.newest().found;
        let has_found = *found.endpoints != Endpoints::default();
        let with_found = has_found.then(|| self.with_endpoints(&loaded, &found.endpoints, &known));
        let (spec, rendered, alone, problem) = match with_found.filter(|spec| *spec != own) {
            None => (own, alone, None, None),
            Some(spec) => match render(spec.clone()) {
                Ok(rendered) => (spec, rendered, Some(alone), None),
                Err(findings) => (spec, alone, None, Some(of_endpoints(&findings))),
            },
        };
        let mut warnings = known.agents.warnings(&loaded.spec);
        warnings.extend(self.shared_limits.warnings(&loaded.spec));
        let misplaced = misplaced(&loaded.spec, &found.endpoints, &known).into_iter();
        warnings.extend(misplaced.map(|item| Finding::new("load_balancers", item.to_string())));
        let warnings = warnings.into_iter().map(|finding| loaded.locate(finding));
        let warnings = problem.into_iter().chain(warnings).collect();
        Ok(RenderedSpec {
            standing,
            is_tested: false,
            loaded,
            spec,
            rendered,
            alone,
            warnings,
        })
    }
}

/// A valid spec and its configuration for this node.
pub struct RenderedSpec {
    /// Decides what HAProxy may read in the sandbox.
    pub standing: Standing,
    /// Whether its own tests count.
    pub is_tested: bool,
    loaded: Arc<LoadedSpec>,
    /// With the servers and services that discovery found.
    pub spec: Spec,
    /// Of that.
    rendered: Rendered,
    /// Without them; none where that is the same.
    alone: Option<Rendered>,
    /// What is to be known of it before HAProxy is asked, such as why it cannot have them.
    warnings: Vec<Finding>,
}

impl RenderedSpec {
    /// The configuration.
    pub fn rendered(&self) -> &Rendered {
        &self.rendered
    }

    /// Rejects the spec if it changes a file that HAProxy does not treat as plain data.
    fn check_evaluated_files(&self, newest: Option<&Spec>) -> Result<(), Failure> {
        let renderings = [&self.rendered].into_iter().chain(&self.alone);
        let files = renderings.flat_map(Rendered::given);
        let evaluated: BTreeSet<_> = files
            .filter(|file| !file.is_data())
            .map(GivenFile::name)
            .collect();
        spec::check_evaluated_files(&self.loaded, newest, |name| evaluated.contains(name))
            .map_err(Failure::InvalidSpec)
    }

    /// Rejects the spec if it needs an integration that this binary lacks.
    pub fn check_features(&self, features: Features) -> Result<(), Failure> {
        features.check(&self.loaded).map_err(Failure::InvalidSpec)
    }

    /// Asks HAProxy itself, which has the last word; returns what is to be known of it.
    pub async fn check(&self, inspector: &Inspector) -> Result<Vec<Finding>, Failure> {
        let mut warnings = self.warnings.clone();
        let standing = self.standing;
        let checked = inspector.check_for(&self.rendered, standing).await;
        let checked = match (checked, &self.alone) {
            (Err(CheckError::Invalid(findings)), Some(alone)) => {
                let checked = inspector.check_for(alone, standing).await;
                if checked.is_ok() {
                    warnings.push(of_endpoints(&findings));
                }
                checked
            }
            (checked, _) => checked,
        };
        match checked {
            Ok(findings) => {
                warnings.extend(self.locate(findings));
                Ok(warnings)
            }
            Err(CheckError::Invalid(findings)) => {
                Err(Failure::InvalidSpec(Findings(self.locate(findings.0))))
            }
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Which ways the requests of `tests` take, in their order; of one that cannot be made, why.
    pub async fn ways(
        &self,
        inspector: &Inspector,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, Failure> {
        let locate = |finding| self.loaded.locate(finding);
        match inspector.ways(self.subject(), tests).await {
            Ok(ways) => Ok(ways
                .into_iter()
                .map(|way| way.map(|way| way.located(locate)))
                .collect()),
            Err(CheckError::Invalid(findings)) => {
                Err(Failure::InvalidSpec(Findings(self.locate(findings.0))))
            }
            Err(error) => Err(Failure::Internal(with_causes(&error))),
        }
    }

    /// Whether it has tests that count, and differs from the fleet's `newest` spec in more than servers.
    pub fn needs_tests(&self, newest: Option<&Spec>) -> bool {
        let spec = &self.loaded.spec;
        self.is_tested
            && !spec.tests.is_empty()
            && !newest.is_some_and(|newest| spec.is_like_but_for_servers(newest))
    }

    /// Has HAProxy say whether requests take the ways that the spec's tests want. Returns the rules that no test reaches, if there are
    /// tests.
    ///
    /// # Errors
    /// All tests that fail.
    pub async fn test(&self, inspector: &Inspector) -> Result<Vec<Finding>, Failure> {
        let tests = &self.loaded.spec.tests;
        if tests.is_empty() || !self.is_tested {
            return Ok(Vec::new());
        }
        match self.judge(inspector).await? {
            (faults, unreached) if faults.is_empty() => Ok(unreached),
            (faults, _) => Err(Failure::InvalidSpec(Findings(faults))),
        }
    }

    /// The tests that fail, whether or not they count, and the rules that none of them reaches.
    pub async fn judge(
        &self,
        inspector: &Inspector,
    ) -> Result<(Vec<Finding>, Vec<Finding>), Failure> {
        let tests = &self.loaded.spec.tests;
        let ways = self.ways(inspector, tests).await?;
        let faults = self.locate(dry_run::faults(tests, &ways));
        let unreached = dry_run::unreached(self.subject(), &ways);
        Ok((faults, self.locate(unreached)))
    }

    fn subject(&self) -> Subject<'_> {
        Subject {
            rendered: &self.rendered,
            frontends: &self.spec.frontends,
            standing: self.standing,
        }
    }

    /// What is to be known of it, where HAProxy need not be asked.
    pub fn known_warnings(&self, inspector: &Inspector) -> Option<Vec<Finding>> {
        let known = inspector.known_warnings(&self.rendered)?;
        let warnings = self.warnings.iter().cloned();
        Some(warnings.chain(self.locate(known)).collect())
    }

    /// What it would take to run it here.
    pub async fn plan(&self, inspector: &Inspector) -> Result<Plan, String> {
        let plan = inspector.plan(&self.rendered).await;
        plan.map_err(|error| with_causes(&error))
    }

    /// Whether it binds a port that `newest` does not.
    pub fn binds_more_than(&self, newest: Option<&Self>) -> bool {
        let known = newest.map_or(&[][..], |newest| newest.rendered.listeners());
        let mut wanted = self.rendered.listeners().iter();
        wanted.any(|listener| !known.contains(listener))
    }

    /// Those of such ports that another program of this machine has.
    pub fn taken_ports(&self, inspector: &Inspector, newest: Option<&Self>) -> Vec<Finding> {
        let known = newest.map_or(&[][..], |newest| newest.rendered.listeners());
        self.locate(inspector.taken_ports(&self.rendered, known))
    }

    fn locate(&self, findings: Vec<Finding>) -> Vec<Finding> {
        findings
            .into_iter()
            .map(|finding| self.loaded.locate(finding))
            .collect()
    }
}

/// Warns about the new and changed deny lists of `spec` that lock out all clients, a node or a trusted proxy.
fn lockouts(spec: &Spec, newest: Option<&Spec>, view: &View) -> Vec<Finding> {
    let guard = LockoutGuard::new(view, Some(spec));
    let stored_lists = newest.map(Spec::deny_lists).unwrap_or_default();
    let warning = |name: &str| {
        let file = spec.files.get(name)?;
        let stored = newest.and_then(|newest| newest.files.get(name));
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

/// What discovery found does not go with the spec, which is no fault of the spec.
fn of_endpoints(findings: &Findings) -> Finding {
    let words = format!(
        "the discovered endpoints conflict with this spec, so nodes would keep their current endpoints: {findings}"
    );
    Finding::new("", words)
}

//! `hafleet spec validate` and `hafleet spec render`: check or preview a spec without applying it.
//!
//! With `--endpoint`, the fleet validates or renders the spec, using its nodes' settings. Otherwise the commands work
//! locally, for editors and CI pipelines that cannot reach a fleet.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_haproxy::check::Checker;
use hafleet_haproxy::dry_run::{DryRunInput, FleetState, TestFailure, TestReport};
use hafleet_haproxy::render::Prelude;
use hafleet_haproxy::{
    Binary, BinaryError, CheckError, RenderedConfig, Sandbox, elb, render as render_spec,
};
use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{self, Diagnostic, Diagnostics, LoadedSpec, Spec, SpecPermission};
use serde::Serialize;
use tempfile::TempDir;

use super::part_change;
use super::write_output::print_warnings;
use crate::client::Client;
use crate::commands::args::RenderArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::spec_file::SpecFile;

// Rendering without a fleet uses these paths, which match the default agent configuration.
const DEFAULT_SOCKET: &str = "/var/lib/hafleet/run/haproxy-1.sock";
/// The parent directory of the maps. Each rendered configuration has its own subdirectory.
const DEFAULT_MAPS_DIR: &str = "/var/lib/hafleet/haproxy/maps";
const DEFAULT_SERVER_STATE: &str = "/var/lib/hafleet/haproxy/server-state";
const DEFAULT_CERTIFICATE_DIR: &str = "/etc/hafleet/certificates";

/// The time limit for validation by HAProxy. A backend of 20,000 servers takes about 6 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The [`ValidationReport::skip_reason`] if this machine has no HAProxy.
const NOT_INSTALLED: &str = "it is not installed on this machine";

/// The JSON output of `spec validate`.
#[derive(Serialize)]
struct ValidationReport {
    valid: bool,
    /// What validated the spec: "the fleet", "HAProxy" or "its form alone". "its form alone" means that only the
    /// spec's fields were checked. Scripts may match these values.
    checked_by: &'static str,
    warnings: Vec<Diagnostic>,
    /// The number of routing tests that passed.
    tests: usize,
    /// Why HAProxy did not validate the configuration.
    #[serde(skip)]
    skip_reason: Option<&'static str>,
}

pub(crate) async fn validate(
    files: &[PathBuf],
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = &SpecFile::read_complete(files)?;
    if file.selection.is_some() {
        return validate_part(file, target, printer).await;
    }
    let mut loaded = file.load()?;
    let report = if target.endpoint.is_empty() {
        let local_report = validate_locally(file, &mut loaded).await?;
        if local_report.skip_reason == Some(NOT_INSTALLED) {
            // This machine has no HAProxy. If an agent is reachable, it can forward the spec to a node with HAProxy.
            match Client::connect(target).await {
                Ok(client) => validate_on_fleet(file, &loaded, client).await?,
                Err(_) => local_report,
            }
        } else {
            local_report
        }
    } else {
        validate_on_fleet(file, &loaded, Client::connect(target).await?).await?
    };

    let tests_clause = match report.tests {
        0 => String::new(),
        1 => "; 1 routing test passed".to_owned(),
        count => format!("; {count} routing tests passed"),
    };
    printer.print(&report, |report| {
        let warnings = report
            .warnings
            .iter()
            .map(|warning| format!("{} (warning)\n", file.format_diagnostic(warning)));
        let warnings = warnings.collect::<String>();
        let name = &file.name;
        match report.skip_reason {
            None => format!("{warnings}{name}: valid, checked by {}{tests_clause}", report.checked_by),
            Some(reason) => {
                let message = format!(
                    "{name}: the fields are valid{tests_clause}. HAProxy has not validated the spec, \
                     because {reason}. To validate it on the fleet: `hafleet spec validate --endpoint \
                     HOST {name}`"
                );
                format!("{warnings}{}", print::wrap(&message, 0))
            }
        }
    })
}

/// Validates parts. [`SpecFile`] has already checked their fields. Further checks need `--endpoint`, because only the
/// fleet knows the team's grant.
async fn validate_part(file: &SpecFile, target: &Target, printer: Printer) -> Result<(), Failure> {
    let name = &file.name;
    let mut report = ValidationReport {
        valid: true,
        checked_by: "its form alone",
        warnings: Vec::new(),
        tests: 0,
        skip_reason: None,
    };
    let mut message = format!(
        "{name}: the fields are valid. To check the team's grant and run the routing tests: `hafleet plan {name}`"
    );
    if !target.endpoint.is_empty() {
        let prune = false;
        let plan = part_change::plan(&mut Client::connect(target).await?, file, prune).await?;
        print_warnings(&plan.warnings, file);
        report.checked_by = "the fleet";
        report.tests = plan.passed_tests as usize;
        report.warnings = plan.warnings.into_iter().map(Into::into).collect();
        message = format!("{name}: valid, checked by the fleet");
    }
    printer.print(&report, |_| message)
}

async fn validate_on_fleet(
    file: &SpecFile,
    loaded: &LoadedSpec,
    mut client: Client,
) -> Result<ValidationReport, Failure> {
    let files = file.read_referenced_files(loaded)?;
    let spec = file.text.clone();
    let request = client.request(v1::CheckSpecRequest {
        spec,
        files,
        parts: file.part_texts(),
        with_parts: file.with_parts,
        ..v1::CheckSpecRequest::default()
    });
    let response = client.admin.check_spec(request).await;
    let response = response
        .map_err(|status| file.rpc_failure(&status))?
        .into_inner();
    let warnings: Vec<Diagnostic> = response.warnings.into_iter().map(Into::into).collect();
    // The fleet only warns about a test that the current spec fails in the same way. Do not count it as passed.
    let tests = warnings
        .iter()
        .filter(|warning| warning.part.is_none() || file.with_parts)
        .map(|warning| (&warning.part, &warning.path));
    let failed: BTreeSet<_> = tests
        .filter(|(_, path)| path.starts_with("tests["))
        .collect();
    let passed_tests = test_count(loaded).saturating_sub(failed.len());
    Ok(ValidationReport {
        valid: true,
        checked_by: "the fleet",
        warnings,
        tests: passed_tests,
        skip_reason: None,
    })
}

/// Validates the spec without a fleet. As a side effect, inlines the contents of referenced files into `loaded`.
async fn validate_locally(
    file: &SpecFile,
    loaded: &mut LoadedSpec,
) -> Result<ValidationReport, Failure> {
    // `check_proposal` tolerates errors that the fleet's current spec already has. Without a fleet there is no current
    // spec, so no error is tolerated. `FEATURES.check` then rejects fields whose Cargo feature this binary lacks.
    let current_spec = None;
    spec::check_proposal(loaded, SpecPermission::Apply, current_spec)
        .and_then(|()| crate::FEATURES.check(loaded))
        .map_err(|diagnostics| file.failure(&diagnostics))?;
    file.inline_files(loaded)?;
    let mut report = validate_with_local_haproxy(file, loaded).await?;
    let warnings = spec::warnings(&loaded.spec);
    report.warnings.extend(with_locations(loaded, warnings));
    Ok(report)
}

/// Renders the spec, validates it with the local HAProxy and runs its routing tests. Skips what this machine cannot
/// check, and records why in `skip_reason`.
async fn validate_with_local_haproxy(
    file: &SpecFile,
    loaded: &LoadedSpec,
) -> Result<ValidationReport, Failure> {
    let expanded = elb::expanded(&loaded.spec);
    let rendered = render_locally(
        file,
        loaded,
        &expanded,
        &local_node_context(None, DEFAULT_CERTIFICATE_DIR, [127, 0, 0, 1].into())?,
    )?;
    let report_without_haproxy_check = |reason, passed_tests, warnings| {
        Ok(ValidationReport {
            valid: true,
            checked_by: "its form alone",
            warnings: with_locations(loaded, warnings),
            tests: passed_tests,
            skip_reason: Some(reason),
        })
    };

    let needs_node_certificates = uses_node_certificates(&expanded);
    let skip_reason = "the certificates are on the nodes";
    if needs_node_certificates && test_count(loaded) == 0 {
        return report_without_haproxy_check(skip_reason, 0, Vec::new());
    }
    let binary = match Binary::find(None).await {
        Ok(binary) => binary,
        Err(BinaryError::Missing { .. }) => {
            return report_without_haproxy_check(NOT_INSTALLED, 0, Vec::new());
        }
        Err(error) => return Err(anyhow::Error::from(error).into()),
    };
    let haproxy = LocalHaproxy::new(rendered, binary)?;
    if needs_node_certificates {
        // HAProxy cannot load the full configuration without the certificates, but the routing tests do not need them.
        let warnings = haproxy.run_routing_tests(file, loaded).await?;
        return report_without_haproxy_check(skip_reason, test_count(loaded), warnings);
    }

    let checker = haproxy.checker();
    let mut warnings = checker
        .check(&haproxy.rendered, SpecPermission::Apply)
        .await
        .map_err(|error| validation_failure(file, loaded, error))?;
    warnings.extend(haproxy.run_routing_tests(file, loaded).await?);
    Ok(ValidationReport {
        valid: true,
        checked_by: "HAProxy",
        warnings: with_locations(loaded, warnings),
        tests: test_count(loaded),
        skip_reason: None,
    })
}

fn test_count(loaded: &LoadedSpec) -> usize {
    let part_tests = loaded.parts().map(|part| part.part.tests.len());
    loaded.spec.tests.len() + part_tests.sum::<usize>()
}

/// Returns whether an HAProxy binary exists locally, even if it is unusable.
pub(super) async fn is_haproxy_installed() -> bool {
    !matches!(Binary::find(None).await, Err(BinaryError::Missing { .. }))
}

/// A rendered spec, and the local HAProxy that validates it and runs its routing tests.
pub(super) struct LocalHaproxy {
    pub(super) rendered: RenderedConfig,
    binary: Binary,
    sandbox: Sandbox,
    dir: TempDir,
    socket: PathBuf,
}

impl LocalHaproxy {
    /// Renders `loaded` for `node` and locates the local HAProxy. Fails if HAProxy is not installed or the spec cannot
    /// be rendered. `file` provides the line numbers for errors.
    pub(super) async fn find(
        file: &SpecFile,
        loaded: &LoadedSpec,
        node: Option<NodeId>,
    ) -> Result<Self, Failure> {
        let context = local_node_context(node, DEFAULT_CERTIFICATE_DIR, [127, 0, 0, 1].into())?;
        let rendered = render_locally(file, loaded, &elb::expanded(&loaded.spec), &context)?;
        let binary = Binary::find(None).await.map_err(anyhow::Error::from)?;
        Self::new(rendered, binary)
    }

    fn new(rendered: RenderedConfig, binary: Binary) -> Result<Self, Failure> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        Ok(Self {
            rendered,
            binary,
            sandbox: Sandbox::current_exe(),
            socket: dir.path().join("check.sock"),
            dir,
        })
    }

    /// Runs the routing tests, and returns warnings about routing rules that the tests cannot evaluate or do not cover.
    async fn run_routing_tests(
        &self,
        file: &SpecFile,
        loaded: &LoadedSpec,
    ) -> Result<Vec<Diagnostic>, Failure> {
        self.run_part_tests(file, loaded).await?;
        let tests = &loaded.spec.tests;
        if tests.is_empty() {
            return Ok(Vec::new());
        }
        let input = self.dry_run_input(loaded);
        let routes = self.checker().trace_routes(input, tests).await;
        let routes = routes.map_err(|error| validation_failure(file, loaded, error))?;
        let report = TestReport::new(input, &routes);
        if !report.failures.is_empty() {
            let errors = report
                .failures
                .into_iter()
                .map(|failure| failure.diagnostic);
            return Err(file.failure(&Diagnostics::truncated(errors)));
        }
        Ok([report.unevaluated, report.uncovered].concat())
    }

    /// Runs the routing tests of the spec's parts. An error identifies a test by its index within its part.
    async fn run_part_tests(&self, file: &SpecFile, loaded: &LoadedSpec) -> Result<(), Failure> {
        let numbered = loaded.parts().flat_map(|part| {
            let tests = part.part.tests.iter().enumerate();
            tests.map(move |(index, test)| (part, index, test))
        });
        let numbered: Vec<_> = numbered.collect();
        let tests: Vec<_> = numbered.iter().map(|(.., test)| (*test).clone()).collect();
        if tests.is_empty() {
            return Ok(());
        }
        let checker = self.checker();
        let traces = checker
            .trace_routes(self.dry_run_input(loaded), &tests)
            .await;
        let traces = traces.map_err(|error| validation_failure(file, loaded, error))?;
        let failures =
            numbered
                .into_iter()
                .zip(&traces)
                .filter_map(|((part, index, test), traces)| {
                    TestFailure::of(index, test, traces, |failure| part.locate(failure))
                });
        let errors: Vec<_> = failures.map(|failure| failure.diagnostic).collect();
        match errors.is_empty() {
            true => Ok(()),
            false => Err(file.failure(&Diagnostics::truncated(errors.into_iter()))),
        }
    }

    /// Returns the input for a *dry run*, which sends test requests through a sandboxed HAProxy. No fleet is involved.
    pub(super) fn dry_run_input<'a>(&'a self, loaded: &'a LoadedSpec) -> DryRunInput<'a> {
        DryRunInput {
            rendered: &self.rendered,
            loaded,
            state: FleetState::Ignored,
            frontends: &loaded.spec.frontends,
            permission: SpecPermission::Apply,
        }
    }

    pub(super) fn checker(&self) -> Checker<'_> {
        Checker {
            binary: &self.binary,
            sandbox: &self.sandbox,
            socket: &self.socket,
            dir: self.dir.path(),
            certificates: &[],
            hidden: &[],
            timeout: CHECK_TIMEOUT,
        }
    }
}

/// Converts `error` to a failure whose diagnostics include their line numbers in `file`.
pub(super) fn validation_failure(
    file: &SpecFile,
    loaded: &LoadedSpec,
    error: CheckError,
) -> Failure {
    match error {
        CheckError::Invalid(diagnostics) => {
            file.failure(&Diagnostics(with_locations(loaded, diagnostics.0)))
        }
        error @ CheckError::Tool(_) => anyhow::Error::from(error).into(),
    }
}

fn with_locations(loaded: &LoadedSpec, diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let diagnostics = diagnostics.into_iter();
    diagnostics
        .map(|diagnostic| loaded.locate(diagnostic))
        .collect()
}

/// Returns whether `spec` needs files from a node's certificate directory. `spec` must come from [`elb::expanded`], so
/// that its ELB-style load balancers appear as ordinary frontends and backends.
fn uses_node_certificates(spec: &Spec) -> bool {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let servers = spec.backends.iter().flat_map(|backend| &backend.servers);
    let mut ca_files = servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref());
    // The directory holds the certificates of all TLS binds. It also holds each CA file for verifying servers, unless
    // that file is among the spec's `files`.
    binds.into_iter().any(|bind| bind.tls.is_some())
        || ca_files.any(|ca| !spec.files.contains_key(ca))
}

/// Prints the haproxy.cfg that a node would generate from the spec.
pub(crate) async fn render(
    args: &RenderArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = SpecFile::read_complete(&args.files)?;
    let mut loaded = file.load()?;
    let rendering = if target.endpoint.is_empty() {
        file.inline_files(&mut loaded)?;
        let context = local_node_context(args.node.clone(), &args.certificate_dir, args.address)?;
        let rendered = render_locally(&file, &loaded, &elb::expanded(&loaded.spec), &context)?;
        let prelude = Prelude::new(
            Path::new(DEFAULT_SOCKET),
            Path::new(DEFAULT_MAPS_DIR),
            Path::new(DEFAULT_SERVER_STATE),
        )
        .map_err(anyhow::Error::from)?;
        v1::RenderSpecResponse {
            node_id: context.id.to_string(),
            haproxy_cfg: rendered.preview(&prelude),
        }
    } else {
        file.warn_if_parts_are_ignored();
        let files = file.read_referenced_files(&loaded)?;
        let mut client = Client::connect(target).await?;
        let node_id = args
            .node
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let request = client.request(v1::RenderSpecRequest {
            spec: file.text.clone(),
            node_id,
            files,
        });
        let response = client.admin.render_spec(request).await;
        response
            .map_err(|status| file.rpc_failure(&status))?
            .into_inner()
    };
    printer.print_file(&rendering, &rendering.haproxy_cfg)
}

/// Returns the node settings for rendering without a fleet. The fleet name and the default node ID are placeholders.
pub(super) fn local_node_context(
    node: Option<NodeId>,
    certificate_dir: &str,
    address: std::net::IpAddr,
) -> Result<NodeContext, Failure> {
    let id = node
        .map_or_else(|| NodeId::new("node"), Ok)
        .map_err(anyhow::Error::from)?;
    Ok(NodeContext {
        fleet: "fleet".into(),
        id,
        address,
        zone: None,
        certificate_dir: certificate_dir.to_owned(),
    })
}

/// Renders `expanded`, which is `elb::expanded(&loaded.spec)`. `file` and `loaded` provide line numbers for errors.
fn render_locally(
    file: &SpecFile,
    loaded: &LoadedSpec,
    expanded: &Spec,
    context: &NodeContext,
) -> Result<RenderedConfig, Failure> {
    render_spec(expanded, context, &Sandbox::current_exe()).map_err(|error| {
        let Diagnostics(diagnostics) = error.0;
        file.failure(&Diagnostics(with_locations(loaded, diagnostics)))
    })
}

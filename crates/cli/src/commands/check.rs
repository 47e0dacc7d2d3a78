//! `hafleet spec validate` and `hafleet spec render`: check or preview a spec without applying it.
//!
//! With `--endpoint`, the fleet does the work with its nodes' settings. Otherwise it is done locally, for editors and
//! CI pipelines that cannot reach a fleet.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_haproxy::check::Checker;
use hafleet_haproxy::dry_run::{self, DryRunInput, coverage_warnings};
use hafleet_haproxy::render::Prelude;
use hafleet_haproxy::{
    Binary, BinaryError, CheckError, RenderedConfig, Sandbox, render as render_spec,
};
use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{self, Diagnostic, Diagnostics, LoadedSpec, SpecPermission};
use serde::Serialize;
use tempfile::TempDir;

use crate::args::RenderArgs;
use crate::client::Client;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::spec_file::SpecFile;

/// The runtime socket of a node with the default agent configuration. Local rendering assumes the `DEFAULT_*` paths.
const DEFAULT_SOCKET: &str = "/var/lib/hafleet/run/haproxy-1.sock";
/// The parent directory of the maps. Each rendered configuration has its own subdirectory.
const DEFAULT_MAPS_DIR: &str = "/var/lib/hafleet/haproxy/maps";
const DEFAULT_SERVER_STATE: &str = "/var/lib/hafleet/haproxy/server-state";
const DEFAULT_CERTIFICATE_DIR: &str = "/etc/hafleet/certificates";

/// The time limit for validation by HAProxy. A backend of 20,000 servers takes about 6 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

const NOT_INSTALLED: &str = "it is not installed on this machine";

/// The JSON output of `spec validate`.
#[derive(Serialize)]
struct ValidationReport {
    valid: bool,
    /// What validated the spec: `the fleet`, `HAProxy`, or `its form alone` (only the fields were checked, without
    /// HAProxy). Scripts may match these values.
    checked_by: &'static str,
    warnings: Vec<Diagnostic>,
    /// The number of routing tests that passed.
    tests: usize,
    #[serde(skip)]
    skip_reason: Option<&'static str>,
}

pub(crate) async fn validate(
    files: &[PathBuf],
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = &SpecFile::read(files)?;
    let mut loaded = file.load()?;
    // `check_proposal` rejects likely mistakes unless the fleet's current spec has them too. Locally, that spec is
    // unknown (`None`). `FEATURES` rejects fields that this binary was built without support for.
    let report = if target.endpoint.is_empty() {
        spec::check_proposal(&loaded, SpecPermission::Apply, None)
            .and_then(|()| crate::FEATURES.check(&loaded))
            .map_err(|diagnostics| file.failure(&diagnostics))?;
        file.inline_files(&mut loaded)?;
        let mut local_report = validate_locally(file, &loaded).await?;
        local_report.warnings.extend(with_locations(
            &loaded,
            spec::certificate_warnings(&loaded.spec),
        ));
        match local_report {
            // Without a local HAProxy, the local agent, if any, can forward the spec to a node that has one.
            local if local.skip_reason == Some(NOT_INSTALLED) => {
                match Client::connect(target).await {
                    Ok(client) => validate_on_fleet(file, &loaded, client).await?,
                    Err(_) => local,
                }
            }
            local => local,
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
        let (warnings, name) = (warnings.collect::<String>(), &file.name);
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
        ..v1::CheckSpecRequest::default()
    });
    let response = client.admin.check_spec(request).await;
    let response = response
        .map_err(|status| file.rpc_failure(&status))?
        .into_inner();
    let warnings = response.warnings.into_iter().map(Into::into).collect();
    Ok(ValidationReport {
        valid: true,
        checked_by: "the fleet",
        warnings,
        tests: loaded.spec.tests.len(),
        skip_reason: None,
    })
}

async fn validate_locally(
    file: &SpecFile,
    loaded: &LoadedSpec,
) -> Result<ValidationReport, Failure> {
    let rendered = render_locally(
        file,
        loaded,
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
    let needs_node_certificates = uses_node_certificates(loaded);
    let certificates_reason = "the certificates are on the nodes";
    if needs_node_certificates && loaded.spec.tests.is_empty() {
        return report_without_haproxy_check(certificates_reason, 0, Vec::new());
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
        return report_without_haproxy_check(
            certificates_reason,
            loaded.spec.tests.len(),
            warnings,
        );
    }
    let checker = haproxy.checker();
    let result = checker.check(&haproxy.rendered, SpecPermission::Apply);
    let mut warnings = result
        .await
        .map_err(|error| validation_failure(file, loaded, error))?;
    warnings.extend(haproxy.run_routing_tests(file, loaded).await?);
    Ok(ValidationReport {
        valid: true,
        checked_by: "HAProxy",
        warnings: with_locations(loaded, warnings),
        tests: loaded.spec.tests.len(),
        skip_reason: None,
    })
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
        let rendered = render_locally(file, loaded, &context)?;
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

    /// Runs the spec's routing tests, and returns warnings about the routes that no test covers.
    async fn run_routing_tests(
        &self,
        file: &SpecFile,
        loaded: &LoadedSpec,
    ) -> Result<Vec<Diagnostic>, Failure> {
        let tests = &loaded.spec.tests;
        if tests.is_empty() {
            return Ok(Vec::new());
        }
        let input = self.dry_run_input(loaded);
        let routes = self.checker().trace_routes(input, tests).await;
        let routes = routes.map_err(|error| validation_failure(file, loaded, error))?;
        let routes = routes.into_iter();
        let routes: Vec<_> = routes
            .map(|route| {
                route.map(|route| route.with_line_numbers(|diagnostic| loaded.locate(diagnostic)))
            })
            .collect();
        match dry_run::failed_tests(tests, &routes) {
            failures if failures.is_empty() => {
                let uncovered = dry_run::uncovered_rules(input, &routes);
                Ok(coverage_warnings(with_locations(loaded, uncovered)))
            }
            failures => Err(file.failure(&Diagnostics(with_locations(loaded, failures)))),
        }
    }

    pub(super) fn dry_run_input<'a>(&'a self, loaded: &'a LoadedSpec) -> DryRunInput<'a> {
        DryRunInput {
            rendered: &self.rendered,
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

/// Converts a validation error, adding the locations in `file` to its diagnostics.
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

/// Returns whether the spec needs files from a node's certificate directory.
fn uses_node_certificates(loaded: &LoadedSpec) -> bool {
    let binds = loaded
        .spec
        .frontends
        .iter()
        .flat_map(|frontend| &frontend.binds);
    let servers = loaded
        .spec
        .backends
        .iter()
        .flat_map(|backend| &backend.servers);
    let mut ca_files = servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref());
    binds.into_iter().any(|bind| bind.tls.is_some())
        || ca_files.any(|ca| !loaded.spec.files.contains_key(ca))
}

/// Prints the haproxy.cfg that a node would generate from the spec.
pub(crate) async fn render(
    args: &RenderArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = SpecFile::read(&args.files)?;
    let mut loaded = file.load()?;
    let rendering = if target.endpoint.is_empty() {
        file.inline_files(&mut loaded)?;
        let context = local_node_context(args.node.clone(), &args.certificate_dir, args.address)?;
        let rendered = render_locally(&file, &loaded, &context)?;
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

fn render_locally(
    file: &SpecFile,
    loaded: &LoadedSpec,
    context: &NodeContext,
) -> Result<RenderedConfig, Failure> {
    render_spec(&loaded.spec, context, &Sandbox::current_exe()).map_err(|error| {
        let Diagnostics(diagnostics) = error.0;
        file.failure(&Diagnostics(with_locations(loaded, diagnostics)))
    })
}

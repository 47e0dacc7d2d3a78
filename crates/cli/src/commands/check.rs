//! `hafleet spec validate` and `hafleet spec render`: what a spec would be, before anyone has it.
//!
//! With an endpoint the fleet answers, as its nodes would have it. Without one this machine does, for editors and
//! pipelines that have no fleet at hand.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_haproxy::check::Checker;
use hafleet_haproxy::dry_run::{self, Subject, untested};
use hafleet_haproxy::render::Prelude;
use hafleet_haproxy::{Binary, BinaryError, CheckError, Rendered, Sandbox, render as render_spec};
use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{self, Finding, Findings, LoadedSpec, Standing};
use serde::Serialize;
use tempfile::TempDir;

use crate::args::RenderArgs;
use crate::client::Client;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::spec_file::SpecFile;

/// Where a node's runtime socket is, with the defaults of the agent's file.
const USUAL_SOCKET: &str = "/var/lib/hafleet/run/haproxy-1.sock";
/// Where a node's maps are, each configuration's in a directory of its own below it.
const USUAL_MAPS: &str = "/var/lib/hafleet/haproxy/maps";
/// Where the state is that a node's servers begin with.
const USUAL_STATE: &str = "/var/lib/hafleet/haproxy/server-state";
/// Where a node's certificates are, with the defaults of the agent's file.
const USUAL_CERTIFICATES: &str = "/etc/hafleet/certificates";

/// How long HAProxy may take to check; one backend of 20,000 servers takes about 6 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Why HAProxy has not checked a spec where there is none.
const NOT_INSTALLED: &str = "it is not installed on this machine";

/// What a check found.
#[derive(Serialize)]
struct Checked {
    valid: bool,
    /// Who had the last word: the fleet, this machine's HAProxy, or nobody.
    checked_by: &'static str,
    warnings: Vec<Finding>,
    /// How many tests of routes have passed.
    tests: usize,
    /// Why HAProxy was not asked, if so.
    #[serde(skip)]
    unasked: Option<&'static str>,
}

/// Checks a file without changing anything.
pub(crate) async fn check(
    files: &[PathBuf],
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = &SpecFile::read(files)?;
    let mut loaded = file.load()?;
    // What the fleet has already may stay, and that is not known here.
    let checked = if target.endpoint.is_empty() {
        spec::examine(&loaded, Standing::MayApply, None)
            .and_then(|()| crate::FEATURES.check(&loaded))
            .map_err(|findings| file.failure(&findings))?;
        file.fill(&mut loaded)?;
        match check_here(file, &loaded).await? {
            // The agent of a machine without HAProxy knows one that has it.
            here if here.unasked == Some(NOT_INSTALLED) => match Client::connect(target).await {
                Ok(client) => check_there(file, &loaded, client).await?,
                Err(_) => here,
            },
            here => here,
        }
    } else {
        check_there(file, &loaded, Client::connect(target).await?).await?
    };
    let tests = match checked.tests {
        0 => String::new(),
        1 => "; 1 routing test passed".to_owned(),
        count => format!("; {count} routing tests passed"),
    };
    printer.answer(&checked, |checked| {
        let warnings = checked
            .warnings
            .iter()
            .map(|warning| format!("{} (warning)\n", file.told(warning)));
        let (warnings, name) = (warnings.collect::<String>(), &file.name);
        match checked.unasked {
            None => format!("{warnings}{name}: valid, checked by {}{tests}", checked.checked_by),
            Some(why) => {
                let told = format!(
                    "{name}: the fields are valid{tests}. HAProxy has not validated the spec, \
                     because {why}. To validate it on the fleet: `hafleet spec validate --endpoint \
                     HOST {name}`"
                );
                format!("{warnings}{}", print::wrapped(&told, 0))
            }
        }
    })
}

async fn check_there(
    file: &SpecFile,
    loaded: &LoadedSpec,
    mut client: Client,
) -> Result<Checked, Failure> {
    let files = file.contents(loaded)?;
    let spec = file.text.clone();
    let request = client.request(v1::CheckSpecRequest {
        spec,
        files,
        ..v1::CheckSpecRequest::default()
    });
    let answer = client.admin.check_spec(request).await;
    let answer = answer.map_err(|status| file.refused(&status))?.into_inner();
    let warnings = answer.warnings.into_iter().map(Into::into).collect();
    Ok(Checked {
        valid: true,
        checked_by: "the fleet",
        warnings,
        tests: loaded.spec.tests.len(),
        unasked: None,
    })
}

async fn check_here(file: &SpecFile, loaded: &LoadedSpec) -> Result<Checked, Failure> {
    let rendered = rendered(
        file,
        loaded,
        &context(None, USUAL_CERTIFICATES, [127, 0, 0, 1].into())?,
    )?;
    let unasked = |reason, tests, warnings| {
        Ok(Checked {
            valid: true,
            checked_by: "its form alone",
            warnings: located(loaded, warnings),
            tests,
            unasked: Some(reason),
        })
    };
    let has_certificates = names_files(loaded);
    let elsewhere = "the certificates are on the nodes";
    if has_certificates && loaded.spec.tests.is_empty() {
        return unasked(elsewhere, 0, Vec::new());
    }
    let binary = match Binary::find(None).await {
        Ok(binary) => binary,
        Err(BinaryError::Missing { .. }) => {
            return unasked(NOT_INSTALLED, 0, Vec::new());
        }
        Err(error) => return Err(anyhow::Error::from(error).into()),
    };
    let here = Here::new(rendered, binary)?;
    if has_certificates {
        // Tests need none.
        let untested = here.test(file, loaded).await?;
        return unasked(elsewhere, loaded.spec.tests.len(), untested);
    }
    let checker = here.checker();
    let checked = checker.check(&here.rendered, Standing::MayApply);
    let mut warnings = checked
        .await
        .map_err(|error| refused(file, loaded, error))?;
    warnings.extend(here.test(file, loaded).await?);
    Ok(Checked {
        valid: true,
        checked_by: "HAProxy",
        warnings: located(loaded, warnings),
        tests: loaded.spec.tests.len(),
        unasked: None,
    })
}

/// Whether this machine has an HAProxy, if perhaps one that does not work.
pub(super) async fn is_installed() -> bool {
    !matches!(Binary::find(None).await, Err(BinaryError::Missing { .. }))
}

/// A spec's configuration, and this machine's HAProxy, which can be asked about it.
pub(super) struct Here {
    pub(super) rendered: Rendered,
    binary: Binary,
    sandbox: Sandbox,
    dir: TempDir,
    socket: PathBuf,
}

impl Here {
    /// That of `loaded`, which stands in `file`, for `node`.
    ///
    /// # Errors
    /// When it cannot be written, or no HAProxy is installed.
    pub(super) async fn find(
        file: &SpecFile,
        loaded: &LoadedSpec,
        node: Option<NodeId>,
    ) -> Result<Self, Failure> {
        let context = context(node, USUAL_CERTIFICATES, [127, 0, 0, 1].into())?;
        let rendered = rendered(file, loaded, &context)?;
        let binary = Binary::find(None).await.map_err(anyhow::Error::from)?;
        Self::new(rendered, binary)
    }

    fn new(rendered: Rendered, binary: Binary) -> Result<Self, Failure> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        Ok(Self {
            rendered,
            binary,
            sandbox: Sandbox::of_this_program(),
            socket: dir.path().join("check.sock"),
            dir,
        })
    }

    /// Has HAProxy say whether requests take the ways that the tests of `loaded` want, which stands in `file`. Returns what no test
    /// reaches.
    async fn test(&self, file: &SpecFile, loaded: &LoadedSpec) -> Result<Vec<Finding>, Failure> {
        let tests = &loaded.spec.tests;
        if tests.is_empty() {
            return Ok(Vec::new());
        }
        let subject = self.subject(loaded);
        let ways = self.checker().ways(subject, tests).await;
        let ways = ways.map_err(|error| refused(file, loaded, error))?;
        let ways = ways.into_iter();
        let ways: Vec<_> = ways
            .map(|way| way.map(|way| way.located(|finding| loaded.locate(finding))))
            .collect();
        match dry_run::faults(tests, &ways) {
            faults if faults.is_empty() => {
                let unreached = dry_run::unreached(subject, &ways);
                Ok(untested(located(loaded, unreached)))
            }
            faults => Err(file.failure(&Findings(located(loaded, faults)))),
        }
    }

    /// What is asked about.
    pub(super) fn subject<'a>(&'a self, loaded: &'a LoadedSpec) -> Subject<'a> {
        Subject {
            rendered: &self.rendered,
            frontends: &loaded.spec.frontends,
            standing: Standing::MayApply,
        }
    }

    /// What asks HAProxy.
    pub(super) fn checker(&self) -> Checker<'_> {
        Checker {
            binary: &self.binary,
            sandbox: &self.sandbox,
            socket: &self.socket,
            dir: self.dir.path(),
            certificates: &[],
            hidden: &[],
            deadline: CHECK_TIMEOUT,
        }
    }
}

/// Why there is no opinion on `loaded`, or which it is, each fault where it stands in `file`.
pub(super) fn refused(file: &SpecFile, loaded: &LoadedSpec, error: CheckError) -> Failure {
    match error {
        CheckError::Invalid(findings) => file.failure(&Findings(located(loaded, findings.0))),
        error @ CheckError::Tool(_) => anyhow::Error::from(error).into(),
    }
}

fn located(loaded: &LoadedSpec, findings: Vec<Finding>) -> Vec<Finding> {
    let findings = findings.into_iter();
    findings.map(|finding| loaded.locate(finding)).collect()
}

/// Whether the spec names files of a node's certificate directory.
fn names_files(loaded: &LoadedSpec) -> bool {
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
    let mut authorities = servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref());
    binds.into_iter().any(|bind| bind.tls.is_some())
        || authorities.any(|ca| !loaded.spec.files.contains_key(ca))
}

/// Prints the haproxy.cfg that a node would have.
pub(crate) async fn render(
    args: &RenderArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = SpecFile::read(&args.files)?;
    let mut loaded = file.load()?;
    let rendering = if target.endpoint.is_empty() {
        file.fill(&mut loaded)?;
        let context = context(args.node.clone(), &args.certificate_dir, args.address)?;
        let rendered = rendered(&file, &loaded, &context)?;
        let prelude = Prelude::new(
            Path::new(USUAL_SOCKET),
            Path::new(USUAL_MAPS),
            Path::new(USUAL_STATE),
        )
        .map_err(anyhow::Error::from)?;
        v1::RenderSpecResponse {
            node_id: context.id.to_string(),
            haproxy_cfg: rendered.preview(&prelude),
        }
    } else {
        let files = file.contents(&loaded)?;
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
        let answer = client.admin.render_spec(request).await;
        answer.map_err(|status| file.refused(&status))?.into_inner()
    };
    printer.answer_file(&rendering, &rendering.haproxy_cfg)
}

/// The node that a spec is rendered for where no fleet is asked.
pub(super) fn context(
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

fn rendered(
    file: &SpecFile,
    loaded: &LoadedSpec,
    context: &NodeContext,
) -> Result<Rendered, Failure> {
    render_spec(&loaded.spec, context, &Sandbox::of_this_program()).map_err(|error| {
        let findings = error
            .0
            .0
            .into_iter()
            .map(|finding| loaded.locate(finding))
            .collect();
        file.failure(&Findings(findings))
    })
}

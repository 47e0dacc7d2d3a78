//! Traces how HAProxy would route requests under a configuration that is not deployed yet.
//!
//! A sandboxed HAProxy runs the configuration's rules with unreachable servers ([`hafleet_haproxy_config::dry_run`]).
//! The agent sends it the requests and learns from its log which rules decided each one. A rule is represented as a
//! [`Diagnostic`], which holds its spec path and, where needed, its text.

mod client;
mod coverage;
mod trace;

use std::path::Path;
use std::process::Stdio;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use hafleet_haproxy_config::dry_run::{DryRun, without_percentages};
use hafleet_haproxy_config::render::find_matching_route;
use hafleet_identity::{Bundle, ExternalTrust};
use hafleet_model::spec::{
    Diagnostic, Diagnostics, Frontend, RequestTarget, RouteTest, SpecPermission,
};

use crate::aux_files;
use crate::check::{
    CheckError, CheckInvocation, Checker, Severity, StartContext, ToolError, parse_diagnostics,
    read_truncated, redact_diagnostics,
};
use crate::render::{Prelude, RenderedConfig};
use crate::sandbox::{DryRunRequest, SandboxRequest};

use client::{Clients, LogEntry, ResponseHead};

pub use coverage::{coverage_warnings, failed_tests, uncovered_rules};
pub use hafleet_haproxy_config::dry_run::DryRunDifference;
pub use trace::{RouteOutcome, RouteTrace};

const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The termination state that HAProxy logs for a request that it handles locally.
const LOCAL_RESPONSE_STATE: &str = "LR";

#[derive(Debug, Clone, Copy)]
pub struct DryRunInput<'a> {
    pub rendered: &'a RenderedConfig,
    /// The spec's frontends, from which the configuration's routes were rendered.
    pub frontends: &'a [Frontend],
    /// The caller's permission, which determines the sandbox restrictions and redaction.
    pub permission: SpecPermission,
}

impl Checker<'_> {
    /// Returns the trace of each request in `tests`, in order, or the reason why the request could not be made.
    ///
    /// # Errors
    /// Fails if HAProxy rejects the configuration or cannot be run.
    pub async fn trace_routes(
        &self,
        input: DryRunInput<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<RouteTrace, String>>, CheckError> {
        let traces = tokio::time::timeout(self.timeout, self.run_dry_run(input, tests));
        traces.await.map_err(|_| ToolError::TimedOut {
            binary: self.binary.path.clone(),
            timeout: self.timeout,
        })?
    }

    async fn run_dry_run(
        &self,
        input: DryRunInput<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<RouteTrace, String>>, CheckError> {
        let DryRunInput {
            rendered,
            permission,
            ..
        } = input;
        let write_error = |source| ToolError::Write {
            dir: self.dir.to_owned(),
            source,
        };
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix("dry-run-").tempdir_in(self.dir);
        let dir = dir.map_err(write_error)?;
        let dir = dir.path();
        aux_files::write_aux_files(dir, rendered).map_err(write_error)?;
        // Traffic splits are random, so remove them to make the traces reproducible.
        for map in rendered.maps() {
            let unsplit = without_percentages(map);
            if unsplit != *map {
                aux_files::write_transient(&dir.join(map.file_name()), &unsplit.text())
                    .map_err(write_error)?;
            }
        }
        let tool_error = |reason: String| CheckError::Tool(self.sandbox_error(reason));
        let certificate = Bundle::placeholder().map_err(|error| tool_error(error.to_string()))?;
        let certificate_file = dir.join("certificate.pem");
        aux_files::write_transient(&certificate_file, certificate.pem().expose())
            .map_err(write_error)?;
        let quote_path = |path: &Path| path.to_str().and_then(crate::render::quote_word);
        let quoted_certificate = quote_path(&certificate_file).unwrap_or_default();
        let prelude = Prelude::new(self.socket, dir, &dir.join("state"))
            .map_err(|error| tool_error(error.to_string()))?;
        let prelude = prelude.for_body(rendered.body(), self.binary.version);
        let dry_run = DryRun::new(&rendered.file(&prelude), &quoted_certificate);
        let config = dir.join("haproxy.cfg");
        aux_files::write_transient(&config, &dry_run.text).map_err(write_error)?;

        // Start HAProxy in the sandbox, with a UNIX socket in place of each bind. `Answer` requests a dry run.
        let invocation = CheckInvocation {
            checker: self,
            context: &StartContext::default(),
            config: &config,
            aux_dir: dir,
            grant: self.grant(rendered, permission, dir, &StartContext::default()),
        };
        let sockets = (0..dry_run.binds.len()).map(|index| dir.join(format!("{index}.sock")));
        let sockets: Vec<_> = sockets.collect();
        let request = SandboxRequest::Answer(DryRunRequest {
            checking: invocation.check_request(),
            sockets: sockets.clone(),
        });
        let mut child = invocation.spawn(&request, Stdio::piped()).await?;
        let (Some(log), Some(stderr_pipe)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(tool_error("the child's output was not captured".to_owned()));
        };
        let trust = ExternalTrust::insecure().map_err(|error| tool_error(error.to_string()))?;
        let clients = Clients::new(sockets, trust);
        let tracer = RouteTracer {
            input,
            dry_run: &dry_run,
            lines: rendered.body().lines().collect(),
        };
        // Send all requests. If HAProxy exits first, its standard error explains why.
        let exited = async {
            let (stderr, _) = tokio::join!(read_truncated(stderr_pipe), clients.read_log(log));
            stderr.unwrap_or_default()
        };
        let send_all = async {
            clients.ready().await;
            let (mut traces, mut in_flight) =
                (Vec::with_capacity(tests.len()), FuturesOrdered::new());
            // Each request gets its own source port, which identifies it in the log.
            for (test, port) in tests.iter().zip(1..) {
                if in_flight.len() == MAX_CONCURRENT_REQUESTS {
                    traces.extend(in_flight.next().await);
                }
                in_flight.push_back(tracer.trace(&clients, test, port));
            }
            while let Some(trace) = in_flight.next().await {
                traces.push(trace);
            }
            traces
        };
        let traces = tokio::select! {
            biased;
            stderr = exited => Err(self.exit_error(&stderr, &config, &dry_run, input)),
            traces = send_all => Ok(traces),
        };
        // Wait for HAProxy to exit before its temporary files are removed.
        let _ = child.kill().await;
        traces
    }

    fn sandbox_error(&self, reason: String) -> ToolError {
        ToolError::SandboxFailed {
            binary: self.binary.path.clone(),
            reason,
        }
    }

    /// Converts the `stderr` of an HAProxy that exited prematurely into an error.
    fn exit_error(
        &self,
        stderr: &str,
        config: &Path,
        dry_run: &DryRun,
        input: DryRunInput<'_>,
    ) -> CheckError {
        let stderr = restore_line_numbers(stderr, config, &dry_run.lines);
        let messages = parse_diagnostics(&stderr, config, input.rendered).into_iter();
        let alerts = messages.filter(|(severity, _)| *severity == Severity::Alert);
        let alerts: Vec<_> = alerts.map(|(_, diagnostic)| diagnostic).collect();
        if alerts.is_empty() {
            return CheckError::Tool(self.sandbox_error(stderr.trim().to_owned()));
        }
        CheckError::Invalid(Diagnostics(match input.permission {
            SpecPermission::Apply => alerts,
            SpecPermission::Preview => redact_diagnostics(alerts, input.rendered),
        }))
    }
}

/// Rewrites each `config:LINE` in `stderr` to the line number in the original configuration.
fn restore_line_numbers(stderr: &str, config: &Path, original_lines: &[usize]) -> String {
    let marker = format!("{}:", config.display());
    let mut parts = stderr.split(&marker);
    let mut translated = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(part.len());
        let (number, rest) = part.split_at(end);
        let number = number.parse::<usize>().unwrap_or_default();
        let original = original_lines.get(number.saturating_sub(1)).copied();
        translated.push_str(&format!("{marker}{}{rest}", original.unwrap_or_default()));
    }
    translated
}

impl LogEntry {
    /// Returns a substitute entry for an unlogged response that precedes all rules, such as that of `monitor-uri`.
    fn unlogged(frontend: &str) -> Self {
        Self {
            state: LOCAL_RESPONSE_STATE.to_owned(),
            frontend: frontend.to_owned(),
            backend: frontend.to_owned(),
            has_server: false,
            backend_rule_line: 0,
            other_rule_line: 0,
        }
    }
}

/// Sends requests and maps their log entries to the spec's rules.
struct RouteTracer<'a> {
    input: DryRunInput<'a>,
    dry_run: &'a DryRun,
    /// The lines of the rendered configuration, without the prelude.
    lines: Vec<&'a str>,
}

impl RouteTracer<'_> {
    async fn trace(
        &self,
        clients: &Clients,
        test: &RouteTest,
        source_port: u16,
    ) -> Result<RouteTrace, String> {
        let target = test.target()?;
        let destination = test.to.or_else(|| target.host.parse().ok());
        let socket_index = self.dry_run.socket_for(target.port, destination)?;
        let (response, entry) = clients
            .send(test, &target, socket_index, destination, source_port)
            .await?;
        let bind = self.dry_run.binds.get(socket_index);
        let frontend = bind.map(|bind| bind.frontend.as_str());
        let entry = entry.unwrap_or_else(|| LogEntry::unlogged(frontend.unwrap_or_default()));
        Ok(self.build_trace(test, &target, response, entry))
    }

    fn build_trace(
        &self,
        test: &RouteTest,
        target: &RequestTarget,
        response: Option<ResponseHead>,
        entry: LogEntry,
    ) -> RouteTrace {
        let LogEntry {
            state,
            frontend,
            backend,
            has_server,
            backend_rule_line,
            other_rule_line,
        } = entry;
        // HAProxy logs the frontend's name if it chose no backend. A `listen` section with servers is its own backend.
        let backend = (backend != frontend || has_server).then_some(backend);
        // In HAProxy's termination state, `L` means handled locally and `P` means blocked by the proxy.
        let is_local_response = state.starts_with(['L', 'P']) || backend.is_none();
        let outcome = match (is_local_response, response) {
            (false, _) => RouteOutcome::Server,
            (true, Some((status, headers))) => RouteOutcome::LocalResponse { status, headers },
            (true, None) => RouteOutcome::Closed,
        };
        let mut rules = Vec::new();
        if let Some(backend) = &backend {
            // Line 0 means that no `use_backend` rule matched.
            let line = match backend_rule_line {
                0 => self.dry_run.default_backend_line(&frontend),
                line => Some(line),
            };
            let rule = line.and_then(|line| self.rule_at(line));
            // A `use_backend %[…]` expression may name no existing backend, so `default_backend` may have decided too.
            let is_dynamic = |rule: &Diagnostic| rule.message.contains("use_backend %[");
            let dynamic_rule = rule.as_ref().filter(|rule| is_dynamic(rule));
            let default_rule = dynamic_rule
                .and_then(|_| self.rule_at(self.dry_run.default_backend_line(&frontend)?));
            rules.extend(rule.map(|rule| self.narrow_to_route(rule, backend, test, target)));
            rules.extend(default_rule);
        }
        if is_local_response && other_rule_line > 0 {
            rules.extend(self.rule_at(other_rule_line));
        }
        // List the rules of these proxies that behave differently in a dry run than in production.
        let proxies = [frontend.as_str(), backend.as_deref().unwrap_or_default()];
        let differences_by_line = self.dry_run.differences(proxies);
        let differences: Vec<(Diagnostic, DryRunDifference)> = differences_by_line
            .filter_map(|(line, difference)| Some((self.rule_at(line)?, difference)))
            .collect();
        RouteTrace {
            frontend,
            backend,
            outcome,
            rules,
            differences,
        }
    }

    /// Returns the rule at `line` of the configuration file. The line count includes the file's prelude.
    fn rule_at(&self, line: usize) -> Option<Diagnostic> {
        coverage::rule_at(
            self.input.rendered,
            &self.lines,
            line.checked_sub(Prelude::LINES)?,
        )
    }

    /// If `rule` is a frontend's map lookup, which implements many routes, narrows it to the route that matched.
    fn narrow_to_route(
        &self,
        rule: Diagnostic,
        backend: &str,
        test: &RouteTest,
        target: &RequestTarget,
    ) -> Diagnostic {
        let index = rule.path.strip_prefix("frontends[");
        let index = index.and_then(|rest| rest.strip_suffix("].routes"));
        let frontend =
            index.and_then(|index| self.input.frontends.get(index.parse::<usize>().ok()?));
        let Some(frontend) = frontend else {
            return rule;
        };
        let mut headers = test.headers.iter();
        let host = headers.find(|(name, _)| name.eq_ignore_ascii_case("host"));
        let host = host.map_or(target.authority.as_str(), |(_, host)| host);
        let host_and_port = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok());
        let host = host_and_port.map_or(host, |(name, _)| name);
        let path = target.path.split('?').next().unwrap_or_default();
        match find_matching_route(&frontend.routes, host, path, backend) {
            Some(route) => Diagnostic::new(format!("{}[{route}]", rule.path), rule.message),
            None => rule,
        }
    }
}

//! Traces how HAProxy would route requests under a configuration that is not deployed yet.
//!
//! A sandboxed HAProxy runs the configuration's rules with unreachable servers ([`hafleet_haproxy_config::dry_run`]).
//! The agent sends it the requests and learns from its log which rules decided.

mod asking;
mod choices;
mod way;

use std::path::Path;
use std::process::Stdio;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use hafleet_haproxy_config::dry_run::{DryRun, without_shares};
use hafleet_haproxy_config::render::deciding_route;
use hafleet_identity::{Bundle, WebTrust};
use hafleet_model::spec::{Finding, Findings, Frontend, RouteTest, Standing, Target};

use crate::beside;
use crate::check::{
    CheckError, Checker, Question, Severity, Start, ToolError, beginning_of, findings, unquoted,
};
use crate::render::{Prelude, Rendered};
use crate::sandbox::{Answering, Order};

use asking::{Answer, Clients, Logged};

pub use choices::{faults, unreached, untested};
pub use hafleet_haproxy_config::dry_run::Difference;
pub use way::{End, Way};

const AT_ONCE: usize = 32;

/// The configuration to trace requests through.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    pub rendered: &'a Rendered,
    /// The spec's frontends, from which the configuration's routes were rendered.
    pub frontends: &'a [Frontend],
    /// The caller's permission, which determines the sandbox restrictions and redaction.
    pub standing: Standing,
}

impl Checker<'_> {
    /// Returns the trace of each request in `tests`, in order, or the reason why the request could not be made.
    ///
    /// # Errors
    /// Fails if HAProxy rejects the configuration or cannot be run.
    pub async fn ways(
        &self,
        input: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let traces = tokio::time::timeout(self.deadline, self.ask_ways(input, tests));
        traces.await.map_err(|_| ToolError::TimedOut {
            binary: self.binary.path.clone(),
            deadline: self.deadline,
        })?
    }

    async fn ask_ways(
        &self,
        input: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let Subject {
            rendered, standing: permission, ..
        } = input;
        let write_error = |source| ToolError::Write {
            dir: self.dir.to_owned(),
            source,
        };
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix("dry-run-").tempdir_in(self.dir);
        let dir = dir.map_err(write_error)?;
        let dir = dir.path();
        beside::lay_out(dir, rendered).map_err(write_error)?;
        for map in rendered.maps() {
            let unsplit = without_shares(map);
            if unsplit != *map {
                beside::put(&dir.join(map.file_name()), &unsplit.text()).map_err(write_error)?;
            }
        }
        let tool_error = |reason: String| CheckError::Tool(self.unasked(reason));
        let certificate = Bundle::stand_in().map_err(|error| tool_error(error.to_string()))?;
        let certificate_file = dir.join("certificate.pem");
        beside::put(&certificate_file, certificate.pem().expose()).map_err(write_error)?;
        let quote_path = |path: &Path| path.to_str().and_then(crate::render::quote_word);
        let quoted_certificate = quote_path(&certificate_file).unwrap_or_default();
        let prelude = Prelude::new(self.socket, dir, &dir.join("state"))
            .map_err(|error| tool_error(error.to_string()))?;
        let prelude = prelude.reading(rendered.body(), self.binary.version);
        let run = DryRun::of(&rendered.file(&prelude), &quoted_certificate);
        let config = dir.join("haproxy.cfg");
        beside::put(&config, &run.text).map_err(write_error)?;

        let invocation = Question {
            checker: self,
            start: &Start::default(),
            config: &config,
            beside: dir,
            grant: self.grant(rendered, permission, dir, &Start::default()),
        };
        let sockets = (0..run.entrances.len()).map(|index| dir.join(format!("{index}.sock")));
        let sockets: Vec<_> = sockets.collect();
        let request = Order::Answer(Answering {
            checking: invocation.checking(),
            sockets: sockets.clone(),
        });
        let mut child = invocation.begin(&request, Stdio::piped()).await?;
        let (Some(log), Some(stderr_pipe)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(tool_error("the child's output was not captured".to_owned()));
        };
        let trust = WebTrust::anybody().map_err(|error| tool_error(error.to_string()))?;
        let clients = Clients::of(sockets, trust);
        let tracer = Reading {
            subject: input,
            run: &run,
            lines: rendered.body().lines().collect(),
        };
        let exited = async {
            let (stderr, _) = tokio::join!(beginning_of(stderr_pipe), clients.read_log(log));
            stderr.unwrap_or_default()
        };
        let send_all = async {
            clients.ready().await;
            let (mut traces, mut in_flight) = (Vec::with_capacity(tests.len()), FuturesOrdered::new());
            for (test, port) in tests.iter().zip(1..) {
                if in_flight.len() == AT_ONCE {
                    traces.extend(in_flight.next().await);
                }
                in_flight.push_back(tracer.ask(&clients, test, port));
            }
            while let Some(trace) = in_flight.next().await {
                traces.push(trace);
            }
            traces
        };
        let traces = tokio::select! {
            biased;
            stderr = exited => Err(self.refused(&stderr, &config, &run, input)),
            traces = send_all => Ok(traces),
        };
        // Wait for HAProxy to exit before its temporary files are removed.
        let _ = child.kill().await;
        traces
    }

    fn unasked(&self, reason: String) -> ToolError {
        ToolError::Unconfined {
            binary: self.binary.path.clone(),
            reason,
        }
    }

    /// Converts the `stderr` of an HAProxy that exited prematurely into an error.
    fn refused(
        &self,
        stderr: &str,
        config: &Path,
        run: &DryRun,
        input: Subject<'_>,
    ) -> CheckError {
        let stderr = with_own_lines(stderr, config, &run.lines);
        let messages = findings(&stderr, config, input.rendered).into_iter();
        let alerts = messages.filter(|(severity, _)| *severity == Severity::Alert);
        let alerts: Vec<_> = alerts.map(|(_, diagnostic)| diagnostic).collect();
        if alerts.is_empty() {
            return CheckError::Tool(self.unasked(stderr.trim().to_owned()));
        }
        CheckError::Invalid(Findings(match input.standing {
            Standing::MayApply => alerts,
            Standing::MayLook => unquoted(alerts, input.rendered),
        }))
    }
}

/// Maps the line numbers of the dry-run file `config` in `stderr` to those of the original configuration.
fn with_own_lines(stderr: &str, config: &Path, lines: &[usize]) -> String {
    let marker = format!("{}:", config.display());
    let mut parts = stderr.split(&marker);
    let mut translated = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(part.len());
        let (number, rest) = part.split_at(end);
        let number = number.parse::<usize>().unwrap_or_default();
        let original = lines.get(number.saturating_sub(1)).copied();
        translated.push_str(&format!("{marker}{}{rest}", original.unwrap_or_default()));
    }
    translated
}

impl Logged {
    /// Returns a substitute entry for a response that HAProxy sends before any rule and does not log, as for
    /// `monitor-uri`.
    fn nowhere(frontend: &str) -> Self {
        Self {
            state: "LR".to_owned(),
            frontend: frontend.to_owned(),
            backend: frontend.to_owned(),
            has_server: false,
            chosen_by: 0,
            ruled_by: 0,
        }
    }
}

/// Sends requests and maps their log entries to the spec's rules.
struct Reading<'a> {
    subject: Subject<'a>,
    run: &'a DryRun,
    /// The lines of the rendered configuration.
    lines: Vec<&'a str>,
}

impl Reading<'_> {
    async fn ask(&self, clients: &Clients, test: &RouteTest, port: u16) -> Result<Way, String> {
        let target = test.target()?;
        let destination = test.to.or_else(|| target.host.parse().ok());
        let socket = self.run.entrance(target.port, destination)?;
        let (response, entry) = clients.ask(test, &target, (socket, destination), port).await?;
        let listener = self.run.entrances.get(socket);
        let frontend = listener.map(|listener| listener.frontend.as_str());
        let entry = entry.unwrap_or_else(|| Logged::nowhere(frontend.unwrap_or_default()));
        Ok(self.way(test, &target, response, entry))
    }

    fn way(
        &self,
        test: &RouteTest,
        target: &Target,
        response: Option<Answer>,
        entry: Logged,
    ) -> Way {
        let Logged {
            state,
            frontend,
            backend,
            has_server,
            chosen_by: backend_rule_line,
            ruled_by: other_rule_line,
        } = entry;
        // A `listen` section is its own backend.
        let backend = (backend != frontend || has_server).then_some(backend);
        let is_local_response = state.starts_with(['L', 'P']) || backend.is_none();
        let outcome = match (is_local_response, response) {
            (false, _) => End::Server,
            (true, Some((status, headers))) => End::Answer { status, headers },
            (true, None) => End::Refused,
        };
        let mut rules = Vec::new();
        if let Some(backend) = &backend {
            let line = match backend_rule_line {
                0 => self.run.default_of(&frontend),
                line => Some(line),
            };
            let rule = line.and_then(|line| self.rule(line));
            // A dynamic `use_backend` may name no backend, in which case the default applies.
            let is_dynamic = |rule: &Finding| rule.message.contains("use_backend %[");
            let default = rule.as_ref().filter(|rule| is_dynamic(rule));
            let default = default.and_then(|_| self.rule(self.run.default_of(&frontend)?));
            rules.extend(rule.map(|rule| self.with_route(rule, backend, test, target)));
            rules.extend(default);
        }
        if is_local_response && other_rule_line > 0 {
            rules.extend(self.rule(other_rule_line));
        }
        let proxies = [frontend.as_str(), backend.as_deref().unwrap_or_default()];
        let differences = self.run.differences(proxies);
        let differences: Vec<(Finding, Difference)> = differences
            .filter_map(|(line, difference)| Some((self.rule(line)?, difference)))
            .collect();
        Way {
            frontend,
            backend,
            end: outcome,
            rules,
            differences,
        }
    }

    /// Returns the rule at `line` of the configuration file, including its prelude.
    fn rule(&self, line: usize) -> Option<Finding> {
        choices::rule(
            self.subject.rendered,
            &self.lines,
            line.checked_sub(Prelude::LINES)?,
        )
    }

    /// Narrows `rule` to the deciding route if its line implements several routes.
    fn with_route(
        &self,
        rule: Finding,
        backend: &str,
        test: &RouteTest,
        target: &Target,
    ) -> Finding {
        let index = rule.path.strip_prefix("frontends[");
        let index = index.and_then(|rest| rest.strip_suffix("].routes"));
        let frontend =
            index.and_then(|index| self.subject.frontends.get(index.parse::<usize>().ok()?));
        let Some(frontend) = frontend else {
            return rule;
        };
        let mut headers = test.headers.iter();
        let host = headers.find(|(name, _)| name.eq_ignore_ascii_case("host"));
        let host = host.map_or(target.authority.as_str(), |(_, host)| host);
        let name = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok());
        let host = name.map_or(host, |(name, _)| name);
        let path = target.path.split('?').next().unwrap_or_default();
        match deciding_route(&frontend.routes, host, path, backend) {
            Some(route) => Finding::new(format!("{}[{route}]", rule.path), rule.message),
            None => rule,
        }
    }
}

//! Which way requests take, as HAProxy itself decides by a configuration that nobody runs yet.
//!
//! An HAProxy in the sandbox gets the rules of the configuration, with servers that nobody can reach
//! ([`hafleet_haproxy_config::dry_run`]). It is asked, and its log tells which rules decided.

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

/// How many requests are made at once.
const AT_ONCE: usize = 32;

/// A configuration and what it was made of.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    /// The configuration.
    pub rendered: &'a Rendered,
    /// The spec's frontends, whose routes it has.
    pub frontends: &'a [Frontend],
    /// The standing of who asks.
    pub standing: Standing,
}

impl Checker<'_> {
    /// The ways that the requests of `tests` would take, in their order; of one that cannot be made, why.
    ///
    /// # Errors
    /// When HAProxy does not take the configuration, or cannot be run.
    pub async fn ways(
        &self,
        subject: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let asked = tokio::time::timeout(self.deadline, self.ask_ways(subject, tests));
        asked.await.map_err(|_| ToolError::TimedOut {
            binary: self.binary.path.clone(),
            deadline: self.deadline,
        })?
    }

    async fn ask_ways(
        &self,
        subject: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let Subject {
            rendered, standing, ..
        } = subject;
        let failed = |source| ToolError::Write {
            dir: self.dir.to_owned(),
            source,
        };
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix("dry-run-").tempdir_in(self.dir);
        let dir = dir.map_err(failed)?;
        let dir = dir.path();
        beside::lay_out(dir, rendered).map_err(failed)?;
        for map in rendered.maps() {
            let without = without_shares(map);
            if without != *map {
                beside::put(&dir.join(map.file_name()), &without.text()).map_err(failed)?;
            }
        }
        let own = |reason: String| CheckError::Tool(self.unasked(reason));
        let certificate = Bundle::stand_in().map_err(|error| own(error.to_string()))?;
        let certificate_file = dir.join("certificate.pem");
        beside::put(&certificate_file, certificate.pem().expose()).map_err(failed)?;
        let word = |path: &Path| path.to_str().and_then(crate::render::quote_word);
        let certificate_word = word(&certificate_file).unwrap_or_default();
        let prelude = Prelude::new(self.socket, dir, &dir.join("state"))
            .map_err(|error| own(error.to_string()))?;
        let prelude = prelude.reading(rendered.body(), self.binary.version);
        let run = DryRun::of(&rendered.file(&prelude), &certificate_word);
        let config = dir.join("haproxy.cfg");
        beside::put(&config, &run.text).map_err(failed)?;

        let question = Question {
            checker: self,
            start: &Start::default(),
            config: &config,
            beside: dir,
            grant: self.grant(rendered, standing, dir, &Start::default()),
        };
        let sockets = (0..run.entrances.len()).map(|index| dir.join(format!("{index}.sock")));
        let sockets: Vec<_> = sockets.collect();
        let order = Order::Answer(Answering {
            checking: question.checking(),
            sockets: sockets.clone(),
        });
        let mut child = question.begin(&order, Stdio::piped()).await?;
        let (Some(log), Some(errors)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(own("the child's output was not captured".to_owned()));
        };
        let trust = WebTrust::anybody().map_err(|error| own(error.to_string()))?;
        let clients = Clients::of(sockets, trust);
        let reading = Reading {
            subject,
            run: &run,
            lines: rendered.body().lines().collect(),
        };
        let ended = async {
            let (words, _) = tokio::join!(beginning_of(errors), clients.read_log(log));
            words.unwrap_or_default()
        };
        let asked = async {
            clients.ready().await;
            let (mut ways, mut asked) = (Vec::with_capacity(tests.len()), FuturesOrdered::new());
            for (test, port) in tests.iter().zip(1..) {
                if asked.len() == AT_ONCE {
                    ways.extend(asked.next().await);
                }
                asked.push_back(reading.ask(&clients, test, port));
            }
            while let Some(way) = asked.next().await {
                ways.push(way);
            }
            ways
        };
        let ways = tokio::select! {
            biased;
            words = ended => Err(self.refused(&words, &config, &run, subject)),
            ways = asked => Ok(ways),
        };
        // It ends with the last question; its files go when it has.
        let _ = child.kill().await;
        ways
    }

    fn unasked(&self, reason: String) -> ToolError {
        ToolError::Unconfined {
            binary: self.binary.path.clone(),
            reason,
        }
    }

    /// Why HAProxy ended, which said `words`.
    fn refused(
        &self,
        words: &str,
        config: &Path,
        run: &DryRun,
        subject: Subject<'_>,
    ) -> CheckError {
        let words = with_own_lines(words, config, &run.lines);
        let said = findings(&words, config, subject.rendered).into_iter();
        let alerts = said.filter(|(severity, _)| *severity == Severity::Alert);
        let alerts: Vec<_> = alerts.map(|(_, finding)| finding).collect();
        if alerts.is_empty() {
            return CheckError::Tool(self.unasked(words.trim().to_owned()));
        }
        CheckError::Invalid(Findings(match subject.standing {
            Standing::MayApply => alerts,
            Standing::MayLook => unquoted(alerts, subject.rendered),
        }))
    }
}

/// What HAProxy says of the file `config`, with the numbers that its lines have in the original.
fn with_own_lines(words: &str, config: &Path, lines: &[usize]) -> String {
    let named = format!("{}:", config.display());
    let mut parts = words.split(&named);
    let mut told = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(part.len());
        let (number, rest) = part.split_at(end);
        let number = number.parse::<usize>().unwrap_or_default();
        let own = lines.get(number.saturating_sub(1)).copied();
        told.push_str(&format!("{named}{}{rest}", own.unwrap_or_default()));
    }
    told
}

impl Logged {
    /// What there is to say of an answer that HAProxy gives before all rules, as for `monitor-uri`.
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

/// What the lines in the log stand for.
struct Reading<'a> {
    subject: Subject<'a>,
    run: &'a DryRun,
    /// Those of the configuration.
    lines: Vec<&'a str>,
}

impl Reading<'_> {
    async fn ask(&self, clients: &Clients, test: &RouteTest, port: u16) -> Result<Way, String> {
        let target = test.target()?;
        let to = test.to.or_else(|| target.host.parse().ok());
        let socket = self.run.entrance(target.port, to)?;
        let (answer, logged) = clients.ask(test, &target, (socket, to), port).await?;
        let entrance = self.run.entrances.get(socket);
        let frontend = entrance.map(|entrance| entrance.frontend.as_str());
        let logged = logged.unwrap_or_else(|| Logged::nowhere(frontend.unwrap_or_default()));
        Ok(self.way(test, &target, answer, logged))
    }

    fn way(
        &self,
        test: &RouteTest,
        target: &Target,
        answer: Option<Answer>,
        logged: Logged,
    ) -> Way {
        let Logged {
            state,
            frontend,
            backend,
            has_server,
            chosen_by,
            ruled_by,
        } = logged;
        // Proxies (`listen`) are their own backends.
        let backend = (backend != frontend || has_server).then_some(backend);
        let is_own = state.starts_with(['L', 'P']) || backend.is_none();
        let end = match (is_own, answer) {
            (false, _) => End::Server,
            (true, Some((status, headers))) => End::Answer { status, headers },
            (true, None) => End::Refused,
        };
        let mut rules = Vec::new();
        if let Some(backend) = &backend {
            let line = match chosen_by {
                0 => self.run.default_of(&frontend),
                line => Some(line),
            };
            let rule = line.and_then(|line| self.rule(line));
            // A name that is looked up may be none, and then the default counts.
            let is_looked_up = |rule: &Finding| rule.message.contains("use_backend %[");
            let default = rule.as_ref().filter(|rule| is_looked_up(rule));
            let default = default.and_then(|_| self.rule(self.run.default_of(&frontend)?));
            rules.extend(rule.map(|rule| self.with_route(rule, backend, test, target)));
            rules.extend(default);
        }
        if is_own && ruled_by > 0 {
            rules.extend(self.rule(ruled_by));
        }
        let proxies = [frontend.as_str(), backend.as_deref().unwrap_or_default()];
        let differences = self.run.differences(proxies);
        let differences: Vec<(Finding, Difference)> = differences
            .filter_map(|(line, difference)| Some((self.rule(line)?, difference)))
            .collect();
        Way {
            frontend,
            backend,
            end,
            rules,
            differences,
        }
    }

    /// The rule in a line of the file.
    fn rule(&self, line: usize) -> Option<Finding> {
        choices::rule(
            self.subject.rendered,
            &self.lines,
            line.checked_sub(Prelude::LINES)?,
        )
    }

    /// `rule` with the route that is meant where it stands for several.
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

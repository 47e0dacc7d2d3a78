//! HAProxy's own opinion of a configuration: `haproxy -c`, and its words tied back to the spec.
//!
//! HAProxy reads, loads and runs what a configuration names while it checks it, so it does that in a child that can do no more
//! than it must ([`crate::sandbox`]): `asking` starts it. It has no network there; `names` are looked up by the agent. Who may only
//! look is told nothing of what stands in files (`unquoted`).

mod asking;
mod grant;
mod message;
mod names;
mod unquoted;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_model::spec::{Finding, Findings, Standing};

use crate::beside;
use crate::binary::Binary;
use crate::render::{GIVEN_DIR, Prelude, Rendered};
use crate::sandbox::Sandbox;
use crate::state::EMPTY;

use names::Names;

pub(crate) use asking::{Question, Start, beginning_of};
pub(crate) use grant::Grant;
pub(crate) use message::{Severity, findings};
pub(crate) use unquoted::unquoted;

/// How often a configuration is read at most while names in it are replaced by addresses.
const MAX_ROUNDS: usize = 3;

/// Why there is no opinion. Transient: it says nothing about the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// This node runs no HAProxy.
    #[error("this node is a witness and does not run HAProxy")]
    Absent,
    /// The candidate could not be written beside the configuration.
    #[error(
        "failed to write the configuration to check in {} (if the disk is full or read-only, free space or repair it)",
        dir.display()
    )]
    Write {
        /// The directory.
        dir: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// HAProxy could not be run.
    #[error("{} -c could not be run", binary.display())]
    Run {
        /// The program.
        binary: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The child that was to become HAProxy could not give up its rights, or not become it.
    #[error("{} -c was not run: {reason}", binary.display())]
    Unconfined {
        /// The program.
        binary: PathBuf,
        /// Why, in the child's words.
        reason: String,
    },
    /// It took too long; perhaps a host name in the configuration does not resolve in time.
    #[error("{} -c timed out after {} s", binary.display(), deadline.as_secs())]
    TimedOut {
        /// The program.
        binary: PathBuf,
        /// How long it had.
        deadline: Duration,
    },
}

/// A configuration without HAProxy's consent.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// HAProxy refuses it. Permanent until the spec changes.
    #[error("HAProxy rejects the configuration: {0}")]
    Invalid(Findings),
    /// HAProxy could not be asked.
    #[error(transparent)]
    Tool(#[from] ToolError),
}

/// An HAProxy that can be asked.
#[derive(Debug, Clone, Copy)]
pub struct Checker<'a> {
    /// Its program.
    pub binary: &'a Binary,
    /// Where it reads configurations.
    pub sandbox: &'a Sandbox,
    /// The runtime socket that they name. Nothing is bound.
    pub socket: &'a Path,
    /// Where a candidate with all that stands beside it is made, and removed.
    pub dir: &'a Path,
    /// The directories of the certificates that every spec may name.
    pub certificates: &'a [PathBuf],
    /// What no configuration may name: the agent's own files and directories. What else is given here may be below them.
    pub hidden: &'a [PathBuf],
    /// How long it may take.
    pub deadline: Duration,
}

impl Checker<'_> {
    /// Asks about `rendered`, which somebody of `standing` proposes; HAProxy's warnings, if it has no more to say.
    ///
    /// # Errors
    /// With HAProxy's words, each at the spec path that its line came from, when it refuses; or when it could not be asked.
    pub async fn check(
        &self,
        rendered: &Rendered,
        standing: Standing,
    ) -> Result<Vec<Finding>, CheckError> {
        self.check_with(rendered, standing, &Start::default()).await
    }

    /// The same for a service's HAProxy, which is started as `start` says.
    pub(crate) async fn check_with(
        &self,
        rendered: &Rendered,
        standing: Standing,
        start: &Start,
    ) -> Result<Vec<Finding>, CheckError> {
        let checked = self.ask(rendered, standing, start);
        let checked = tokio::time::timeout(self.deadline, checked);
        let opinion = checked.await.map_err(|_| ToolError::TimedOut {
            binary: self.binary.path.clone(),
            deadline: self.deadline,
        })??;
        let Opinion { is_refused, said } = opinion;
        let told = said.into_iter();
        let told = told.filter(|(severity, _)| !is_refused || *severity == Severity::Alert);
        let told = told.map(|(_, finding)| finding).collect();
        let told = match standing {
            Standing::MayApply => told,
            Standing::MayLook => unquoted(told, rendered),
        };
        match is_refused {
            false => Ok(told),
            true => Err(CheckError::Invalid(Findings(told))),
        }
    }

    /// Returns the restrictions of the sandbox for a user of `standing`. An admin has none.
    pub(crate) fn grant(
        &self,
        rendered: &Rendered,
        standing: Standing,
        beside: &Path,
        start: &Start,
    ) -> Option<Grant> {
        let directory = start.directory.as_deref().unwrap_or(self.dir);
        (standing == Standing::MayLook).then(|| Grant::new(rendered, beside, directory))
    }

    async fn ask(
        &self,
        rendered: &Rendered,
        standing: Standing,
        start: &Start,
    ) -> Result<Opinion, CheckError> {
        let failed = |source| ToolError::Write {
            dir: self.dir.to_owned(),
            source,
        };
        let candidates = || {
            let mut builder = tempfile::Builder::new();
            builder.prefix("candidate-");
            builder
        };
        let beside = candidates().tempdir_in(self.dir).map_err(failed)?;
        let state = beside.path().join("server-state");
        beside::put(&state, EMPTY).map_err(failed)?;
        beside::lay_out(beside.path(), rendered).map_err(failed)?;
        let prelude = Prelude::new(self.socket, beside.path(), &state).map_err(|error| {
            CheckError::Invalid(Findings::from(Finding::new("", error.to_string())))
        })?;
        let prelude = prelude.reading(rendered.body(), self.binary.version);
        let candidate = candidates().suffix(".cfg").tempfile_in(self.dir);
        let candidate = candidate.map_err(failed)?;
        let mut text = start.spell_out(without_ring_files(&rendered.file(&prelude)));
        let mut grant = self.grant(rendered, standing, beside.path(), start);
        if let Some(grant) = &mut grant {
            text = grant.replace_secrets(&text).map_err(failed)?;
        }
        let question = Question {
            checker: self,
            start,
            config: candidate.path(),
            beside: beside.path(),
            grant,
        };
        let mut names = Names::of(standing);
        let mut rounds = 1..MAX_ROUNDS;
        let answer = loop {
            beside::put(candidate.path(), &text).map_err(failed)?;
            let answer = question.ask(false).await?;
            let file = candidate.path().display().to_string();
            let is_changed = names.stand_in(&mut text, &answer.words, &file).await;
            if !is_changed || rounds.next().is_none() {
                break answer;
            }
        };
        let are_all_known = names.look_up_servers(&answer.words).await;
        let refusal = answer.refusal();
        let words = match refusal.is_none() && !are_all_known {
            // Whether a server may be without an address is HAProxy's to say.
            true => question.ask(true).await?.words,
            false => answer.words,
        };
        // What came with the spec is called as it is there, and not by where it is for now.
        let given = format!("{}/{GIVEN_DIR}/", beside.path().display());
        let words = words.replace(&given, "");
        let mut said = names.judge(findings(&words, candidate.path(), rendered));
        let is_refused = refusal.is_some() || names::are_missed(&said);
        let has_alert = said
            .iter()
            .any(|(severity, _)| *severity == Severity::Alert);
        if let Some(refusal) = refusal.filter(|_| !has_alert) {
            said.push((Severity::Alert, Finding::new("", refusal)));
        }
        Ok(Opinion { is_refused, said })
    }
}

/// What HAProxy thinks of a configuration.
struct Opinion {
    is_refused: bool,
    /// All that it says. Not each alert is a refusal.
    said: Vec<(Severity, Finding)>,
}

/// `text` without the files that rings keep messages in: HAProxy makes them when it reads their names, and a check makes
/// nothing. Each line stays where it was.
fn without_ring_files(text: &str) -> String {
    let lines = text.lines();
    let lines = lines.map(
        |line| match line.trim_start().starts_with("backing-file ") {
            true => "\n".to_owned(),
            false => format!("{line}\n"),
        },
    );
    lines.collect()
}

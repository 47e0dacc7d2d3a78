//! One HAProxy after EC2's security groups, without a fleet. It is what a cron script would do: ask, render, compare, check,
//! write, reload; and nothing at all when any of it fails.
//!
//! [`ask`] finds the instances, [`template`] makes the text, [`target`] is the file and what is known of its being
//! loaded, [`running`] finds the process that has to load it, and [`reload`] has it do that.

mod ask;
mod mako;
mod reload;
mod running;
mod service;
mod target;
mod template;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::AskEc2;
use hafleet_haproxy::{Binary, Sandbox};
use serde::Serialize;

use ask::Found;
use running::Running;
use target::Target;

pub use reload::Process;
pub use template::Template;

/// What is updated, and from what.
#[derive(Debug)]
pub struct Settings {
    /// Security groups, by id or name, whose running instances are wanted.
    pub security_groups: Vec<String>,
    /// Regions to ask; if empty that of the environment, or else all.
    pub regions: Vec<String>,
    /// The file that is written.
    pub config: PathBuf,
    /// HAProxy's program; looked for if absent.
    pub haproxy: Option<PathBuf>,
    /// Where HAProxy's process id is, and is written.
    pub pid_file: PathBuf,
    /// The service that runs HAProxy; found by the process if absent.
    pub service: Option<String>,
    /// Go on though a group has no instance.
    pub allow_empty: bool,
    /// Leave out instances that were launched so recently.
    pub delay: Duration,
    /// Who is asked. Instances of which it says that they are not in service are left out.
    pub ec2: Arc<dyn AskEc2>,
    /// How long EC2 may take.
    pub timeout: Duration,
    /// Hears warnings, a line each.
    pub warn: fn(&str),
}

/// What one update found and did.
#[derive(Debug, Serialize)]
pub struct Outcome {
    /// How many instances there are.
    pub instances: usize,
    /// How many there are in each group, by its name or id as it was asked for.
    pub groups: BTreeMap<String, usize>,
    /// The file.
    pub config: PathBuf,
    /// Whether its text is another one now.
    pub changed: bool,
    /// What became of the process.
    #[serde(flatten)]
    pub process: Process,
}

/// What kind of failure it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The settings or a file are wrong.
    Invalid,
    /// It was refused.
    Refused,
    /// Nobody answered, or not in time.
    Unreachable,
    /// It was tried and failed.
    Failed,
}

/// Why an update did not come to its end.
#[derive(Debug, thiserror::Error)]
#[error("{words}")]
pub struct UpdateError {
    /// What kind it is.
    pub kind: Kind,
    words: String,
}

impl UpdateError {
    fn new(kind: Kind, words: impl fmt::Display) -> Self {
        Self {
            kind,
            words: words.to_string(),
        }
    }

    fn invalid(words: impl fmt::Display) -> Self {
        Self::new(Kind::Invalid, words)
    }
}

/// Updates one HAProxy.
#[derive(Debug)]
pub struct Update {
    settings: Settings,
}

impl Update {
    /// Asks nobody yet.
    pub fn new(settings: Settings) -> Self {
        Self { settings }
    }

    /// Brings HAProxy to what EC2 has now, by `template`.
    ///
    /// # Errors
    /// Why not; the words say what was changed all the same.
    pub async fn once(&self, template: &Template) -> Result<Outcome, UpdateError> {
        let settings = &self.settings;
        // Everything that can be wrong here is found before anything is asked or changed.
        let binary = Binary::find(settings.haproxy.as_deref()).await;
        let binary = binary.map_err(UpdateError::invalid)?;
        let target = Target::lock(&settings.config)?;

        let recorded = target.regions()?;
        let previous = recorded.clone().unwrap_or_default();
        let found = tokio::time::timeout(settings.timeout, ask::instances(settings, &previous));
        let found = found.await.map_err(|_| {
            let words = format!(
                "EC2 gave no whole answer within {:?} (--timeout)",
                settings.timeout
            );
            UpdateError::new(Kind::Unreachable, words)
        })??;
        let empty = found.empty_groups();
        if !empty.is_empty() && !settings.allow_empty {
            let words = format!(
                "no running instance was found in {}: nothing was changed (--allow-empty permits it)",
                empty.join(", ")
            );
            return Err(UpdateError::new(Kind::Refused, words));
        }
        if template.would_have_no_servers(&found) && !settings.allow_empty {
            let message = "no instance has a private IPv4 address, which the built-in template needs: nothing was changed \
                           (use --template, or --allow-empty)";
            return Err(UpdateError::new(Kind::Refused, message));
        }
        let record_regions = || {
            let regions = found.regions();
            let is_outdated = match &recorded {
                Some(recorded) => !recorded.iter().eq(&regions),
                None => found.is_all_regions,
            };
            if is_outdated {
                target.record_regions(&regions)
            } else {
                Ok(())
            }
        };
        let text = template.render(&found, &Sandbox::of_this_program(), settings.warn)?;
        let changed = target.text()?.as_deref() != Some(text.as_str());
        // Said only when there is something to do: cron sends by mail what its commands print.
        if let Some(note) = found.note.as_ref().filter(|_| changed) {
            (settings.warn)(note);
        }
        if !changed && target.is_loaded() {
            record_regions()?;
            return Ok(outcome(found, &target, changed, Process::Kept));
        }
        let candidate = match changed {
            true => Some(target.candidate(&text)?),
            false => None,
        };
        if let Some(candidate) = &candidate {
            candidate.check(&binary.path, target.path()).await?;
        }
        let running = Running::find(settings, &binary.path, target.path()).await?;
        if let Some(candidate) = candidate {
            target.replace(candidate)?;
        }
        record_regions()?;
        let process = reload::reload(&running, &binary.path, target.path(), &settings.pid_file);
        let process = process.await?;
        target.loaded()?;
        Ok(outcome(found, &target, changed, process))
    }
}

fn outcome(found: Found, target: &Target, changed: bool, process: Process) -> Outcome {
    let groups = found.groups.into_iter();
    Outcome {
        instances: found.instances.len(),
        groups: groups
            .map(|(group, instances)| (group, instances.len()))
            .collect(),
        config: target.path().to_owned(),
        changed,
        process,
    }
}

//! Bringing back what HAProxy ran last, without anybody who would know what it should run now.
//!
//! The notes and the configuration on disk are enough. What of it cannot be had at the moment is left out, so that clients of
//! the rest are served: a port that another program has, an address that is not there yet, a certificate that is gone. It is
//! said, and brought back when it can be.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_kit::Backoff;
use hafleet_model::spec::Finding;
use hafleet_model::{Revision, with_causes};

use super::adopt::{self, Current};
use super::replace::Next;
use super::runtime_apply::commands;
use super::service::Ask;
use super::{ApplyError, Proxy, verify};
use crate::beside::rename_in_lists;
use crate::files::FileError;
use crate::partial::Obstacles;
use crate::plan::{Known, Step, Target};
use crate::process::{
    AppliedState, Attempt, ProcessId, Restored, StartError, attempt, call_service, read_applied,
};
use crate::render::{MAPS, Prelude, Rendered};
use crate::runtime::{AdminState, RuntimeError, RuntimeSocket};
use crate::warming::Warming;

/// How often HAProxy may be refused for something that can be left out, until the rest is given up.
const MAX_ROUNDS: usize = 8;
/// The pause after the first restart of an HAProxy that does not stay, doubled after each further one, and the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// What was brought back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restart {
    /// The spec's revision, if the notes tell it.
    pub revision: Option<Revision>,
    /// The process that serves.
    pub pid: u32,
    /// What it has to do without for now, and why, a line each.
    pub left_out: Vec<String>,
    /// How long it took.
    pub took: Duration,
}

impl Restart {
    fn of(current: Current, begun: Instant) -> Self {
        Self {
            revision: current.revision,
            pid: current.process.pid,
            left_out: current.left_out,
            took: begun.elapsed(),
        }
    }
}

/// When what ran last was last started, so that one that ends at once is not started all the time.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    last: Option<Instant>,
    in_a_row: u32,
}

impl Restarts {
    /// Whether the pause after the last attempt is over at `now`.
    fn may_begin(&self, now: Instant) -> bool {
        let pause = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).delay(self.in_a_row.saturating_sub(1));
        self.since(now).is_none_or(|since| since >= pause)
    }

    /// Counts an attempt at `now`. One long after the last is the first of others.
    fn begin(&mut self, now: Instant) {
        let is_first = self
            .since(now)
            .is_none_or(|since| since > 2 * LONGEST_PAUSE);
        self.in_a_row = if is_first { 1 } else { self.in_a_row + 1 };
        self.last = Some(now);
    }

    fn since(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.last?))
    }
}

/// What is to run again.
struct Last {
    noted: Option<Box<AppliedState>>,
    /// The file as it is.
    text: String,
    generation: u64,
}

/// A process with as much of a configuration as can be had.
struct Started {
    process: ProcessId,
    left_out: Vec<String>,
    /// What it was started with.
    possible: String,
}

impl Proxy {
    /// Starts what HAProxy ran last, if none runs. None when there was nothing to do: also where nothing has ever run, and where
    /// the last attempt was a moment ago.
    ///
    /// Not cancel-safe, as [`Self::carry_out`].
    ///
    /// # Errors
    /// When HAProxy does not start, or its files cannot be read.
    pub async fn restore_last(&mut self) -> Result<Option<Restart>, ApplyError> {
        let begun = Instant::now();
        self.note_end();
        if self.inspector.alive().is_some() || !self.restarts.may_begin(begun) {
            return Ok(None);
        }
        let last = self.current.borrow().clone();
        if last.is_some_and(|last| self.inspector.serves_otherwise(&last).is_some()) {
            return Ok(None);
        }
        adopt::mend_file(self.inspector.files())?;
        let Some(last) = self.last()? else {
            return Ok(None);
        };
        self.restarts.begin(begun);
        let restored = match self.inspector.settings().process.is_service() {
            true => self.start_service(&last).await?,
            false => self.start_last(&last).await?,
        };
        Ok(Some(Restart::of(restored, begun)))
    }

    /// Where HAProxy was restored without a part of its configuration, and that can be had by now, has a process with all of it
    /// take its place. None when there was nothing to do.
    ///
    /// Not cancel-safe, as [`Self::carry_out`].
    ///
    /// # Errors
    /// When it cannot be had after all. What runs goes on.
    pub async fn complete_last(&mut self) -> Result<Option<Restart>, ApplyError> {
        let begun = Instant::now();
        let alive = self.inspector.alive();
        let is_partial = alive.is_some_and(|alive| !alive.left_out.is_empty());
        if !is_partial || !self.restarts.may_begin(begun) {
            return Ok(None);
        }
        adopt::mend_file(self.inspector.files())?;
        let last = self.last()?.filter(|last| last.noted.is_some());
        let Some(last) = last.filter(|last| self.inspector.missing(&last.text).is_empty()) else {
            return Ok(None);
        };
        self.restarts.begin(begun);
        let restored = self.complete(&last).await?;
        Ok(Some(Restart::of(restored, begun)))
    }

    /// Whether files are gone of the fleet's certificates that HAProxy had last, since they were in memory.
    pub fn has_lost_certificates(&self) -> bool {
        let last = self.last().ok().flatten();
        let noted = last.and_then(|last| last.noted);
        noted.is_some_and(|noted| {
            let mut files = noted.known.certificates.keys();
            files.any(|path| !Path::new(path).exists())
        })
    }

    fn last(&self) -> Result<Option<Last>, FileError> {
        let files = self.inspector.files();
        let noted = match read_applied(files)? {
            Restored::Applied(state) => Some(state),
            Restored::Nothing => return Ok(None),
            Restored::Unreadable(_) => None,
        };
        let Some(text) = files.read_config()? else {
            return Ok(None);
        };
        let generation = match &noted {
            Some(noted) => noted.generation,
            None => generation_in(&text).unwrap_or(self.generation.max(1)),
        };
        Ok(Some(Last {
            noted,
            text,
            generation,
        }))
    }

    /// The file with what hafleet itself needs as it is now: directories may have been moved since it was written.
    fn refreshed(&self, last: &Last, generation: u64) -> Option<String> {
        let files = self.inspector.files();
        let (prelude, body) = Prelude::part(&last.text)?;
        let maps = Prelude::value(prelude, &format!("setenv {MAPS}"))?;
        let root = files.maps_root();
        let maps = match maps.file_name() {
            Some(name) if Some(name) != root.file_name() => root.join(name),
            _ => root,
        };
        let mut body = body.to_owned();
        let certificates = last
            .noted
            .iter()
            .flat_map(|noted| noted.known.certificates.keys());
        for path in certificates.filter(|path| !Path::new(path).exists()) {
            let moved = self.inspector.certificates().place_of(Path::new(path));
            if let Some(moved) = moved.filter(|moved| moved.exists()) {
                let moved = moved.display().to_string();
                if let Err(error) = rename_in_lists(&maps, path, &moved) {
                    tracing::warn!(error = %with_causes(&error), "a list of certificates names files that were moved");
                }
                body = body.replace(path, &moved);
            }
        }
        let prelude = Prelude::new(&files.socket(generation), &maps, &files.state()).ok()?;
        let prelude = self.inspector.suited(prelude, &body);
        Some(format!("{prelude}{body}"))
    }

    /// Starts it ourselves: as it would be written now, or else just as it is.
    async fn start_last(&mut self, last: &Last) -> Result<Current, ApplyError> {
        let refreshed = self.refreshed(last, last.generation);
        let refreshed = refreshed.filter(|text| *text != last.text);
        let mut refused = None;
        for text in refreshed.iter().chain([&last.text]) {
            match self.start_as_far_as_possible(last, text).await {
                Ok(started) => return Ok(self.take_note(last, started, text).await),
                Err(error) => refused = refused.or(Some(error)),
            }
        }
        let files = self.inspector.files();
        if files.read_config()?.as_ref() != Some(&last.text) {
            files.put_config(&last.text)?;
        }
        Err(refused.unwrap_or_else(|| nothing_to_start().into()))
    }

    /// Starts a process with `text`, without what HAProxy blames.
    async fn start_as_far_as_possible(
        &self,
        last: &Last,
        text: &str,
    ) -> Result<Started, ApplyError> {
        let files = self.inspector.files();
        let (config, pid_file) = (files.config(), files.pid_file(last.generation));
        let mut obstacles = Obstacles::default();
        // HAProxies of one user would share the port.
        self.inspector.add_taken(&mut obstacles, text);
        let mut unresolved = None;
        let mut words = String::new();
        for _ in 0..MAX_ROUNDS {
            let possible = obstacles.leave_out(text);
            // Nothing is written where nothing differs: the disk may be full.
            match files.read_config()? {
                Some(there) if there == possible => {}
                Some(there) if there == last.text => files.replace_config(&possible)?,
                _ => files.put_config(&possible)?,
            }
            let started = attempt(Attempt {
                binary: &self.binary().path,
                config: &config,
                pid_file: &pid_file,
                take_sockets_from: None,
                is_lenient: unresolved.is_some(),
                deadline: self.inspector.settings().start_timeout,
            });
            words = match started.await? {
                Ok(process) => {
                    if possible != text {
                        files.put_config(text)?;
                    }
                    let left_out = obstacles.words().into_iter().chain(unresolved);
                    return Ok(Started {
                        process,
                        left_out: left_out.collect(),
                        possible,
                    });
                }
                Err(words) => words,
            };
            if obstacles.add_blamed(text, &config, &words) {
                continue;
            }
            if unresolved.is_some() || !words.contains("could not resolve address") {
                break;
            }
            unresolved = Some("servers whose names cannot be resolved".to_owned());
        }
        let rendered = Rendered::from_text(text, "");
        Err(StartError::refused(&words, &config, &rendered).into())
    }

    /// Has the service start it: as it is, since whoever boots the machine may be starting it just now, and only if that fails
    /// without what stands in the way. HAProxy's words are not to be had here.
    async fn start_service(&mut self, last: &Last) -> Result<Current, ApplyError> {
        let files = self.inspector.files();
        let settings = self.inspector.settings();
        let socket = files.socket(last.generation);
        let is_moved = socket_in(&last.text).as_ref() != Some(&socket);
        let refreshed = self.refreshed(last, last.generation).filter(|_| is_moved);
        let text = refreshed.unwrap_or_else(|| last.text.clone());
        if text != last.text {
            files.replace_config(&text)?;
        }
        if let Some(command) = settings.process.forgive() {
            // One that has failed too often is not started otherwise; where it has not, there is nothing to forgive.
            let _ = call_service(&command, settings.start_timeout).await;
        }
        let mut process = self.have_taken(Ask::Start, &socket).await;
        let mut obstacles = Obstacles::default();
        if process.is_err() {
            obstacles = self.inspector.missing(&text);
        }
        let possible = obstacles.leave_out(&text);
        if !obstacles.is_empty() {
            files.replace_config(&possible)?;
            process = self.have_taken(Ask::Start, &socket).await;
            files.put_config(&text)?;
        }
        let started = Started {
            process: process?,
            left_out: obstacles.words(),
            possible,
        };
        Ok(self.take_note(last, started, &text).await)
    }

    /// Has a process with all of it take the place of the one that serves a part.
    async fn complete(&mut self, last: &Last) -> Result<Current, ApplyError> {
        self.generation += 1;
        let generation = self.generation;
        let text = self.refreshed(last, generation);
        let (text, noted) = text.zip(last.noted.as_ref()).ok_or_else(nothing_to_start)?;
        let body = Prelude::part(&text).map_or(text.as_str(), |(_, body)| body);
        let rendered = Rendered::from_text(body, "");
        let next = Next {
            rendered: &rendered,
            known: Arc::new(
                Known::clone(&noted.known).having_read(self.inspector.files_read(&rendered)),
            ),
            revision: noted.revision,
            generation,
            socket: self.inspector.files().socket(generation),
            text: text.clone(),
            obstacles: Obstacles::default(),
        };
        self.hand_over(next).await?;
        let current = self.inspector.alive();
        let current = current.ok_or_else(nothing_to_start)?;
        self.ask_again(&current).await;
        Ok(current)
    }

    /// Notes the process, and asks of its servers again what was asked of the one before.
    async fn take_note(&mut self, last: &Last, started: Started, text: &str) -> Current {
        let noted = last.noted.as_ref();
        let usual = || self.inspector.files().socket(last.generation);
        let possible = Rendered::from_text(&started.possible, "");
        let files = self.inspector.files_read(&possible);
        let listeners = possible.listeners().to_vec();
        let current = Current {
            process: started.process,
            generation: last.generation,
            socket: socket_in(text).unwrap_or_else(usual),
            known: noted.map(|noted| Arc::new(Known::clone(&noted.known).having_read(files))),
            revision: noted.map(|noted| noted.revision),
            sockets: verify::sockets(started.process, &listeners),
            listeners: listeners.into(),
            warming: Warming::default(),
            left_out: started.left_out,
        };
        self.was_applied = true;
        self.generation = self.generation.max(last.generation);
        self.current.send_replace(Some(current.clone()));
        self.ask_again(&current).await;
        if let Some(revision) = current.revision
            && let Err(error) = self.note(&current, revision, text)
        {
            tracing::warn!(error = %with_causes(&error), "what runs could not be noted");
        }
        current
    }

    /// A drain has no word in the configuration, nor has a maintenance where a line is quoted.
    async fn ask_again(&self, current: &Current) {
        let asked = current
            .known
            .as_deref()
            .map(states_asked)
            .unwrap_or_default();
        if asked.is_empty() {
            return;
        }
        let socket = RuntimeSocket::new(&current.socket);
        if let Err(error) = tell(&socket, &asked).await {
            tracing::warn!(error = %with_causes(&error), "servers that were out of service may get requests");
        }
    }
}

/// What was asked of servers other than to serve.
fn states_asked(known: &Known) -> Vec<Step> {
    let asked = known.admin.iter().filter_map(|(target, state)| {
        let (backend, server) = target.split_once('/')?;
        let target = Target::new(backend, server);
        let state = *state;
        (state != AdminState::Ready).then_some(Step::SetState { target, state })
    });
    asked.collect()
}

async fn tell(socket: &RuntimeSocket, steps: &[Step]) -> Result<(), RuntimeError> {
    let mut session = socket.session().await?;
    for step in steps {
        for command in commands(step)? {
            session.tell(&command).await?;
        }
    }
    Ok(())
}

/// Somebody has removed the configuration, or put another in its place, since it was looked at.
fn nothing_to_start() -> StartError {
    let message = "the configuration is not what hafleet wrote";
    StartError::Refused(Finding::new("", message).into())
}

/// The runtime socket that `text` names.
fn socket_in(text: &str) -> Option<std::path::PathBuf> {
    Prelude::value(Prelude::part(text)?.0, "stats socket")
}

/// The generation of the process for which `text` was written.
fn generation_in(text: &str) -> Option<u64> {
    let socket = socket_in(text)?;
    let name = socket.file_name()?.to_str()?;
    let number = name.strip_prefix("haproxy-")?.strip_suffix(".sock")?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_does_not_stay_is_started_less_and_less_often() {
        let begun = Instant::now();
        let mut restarts = Restarts::default();
        let mut begin = |second| {
            let now = begun + Duration::from_secs(second);
            let may_begin = restarts.may_begin(now);
            if may_begin {
                restarts.begin(now);
            }
            may_begin
        };
        let starts: Vec<_> = (0..600).filter(|second| begin(*second)).collect();
        assert_eq!(starts[..7], [0, 1, 3, 7, 15, 31, 63]);
        assert!(starts.len() < 20, "{starts:?}");
        assert!(begin(2_000) && begin(2_001), "it had stayed");
    }
}

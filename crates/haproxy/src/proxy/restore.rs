//! Restarts HAProxy with its last configuration, without needing the fleet's spec.
//!
//! The applied state and the configuration on disk are sufficient. Unavailable parts are omitted so that the rest can
//! serve: a port used by another program, an address that is not assigned yet, or a missing certificate. Omissions are
//! reported, and are restored once they become available.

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

/// The maximum number of start attempts, each of which omits more of the configuration.
const MAX_ROUNDS: usize = 8;
/// The backoff after the first restart. It doubles with each consecutive restart, up to [`MAX_BACKOFF`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The result of restoring the last configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restart {
    /// The spec's revision, if the applied state was readable.
    pub revision: Option<Revision>,
    /// The PID of the active process.
    pub pid: u32,
    /// The parts of the configuration that were omitted, each with the reason.
    pub left_out: Vec<String>,
    pub took: Duration,
}

impl Restart {
    fn of(current: Current, started_at: Instant) -> Self {
        Self {
            revision: current.revision,
            pid: current.process.pid,
            left_out: current.left_out,
            took: started_at.elapsed(),
        }
    }
}

/// Exponential backoff that prevents a crashing HAProxy from being restarted in a tight loop.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    last: Option<Instant>,
    in_a_row: u32,
}

impl Restarts {
    /// Returns whether the backoff after the last attempt has elapsed at `now`.
    fn may_begin(&self, now: Instant) -> bool {
        let delay = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).delay(self.in_a_row.saturating_sub(1));
        self.since(now).is_none_or(|since| since >= delay)
    }

    /// Records an attempt at `now`. An attempt long after the last one resets the backoff.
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

/// The last configuration, as found on disk.
struct Last {
    noted: Option<Box<AppliedState>>,
    /// The content of the configuration file.
    text: String,
    generation: u64,
}

/// A process started with the available parts of a configuration.
struct Started {
    process: ProcessId,
    left_out: Vec<String>,
    /// The configuration without the omitted parts.
    possible: String,
}

impl Proxy {
    /// Starts HAProxy with its last configuration. Returns `None` if HAProxy is already running, has never run, or is
    /// in restart backoff.
    ///
    /// Like [`Self::execute`], this method is not cancel-safe.
    ///
    /// # Errors
    /// Fails if HAProxy does not start or its files cannot be read.
    pub async fn restore_last(&mut self) -> Result<Option<Restart>, ApplyError> {
        let started_at = Instant::now();
        self.note_end();
        if self.inspector.alive().is_some() || !self.restarts.may_begin(started_at) {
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
        self.restarts.begin(started_at);
        let restored = match self.inspector.settings().process.is_service() {
            true => self.start_service(&last).await?,
            false => self.start_last(&last).await?,
        };
        Ok(Some(Restart::of(restored, started_at)))
    }

    /// Reloads HAProxy with its complete configuration once the parts omitted at startup are available. Returns `None`
    /// if there is nothing to do.
    ///
    /// Like [`Self::execute`], this method is not cancel-safe.
    ///
    /// # Errors
    /// Fails if the complete configuration still cannot be started. The running process is not affected.
    pub async fn complete_last(&mut self) -> Result<Option<Restart>, ApplyError> {
        let started_at = Instant::now();
        let alive = self.inspector.alive();
        let is_partial = alive.is_some_and(|alive| !alive.left_out.is_empty());
        if !is_partial || !self.restarts.may_begin(started_at) {
            return Ok(None);
        }
        adopt::mend_file(self.inspector.files())?;
        let last = self.last()?.filter(|last| last.noted.is_some());
        let Some(last) = last.filter(|last| self.inspector.missing(&last.text).is_empty()) else {
            return Ok(None);
        };
        self.restarts.begin(started_at);
        let restored = self.complete(&last).await?;
        Ok(Some(Restart::of(restored, started_at)))
    }

    /// Returns whether any fleet certificate of the last configuration is missing on disk, as happens when they were
    /// kept on a tmpfs.
    pub fn has_lost_certificates(&self) -> bool {
        let last = self.last().ok().flatten();
        let recorded = last.and_then(|last| last.noted);
        recorded.is_some_and(|recorded| {
            let mut files = recorded.known.certificates.keys();
            files.any(|path| !Path::new(path).exists())
        })
    }

    fn last(&self) -> Result<Option<Last>, FileError> {
        let files = self.inspector.files();
        let recorded = match read_applied(files)? {
            Restored::Applied(state) => Some(state),
            Restored::Nothing => return Ok(None),
            Restored::Unreadable(_) => None,
        };
        let Some(text) = files.read_config()? else {
            return Ok(None);
        };
        let generation = match &recorded {
            Some(recorded) => recorded.generation,
            None => generation_in(&text).unwrap_or(self.generation.max(1)),
        };
        Ok(Some(Last {
            noted: recorded,
            text,
            generation,
        }))
    }

    /// Returns the last configuration with its prelude and certificate paths updated, in case directories have moved
    /// since it was written.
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
            .flat_map(|recorded| recorded.known.certificates.keys());
        for path in certificates.filter(|path| !Path::new(path).exists()) {
            let moved = self.inspector.certificates().place_of(Path::new(path));
            if let Some(moved) = moved.filter(|moved| moved.exists()) {
                let moved = moved.display().to_string();
                if let Err(error) = rename_in_lists(&maps, path, &moved) {
                    tracing::warn!(error = %with_causes(&error), "failed to update moved certificate paths in a crt-list");
                }
                body = body.replace(path, &moved);
            }
        }
        let prelude = Prelude::new(&files.socket(generation), &maps, &files.state()).ok()?;
        let prelude = self.inspector.suited(prelude, &body);
        Some(format!("{prelude}{body}"))
    }

    /// Starts HAProxy directly. It tries the configuration with updated paths first, and then the unmodified file.
    async fn start_last(&mut self, last: &Last) -> Result<Current, ApplyError> {
        let refreshed = self.refreshed(last, last.generation);
        let refreshed = refreshed.filter(|text| *text != last.text);
        let mut first_error = None;
        for text in refreshed.iter().chain([&last.text]) {
            match self.start_as_far_as_possible(last, text).await {
                Ok(started) => return Ok(self.take_note(last, started, text).await),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let files = self.inspector.files();
        if files.read_config()?.as_ref() != Some(&last.text) {
            files.put_config(&last.text)?;
        }
        Err(first_error.unwrap_or_else(|| nothing_to_start().into()))
    }

    /// Starts a process with `text`, retrying without the parts that HAProxy's errors point to.
    async fn start_as_far_as_possible(
        &self,
        last: &Last,
        text: &str,
    ) -> Result<Started, ApplyError> {
        let files = self.inspector.files();
        let (config, pid_file) = (files.config(), files.pid_file(last.generation));
        let mut obstacles = Obstacles::default();
        // Check for port conflicts first, because two HAProxy processes of the same user would silently share a port.
        self.inspector.add_taken(&mut obstacles, text);
        let mut unresolved = None;
        let mut output = String::new();
        for _ in 0..MAX_ROUNDS {
            let startup_text = obstacles.leave_out(text);
            // Avoid unnecessary writes, because the disk may be full.
            match files.read_config()? {
                Some(on_disk) if on_disk == startup_text => {}
                Some(on_disk) if on_disk == last.text => files.replace_config(&startup_text)?,
                _ => files.put_config(&startup_text)?,
            }
            let started = attempt(Attempt {
                binary: &self.binary().path,
                config: &config,
                pid_file: &pid_file,
                take_sockets_from: None,
                is_lenient: unresolved.is_some(),
                deadline: self.inspector.settings().start_timeout,
            });
            output = match started.await? {
                Ok(process) => {
                    if startup_text != text {
                        files.put_config(text)?;
                    }
                    let omitted = obstacles.words().into_iter().chain(unresolved);
                    return Ok(Started {
                        process,
                        left_out: omitted.collect(),
                        possible: startup_text,
                    });
                }
                Err(output) => output,
            };
            if obstacles.add_blamed(text, &config, &output) {
                continue;
            }
            if unresolved.is_some() || !output.contains("could not resolve address") {
                break;
            }
            unresolved = Some("servers whose names cannot be resolved".to_owned());
        }
        let rendered = Rendered::from_text(text, "");
        Err(StartError::refused(&output, &config, &rendered).into())
    }

    /// Starts HAProxy through the service. The complete configuration is tried first, because the init system may be
    /// starting it at the same time. If that fails, unavailable parts are omitted. HAProxy's error output is not
    /// available in this mode.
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
            // A service that has failed too often does not start until it is reset. Otherwise the reset is harmless.
            let _ = call_service(&command, settings.start_timeout).await;
        }
        let mut process = self.have_taken(Ask::Start, &socket).await;
        let mut obstacles = Obstacles::default();
        if process.is_err() {
            obstacles = self.inspector.missing(&text);
        }
        let startup_text = obstacles.leave_out(&text);
        if !obstacles.is_empty() {
            files.replace_config(&startup_text)?;
            process = self.have_taken(Ask::Start, &socket).await;
            files.put_config(&text)?;
        }
        let started = Started {
            process: process?,
            left_out: obstacles.words(),
            possible: startup_text,
        };
        Ok(self.take_note(last, started, &text).await)
    }

    /// Replaces the process that runs a partial configuration with one that runs all of it.
    async fn complete(&mut self, last: &Last) -> Result<Current, ApplyError> {
        self.generation += 1;
        let generation = self.generation;
        let text = self.refreshed(last, generation);
        let (text, recorded) = text.zip(last.noted.as_ref()).ok_or_else(nothing_to_start)?;
        let body = Prelude::part(&text).map_or(text.as_str(), |(_, body)| body);
        let rendered = Rendered::from_text(body, "");
        let next = Next {
            rendered: &rendered,
            known: Arc::new(
                Known::clone(&recorded.known).having_read(self.inspector.files_read(&rendered)),
            ),
            revision: recorded.revision,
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

    /// Records the restored process as active and reapplies the admin states of its servers.
    async fn take_note(&mut self, last: &Last, started: Started, text: &str) -> Current {
        let recorded = last.noted.as_ref();
        let default_socket = || self.inspector.files().socket(last.generation);
        let startup_text = Rendered::from_text(&started.possible, "");
        let files = self.inspector.files_read(&startup_text);
        let listeners = startup_text.listeners().to_vec();
        let current = Current {
            process: started.process,
            generation: last.generation,
            socket: socket_in(text).unwrap_or_else(default_socket),
            known: recorded.map(|recorded| Arc::new(Known::clone(&recorded.known).having_read(files))),
            revision: recorded.map(|recorded| recorded.revision),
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
            tracing::warn!(error = %with_causes(&error), "failed to persist the applied state");
        }
        current
    }

    /// Reapplies the recorded admin states. The configuration cannot express a drain, nor maintenance for a server line
    /// that uses quoting.
    async fn ask_again(&self, current: &Current) {
        let steps = current
            .known
            .as_deref()
            .map(states_asked)
            .unwrap_or_default();
        if steps.is_empty() {
            return;
        }
        let socket = RuntimeSocket::new(&current.socket);
        if let Err(error) = tell(&socket, &steps).await {
            tracing::warn!(error = %with_causes(&error), "failed to restore admin states; drained or disabled servers may receive requests");
        }
    }
}

/// Returns the steps that restore all admin states other than `ready`.
fn states_asked(applied: &Known) -> Vec<Step> {
    let steps = applied.admin.iter().filter_map(|(target, state)| {
        let (backend, server) = target.split_once('/')?;
        let target = Target::new(backend, server);
        let state = *state;
        (state != AdminState::Ready).then_some(Step::SetState { target, state })
    });
    steps.collect()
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

/// Returns the error for a configuration file that was removed or replaced externally since it was inspected.
fn nothing_to_start() -> StartError {
    let message = "the configuration file was changed outside hafleet";
    StartError::Refused(Finding::new("", message).into())
}

/// Returns the runtime socket in the prelude of `text`.
fn socket_in(text: &str) -> Option<std::path::PathBuf> {
    Prelude::value(Prelude::part(text)?.0, "stats socket")
}

/// Returns the generation of the process for which `text` was written.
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
    fn repeated_restarts_back_off_exponentially() {
        let started_at = Instant::now();
        let mut restarts = Restarts::default();
        let mut try_start = |second| {
            let now = started_at + Duration::from_secs(second);
            let is_ready = restarts.may_begin(now);
            if is_ready {
                restarts.begin(now);
            }
            is_ready
        };
        let starts: Vec<_> = (0..600).filter(|second| try_start(*second)).collect();
        assert_eq!(starts[..7], [0, 1, 3, 7, 15, 31, 63]);
        assert!(starts.len() < 20, "{starts:?}");
        assert!(try_start(2_000) && try_start(2_001), "a long uptime resets the backoff");
    }
}

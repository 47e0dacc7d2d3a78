//! Replacing a process by a new one: start beside, verify, note, and only then let the old one finish (invariant I10). Where two
//! cannot listen at once, the old one closes its sockets first, and comes back if the new one does not start.

use hafleet_model::with_causes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Revision;
use hafleet_model::spec::Findings;
use rustix::process::Signal;

use super::adopt::Current;
use super::prepare::{Prepared, sharing_obstacle};
use super::taken::add_binds;
use super::{ApplyError, Blocker, Proxy, VerifyError, verify};
use crate::binary::Binary;
use crate::handover::{self, ARMED, FirewallError, HandoverChoice, HandoverError, Strategy};
use crate::partial::Obstacles;
use crate::plan::Known;
use crate::process::{Attempt, ProcessId, StartError, attempt};
use crate::render::{Listener, Rendered};
use crate::warming::Warming;

/// How long an old process may take to close its listening sockets. It takes less than 1 ms unless the machine is starved.
pub(super) const CLOSE_DEADLINE: Duration = Duration::from_secs(5);

/// How long a new process that failed may take to close its sockets softly, before it is killed.
const GIVE_UP_DEADLINE: Duration = Duration::from_secs(2);

/// What is to run next.
#[derive(Debug)]
pub(super) struct Next<'a> {
    pub(super) rendered: &'a Rendered,
    /// What the new process will have been brought to.
    pub(super) known: Arc<Known>,
    pub(super) revision: Revision,
    pub(super) generation: u64,
    pub(super) socket: PathBuf,
    /// The whole file.
    pub(super) text: String,
    /// What of it the process has to do without for now.
    pub(super) obstacles: Obstacles,
}

impl Next<'_> {
    /// The file that the process is started with.
    pub(super) fn possible(&self) -> String {
        self.obstacles.leave_out(&self.text)
    }

    pub(super) fn current(&self, process: ProcessId) -> Current {
        let listeners = match self.obstacles.is_empty() {
            true => self.rendered.listeners().to_vec(),
            false => Rendered::from_text(&self.possible(), "")
                .listeners()
                .to_vec(),
        };
        Current {
            process,
            generation: self.generation,
            socket: self.socket.clone(),
            known: Some(self.known.clone()),
            revision: Some(self.revision),
            sockets: verify::sockets(process, &listeners),
            listeners: listeners.into(),
            warming: Warming::default(),
            left_out: self.obstacles.words(),
        }
    }
}

impl Proxy {
    /// Starts a process for `rendered` and lets the one before it finish. Returns how it handed over.
    pub(super) async fn replace(
        &mut self,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Option<String>, ApplyError> {
        self.stopwatch.begin("check with HAProxy");
        self.inspector.check_once(rendered).await?;
        let taken = self.taken(rendered)?;
        self.stopwatch.begin("prepare the handover");
        self.generation += 1;
        let socket = self.inspector.files().socket(self.generation);
        let text = self.file_of(rendered, &socket)?;
        self.lay_out(rendered)?.sync()?;
        self.hand_over(Next {
            rendered,
            known: Arc::new(Known::of(rendered).having_read(self.inspector.files_read(rendered))),
            revision,
            generation: self.generation,
            obstacles: without(&text, &taken),
            text,
            socket,
        })
        .await
    }

    /// Starts the process that `next` says, and lets the one before it finish.
    pub(super) async fn hand_over(&mut self, next: Next<'_>) -> Result<Option<String>, ApplyError> {
        let old = self.inspector.alive();
        // What it has counted so far goes with it.
        Blocker::new(self.inspector()).refused().await;
        let replaced = if self.inspector.settings().process.is_service() {
            self.replace_by_service(&next, old).await
        } else {
            self.replace_ourselves(&next, old).await
        };
        self.sweep_firewall().await;
        self.sweep();
        replaced
    }

    /// Packages are upgraded while agents run: the program may be another by now, or none.
    pub(super) async fn look_at_binary(&self) -> Result<(), ApplyError> {
        let known = self.binary();
        let found = Binary::find(Some(&known.path)).await?;
        if found.version != known.version {
            let (from, to) = (known.version, found.version);
            tracing::info!(%from, %to, "the HAProxy binary has changed; the new process uses the new version");
        }
        Ok(())
    }

    async fn replace_ourselves(
        &mut self,
        next: &Next<'_>,
        old: Option<Current>,
    ) -> Result<Option<String>, ApplyError> {
        let prepared = match &old {
            Some(old) => Some(self.prepare_handover(old, &next.text, None).await?),
            None => None,
        };
        let may_stop = prepared.as_ref().is_some_and(|prepared| {
            let is_choosing = self.inspector.settings().handover == HandoverChoice::Auto;
            let is_passing = prepared.choice.strategy == Strategy::PassFds;
            is_choosing && is_passing && sharing_obstacle(&next.text).is_some()
        });
        self.inspector.files().replace_config(&next.possible())?;
        let mut replaced = match (prepared, &old) {
            (Some(prepared), Some(old)) if prepared.choice.stops_first => {
                self.replace_stopped(next, old, prepared).await
            }
            (prepared, old) => self.replace_beside(next, prepared.zip(old.as_ref())).await,
        };
        // Not every socket finds its place in the new process, and here none may be opened beside.
        if let (Err(ApplyError::Start(StartError::Refused(words))), Some(old), true) =
            (&replaced, &old, may_stop)
        {
            let why = format!("the new process did not accept the sockets: {words}");
            replaced = match self.prepare_handover(old, &next.text, Some(why)).await {
                Ok(prepared) => self.replace_stopped(next, old, prepared).await,
                Err(error) => Err(error.into()),
            };
        }
        if replaced.is_err() {
            self.restore_file();
        }
        replaced
    }

    /// The new process starts while the old one serves.
    async fn replace_beside(
        &mut self,
        next: &Next<'_>,
        before: Option<(Prepared, &Current)>,
    ) -> Result<Option<String>, ApplyError> {
        let passing = before
            .as_ref()
            .filter(|(prepared, _)| prepared.choice.strategy == Strategy::PassFds)
            .map(|(_, old)| old.socket.clone());
        self.stopwatch.begin("start the new process");
        let process = self
            .start(next.rendered, next.generation, passing.as_deref())
            .await?;
        self.stopwatch.begin("wait until it serves");
        self.verify(next, process).await?;
        self.stopwatch.begin("note what runs");
        if let Some((_, old)) = &before {
            // Before it is the old one: its clients are counted at every moment.
            self.inspector.old_stats().expect(old).await;
        }
        self.take_over(next, process).await?;
        // From here on the new one serves, so that a failure is a remark.
        let Some((mut prepared, old)) = before else {
            return Ok(None);
        };
        self.stopwatch.begin("have the old process close its ports");
        let settle = self.inspector.settings().settle;
        let closed = handover::close_sockets(
            old.process,
            prepared.window.as_mut(),
            settle,
            CLOSE_DEADLINE,
            settle + ARMED + CLOSE_DEADLINE,
        )
        .await;
        let shut = prepared.close_window().await;
        self.retire(old.process, old.generation);
        Ok(Some(words(&prepared, old.process, closed, shut)))
    }

    /// The old process closes its sockets, and then the new one starts. New connections wait meanwhile, if the strategy has
    /// a way to make them.
    async fn replace_stopped(
        &mut self,
        next: &Next<'_>,
        old: &Current,
        mut prepared: Prepared,
    ) -> Result<Option<String>, ApplyError> {
        self.stopwatch.begin("have the old process close its ports");
        self.inspector.old_stats().expect(old).await;
        let settings = self.inspector.settings();
        let longest = settings.settle + ARMED + CLOSE_DEADLINE + settings.start_timeout;
        let closed = handover::close_sockets(
            old.process,
            prepared.window.as_mut(),
            settings.settle,
            CLOSE_DEADLINE,
            longest,
        )
        .await;
        if let Err(error @ HandoverError::Signal { .. }) = closed {
            let _ = prepared.close_window().await;
            return Err(error.into());
        }
        self.retire(old.process, old.generation);
        self.stopwatch.begin("start the new process");
        let started = self.start(next.rendered, next.generation, None).await;
        if started.is_err() {
            self.bring_back(next, old).await;
        }
        let shut = prepared.close_window().await;
        let process = started?;
        self.stopwatch.begin("wait until it serves");
        let served = match self.verify(next, process).await {
            Ok(()) => self.take_over(next, process).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = served {
            self.bring_back(next, old).await;
            return Err(error);
        }
        Ok(Some(words(&prepared, old.process, closed, shut)))
    }

    /// Starts the last good configuration anew, whose process has closed its sockets.
    async fn bring_back(&mut self, next: &Next<'_>, old: &Current) {
        self.restore_file();
        let launched = self.start(next.rendered, old.generation, None);
        let current = match launched.await {
            Ok(process) => Some(old.clone().goes_on_as(process)),
            Err(error) => {
                tracing::error!(error = %with_causes(&error), "failed to restart the last good configuration");
                None
            }
        };
        if let (Some(current), Ok(Some(text))) = (&current, self.inspector.files().read_config())
            && let Some(revision) = current.revision
            && let Err(error) = self.note(current, revision, &text)
        {
            tracing::warn!(error = %with_causes(&error), "failed to persist the applied state");
        }
        self.current.send_replace(current);
    }

    /// The ports of `rendered` that the new process is to do without, since other programs have them. What HAProxy has already,
    /// nobody has taken from it.
    ///
    /// # Errors
    /// Where nothing would be left to serve.
    fn taken(&self, rendered: &Rendered) -> Result<Vec<(Listener, String)>, StartError> {
        let held = self.current.borrow().clone();
        let held = held.map(|current| current.listeners).unwrap_or_default();
        let taken = self.inspector.taken(rendered.listeners(), &held);
        if taken.is_empty() || taken.len() < rendered.listeners().len() {
            return Ok(taken);
        }
        let findings = self.inspector.taken_ports(rendered, &held);
        Err(StartError::Refused(Findings(findings)))
    }

    /// The processes that we or the service have started.
    pub(super) fn ours(&self) -> Vec<ProcessId> {
        self.inspector.ours()
    }

    /// Starts the process of `generation`, whose configuration `rendered` became; when it is there, it listens.
    async fn start(
        &self,
        rendered: &Rendered,
        generation: u64,
        take_sockets_from: Option<&Path>,
    ) -> Result<ProcessId, StartError> {
        let files = self.inspector.files();
        let (config, pid_file) = (files.config(), files.pid_file(generation));
        let attempted = attempt(Attempt {
            binary: &self.binary().path,
            config: &config,
            pid_file: &pid_file,
            take_sockets_from,
            is_lenient: false,
            deadline: self.inspector.settings().start_timeout,
        });
        let refused = |words: String| StartError::refused(&words, &config, rendered);
        attempted.await?.map_err(refused)
    }

    /// Waits until the process serves; one that does not is ended.
    async fn verify(&mut self, next: &Next<'_>, process: ProcessId) -> Result<(), VerifyError> {
        let deadline = self.inspector.settings().verify_timeout;
        let verified = verify::comes_to_serve(process, &next.socket, deadline, || ()).await;
        if verified.is_err() {
            self.give_up(process, next.generation).await;
        }
        verified
    }

    /// Notes that `process` is the one that serves, before another is told to finish: whoever dies now leaves one that
    /// serves. One that cannot be noted is ended.
    async fn take_over(&mut self, next: &Next<'_>, process: ProcessId) -> Result<(), ApplyError> {
        let current = next.current(process);
        if let Err(error) = self.note_whole(next, &current) {
            self.give_up(process, next.generation).await;
            return Err(error);
        }
        self.current.send_replace(Some(current));
        Ok(())
    }

    /// Notes what runs, with the whole file: what it was started without is in it again when it can be had.
    pub(super) fn note_whole(&self, next: &Next<'_>, current: &Current) -> Result<(), ApplyError> {
        if !next.obstacles.is_empty() {
            self.inspector.files().put_config(&next.text)?;
        }
        self.note(current, next.revision, &next.text)
    }

    /// Ends a new process that is not wanted. Softly, since it may have accepted connections already.
    async fn give_up(&mut self, process: ProcessId, generation: u64) {
        let (none, at_once) = (None, Duration::ZERO);
        let closed =
            handover::close_sockets(process, none, at_once, GIVE_UP_DEADLINE, at_once).await;
        if !matches!(closed, Ok(true)) {
            let _ = process.signal(Signal::KILL);
        }
        self.retire(process, generation);
    }
}

/// The binds of `text` at the ports that are `taken`.
fn without(text: &str, taken: &[(Listener, String)]) -> Obstacles {
    let mut obstacles = Obstacles::default();
    if !taken.is_empty() {
        add_binds(&mut obstacles, text, taken);
    }
    for words in obstacles.words() {
        tracing::warn!("starting HAProxy without {words}");
    }
    obstacles
}

/// How an old process handed over, with what went wrong at it.
pub(super) fn words(
    prepared: &Prepared,
    old: ProcessId,
    closed: Result<bool, HandoverError>,
    shut: Result<(), FirewallError>,
) -> String {
    let choice = prepared.choice.to_string();
    match (closed, shut) {
        (Ok(true), Ok(())) => choice,
        (Ok(true), Err(error)) => format!("{choice}; but {}", with_causes(&error)),
        (Ok(false), _) => format!(
            "{choice}; but process {} has not closed its listeners within {} s",
            old.pid,
            CLOSE_DEADLINE.as_secs()
        ),
        (Err(error), _) => format!("{choice}; but {}", with_causes(&error)),
    }
}

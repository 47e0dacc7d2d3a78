//! Applies a plan to the running process through the Runtime API.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Revision;
use hafleet_model::report::Change;
use hafleet_model::with_causes;
use tokio::time::Instant;

use super::adopt::Current;
use super::spelled_out::spelled_out;
use super::{ApplyError, Proxy, newcomers, running};
use crate::plan::{self, Known, Plan, Step, Target};
use crate::render::{GIVEN_DIR, Rendered};
use crate::runtime::{AdminState, Command, Patterns, RuntimeError, RuntimeSocket, Session};

/// How long an accepted command may take to have an effect.
const EFFECT_DEADLINE: Duration = Duration::from_secs(1);
const EFFECT_PAUSE: Duration = Duration::from_millis(10);

impl Proxy {
    /// Executes a plan that needs no reload. Returns that plan, or a reload plan if a step failed.
    ///
    /// The file is written before the commands are sent. If the agent dies in between, the file does not match the
    /// applied state, and the next agent restores the previous file.
    pub(super) async fn apply_softly(
        &mut self,
        rendered: &Rendered,
        revision: Revision,
        plan: Plan,
    ) -> Result<Plan, ApplyError> {
        let Some(current) = self.current.borrow().clone() else {
            return Ok(Plan::whole(Change::Start, "HAProxy is not running"));
        };
        self.stopwatch.begin("write the configuration");
        let text = self.file_of(rendered, &current.socket)?;
        let is_on_disk = self.inspector.files().read_config()?.as_ref() == Some(&text);
        if !is_on_disk && !is_sure_to_pass(&current, rendered) {
            self.stopwatch.begin("check with HAProxy");
            self.inspector.check_once(rendered).await?;
            self.stopwatch.begin("write the configuration");
        }
        let mut unsynced = self.lay_out(rendered)?;
        if !is_on_disk {
            let files = self.inspector.files();
            files.replace_config_soon(&text, &mut unsynced)?;
        }
        self.stopwatch.begin("tell the running process");
        let result = self.run_steps(&current, rendered, &plan.steps).await;
        self.stopwatch.begin("note what runs");
        unsynced.sync()?;
        if let Err(error) = result {
            if !is_on_disk {
                self.restore_file();
            }
            let reason = format!("{}: {}", plan.reason, with_causes(&error));
            return Ok(Plan {
                drift: plan.drift,
                ..Plan::whole(Change::Reload, reason)
            });
        }
        let mut applied = brought_to(&current, rendered);
        for step in &plan.steps {
            if let Step::EditFile { name, .. } = step {
                Arc::make_mut(&mut applied).files.read_again(name);
            }
        }
        let leaving = &self.pending_removals.backends;
        if applied.leaving_backends != *leaving {
            Arc::make_mut(&mut applied)
                .leaving_backends
                .clone_from(leaving);
        }
        let updated = Current {
            known: Some(applied),
            revision: Some(revision),
            warming: current.warming.towards(rendered),
            ..current.clone()
        };
        if updated.known != current.known || updated.revision != current.revision || !is_on_disk {
            self.note(&updated, revision, &text)?;
        }
        self.current.send_replace(Some(updated));
        Ok(plan)
    }

    /// Runs the commands for `steps`. If any of them takes effect asynchronously, polls HAProxy until it has reached
    /// the desired state.
    pub(super) async fn run_steps(
        &mut self,
        current: &Current,
        rendered: &Rendered,
        steps: &[Step],
    ) -> Result<(), RuntimeError> {
        if steps.is_empty() {
            return Ok(());
        }
        let socket = RuntimeSocket::new(&current.socket);
        let mut session = socket.session().await?;
        let pending_servers = newcomers::waiting(&mut session, steps, &self.pending_removals).await?;
        let (mut removed_servers, mut removed_backends) = (Vec::new(), BTreeSet::new());
        let root = self.inspector.files().maps_root();
        for step in steps {
            if let Step::SetState { target, state } = step
                && *state == AdminState::Ready
                && pending_servers.contains(target)
            {
                newcomers::hold_back(&mut session, target).await?;
            }
            run_step(&socket, &mut session, step, &root).await?;
            match step {
                Step::RemoveServer(target) => removed_servers.push(target.clone()),
                Step::RemoveBackend(name) => drop(removed_backends.insert(name.clone())),
                _ => {}
            }
        }
        self.newcomers.expect(pending_servers);
        let drain_timeout = |target: &Target| rendered.patience(target.backend());
        self.pending_removals
            .remove(&mut session, removed_servers, drain_timeout)
            .await?;
        self.pending_removals.backends = socket.delete_backends(removed_backends).await?;
        if steps.iter().all(Step::is_immediate) {
            return Ok(());
        }
        let after = Current {
            known: Some(brought_to(current, rendered)),
            ..current.clone()
        };
        let deadline = Instant::now() + EFFECT_DEADLINE;
        while let Some(command) = self.undone(&after, rendered, steps).await? {
            if Instant::now() >= deadline {
                let message = "the command was accepted but had no effect".to_owned();
                return Err(RuntimeError::Refused { command, words: message });
            }
            tokio::time::sleep(EFFECT_PAUSE).await;
        }
        Ok(())
    }

    /// Describes the first change that has not taken effect yet, if any. `after` is the process with `steps` recorded
    /// as applied.
    async fn undone(
        &self,
        after: &Current,
        rendered: &Rendered,
        steps: &[Step],
    ) -> Result<Option<String>, RuntimeError> {
        let replaced = steps.iter().filter_map(|step| match step {
            Step::ReplaceCertificate(certificate) => Some(certificate.path()),
            _ => None,
        });
        let replaced: Vec<_> = replaced.collect();
        let runtime_state = running::read(after, rendered, self.inspector.files(), &replaced).await?;
        let remaining = plan::plan(Some(&runtime_state), rendered);
        let mut outstanding = remaining.steps.iter().filter(|step| match step {
            Step::RemoveServer(target) => !self.pending_removals.has(target),
            _ => true,
        });
        Ok(match (outstanding.next(), remaining.change) {
            (Some(step), _) => Some(step.to_string()),
            (None, Change::Reload) => Some(remaining.reason),
            (None, _) => None,
        })
    }
}

fn brought_to(current: &Current, rendered: &Rendered) -> Arc<Known> {
    Arc::new(match &current.known {
        Some(applied) => applied.brought_to(rendered),
        None => Known::of(rendered),
    })
}

/// Returns whether `rendered` is known to be valid, which saves a runtime change the cost of `haproxy -c`.
///
/// That is the case if it differs from the running configuration only in values that the Runtime API validates
/// individually, and in servers whose form and health check HAProxy has already accepted in the same or an equivalent
/// backend.
pub(super) fn is_sure_to_pass(current: &Current, rendered: &Rendered) -> bool {
    current.known.as_ref().is_some_and(|applied| {
        plan::difference(applied, rendered).is_none()
            && plan::are_accepted(applied, rendered)
            && rendered.backends().iter().all(|backend| {
                let is_new = !applied.servers.has_backend(&backend.name);
                is_new || applied.checks.get(&backend.name) == backend.check.as_ref()
            })
            && applied.has_options_of(rendered)
            && rendered.given().iter().all(|file| {
                // Changes to other files are covered by the reload signature.
                let is_unchanged = applied.given.get(file.name()) == Some(&file.digest());
                file.usage().is_none() || file.is_sure() || is_unchanged
            })
            && rendered.backends().iter().all(|backend| {
                let mut forms = backend.forms();
                forms.all(|form| {
                    let mut others = rendered.backends().iter();
                    applied.servers.has_form(&backend.name, form)
                        || others.any(|other| {
                            applied.servers.has_form(&other.name, form) && other.is_like(backend)
                        })
                })
            })
    })
}

/// Runs one step in a process whose auxiliary files were loaded from below `root`.
async fn run_step(
    socket: &RuntimeSocket,
    session: &mut Session,
    step: &Step,
    root: &Path,
) -> Result<(), RuntimeError> {
    if let Step::ReplaceCertificate(certificate) = step {
        let replaced = socket.replace_certificate(certificate.path(), certificate.pem());
        return replaced.await;
    }
    if let Step::AddCertificate { list, certificate } = step {
        let added = socket.add_certificate(list, certificate.path(), certificate.pem());
        return added.await;
    }
    if let Step::RemoveCertificate { list, file } = step {
        return socket.remove_certificate(list, file).await;
    }
    if let Step::ReplaceMap { map, entries } = step {
        let entries = entries.iter();
        let entries = entries.map(|(key, value)| (key.as_str(), value.as_str()));
        return socket
            .replace(&Patterns::of_map(map.id), entries.collect())
            .await;
    }
    if let Step::EditFile { name, edit } = step {
        let relative_path = Path::new(GIVEN_DIR).join(name);
        let Some(patterns) = socket.patterns(root, &relative_path).await? else {
            return Err(RuntimeError::Refused {
                command: step.to_string(),
                words: "the file is not loaded".to_owned(),
            });
        };
        return socket.edit(&patterns, edit).await;
    }
    for command in commands(&spelled_out(socket, root, step).await?)? {
        session.tell(&command).await?;
    }
    Ok(())
}

/// Returns the commands of `step`, in order.
pub(super) fn commands(step: &Step) -> Result<Vec<Command>, RuntimeError> {
    let mut commands = vec![step.command()];
    if let Step::AddServer {
        target,
        is_checked: true,
        ..
    } = step
    {
        commands.push(Command::new(&["enable", "health", &target.to_string()]));
    }
    commands
        .into_iter()
        .collect::<Result<_, _>>()
        .map_err(|error| RuntimeError::Refused {
            command: step.to_string(),
            words: error.to_string(),
        })
}

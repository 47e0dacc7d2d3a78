//! Changing a process that goes on running.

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

/// How long a command may take to have its effect.
const EFFECT_DEADLINE: Duration = Duration::from_secs(1);
const EFFECT_PAUSE: Duration = Duration::from_millis(10);

impl Proxy {
    /// Carries out a plan that keeps the process. Returns the plan that was carried out, or one to reload where HAProxy
    /// would not have it.
    ///
    /// The file is written before HAProxy is told, so that whoever dies in between leaves a file that the notes do not
    /// speak of, and that is taken back.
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
        let mut pending = self.lay_out(rendered)?;
        if !is_on_disk {
            let files = self.inspector.files();
            files.replace_config_soon(&text, &mut pending)?;
        }
        self.stopwatch.begin("tell the running process");
        let told = self.run_steps(&current, rendered, &plan.steps).await;
        self.stopwatch.begin("note what runs");
        pending.sync()?;
        if let Err(error) = told {
            if !is_on_disk {
                self.restore_file();
            }
            let reason = format!("{}: {}", plan.reason, with_causes(&error));
            return Ok(Plan {
                drift: plan.drift,
                ..Plan::whole(Change::Reload, reason)
            });
        }
        let mut known = brought_to(&current, rendered);
        for step in &plan.steps {
            if let Step::EditFile { name, .. } = step {
                Arc::make_mut(&mut known).files.read_again(name);
            }
        }
        let leaving = &self.pending_removals.backends;
        if known.leaving_backends != *leaving {
            Arc::make_mut(&mut known)
                .leaving_backends
                .clone_from(leaving);
        }
        let noted = Current {
            known: Some(known),
            revision: Some(revision),
            warming: current.warming.towards(rendered),
            ..current.clone()
        };
        if noted.known != current.known || noted.revision != current.revision || !is_on_disk {
            self.note(&noted, revision, &text)?;
        }
        self.current.send_replace(Some(noted));
        Ok(plan)
    }

    /// Runs the commands. Where one of them takes its time, HAProxy is asked whether it is as it should be by now.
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
        let newcomers = newcomers::waiting(&mut session, steps, &self.pending_removals).await?;
        let (mut leaving, mut backends) = (Vec::new(), BTreeSet::new());
        let root = self.inspector.files().maps_root();
        for step in steps {
            if let Step::SetState { target, state } = step
                && *state == AdminState::Ready
                && newcomers.contains(target)
            {
                newcomers::hold_back(&mut session, target).await?;
            }
            run_step(&socket, &mut session, step, &root).await?;
            match step {
                Step::RemoveServer(target) => leaving.push(target.clone()),
                Step::RemoveBackend(name) => drop(backends.insert(name.clone())),
                _ => {}
            }
        }
        self.newcomers.expect(newcomers);
        let patience = |target: &Target| rendered.patience(target.backend());
        self.pending_removals
            .remove(&mut session, leaving, patience)
            .await?;
        self.pending_removals.backends = socket.delete_backends(backends).await?;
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
                let words = "the command was accepted but had no effect".to_owned();
                return Err(RuntimeError::Refused { command, words });
            }
            tokio::time::sleep(EFFECT_PAUSE).await;
        }
        Ok(())
    }

    /// What is still to be done to a process that was brought `after` to `rendered` by `steps`, if anything.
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
        let after = running::read(after, rendered, self.inspector.files(), &replaced).await?;
        let left = plan::plan(Some(&after), rendered);
        let mut undone = left.steps.iter().filter(|step| match step {
            Step::RemoveServer(target) => !self.pending_removals.has(target),
            _ => true,
        });
        Ok(match (undone.next(), left.change) {
            (Some(step), _) => Some(step.to_string()),
            (None, Change::Reload) => Some(left.reason),
            (None, _) => None,
        })
    }
}

fn brought_to(current: &Current, rendered: &Rendered) -> Arc<Known> {
    Arc::new(match &current.known {
        Some(known) => known.brought_to(rendered),
        None => Known::of(rendered),
    })
}

/// Whether HAProxy would accept the file without being asked: where it differs from the one that runs in nothing but
/// values that HAProxy itself accepts one by one, and in servers of forms, and checked in a way, that it has accepted in the same place or in a
/// backend that is like it. This
/// spares a runtime change the time of `haproxy -c`, which reads everything.
pub(super) fn is_sure_to_pass(current: &Current, rendered: &Rendered) -> bool {
    current.known.as_ref().is_some_and(|known| {
        plan::difference(known, rendered).is_none()
            && plan::are_accepted(known, rendered)
            && rendered.backends().iter().all(|backend| {
                let is_new = !known.servers.has_backend(&backend.name);
                is_new || known.checks.get(&backend.name) == backend.check.as_ref()
            })
            && known.has_options_of(rendered)
            && rendered.given().iter().all(|file| {
                // Of others, the signature tells.
                let is_as_read = known.given.get(file.name()) == Some(&file.digest());
                file.usage().is_none() || file.is_sure() || is_as_read
            })
            && rendered.backends().iter().all(|backend| {
                let mut forms = backend.forms();
                forms.all(|form| {
                    let mut others = rendered.backends().iter();
                    known.servers.has_form(&backend.name, form)
                        || others.any(|other| {
                            known.servers.has_form(&other.name, form) && other.is_like(backend)
                        })
                })
            })
    })
}

/// Runs a step in a process that has loaded what stands beside its configuration from below `root`.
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
        let place = Path::new(GIVEN_DIR).join(name);
        let Some(found) = socket.patterns(root, &place).await? else {
            return Err(RuntimeError::Refused {
                command: step.to_string(),
                words: "the file is not loaded".to_owned(),
            });
        };
        return socket.edit(&found, edit).await;
    }
    for command in commands(&spelled_out(socket, root, step).await?)? {
        session.tell(&command).await?;
    }
    Ok(())
}

/// The commands of a step, in their order.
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

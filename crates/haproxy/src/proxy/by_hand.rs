//! Servers that somebody had taken out of service before the agent took HAProxy over: they stay out of it.
//!
//! While an agent runs, what is changed behind its back is put right. At a takeover it was not there, and cannot know what
//! somebody had in mind who took a server out of service: that ends when somebody says so, to HAProxy or to hafleet.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Proxy;
use super::adopt::Current;
use crate::files;
use crate::plan::Target;
use crate::render::{Prelude, Rendered, servers_in_text};
use crate::runtime::{AdminState, RuntimeSocket, ServerState, ServersState, Ways, answering};
use crate::text;

/// In which state each of them is. Cheap to clone; all clones are one.
#[derive(Debug, Clone, Default)]
pub struct ByHand(Arc<Mutex<BTreeMap<String, AdminState>>>);

impl ByHand {
    pub(super) fn noted(servers: BTreeMap<String, AdminState>) -> Self {
        Self(Arc::new(Mutex::new(servers)))
    }

    /// The servers, by `BACKEND/SERVER`.
    pub fn servers(&self) -> BTreeMap<String, AdminState> {
        self.0.lock().clone()
    }

    /// Adds servers that somebody has taken out of service, as it was learned elsewhere than from HAProxy's sockets.
    pub fn add(&self, servers: BTreeMap<String, AdminState>) {
        self.0.lock().extend(servers);
    }

    /// Forgets the server `name` of `backend`: somebody has asked something else of it.
    pub fn release(&self, backend: &str, name: &str) {
        self.0
            .lock()
            .remove(&Target::new(backend, name).to_string());
    }

    /// Has `rendered` leave them as they are.
    pub(super) fn ask(&self, rendered: &mut Rendered) {
        for (target, admin) in self.servers() {
            if let Some((backend, server)) = target.split_once('/') {
                rendered.set_admin(backend, server, admin);
            }
        }
    }
}

impl Proxy {
    /// Looks at what others ask of servers, for whoever is about to render: at a takeover, which servers they have taken out
    /// of service; later, which of those they have put back.
    pub async fn look_at_servers(&mut self) {
        let by_hand = self.inspector.by_hand().clone();
        if self.has_taken_over {
            if by_hand.0.lock().is_empty() {
                return;
            }
            if let Some(states) = self.states().await {
                by_hand.0.lock().retain(|target, _| {
                    let is_back = states.get_target(target).is_some_and(is_in_service);
                    if is_back {
                        tracing::info!(server = target, "server was put back into service manually");
                    }
                    !is_back
                });
            }
            return;
        }
        let found = match self.inspector.alive() {
            Some(current) => self.found_in(&current).await,
            None if self.was_applied => BTreeMap::new(),
            None => self.found_at_others().await,
        };
        // Until the first apply there is no takeover, and they may change their minds.
        self.has_taken_over = self.was_applied;
        let mut all = by_hand.0.lock();
        for (target, admin) in found {
            if all.insert(target.clone(), admin) != Some(admin) {
                let state = admin.as_str();
                tracing::warn!(
                    server = target,
                    state,
                    "server was taken out of service manually and keeps that state; run `hafleet \
                     server ready` to restore it"
                );
            }
        }
    }

    /// What was applied has servers of its own: those that it does not have, or that its text takes out of service, are no
    /// one's doing any more.
    pub(super) fn keep_by_hand(&mut self, rendered: &Rendered) {
        self.has_taken_over = true;
        let by_hand = self.inspector.by_hand();
        by_hand.0.lock().retain(|target, _| {
            let is_it =
                |backend: &str, name: &str| Target::new(backend, name).to_string() == *target;
            let mut written = rendered.written().iter();
            rendered
                .servers()
                .any(|server| is_it(&server.backend, &server.name))
                || written.any(|server| {
                    is_it(&server.backend, &server.name) && server.own == AdminState::Ready
                })
        });
    }

    /// Servers out of service in an HAProxy of ours that nobody asked for through hafleet.
    async fn found_in(&self, current: &Current) -> BTreeMap<String, AdminState> {
        // What an apply that was cut short has done to servers is no one's wish.
        let Some(states) = self.states().await.filter(|_| !self.was_cut_short) else {
            return BTreeMap::new();
        };
        let Some(known) = &current.known else {
            return out_of_service(states.iter());
        };
        let others = states.iter().filter(|state| {
            let target = Target::new(&state.backend, &state.name).to_string();
            known.may_have(&state.backend, &state.name)
                && known.admin.get(&target) != Some(&state.admin())
                && !state.is_disabled_in_text()
        });
        out_of_service(others)
    }

    /// Servers out of service in an HAProxy that is not hafleet's yet: as it says itself, if it runs, or else as its
    /// configuration and the state that it begins with have them.
    async fn found_at_others(&self) -> BTreeMap<String, AdminState> {
        if let Some((_, socket)) = self.theirs().await
            && let Ok(states) = socket.servers_state().await
        {
            return out_of_service(states.iter());
        }
        let Some(config) = self.their_config() else {
            return BTreeMap::new();
        };
        let written = servers_in_text(&config).into_iter();
        let written = written.filter(|server| server.own != AdminState::Ready);
        let mut found: BTreeMap<_, _> = written
            .map(|server| {
                let target = Target::new(&server.backend, &server.name);
                (target.to_string(), server.own)
            })
            .collect();
        for path in state_files(&config) {
            let text = files::read(&path).ok().flatten().unwrap_or_default();
            if let Ok(states) = ServersState::parse(&text) {
                found.extend(out_of_service(states.iter()));
            }
        }
        found
    }

    /// The configuration of an HAProxy that is not hafleet's yet, where the service has its own.
    fn their_config(&self) -> Option<String> {
        let config = self.inspector.files().read_config().ok().flatten();
        config.filter(|_| self.inspector.settings().process.is_service())
    }

    /// The same with the runtime socket on which it answers, if it runs and has one.
    pub(super) async fn theirs(&self) -> Option<(String, RuntimeSocket)> {
        let config = self.their_config().filter(|_| !self.ours().is_empty())?;
        let ways = Ways {
            master: self.inspector.settings().master_socket.as_deref(),
            is_near: !self.inspector.is_in_another_network(),
            seen: |path: &Path| self.inspector.seen(path),
        };
        // Without those of hafleet's own.
        let body = Prelude::part(&config).map_or(config.as_str(), |(_, body)| body);
        let socket = answering(ways.of(body)).await?;
        Some((config, socket))
    }

    async fn states(&self) -> Option<ServersState> {
        let current = self.inspector.alive()?;
        let states = RuntimeSocket::new(&current.socket).servers_state().await;
        states.ok()
    }
}

fn is_in_service(state: &ServerState) -> bool {
    state.admin() == AdminState::Ready
}

fn out_of_service<'a>(
    states: impl Iterator<Item = &'a ServerState>,
) -> BTreeMap<String, AdminState> {
    let out = states.filter(|state| !is_in_service(state));
    out.map(|state| {
        let target = Target::new(&state.backend, &state.name);
        (target.to_string(), state.admin())
    })
    .collect()
}

/// The paths of `server-state-file` in `config`, without that of hafleet's own.
fn state_files(config: &str) -> Vec<PathBuf> {
    let body = Prelude::part(config).map_or(config, |(_, body)| body);
    let paths = body
        .lines()
        .filter_map(|line| match text::split(line).as_slice() {
            [keyword, path, ..] if keyword == "server-state-file" => Some(PathBuf::from(path)),
            _ => None,
        });
    paths.filter(|path| path.is_absolute()).collect()
}

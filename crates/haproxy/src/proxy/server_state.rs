//! What a new process takes over from the one before it besides its sockets: the state of servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hafleet_model::with_causes;

use super::Proxy;
use super::adopt::Current;
use super::runtime_apply::commands;
use crate::files;
use crate::plan::{Known, Step, Target};
use crate::render::Rendered;
use crate::runtime::{RuntimeError, RuntimeSocket};
use crate::state;
use crate::warming::Warming;

/// How long a reload waits for the addresses of servers that have host names.
const LOOK_UP: Duration = Duration::from_secs(2);

/// Servers of the next process that are not yet as they should be.
#[derive(Debug, Default)]
pub(super) struct Carried {
    /// Those whose slow start is to go on ([`Proxy::warm`]).
    pub(super) warming: Warming,
    /// Those that wait for their first health check ([`Proxy::admit_newcomers`]).
    pub(super) newcomers: Vec<Target>,
}

impl Proxy {
    /// Has the next process begin with the server states of the one that runs. Where that cannot be, it begins with none,
    /// which is no reason to go without a reload.
    pub(super) async fn carry_state(&self, rendered: &Rendered) -> Carried {
        let none = Carried::default();
        let current = self.inspector.alive();
        let (known, socket, warmed) = match current {
            Some(current) => (
                current.known,
                RuntimeSocket::new(&current.socket),
                current.warming,
            ),
            None => match self.theirs().await {
                Some((text, socket)) => {
                    let known = Known::of(&Rendered::from_text(&text, ""));
                    (Some(Arc::new(known)), socket, Warming::default())
                }
                None => return none,
            },
        };
        let Some(known) = known else {
            return none;
        };
        let (text, carried) = match socket.servers_state_file().await {
            Ok(reply) => {
                let now = Instant::now();
                let (text, warming) = state::carry(&reply, &known, rendered, &warmed, now);
                let (rows, newcomers) = state::newcomers(&reply, &text, rendered);
                (text + &rows, Carried { warming, newcomers })
            }
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(
                    error,
                    "failed to query server states; servers start with a fresh state"
                );
                return none;
            }
        };
        let text = state::with_addresses(&text, &looked_up(state::named(&text)).await);
        if let Err(error) = files::write(&self.inspector.files().state(), &text) {
            tracing::warn!(error = %with_causes(&error), "failed to write the server state file; servers start with a fresh state");
            return none;
        }
        carried
    }

    /// Gives servers that go on with a slow start the weights that are due to them.
    pub(super) async fn warm(&mut self) {
        let Some(mut current) = self.inspector.alive() else {
            return;
        };
        if current.warming.is_empty() {
            return;
        }
        let due = current.warming.advance(Instant::now());
        if let Err(error) = set_weights(&current, due).await {
            // They get the whole of it at the next comparison.
            tracing::warn!(error = %with_causes(&error), "failed to continue slow starts");
            current.warming = Warming::default();
        }
        self.current.send_replace(Some(current));
    }

    /// From now on, whoever starts HAProxy from its file has servers begin afresh: what they were then is long past.
    pub(super) fn forget_state(&self) {
        if let Err(error) = self.inspector.files().clear_state() {
            tracing::warn!(error = %with_causes(&error), "failed to clear the server state file");
        }
    }

    /// Has a process that was just started catch up with what its file cannot say, such as servers that are to drain.
    pub(super) async fn settle(&mut self, rendered: &Rendered) {
        let current = self.current.borrow().clone();
        let (Some(current), Ok(plan)) = (current, self.inspector.plan(rendered).await) else {
            return;
        };
        if let Err(error) = self.run_steps(&current, rendered, &plan.steps).await {
            // The next round sees it again.
            tracing::warn!(error = %with_causes(&error), "the new process has not reached the desired state yet");
        }
    }
}

/// The addresses that `names` have now, in HAProxy's order of preference; without those that are not found in time.
async fn looked_up(names: BTreeSet<String>) -> BTreeMap<String, Vec<IpAddr>> {
    let looks = names.into_iter().map(|name| async move {
        let found = tokio::time::timeout(LOOK_UP, tokio::net::lookup_host((name.as_str(), 0)));
        let mut found: Vec<_> = found.await.ok()?.ok()?.map(|found| found.ip()).collect();
        found.sort_by_key(IpAddr::is_ipv6);
        Some((name, found))
    });
    join_all(looks).await.into_iter().flatten().collect()
}

async fn set_weights(current: &Current, due: Vec<(Target, u16)>) -> Result<(), RuntimeError> {
    let mut session = RuntimeSocket::new(&current.socket).session().await?;
    for (target, weight) in due {
        let step = Step::SetWeight { target, weight };
        for command in commands(&step)? {
            session.tell(&command).await?;
        }
    }
    Ok(())
}

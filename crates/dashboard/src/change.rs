//! What forms have the fleet do.

mod rollout;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Extension, Path};
use axum::response::{IntoResponse, Redirect, Response};
use hafleet_api::v1::{self, ServerState};
use hafleet_model::Revision;
use http::StatusCode;
use tokio::time::sleep;

use crate::Session;
use crate::fields::{Fields, encoded};
use crate::fleet::Refused;
use crate::notice::Notice;
use crate::words;

/// How often an agent is asked whether it has heard of a change, and the time between.
const LOOKS: usize = 50;
const PAUSE: Duration = Duration::from_millis(100);

/// Does what a form asks for, and leads back to the page that it is about.
pub(crate) async fn carry_out(
    Extension(session): Extension<Arc<Session>>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let fields = Fields::read(&body);
    let backend = format!("backends?name={}&", encoded(fields.text("backend")));
    let (page, done) = match action.as_str() {
        "drain-node" => ("fleet?", session.drain_node(&fields).await),
        "undrain-node" => ("fleet?", session.undrain_node(&fields).await),
        "forget-node" => ("members?", session.forget_node(&fields).await),
        "leave-fleet" => ("members?", session.leave_fleet(&fields).await),
        "servers" => (backend.as_str(), session.change_servers(&fields).await),
        "rollback" => ("spec?", session.roll_back(&fields).await),
        "rollout" => ("fleet?", session.lead_rollout(&fields).await),
        "confirm" => ("sources?", session.confirm(&fields).await),
        _ => return (StatusCode::NOT_FOUND, "unknown action").into_response(),
    };
    session.fleet.look_again().await;
    let id = session.notices.put(done.unwrap_or_else(Notice::from));
    Redirect::to(&format!("../{page}done={id}")).into_response()
}

fn lasting(fields: &Fields) -> Option<pbjson_types::Duration> {
    let seconds = fields.text("for").parse().ok()?;
    Some(Duration::from_secs(seconds).into())
}

fn revision(written: &v1::WriteOverrideResponse) -> Option<Revision> {
    written.revision.as_ref()?.revision.parse().ok()
}

fn changed_since(what: &str) -> Refused {
    Refused::from(format!(
        "another user has changed {what} since this page loaded; the current state is shown below"
    ))
}

fn one(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

/// Since when somebody asks for something, as forms have it; empty where nobody does.
pub(crate) fn since(by: Option<&v1::Provenance>) -> String {
    let since = by.and_then(|by| by.since.as_ref());
    since.map_or_else(String::new, |at| format!("{}.{}", at.seconds, at.nanos))
}

impl Session {
    async fn drain_node(&self, fields: &Fields) -> Result<Notice, Refused> {
        let node = fields.text("node");
        let request = v1::DrainNodeRequest {
            node_id: node.to_owned(),
            lasting: lasting(fields),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let drain = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.drain_node(request).await
        };
        let written = revision(&self.fleet.ask(drain).await?);
        let words = format!("{node} is drained: it is removed from DNS, and its health endpoint reports the drain.");
        let since = self.drained_since(node, written).await.unwrap_or_default();
        let back = vec![one("node", node), one("since", &since)];
        Ok(Notice::done(words).with_undo("undrain-node", back))
    }

    async fn drained_since(
        &self,
        node: &str,
        written: Option<Revision>,
    ) -> Result<String, Refused> {
        let nodes = self.overrides(written).await?.nodes;
        let drained = nodes.iter().find(|item| item.node_id == node);
        Ok(since(
            drained.and_then(|drained| drained.provenance.as_ref()),
        ))
    }

    /// Takes back what the form shows, and nothing that somebody has asked for since.
    async fn undrain_node(&self, fields: &Fields) -> Result<Notice, Refused> {
        let node = fields.text("node");
        if self.drained_since(node, None).await? != fields.text("since") {
            return Err(changed_since(node));
        }
        let request = v1::UndrainNodeRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let undrain = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.undrain_node(request).await
        };
        self.fleet.ask(undrain).await?;
        Ok(Notice::done(format!("{node} is back in service.")))
    }

    async fn forget_node(&self, fields: &Fields) -> Result<Notice, Refused> {
        let node = fields.text("node");
        let request = v1::ForgetNodeRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let forget = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.forget_node(request).await
        };
        self.fleet.ask(forget).await?;
        Ok(Notice::done(format!(
            "{node} was removed and no longer counts toward the quorum."
        )))
    }

    async fn leave_fleet(&self, fields: &Fields) -> Result<Notice, Refused> {
        let node = fields.text("node");
        let request = v1::LeaveFleetRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let leave = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.leave_fleet(request).await
        };
        self.fleet.ask(leave).await?;
        Ok(Notice::done(format!(
            "{node} has left the fleet. Its HAProxy keeps running, and its agent rejoins if restarted."
        )))
    }

    /// What people ask for, at the revision `written` or later: the agent that answers may be about to hear of that.
    async fn overrides(
        &self,
        written: Option<Revision>,
    ) -> Result<v1::ListOverridesResponse, Refused> {
        let mut looks = 0..LOOKS;
        loop {
            let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
                admin.list_overrides(v1::ListOverridesRequest {}).await
            };
            let listed = self.fleet.ask(list).await?;
            let held = listed.revision.as_ref();
            let held = held.and_then(|held| held.revision.parse().ok());
            if held >= written || looks.next().is_none() {
                return Ok(listed);
            }
            sleep(PAUSE).await;
        }
    }

    /// Since when people ask something of each of `servers`.
    async fn asked_since(
        &self,
        backend: &str,
        servers: &[&str],
        written: Option<Revision>,
    ) -> Result<Vec<String>, Refused> {
        let all = self.overrides(written).await?.servers;
        let asked = servers.iter().map(|server| {
            let mut all = all.iter();
            let asked = all.find(|item| item.backend == backend && item.server == *server);
            since(asked.and_then(|asked| asked.provenance.as_ref()))
        });
        Ok(asked.collect())
    }

    /// Changes the servers that were chosen, one after the other; what was done before one is refused stays. A form that undoes
    /// what it names says since when that is so, and is refused where somebody has asked something else since.
    async fn change_servers(&self, fields: &Fields) -> Result<Notice, Refused> {
        let backend = fields.text("backend");
        let servers: Vec<_> = fields
            .all("server")
            .flat_map(|names| names.split(','))
            .collect();
        if servers.is_empty() {
            return Err(Refused::from(
                "no server is selected; select at least one".to_owned(),
            ));
        }
        let way = fields.text("do");
        let state = match way {
            "drain" => Some(ServerState::Drain),
            "maint" => Some(ServerState::Maint),
            "ready" => Some(ServerState::Ready),
            "weight" => None,
            _ => return Err(Refused::from("select an action".to_owned())),
        };
        let weight = fields.text("weight");
        let weight: Option<u32> = match (state, weight.parse()) {
            (None, Err(_)) => {
                let words = format!("invalid weight {weight:?}; use 0 to 256");
                return Err(Refused::from(words));
            }
            (_, weight) => weight.ok(),
        };
        let before = self.asked_since(backend, &servers, None).await?;
        let undone: Vec<_> = fields.all("since").collect();
        if !undone.is_empty() && undone != before {
            return Err(changed_since(&words::names(servers.iter().copied())));
        }
        let comment = fields.text("comment");
        let mut written = None;
        for (at, server) in servers.iter().enumerate() {
            let change = (state, weight, lasting(fields));
            match self.change_server(backend, server, change, comment).await {
                Ok(revision) => written = revision,
                Err(refused) if at == 0 => return Err(refused),
                Err(refused) => {
                    let done = words::names(servers.iter().copied().take(at));
                    let words = format!("Changed {done}, but not {server}: {}", refused.words);
                    return Ok(Notice::refused(words));
                }
            }
        }
        let names = words::names(servers.iter().copied());
        let verb = if servers.len() == 1 { "is" } else { "are" };
        let what = match state {
            Some(ServerState::Drain) => format!("{names} {verb} drained on all load balancers."),
            Some(ServerState::Maint) => {
                format!("{names} {verb} in maintenance on all load balancers.")
            }
            Some(_) => return Ok(Notice::done(format!("{names} {verb} ready."))),
            None => {
                let weight = weight.unwrap_or_default();
                return Ok(Notice::done(format!("{names}: weight {weight}.")));
            }
        };
        if before.iter().any(|since| !since.is_empty()) {
            // Ready is not what they were.
            return Ok(Notice::done(what));
        }
        let mut back = vec![one("backend", backend), one("do", "ready")];
        back.extend(servers.iter().map(|server| one("server", server)));
        let now = self.asked_since(backend, &servers, written).await;
        let now = now.unwrap_or_default();
        back.extend(now.iter().map(|since| one("since", since)));
        Ok(Notice::done(what).with_undo("servers", back))
    }

    /// Asks one server for a state, or else for a weight. The revision that says so.
    async fn change_server(
        &self,
        backend: &str,
        server: &str,
        (state, weight, lasting): (
            Option<ServerState>,
            Option<u32>,
            Option<pbjson_types::Duration>,
        ),
        comment: &str,
    ) -> Result<Option<Revision>, Refused> {
        let [backend, server, comment] = [backend, server, comment].map(str::to_owned);
        let written = match state {
            Some(state) => {
                let request = v1::SetServerStateRequest {
                    backend,
                    server,
                    state: state.into(),
                    lasting,
                    comment,
                    ..Default::default()
                };
                let set = |mut admin: v1::admin_client::AdminClient<_>| async move {
                    admin.set_server_state(request).await
                };
                self.fleet.ask(set).await?
            }
            None => {
                let request = v1::SetServerWeightRequest {
                    backend,
                    server,
                    weight,
                    lasting,
                    comment,
                    ..Default::default()
                };
                let set = |mut admin: v1::admin_client::AdminClient<_>| async move {
                    admin.set_server_weight(request).await
                };
                self.fleet.ask(set).await?
            }
        };
        Ok(revision(&written))
    }

    async fn roll_back(&self, fields: &Fields) -> Result<Notice, Refused> {
        let request = v1::RollbackSpecRequest {
            revision: fields.text("revision").to_owned(),
            expected_revision: fields.text("expect").to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let roll = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.rollback_spec(request).await
        };
        let written = self.fleet.ask(roll).await?;
        let words = format!("Rolled back to {}.", fields.text("revision"));
        Ok(of_spec(written, &words))
    }

    async fn confirm(&self, fields: &Fields) -> Result<Notice, Refused> {
        let backend = fields.text("backend");
        let going = fields.text("going").split(',').map(str::to_owned);
        let request = v1::ConfirmEndpointsRequest {
            backend: backend.to_owned(),
            expected: going.collect(),
        };
        let confirm = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.confirm_endpoints(request).await
        };
        let done = self.fleet.ask(confirm).await?;
        let gone = words::names(done.gone.iter().map(String::as_str));
        Ok(Notice::done(format!("Removed {gone} from {backend}.")))
    }
}

/// What came of a new spec.
pub(crate) fn of_spec(written: v1::WriteSpecResponse, words: &str) -> Notice {
    let warnings = told(&written.warnings);
    if let Some(rollout) = &written.rollout {
        let names = running(rollout);
        return Notice::done(format!(
            "{names} the new spec first, and the other nodes follow.{warnings}"
        ));
    }
    let words = match written.unchanged {
        true => "The spec is unchanged.".to_owned(),
        false => format!("{words}{warnings}"),
    };
    Notice {
        words,
        revision: Some(written.revision.unwrap_or_default().revision),
        ..Notice::default()
    }
}

/// Warnings as more sentences.
pub(crate) fn told(warnings: &[v1::Finding]) -> String {
    let told = warnings.iter().map(|warning| match warning.path.as_str() {
        "" => format!(" {}.", warning.message),
        path => format!(" {path}: {}.", warning.message),
    });
    told.collect()
}

/// `lb1 runs`, `lb1, lb2 run`.
pub(crate) fn running(rollout: &v1::Rollout) -> String {
    let names = words::names(rollout.nodes.iter().map(|node| node.node_id.as_str()));
    let verb = if rollout.nodes.len() == 1 {
        "runs"
    } else {
        "run"
    };
    format!("{names} {verb}")
}

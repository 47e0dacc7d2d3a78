//! Handlers for the dashboard's forms that change the fleet (`POST /do/{action}`). Each handler returns a [`Notice`]:
//! the message that the next page shows, optionally with a form that undoes the change.
//!
//! A form that clears an override (an undo or an undrain) has a hidden field `since`. It holds the
//! [`override_version`] that the user saw. If the override has changed in the meantime, the form is rejected.

mod blocks;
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
use crate::client::RequestError;
use crate::fields::{Fields, url_encode};
use crate::formatting;
use crate::notice::Notice;
use crate::pages;

/// How many times to poll the agent that the dashboard is connected to, while waiting for a write to reach that agent.
const MAX_POLLS: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Performs a form's action, and redirects to the relevant page with a notice of the result.
pub(crate) async fn handle_action(
    Extension(session): Extension<Arc<Session>>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let fields = Fields::parse(&body);
    let backend_page = format!("backends?name={}&", url_encode(fields.text("backend")));
    let traffic_page = pages::traffic::url(&fields);
    // The redirect appends `done=ID`, which selects the notice to show. Each page URL therefore ends in `?` or `&`.
    let (page, result) = match action.as_str() {
        "drain-node" => ("fleet?", session.drain_node(&fields).await),
        "undrain-node" => ("fleet?", session.undrain_node(&fields).await),
        "forget-node" => ("members?", session.forget_node(&fields).await),
        "leave-fleet" => ("members?", session.leave_fleet(&fields).await),
        "servers" => (backend_page.as_str(), session.change_servers(&fields).await),
        "block" => (traffic_page.as_str(), session.block(&fields).await),
        "unblock" => ("blocks?", session.unblock(&fields).await),
        "rollback" => ("spec?", session.roll_back(&fields).await),
        "rollout" => ("fleet?", session.control_rollout(&fields).await),
        "confirm" => ("sources?", session.confirm_removals(&fields).await),
        _ => return (StatusCode::NOT_FOUND, "unknown action").into_response(),
    };
    session.fleet.invalidate_snapshot().await;
    let id = session.notices.put(result.unwrap_or_else(Notice::from));
    Redirect::to(&format!("../{page}done={id}")).into_response()
}

/// Returns how long the override should last. The form field `for` holds that duration in seconds.
fn requested_duration(fields: &Fields) -> Option<pbjson_types::Duration> {
    let seconds = fields.text("for").parse().ok()?;
    Some(Duration::from_secs(seconds).into())
}

fn written_revision(response: &v1::WriteOverrideResponse) -> Option<Revision> {
    response.revision.as_ref()?.revision.parse().ok()
}

/// Returns the error for a form whose `since` field no longer matches the override of `subject`.
fn conflict_error(subject: &str) -> RequestError {
    RequestError::from(format!(
        "another user has changed {subject} since this page loaded; the current state is shown below"
    ))
}

fn form_field(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

/// Returns the version of an override, which is its creation time. Returns an empty string if there is no override.
pub(crate) fn override_version(provenance: Option<&v1::Provenance>) -> String {
    let since = provenance.and_then(|provenance| provenance.since.as_ref());
    since.map_or_else(String::new, |at| format!("{}.{}", at.seconds, at.nanos))
}

#[derive(Clone, Copy)]
enum ServerChange {
    State(ServerState),
    Weight(u32),
}

impl ServerChange {
    fn from_form(fields: &Fields) -> Result<Self, RequestError> {
        match fields.text("do") {
            "drain" => Ok(Self::State(ServerState::Drain)),
            "maint" => Ok(Self::State(ServerState::Maint)),
            "ready" => Ok(Self::State(ServerState::Ready)),
            "weight" => {
                let weight = fields.text("weight");
                weight.parse().map(Self::Weight).map_err(|_| {
                    RequestError::from(format!("invalid weight {weight:?}; use 0 to 256"))
                })
            }
            _ => Err(RequestError::from("select an action".to_owned())),
        }
    }

    fn success_message(self, servers: &[&str]) -> String {
        let names = formatting::names(servers.iter().copied());
        let verb = if servers.len() == 1 { "is" } else { "are" };
        match self {
            Self::State(ServerState::Drain) => {
                format!("{names} {verb} drained on all load balancers.")
            }
            Self::State(ServerState::Maint) => {
                format!("{names} {verb} in maintenance on all load balancers.")
            }
            Self::State(_) => format!("{names} {verb} ready."),
            Self::Weight(weight) => format!("{names}: weight {weight}."),
        }
    }

    fn takes_servers_out_of_service(self) -> bool {
        matches!(self, Self::State(ServerState::Drain | ServerState::Maint))
    }
}

impl Session {
    async fn drain_node(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let node = fields.text("node");
        let request = v1::DrainNodeRequest {
            node_id: node.to_owned(),
            lasting: requested_duration(fields),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let drain = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.drain_node(request).await
        };
        let min_revision = written_revision(&self.fleet.write(drain).await?);
        let message = format!(
            "{node} is drained: it is removed from DNS, and its health endpoint reports the drain."
        );
        // The undo form needs the version of the new override. Failing to read the version is not an error, because the
        // drain has already succeeded. `since` is then empty, so submitting the undo form will fail.
        let since = self
            .drain_version(node, min_revision)
            .await
            .unwrap_or_default();
        let undo_fields = vec![form_field("node", node), form_field("since", &since)];
        Ok(Notice::success(message).with_undo("undrain-node", undo_fields))
    }

    /// Returns the [`override_version`] of the override that drains `node`.
    async fn drain_version(
        &self,
        node: &str,
        min_revision: Option<Revision>,
    ) -> Result<String, RequestError> {
        let nodes = self.overrides(min_revision).await?.nodes;
        let drained = nodes.iter().find(|item| item.node_id == node);
        Ok(override_version(
            drained.and_then(|drained| drained.provenance.as_ref()),
        ))
    }

    async fn undrain_node(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let node = fields.text("node");
        if self.drain_version(node, None).await? != fields.text("since") {
            return Err(conflict_error(node));
        }
        let request = v1::UndrainNodeRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let undrain = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.undrain_node(request).await
        };
        self.fleet.write(undrain).await?;
        Ok(Notice::success(format!("{node} is back in service.")))
    }

    async fn forget_node(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let node = fields.text("node");
        let request = v1::ForgetNodeRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let forget = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.forget_node(request).await
        };
        self.fleet.write(forget).await?;
        Ok(Notice::success(format!(
            "{node} was removed and no longer counts toward the quorum."
        )))
    }

    async fn leave_fleet(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let node = fields.text("node");
        let request = v1::LeaveFleetRequest {
            node_id: node.to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let leave = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.leave_fleet(request).await
        };
        self.fleet.write(leave).await?;
        Ok(Notice::success(format!(
            "{node} has left the fleet. Its HAProxy keeps running, and its agent rejoins if restarted."
        )))
    }

    /// Lists the overrides. If `min_revision` is given, first waits briefly for the connected agent to receive it.
    async fn overrides(
        &self,
        min_revision: Option<Revision>,
    ) -> Result<v1::ListOverridesResponse, RequestError> {
        let mut remaining_polls = MAX_POLLS;
        loop {
            let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
                admin.list_overrides(v1::ListOverridesRequest {}).await
            };
            let response = self.fleet.call(list).await?;
            let current = response.revision.as_ref();
            let current = current.and_then(|current| current.revision.parse().ok());
            // `None` is less than any revision, so without `min_revision` the first response is returned.
            if current >= min_revision || remaining_polls == 0 {
                return Ok(response);
            }
            remaining_polls -= 1;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the [`override_version`] of each of `servers`, in the same order.
    async fn server_override_versions(
        &self,
        backend: &str,
        servers: &[&str],
        min_revision: Option<Revision>,
    ) -> Result<Vec<String>, RequestError> {
        let overrides = self.overrides(min_revision).await?.servers;
        let versions = servers.iter().map(|server| {
            let entry = overrides
                .iter()
                .find(|item| item.backend == backend && item.server == *server);
            override_version(entry.and_then(|entry| entry.provenance.as_ref()))
        });
        Ok(versions.collect())
    }

    /// Changes the selected servers one at a time. If one change is rejected, the earlier changes remain.
    async fn change_servers(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let backend = fields.text("backend");
        // A table row can represent several servers. Its checkbox then submits their names, separated by commas.
        let servers: Vec<_> = fields
            .all("server")
            .flat_map(|names| names.split(','))
            .collect();
        if servers.is_empty() {
            return Err(RequestError::from(
                "no server is selected; select at least one".to_owned(),
            ));
        }
        let change = ServerChange::from_form(fields)?;

        let previous_versions = self
            .server_override_versions(backend, &servers, None)
            .await?;
        // Only an undo form has `since` fields.
        let expected_versions: Vec<_> = fields.all("since").collect();
        if !expected_versions.is_empty() && expected_versions != previous_versions {
            return Err(conflict_error(&formatting::names(servers.iter().copied())));
        }

        let comment = fields.text("comment");
        let mut last_revision = None;
        for (index, server) in servers.iter().enumerate() {
            let duration = requested_duration(fields);
            match self
                .change_server(backend, server, change, duration, comment)
                .await
            {
                Ok(revision) => last_revision = revision,
                Err(error) if index == 0 => return Err(error),
                Err(error) => {
                    let changed = formatting::names(servers.iter().copied().take(index));
                    let message = format!(
                        "Changed {changed}, and stopped at {server}: {}",
                        error.message
                    );
                    return Ok(Notice::failure(message));
                }
            }
        }

        let message = change.success_message(&servers);
        // The undo form can only set the servers to ready. It is therefore offered only after a drain or maint, and
        // only if none of the servers had an earlier override.
        let had_overrides = previous_versions.iter().any(|version| !version.is_empty());
        if !change.takes_servers_out_of_service() || had_overrides {
            return Ok(Notice::success(message));
        }
        let mut undo_fields = vec![form_field("backend", backend), form_field("do", "ready")];
        undo_fields.extend(servers.iter().map(|server| form_field("server", server)));
        let new_versions = self
            .server_override_versions(backend, &servers, last_revision)
            .await;
        // Offer no undo if the versions cannot be read. Without them, an undo could clear another user's override.
        let Ok(new_versions) = new_versions else {
            return Ok(Notice::success(message));
        };
        undo_fields.extend(
            new_versions
                .iter()
                .map(|version| form_field("since", version)),
        );
        Ok(Notice::success(message).with_undo("servers", undo_fields))
    }

    /// Sets one server's state or weight. Returns the new revision of the overrides.
    async fn change_server(
        &self,
        backend: &str,
        server: &str,
        change: ServerChange,
        duration: Option<pbjson_types::Duration>,
        comment: &str,
    ) -> Result<Option<Revision>, RequestError> {
        let [backend, server, comment] = [backend, server, comment].map(str::to_owned);
        let response = match change {
            ServerChange::State(state) => {
                let request = v1::SetServerStateRequest {
                    backend,
                    server,
                    state: state.into(),
                    lasting: duration,
                    comment,
                    ..Default::default()
                };
                let set = |mut admin: v1::admin_client::AdminClient<_>| async move {
                    admin.set_server_state(request).await
                };
                self.fleet.write(set).await?
            }
            ServerChange::Weight(weight) => {
                let request = v1::SetServerWeightRequest {
                    backend,
                    server,
                    weight: Some(weight),
                    lasting: duration,
                    comment,
                    ..Default::default()
                };
                let set = |mut admin: v1::admin_client::AdminClient<_>| async move {
                    admin.set_server_weight(request).await
                };
                self.fleet.write(set).await?
            }
        };
        Ok(written_revision(&response))
    }

    async fn roll_back(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let request = v1::RollbackSpecRequest {
            revision: fields.text("revision").to_owned(),
            expected_revision: fields.text("expect").to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let rollback = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.rollback_spec(request).await
        };
        let response = self.fleet.write(rollback).await?;
        let message = format!("Rolled back to {}.", fields.text("revision"));
        Ok(spec_notice(response, &message))
    }

    /// Approves a removal of servers that service discovery has deferred.
    async fn confirm_removals(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let backend = fields.text("backend");
        // The form field `going` lists the servers that the page showed as awaiting removal by discovery.
        let expected = fields.text("going").split(',').map(str::to_owned);
        let request = v1::ConfirmEndpointsRequest {
            backend: backend.to_owned(),
            expected: expected.collect(),
        };
        let confirm = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.confirm_endpoints(request).await
        };
        let response = self.fleet.call(confirm).await?;
        let removed = formatting::names(response.gone.iter().map(String::as_str));
        Ok(Notice::success(format!(
            "Removed {removed} from {backend}."
        )))
    }
}

/// Builds the notice for a spec write. The notice normally shows `message`. If the write started a rollout or changed
/// nothing, the notice reports that instead.
pub(crate) fn spec_notice(response: v1::WriteSpecResponse, message: &str) -> Notice {
    let warnings = format_warnings(&response.warnings);
    if let Some(rollout) = &response.rollout {
        let canaries = canaries_run(rollout);
        return Notice::success(format!(
            "{canaries} the new spec first, and the other nodes follow.{warnings}"
        ));
    }
    let message = match response.unchanged {
        true => "The spec is unchanged.".to_owned(),
        false => format!("{message}{warnings}"),
    };
    Notice {
        message,
        revision: Some(response.revision.unwrap_or_default().revision),
        ..Notice::default()
    }
}

/// Formats each warning as a sentence with a leading space, to be appended to a message.
pub(crate) fn format_warnings(warnings: &[v1::Finding]) -> String {
    let sentences = warnings.iter().map(|warning| match warning.path.as_str() {
        "" => format!(" {}.", warning.message),
        path => format!(" {path}: {}.", warning.message),
    });
    sentences.collect()
}

/// Returns the canaries as the start of a sentence: `lb1 runs` or `lb1, lb2 run`.
pub(crate) fn canaries_run(rollout: &v1::Rollout) -> String {
    let names = formatting::names(rollout.nodes.iter().map(|node| node.node_id.as_str()));
    let verb = if rollout.nodes.len() == 1 {
        "runs"
    } else {
        "run"
    };
    format!("{names} {verb}")
}

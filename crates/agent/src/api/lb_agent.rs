//! The agent's side of the lb-agent gateway ([`hafleet_gateways::lb_agent`]). It applies requests to the fleet or to
//! this node only.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_api::query::{Questions as _, Terms};
use hafleet_api::{Failure, Gate, v1};
use hafleet_cluster::View;
use hafleet_dataplane::{LocalConfig, LocalConfigError};
use hafleet_gateways::lb_agent::{Keys, LbAgent, Local, Scope, Sent, Settings};
use hafleet_identity::{Visitors, WhichUser};
use hafleet_model::report::ApplyState;
use hafleet_model::{Revision, Spec, spec, with_causes};
use hafleet_query::{Asked, Missing};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::AdminApi;
use crate::config::LimitsConfig;
use crate::ports::Port;

/// The maximum number of attempts to write a configuration when the spec changes concurrently.
const MAX_ATTEMPTS: u32 = 3;
/// The time allowed for this node's HAProxy to apply a spec: two reloads and the delay between them.
const APPLYING: Duration = Duration::from_secs(25);

/// Implements [`LbAgent`] with the administration API.
struct AgentLb {
    api: AdminApi,
    scope: Scope,
}

/// Serves the lb-agent listener, if one is configured, until `stop` is cancelled.
pub(crate) async fn serve(
    endpoint: Option<(Settings, Port)>,
    api: AdminApi,
    gate: Gate,
    limits: LimitsConfig,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((config, port)) = endpoint else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;

    let tls = config.tls.then_some(&api.credentials);
    let incoming = Visitors::listen(
        listener,
        tls.map(Arc::as_ref),
        limits.connections(),
        which_user(config.keys(), &api),
    );
    let incoming = incoming.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %config.listen, tls = config.tls, "listening for lb-agent requests");
    let adapter = AgentLb {
        api,
        scope: config.scope,
    };
    let deadline = limits.requests().message_deadline;
    hafleet_gateways::lb_agent::serve(incoming, Arc::new(adapter), gate, config, deadline, stop)
        .await;
    Ok(())
}

/// Returns a function that identifies the local user behind a connection, or `None` if loopback callers are not
/// trusted.
fn which_user(auth: Keys, api: &AdminApi) -> Option<WhichUser> {
    let inspector = api.local.renderer.inspector.clone();
    let users = auth.users;
    let trusts_loopback = auth.local != Local::Refused;
    trusts_loopback.then(|| {
        Arc::new(move |stream: &TcpStream| inspector.local_user(stream, |uid| users.has(uid))) as _
    })
}

#[async_trait]
impl LbAgent for AgentLb {
    async fn configure(&self, posted: Sent) -> Result<Option<Revision>, Failure> {
        let Sent {
            configuration,
            author,
            comment,
        } = posted;
        match self.scope {
            Scope::Fleet => {
                let revision = self.configure_fleet(&configuration, comment);
                revision.await.map(Some)
            }
            Scope::ThisNode => {
                let result = self.configure_node(&configuration, author, comment);
                result.await.map(|()| None)
            }
        }
    }

    async fn servers(&self, backend: &str, scope: Scope) -> Asked {
        let request = hafleet_gateways::lb_agent::wanted([backend.to_owned()].into());
        if scope == Scope::Fleet {
            return self.api.queries.ask(&request, Terms::default()).await;
        }
        match self.api.queries.part(request).await {
            Ok(part) => Asked {
                parts: vec![part],
                ..Asked::default()
            },
            Err(failure) => Asked {
                missing: vec![Missing {
                    node_id: self.api.fleet.node.to_string(),
                    reason: failure.to_string(),
                }],
                ..Asked::default()
            },
        }
    }
}

impl AgentLb {
    async fn configure_node(
        &self,
        configuration: &str,
        author: String,
        comment: String,
    ) -> Result<(), Failure> {
        let spec = spec::of_haproxy_cfg(configuration, &Spec::default());
        self.api.changes.check_local_config(&spec).await?;
        let result = self
            .api
            .local
            .local_config
            .give(LocalConfig::new(spec, author, comment))
            .await;
        result.map_err(|error| match error {
            LocalConfigError::Slow => Failure::TimedOut(error.to_string()),
            LocalConfigError::Keep { .. } | LocalConfigError::Refused(_) => {
                Failure::Internal(error.to_string())
            }
        })
    }

    async fn configure_fleet(
        &self,
        configuration: &str,
        comment: String,
    ) -> Result<Revision, Failure> {
        if let Some(local_config) = self.api.local.local_config.newest() {
            return Err(Failure::HasOwnConfiguration {
                node: self.api.fleet.node.clone(),
                own: local_config.words(),
            });
        }
        let mut attempts = 1;
        let written = loop {
            let written = self.write(configuration, &comment).await;
            match written {
                Err(failure) if failure.is_conflict() && attempts < MAX_ATTEMPTS => attempts += 1,
                written => break written?,
            }
        };
        let revision = written.revision.unwrap_or_default().revision;
        let revision = revision
            .parse()
            .map_err(|_| Failure::Internal(format!("{revision:?} is no revision")))?;
        if !written.committed {
            return Err(Failure::TimedOut(format!(
                "{revision} is stored by {} of {} nodes ({}), which is no majority: it may be lost; `hafleet spec history` tells",
                written.stored_by.len(),
                written.known_nodes,
                written.stored_by.join(", ")
            )));
        }
        self.applied(revision).await.map(|()| revision)
    }

    /// Writes `configuration` as the fleet's spec, keeping the current DNS records and rollout settings. The change
    /// skips the staged rollout, because lb-agent clients wait for it to take effect.
    async fn write(
        &self,
        configuration: &str,
        comment: &str,
    ) -> Result<v1::WriteSpecResponse, Failure> {
        let specs = &self.api.fleet.specs;
        let current = specs.document();
        let previous = match &current {
            None => Spec::default(),
            Some(current) => {
                let loaded = specs.read(current).map_err(|diagnostics| {
                    let revision = current.revision();
                    Failure::Internal(format!(
                        "the names in DNS of the fleet's spec {revision} are to stay, and it cannot be read here: {diagnostics}"
                    ))
                })?;
                loaded.spec.clone()
            }
        };
        let expected = current.map(|current| current.revision().to_string());
        let request = v1::ApplySpecRequest {
            spec: spec::of_haproxy_cfg(configuration, &previous),
            expected_revision: expected.unwrap_or_default(),
            comment: comment.to_owned(),
            now: true,
            // lb-agent clients are unaware of routing tests and cannot fix them.
            without_tests: true,
            ..v1::ApplySpecRequest::default()
        };
        let written = self.api.client().apply_spec(request).await;
        let written = written.map_err(|status| Failure::Answered(Box::new(status)))?;
        Ok(written.into_inner())
    }

    /// Waits until this node's HAProxy runs `revision` or a later one.
    async fn applied(&self, revision: Revision) -> Result<(), Failure> {
        let mut view = self.api.fleet.cluster.view();
        let apply_outcome = |view: &View| {
            let apply = view.own().map(|own| own.report.apply.clone())?;
            match apply {
                apply if apply.running().is_some_and(|running| running >= revision) => Some(Ok(())),
                ApplyState::Failed {
                    revision: failed_revision,
                    error,
                    ..
                } if failed_revision >= revision => Some(Err(error)),
                _ => None,
            }
        };
        let final_view = view.wait_for(|view| apply_outcome(view).is_some());
        let final_view = timeout(APPLYING, final_view).await;
        let final_view = final_view.ok().and_then(Result::ok);
        match final_view.as_deref().and_then(|view| apply_outcome(view)) {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(Failure::Internal(format!(
                "{revision} is the fleet's spec now, and HAProxy of {} could not be brought to it: {error}",
                self.api.fleet.node
            ))),
            None => Err(Failure::TimedOut(format!(
                "{revision} is the fleet's spec now, and HAProxy of {} was not brought to it within {APPLYING:?}; `hafleet status` tells how it goes",
                self.api.fleet.node
            ))),
        }
    }
}

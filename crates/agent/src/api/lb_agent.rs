//! Connects [`hafleet_gateways::lb_agent`], an emulation of the lb-agent tool, to this agent. A client posts a whole
//! haproxy.cfg. Depending on the [`Scope`], that file becomes either the fleet's spec or a *node-local configuration*,
//! which this node alone runs in place of the spec.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_api::query::{QueryHandler as _, QueryOptions};
use hafleet_api::{Failure, Gate, v1};
use hafleet_cluster::View;
use hafleet_dataplane::{LocalConfig, LocalConfigError};
use hafleet_gateways::lb_agent::{
    AuthConfig, LbAgent, LoopbackIdentity, PostedConfig, Scope, Settings,
};
use hafleet_identity::{HttpIncoming, UidLookup};
use hafleet_model::report::ApplyState;
use hafleet_model::{Revision, Spec, spec, with_causes};
use hafleet_query::{GatheredResults, Missing};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::AdminApi;
use crate::config::LimitsConfig;
use crate::ports::Port;

/// The maximum number of attempts to write the spec. An attempt is repeated only if another write conflicts with it.
const MAX_ATTEMPTS: u32 = 3;
/// How long to wait for this node to apply a spec. It is long enough for two HAProxy reloads with a delay between them.
const APPLY_TIMEOUT: Duration = Duration::from_secs(25);

struct LbAgentAdapter {
    api: AdminApi,
    scope: Scope,
}

/// Serves the lb-agent listener until `stop` is cancelled. If no listener is configured, this task still waits for
/// `stop`, because the agent exits when any task returns early.
pub(crate) async fn serve(
    configured_listener: Option<(Settings, Port)>,
    api: AdminApi,
    gate: Gate,
    limits: LimitsConfig,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((settings, port)) = configured_listener else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;

    let tls = settings.tls.then_some(&api.credentials);
    let incoming = HttpIncoming::listen(
        listener,
        tls.map(Arc::as_ref),
        limits.connections(),
        uid_lookup(settings.auth_config(), &api),
    );
    let incoming = incoming.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %settings.listen, tls = settings.tls, "listening for lb-agent requests");
    let adapter = LbAgentAdapter {
        api,
        scope: settings.scope,
    };
    let deadline = limits.requests().message_deadline;
    hafleet_gateways::lb_agent::serve(incoming, Arc::new(adapter), gate, settings, deadline, stop)
        .await;
    Ok(())
}

/// Returns a function that finds the Unix user behind a connection. Returns `None` if loopback callers are not trusted.
fn uid_lookup(auth: AuthConfig, api: &AdminApi) -> Option<UidLookup> {
    let inspector = api.local.renderer.inspector.clone();
    let users = auth.users;
    let trusts_loopback = auth.loopback_identity != LoopbackIdentity::Rejected;
    trusts_loopback.then(|| {
        Arc::new(move |stream: &TcpStream| inspector.local_user(stream, |uid| users.contains(uid)))
            as _
    })
}

#[async_trait]
impl LbAgent for LbAgentAdapter {
    /// Returns the new spec revision, or `None` for a node-local configuration, which has no revision.
    async fn configure(&self, posted: PostedConfig) -> Result<Option<Revision>, Failure> {
        let PostedConfig {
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

    async fn server_stats(&self, backend: &str, scope: Scope) -> GatheredResults {
        let request = hafleet_gateways::lb_agent::stats_request([backend.to_owned()].into());
        if scope == Scope::Fleet {
            return self
                .api
                .queries
                .gather(&request, QueryOptions::default())
                .await;
        }
        match self.api.queries.partial_result(request).await {
            Ok(partial) => GatheredResults {
                partial_results: vec![partial],
                ..GatheredResults::default()
            },
            Err(failure) => GatheredResults {
                missing: vec![Missing {
                    node_id: self.api.fleet.node.to_string(),
                    reason: failure.to_string(),
                }],
                ..GatheredResults::default()
            },
        }
    }
}

impl LbAgentAdapter {
    /// Validates `configuration` and applies it to this node only, in place of the fleet's spec.
    async fn configure_node(
        &self,
        configuration: &str,
        author: String,
        comment: String,
    ) -> Result<(), Failure> {
        let spec = spec::wrap_haproxy_cfg(configuration, &Spec::default());
        self.api.changes.check_local_config(&spec).await?;
        let result = self
            .api
            .local
            .local_config
            .apply(LocalConfig::new(spec, author, comment))
            .await;
        result.map_err(|error| match error {
            LocalConfigError::TimedOut => Failure::TimedOut(error.to_string()),
            LocalConfigError::Persist { .. } | LocalConfigError::Rejected(_) => {
                Failure::Internal(error.to_string())
            }
        })
    }

    /// Writes `configuration` as the fleet's spec, and waits until this node has applied it. The write is retried if it
    /// conflicts with another write. Fails if this node has a node-local configuration, or no quorum stores the spec.
    async fn configure_fleet(
        &self,
        configuration: &str,
        comment: String,
    ) -> Result<Revision, Failure> {
        if let Some(local_config) = self.api.local.local_config.current() {
            return Err(Failure::HasOwnConfiguration {
                node: self.api.fleet.node.clone(),
                own: local_config.describe(),
            });
        }
        let mut attempts = 1;
        let written = loop {
            let written = self.write_spec(configuration, &comment).await;
            match written {
                Err(failure) if failure.is_conflict() && attempts < MAX_ATTEMPTS => attempts += 1,
                written => break written?,
            }
        };
        let revision = written.revision.unwrap_or_default().revision;
        let revision = revision
            .parse()
            .map_err(|_| Failure::Internal(format!("{revision:?} is not a valid revision")))?;
        if !written.committed {
            return Err(Failure::TimedOut(format!(
                "{revision} is stored by only {} of {} nodes ({}), which is not a quorum, so it may be lost, but can still take effect; check `hafleet spec history`",
                written.stored_by.len(),
                written.known_nodes,
                written.stored_by.join(", ")
            )));
        }
        self.wait_until_applied(revision).await.map(|()| revision)
    }

    /// Makes one attempt to write `configuration` as the fleet's spec. Keeps the [`Spec::preserved_sections`] of the
    /// current spec, such as the DNS settings.
    async fn write_spec(
        &self,
        configuration: &str,
        comment: &str,
    ) -> Result<v1::WriteSpecResponse, Failure> {
        let specs = &self.api.fleet.specs;
        let current_document = specs.document();
        let current_spec = match &current_document {
            None => Spec::default(),
            Some(document) => {
                let loaded = specs.read(document).map_err(|diagnostics| {
                    let revision = document.revision();
                    Failure::Internal(format!(
                        "cannot preserve the DNS settings of the fleet's spec {revision}, because this agent cannot parse it: {diagnostics}"
                    ))
                })?;
                loaded.spec.clone()
            }
        };
        if !current_spec.teams.is_empty() {
            let problem = "a complete HAProxy configuration would remove the services of all teams; remove `teams` from \
                 the fleet's spec first";
            return Err(Failure::invalid("configuration", problem));
        }
        let expected = current_document.map(|document| document.revision().to_string());
        let request = v1::ApplySpecRequest {
            spec: spec::wrap_haproxy_cfg(configuration, &current_spec),
            expected_revision: expected.unwrap_or_default(),
            comment: comment.to_owned(),
            // Skip the rollout, because lb-agent clients wait until the change is applied.
            now: true,
            // Skip the spec's routing tests, because an lb-agent client has no way to update a test that fails.
            without_tests: true,
            ..v1::ApplySpecRequest::default()
        };
        let written = self.api.client().apply_spec(request).await;
        let written = written.map_err(|status| Failure::Remote(Box::new(status)))?;
        Ok(written.into_inner())
    }

    /// Waits until this node's HAProxy runs `revision` or a later revision.
    async fn wait_until_applied(&self, revision: Revision) -> Result<(), Failure> {
        let mut views = self.api.fleet.cluster.view();
        let outcome_reported = views.wait_for(|view| local_apply_outcome(view, revision).is_some());
        let waited = timeout(APPLY_TIMEOUT, outcome_reported).await;
        let final_view = waited.ok().and_then(Result::ok);
        match final_view
            .as_deref()
            .and_then(|view| local_apply_outcome(view, revision))
        {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(Failure::Internal(format!(
                "{revision} is now the fleet's spec, but {} failed to apply it to HAProxy: {error}",
                self.api.fleet.node
            ))),
            None => Err(Failure::TimedOut(format!(
                "{revision} is now the fleet's spec, but {} did not apply it to HAProxy within {APPLY_TIMEOUT:?}; check `hafleet status`",
                self.api.fleet.node
            ))),
        }
    }
}

/// Returns `None` until this node has either applied `revision` or failed to apply it.
fn local_apply_outcome(view: &View, revision: Revision) -> Option<Result<(), String>> {
    let apply = &view.local_member()?.report.apply;
    if apply.running().is_some_and(|running| running >= revision) {
        return Some(Ok(()));
    }
    match apply {
        ApplyState::Failed {
            revision: failed_revision,
            error,
            ..
        } if *failed_revision >= revision => Some(Err(error.clone())),
        _ => None,
    }
}

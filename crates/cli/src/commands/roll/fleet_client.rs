//! The fleet client of `hafleet backend roll`. It reads server states, runs safety checks, and sets the overrides that
//! take servers out of service. If an agent fails, the client connects to another agent.

use std::time::Duration;

use hafleet_api::WriteResponse as _;
use hafleet_api::query::QueryOptions;
use hafleet_api::v1::{self, ServerState};
use hafleet_query::{Check, CheckResult, Expression};
use tokio::time::Instant;

use super::snapshot::{self, BackendSnapshot};
use crate::client::{Client, into_message};
use crate::commands::old_processes::OldProcesses;
use crate::commands::queries::querier::Querier;
use crate::failure::{Exit, Failure};
use crate::options::Target;

/// The time for which a write is retried while the fleet is unreachable.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct FleetClient<'a> {
    target: &'a Target,
    backend: &'a str,
    options: QueryOptions,
    /// The expression whose result is a [`BackendSnapshot`].
    query: Expression,
    client: Option<Client>,
    /// The comment on each override, which tells other operators why the server is out of service.
    comment: String,
}

impl<'a> FleetClient<'a> {
    pub(super) fn new(
        backend: &'a str,
        allow_missing: u32,
        target: &'a Target,
    ) -> Result<Self, Failure> {
        let options = QueryOptions {
            allow_missing,
            ..QueryOptions::default()
        };
        Ok(Self {
            target,
            backend,
            options,
            query: snapshot::snapshot_query(backend)?,
            client: None,
            comment: String::new(),
        })
    }

    pub(super) fn set_comment(&mut self, comment: String) {
        self.comment = comment;
    }

    pub(super) async fn fleet_name(&self) -> Result<String, Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::GetStatusRequest {});
        Ok(into_message(client.admin.get_status(request).await)?.fleet)
    }

    /// Removes the cached connection and returns it, or opens a new connection. Callers put the connection back only
    /// after a successful request. The request after a failure therefore reconnects.
    async fn take_client(&mut self) -> Result<Client, Failure> {
        match self.client.take() {
            Some(client) => Ok(client),
            None => Client::connect(self.target).await,
        }
    }

    pub(super) async fn snapshot(&mut self) -> Result<BackendSnapshot, Failure> {
        let client = self.take_client().await?;
        let mut querier = Querier::from_client(client.clone(), self.options);
        let evaluation = querier.evaluate(&self.query).await?;
        self.client = Some(client.clone());
        let missing = evaluation.missing.iter();
        let missing = missing.map(|missing| format!("\n{}: {}", missing.node_id, missing.reason));
        let missing: String = missing.collect();
        let value = evaluation
            .outcome
            .map_err(|reason| Failure::new(Exit::Refused, format!("{reason}{missing}")))?;
        let mut snapshot = BackendSnapshot::from_value(value).ok_or_else(|| {
            let message = "the agent's response has an unexpected format; check that the agent and the CLI have the same version";
            Failure::new(Exit::Failed, message)
        })?;
        // Query the old processes second. A reload between the two queries then cannot hide any sessions.
        snapshot.old_processes =
            OldProcesses::query(&client, &snapshot.load_balancers, self.backend).await;
        Ok(snapshot)
    }

    pub(super) async fn check(&mut self, check: &Check) -> Result<CheckResult, Failure> {
        let client = self.take_client().await?;
        let mut querier = Querier::from_client(client.clone(), self.options);
        let result = querier.check(check).await?;
        self.client = Some(client);
        Ok(result)
    }

    pub(super) async fn server_overrides(&self) -> Result<Vec<v1::ServerOverride>, Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::ListOverridesRequest {});
        let mut servers = into_message(client.admin.list_overrides(request).await)?.servers;
        servers.retain(|server| server.backend == self.backend);
        Ok(servers)
    }

    /// Sets a server's state, retrying while the fleet is unreachable. Fails unless a quorum stores the override.
    pub(super) async fn set_state(&self, server: &str, state: ServerState) -> Result<(), Failure> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let mut is_retry = false;
        loop {
            match self.try_set_state(server, state).await {
                Err(failure) if failure.exit == Exit::Unreachable && Instant::now() < deadline => {
                    is_retry = true;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(failure) if is_retry => return Err(failure.after_possible_write()),
                result => return result,
            }
        }
    }

    async fn try_set_state(&self, server: &str, state: ServerState) -> Result<(), Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::SetServerStateRequest {
            backend: self.backend.to_owned(),
            server: server.to_owned(),
            state: state.into(),
            // The override never expires.
            lasting: None,
            comment: self.comment.clone(),
            force_without_majority: false,
        });
        let response = into_message(client.admin.set_server_state(request).await)?;
        Ok(response.require_commit()?)
    }
}

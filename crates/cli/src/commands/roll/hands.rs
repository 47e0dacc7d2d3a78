//! The fleet operations of a roll: reading server states, running safety checks and setting overrides. If an agent
//! fails during the roll, the client reconnects to another endpoint.

use std::time::Duration;

use hafleet_api::query::Terms;
use hafleet_api::v1::{self, ServerState};
use hafleet_query::{Answer, Check, Expression};
use tokio::time::Instant;

use super::sighting::{self, Sighting};
use crate::client::{Client, answer};
use crate::commands::questions::fleet::Asker;
use crate::failure::{Exit, Failure};
use crate::options::Target;

/// The time for which a write is retried while the fleet is unreachable.
const PATIENCE: Duration = Duration::from_secs(30);
const TRY_AGAIN: Duration = Duration::from_millis(500);

/// A reconnecting fleet client for one backend.
pub(super) struct Hands<'a> {
    target: &'a Target,
    backend: &'a str,
    terms: Terms,
    question: Expression,
    asker: Option<Asker>,
    comment: String,
}

impl<'a> Hands<'a> {
    pub(super) fn new(
        backend: &'a str,
        allow_missing: u32,
        target: &'a Target,
    ) -> Result<Self, Failure> {
        let options = Terms {
            allow_missing,
            ..Terms::default()
        };
        Ok(Self {
            target,
            backend,
            terms: options,
            question: sighting::question(backend)?,
            asker: None,
            comment: String::new(),
        })
    }

    /// Sets the comment that tells other operators why a server is out of service.
    pub(super) fn explain(&mut self, comment: String) {
        self.comment = comment;
    }

    pub(super) async fn fleet(&self) -> Result<String, Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::GetStatusRequest {});
        Ok(answer(client.admin.get_status(request).await)?.fleet)
    }

    async fn asker(&mut self) -> Result<Asker, Failure> {
        match self.asker.take() {
            Some(querier) => Ok(querier),
            None => Asker::of_fleet(self.terms, self.target).await,
        }
    }

    /// Queries the current state of the backend's servers on all load balancers.
    pub(super) async fn see(&mut self) -> Result<Sighting, Failure> {
        let mut querier = self.asker().await?;
        let evaluation = querier.evaluate(&self.question).await?;
        self.asker = Some(querier);
        let missing = evaluation.missing.iter();
        let missing = missing.map(|missing| format!("\n{}: {}", missing.node_id, missing.reason));
        let missing: String = missing.collect();
        let value = evaluation
            .outcome
            .map_err(|reason| Failure::new(Exit::Refused, format!("{reason}{missing}")))?;
        Sighting::read(value).ok_or_else(|| {
            let message = "the agent's response has an unexpected format; check that the agent and the CLI have the same version";
            Failure::new(Exit::Failed, message)
        })
    }

    /// Runs `check` across all load balancers.
    pub(super) async fn ask(&mut self, check: &Check) -> Result<Answer, Failure> {
        let mut querier = self.asker().await?;
        let result = querier.check(check).await?;
        self.asker = Some(querier);
        Ok(result)
    }

    /// Fetches the overrides of the backend's servers.
    pub(super) async fn by_hand(&self) -> Result<Vec<v1::ServerOverride>, Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::ListOverridesRequest {});
        let mut servers = answer(client.admin.list_overrides(request).await)?.servers;
        servers.retain(|server| server.backend == self.backend);
        Ok(servers)
    }

    /// Sets a server's state, and retries while the fleet is unreachable. Succeeds only if a quorum stores the
    /// override.
    pub(super) async fn set(&self, server: &str, state: ServerState) -> Result<(), Failure> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.set_once(server, state).await {
                Err(failure) if failure.exit == Exit::Unreachable && Instant::now() < deadline => {
                    tokio::time::sleep(TRY_AGAIN).await;
                }
                result => return result,
            }
        }
    }

    async fn set_once(&self, server: &str, state: ServerState) -> Result<(), Failure> {
        let mut client = Client::connect(self.target).await?;
        let request = client.request(v1::SetServerStateRequest {
            backend: self.backend.to_owned(),
            server: server.to_owned(),
            state: state.into(),
            lasting: None,
            comment: self.comment.clone(),
            force_without_majority: false,
        });
        let response = answer(client.admin.set_server_state(request).await)?;
        if response.committed {
            return Ok(());
        }
        Failure::not_committed(response.stored_by.len(), response.known_nodes, false)
    }
}

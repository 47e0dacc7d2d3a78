//! The gRPC client of a session. It uses one connection to any agent, and reconnects after a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::query::{self, Terms};
use hafleet_api::v1::{self, admin_client::AdminClient, node_status::Liveness};
use hafleet_api::{failure, v1::query_client::QueryClient};
use hafleet_model::Revision;
use hafleet_model::spec::Finding;
use hafleet_query::{Evaluation, Expression, Overview, Problem};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Response, Status};

use crate::session::{Connect, Connection};

const LIMIT: Duration = Duration::from_secs(20);
/// How long a node may take to report its metrics before it is shown as unreachable.
const NODE_LIMIT: Duration = Duration::from_secs(3);
/// How long a snapshot is cached, regardless of the number of open pages.
const FRESH: Duration = Duration::from_secs(3);
/// Additional cache time per server and node, because large fleets are expensive to query. With 50 nodes of 200
/// servers, the total is about 10 s.
const FRESH_PER_SERVER: Duration = Duration::from_micros(750);

/// How long chart data is cached.
const LATELY: Duration = Duration::from_secs(5);

/// A failed call or a rejected form.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refused {
    pub(crate) words: String,
    /// The validation errors, if a spec was rejected.
    pub(crate) findings: Vec<Finding>,
    /// The current spec revision, if the request expected a different one.
    pub(crate) newest: Option<Revision>,
}

impl From<String> for Refused {
    fn from(message: String) -> Self {
        Self {
            words: message,
            ..Self::default()
        }
    }
}

impl From<Status> for Refused {
    fn from(status: Status) -> Self {
        Self {
            words: status.message().to_owned(),
            findings: failure::findings(&status),
            newest: failure::newest_revision(&status),
        }
    }
}

/// The fleet's status and statistics at one point in time.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub(crate) status: v1::FleetStatus,
    pub(crate) overview: Overview,
    at: Instant,
}

impl Seen {
    fn is_fresh(&self) -> bool {
        let servers = self.overview.nodes.iter().map(|node| node.servers.len());
        let servers = u32::try_from(servers.sum::<usize>()).unwrap_or(u32::MAX);
        self.at.elapsed() < FRESH + FRESH_PER_SERVER.saturating_mul(servers)
    }
}

/// The latest snapshot and chart data of a fleet. Every role may read them, so sessions can share one cache.
#[derive(Debug, Default)]
pub struct Cache {
    seen: Mutex<Option<Arc<Seen>>>,
    activity: Mutex<(Option<Instant>, Arc<Activities>)>,
}

/// A client that calls the fleet on behalf of one user.
pub(crate) struct Fleet {
    way: Arc<dyn Connect>,
    connection: Mutex<Option<Connection>>,
    cache: Arc<Cache>,
}

/// Each node's traffic samples of the last ten minutes, keyed by node ID.
pub(crate) type Activities = BTreeMap<String, Vec<v1::Activity>>;

impl Fleet {
    pub(crate) fn new(connector: Arc<dyn Connect>, cache: Arc<Cache>) -> Self {
        Self {
            way: connector,
            connection: Mutex::default(),
            cache,
        }
    }

    /// Returns the reason that the user has lost access, if any.
    pub(crate) fn ended(&self) -> Option<String> {
        self.way.ended()
    }

    /// Returns the cached snapshot, or fetches a new one if it has expired.
    pub(crate) async fn seen(&self) -> Result<Arc<Seen>, Refused> {
        if let Some(reason) = self.ended() {
            return Err(reason.into());
        }
        // The lock is held during the fetch, so that concurrent callers share its result.
        let mut cached = self.cache.seen.lock().await;
        if let Some(snapshot) = cached.as_ref().filter(|snapshot| snapshot.is_fresh()) {
            return Ok(Arc::clone(snapshot));
        }
        let status =
            self.ask(|mut admin| async move { admin.get_status(v1::GetStatusRequest {}).await });
        let (status, overview) = tokio::join!(status, self.overview());
        let overview = overview.unwrap_or_default();
        let fetched_at = Instant::now();
        let mut status = status?;
        if self.way.is_for_all() {
            let problems = &mut status.problems;
            problems.retain(|problem| problem.id != Problem::OF_CALLER);
        }
        let snapshot = Arc::new(Seen {
            status,
            overview,
            at: fetched_at,
        });
        *cached = Some(Arc::clone(&snapshot));
        Ok(snapshot)
    }

    /// Discards the cached snapshot, so that the next page shows the effect of a change.
    pub(crate) async fn look_again(&self) {
        self.cache.seen.lock().await.take();
    }

    /// Returns the recent traffic of the live nodes in `snapshot`, omitting nodes that do not respond.
    pub(crate) async fn activity(&self, snapshot: &Seen) -> Arc<Activities> {
        let mut cached = self.cache.activity.lock().await;
        if cached.0.is_some_and(|at| at.elapsed() < LATELY) {
            return Arc::clone(&cached.1);
        }
        let nodes = snapshot.status.nodes.iter();
        let live = nodes.filter(|node| node.liveness() == Liveness::Live);
        let requests = live.map(|node| async move {
            let node_id = node.id.clone();
            let get = |mut admin: AdminClient<Connection>| async move {
                admin.get_node(v1::GetNodeRequest { node_id }).await
            };
            let detail = self.ask(get).await.ok()?;
            Some((node.id.clone(), detail.activity))
        });
        let activities = join_all(requests).await.into_iter().flatten().collect();
        *cached = (Some(Instant::now()), Arc::new(activities));
        Arc::clone(&cached.1)
    }

    async fn overview(&self) -> Result<Overview, Refused> {
        let expression = Overview::question().map_err(|error| Refused::from(error.to_string()))?;
        Overview::of(self.evaluate(&expression).await?).map_err(Refused::from)
    }

    /// Evaluates `expression` across all load balancers.
    pub(crate) async fn evaluate(&self, expression: &Expression) -> Result<Evaluation, Refused> {
        let options = Terms {
            // Unreachable nodes are displayed as such, and do not fail the query.
            allow_missing: u32::MAX,
            node_timeout: NODE_LIMIT,
            ..Terms::default()
        };
        let request = v1::EvaluateRequest {
            expression: expression.source().to_owned(),
            terms: Some(options.into()),
        };
        let mut client: QueryClient<Connection> = query::client(self.connection().await?);
        let response = timeout(LIMIT, client.evaluate(request)).await;
        let response = response.map_err(|_| Refused::from(no_answer()))??;
        let evaluation = Evaluation::try_from(response.into_inner());
        evaluation.map_err(|error| Refused::from(error.to_string()))
    }

    /// Makes an admin call with a timeout.
    pub(crate) async fn ask<T, F>(
        &self,
        call: impl FnOnce(AdminClient<Connection>) -> F,
    ) -> Result<T, Refused>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let admin = hafleet_api::client(self.connection().await?);
        let result = timeout(LIMIT, call(admin)).await;
        let is_disconnected = match &result {
            Ok(Err(status)) => status.code() == Code::Unavailable,
            Ok(Ok(_)) => false,
            Err(_) => true,
        };
        if is_disconnected {
            // Make the next call connect to a reachable agent.
            self.connection.lock().await.take();
        }
        let result = result.map_err(|_| Refused::from(no_answer()))?;
        Ok(result?.into_inner())
    }

    async fn connection(&self) -> Result<Connection, Refused> {
        if let Some(reason) = self.ended() {
            return Err(reason.into());
        }
        let mut connection = self.connection.lock().await;
        if let Some(connection) = connection.as_ref() {
            return Ok(connection.clone());
        }
        let new_connection = self.way.connect().await?;
        Ok(connection.insert(new_connection).clone())
    }
}

fn no_answer() -> String {
    format!("the agent did not respond within {} s", LIMIT.as_secs())
}

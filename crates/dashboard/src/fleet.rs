//! What is asked of the agents: any of them, over one connection while it is good.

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

/// How long a call may take.
const LIMIT: Duration = Duration::from_secs(20);
/// How long a node may take to tell its figures; one that takes longer is shown as silent.
const NODE_LIMIT: Duration = Duration::from_secs(3);
/// So old may be what is shown, however many pages are open.
const FRESH: Duration = Duration::from_secs(3);
/// And so much older for each server of each node, since all of them have to tell: with 50 nodes of 200 servers it is 10 s.
const FRESH_PER_SERVER: Duration = Duration::from_micros(750);

/// So old may curves be.
const LATELY: Duration = Duration::from_secs(5);

/// Why something was not done.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refused {
    pub(crate) words: String,
    /// What is wrong with a spec.
    pub(crate) findings: Vec<Finding>,
    /// The spec's revision, where another one was expected.
    pub(crate) newest: Option<Revision>,
}

impl From<String> for Refused {
    fn from(words: String) -> Self {
        Self {
            words,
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

/// A fleet at one moment.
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

/// What was last seen of a fleet. All who have pages may see it, so it is asked once for all of them.
#[derive(Debug, Default)]
pub struct Cache {
    seen: Mutex<Option<Arc<Seen>>>,
    activity: Mutex<(Option<Instant>, Arc<Activities>)>,
}

/// The fleet behind one person's pages.
pub(crate) struct Fleet {
    way: Arc<dyn Connect>,
    connection: Mutex<Option<Connection>>,
    cache: Arc<Cache>,
}

/// What each node did in the last ten minutes, by their ids.
pub(crate) type Activities = BTreeMap<String, Vec<v1::Activity>>;

impl Fleet {
    pub(crate) fn new(way: Arc<dyn Connect>, cache: Arc<Cache>) -> Self {
        Self {
            way,
            connection: Mutex::default(),
            cache,
        }
    }

    /// Why the person may ask no more.
    pub(crate) fn ended(&self) -> Option<String> {
        self.way.ended()
    }

    /// What all pages show, from a moment ago at most.
    pub(crate) async fn seen(&self) -> Result<Arc<Seen>, Refused> {
        if let Some(why) = self.ended() {
            return Err(why.into());
        }
        // Whoever waits here gets what whoever is first has asked.
        let mut last = self.cache.seen.lock().await;
        if let Some(seen) = last.as_ref().filter(|seen| seen.is_fresh()) {
            return Ok(Arc::clone(seen));
        }
        let status =
            self.ask(|mut admin| async move { admin.get_status(v1::GetStatusRequest {}).await });
        let (status, overview) = tokio::join!(status, self.overview());
        let overview = overview.unwrap_or_default();
        let at = Instant::now();
        let mut status = status?;
        if self.way.is_for_all() {
            let problems = &mut status.problems;
            problems.retain(|problem| problem.id != Problem::OF_CALLER);
        }
        let seen = Arc::new(Seen {
            status,
            overview,
            at,
        });
        *last = Some(Arc::clone(&seen));
        Ok(seen)
    }

    /// Has the next look be a new one.
    pub(crate) async fn look_again(&self) {
        self.cache.seen.lock().await.take();
    }

    /// What the live nodes of `seen` did lately. One that does not tell is left out.
    pub(crate) async fn activity(&self, seen: &Seen) -> Arc<Activities> {
        let mut last = self.cache.activity.lock().await;
        if last.0.is_some_and(|at| at.elapsed() < LATELY) {
            return Arc::clone(&last.1);
        }
        let nodes = seen.status.nodes.iter();
        let live = nodes.filter(|node| node.liveness() == Liveness::Live);
        let asked = live.map(|node| async move {
            let node_id = node.id.clone();
            let get = |mut admin: AdminClient<Connection>| async move {
                admin.get_node(v1::GetNodeRequest { node_id }).await
            };
            let detail = self.ask(get).await.ok()?;
            Some((node.id.clone(), detail.activity))
        });
        let found = join_all(asked).await.into_iter().flatten().collect();
        *last = (Some(Instant::now()), Arc::new(found));
        Arc::clone(&last.1)
    }

    async fn overview(&self) -> Result<Overview, Refused> {
        let question = Overview::question().map_err(|error| Refused::from(error.to_string()))?;
        Overview::of(self.evaluate(&question).await?).map_err(Refused::from)
    }

    /// Has all load balancers answer `question`.
    pub(crate) async fn evaluate(&self, question: &Expression) -> Result<Evaluation, Refused> {
        let terms = Terms {
            // Who does not answer is shown so.
            allow_missing: u32::MAX,
            node_timeout: NODE_LIMIT,
            ..Terms::default()
        };
        let request = v1::EvaluateRequest {
            expression: question.source().to_owned(),
            terms: Some(terms.into()),
        };
        let mut client: QueryClient<Connection> = query::client(self.connection().await?);
        let answer = timeout(LIMIT, client.evaluate(request)).await;
        let answer = answer.map_err(|_| Refused::from(no_answer()))??;
        let evaluation = Evaluation::try_from(answer.into_inner());
        evaluation.map_err(|error| Refused::from(error.to_string()))
    }

    /// Makes a call.
    pub(crate) async fn ask<T, F>(
        &self,
        call: impl FnOnce(AdminClient<Connection>) -> F,
    ) -> Result<T, Refused>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let admin = hafleet_api::client(self.connection().await?);
        let answered = timeout(LIMIT, call(admin)).await;
        let is_lost = match &answered {
            Ok(Err(status)) => status.code() == Code::Unavailable,
            Ok(Ok(_)) => false,
            Err(_) => true,
        };
        if is_lost {
            // The next call finds an agent that answers.
            self.connection.lock().await.take();
        }
        let answered = answered.map_err(|_| Refused::from(no_answer()))?;
        Ok(answered?.into_inner())
    }

    async fn connection(&self) -> Result<Connection, Refused> {
        if let Some(why) = self.ended() {
            return Err(why.into());
        }
        let mut connection = self.connection.lock().await;
        if let Some(connection) = connection.as_ref() {
            return Ok(connection.clone());
        }
        let found = self.way.connect().await?;
        Ok(connection.insert(found).clone())
    }
}

fn no_answer() -> String {
    format!("the agent did not respond within {} s", LIMIT.as_secs())
}

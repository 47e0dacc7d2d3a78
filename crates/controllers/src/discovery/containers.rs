//! The control loop that reports this node's Docker containers to the leader.
//!
//! The loop runs on every node with a Docker engine. It keeps watching Docker while there is no leader, so that a new
//! leader receives a report immediately.

use std::sync::Arc;

use hafleet_cluster::{Cluster, View};
use hafleet_discovery::docker::{DockerEngine, DockerSource};
use hafleet_discovery::source::SourceUpdate;
use hafleet_discovery::{ResponseSender, Source as _, SourceSettings};
use hafleet_model::{NodeId, Term};
use hafleet_state::{Activation, Fleet, Outcome, Peer, PeerCallError, Reconcile, Schedule};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::container_messages::encode_report;
use super::requests::{DiscoveryHandle, DiscoveryRequest};

/// Docker events wake the loop. A report that the leader did not accept is retried quickly.
pub const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(200, 5_000);

pub struct ContainersLoop {
    node: NodeId,
    cluster: Cluster,
    handle: DiscoveryHandle,
    view: watch::Receiver<Arc<View>>,
    docker_updates: watch::Receiver<Option<SourceUpdate>>,
    last_sent: Option<Delivery>,
    /// Stops the Docker source when dropped.
    _stop: DropGuard,
}

#[derive(PartialEq, Eq)]
struct Leader {
    id: NodeId,
    term: Term,
}

/// Identifies a delivered report. A new leader, term or Docker update requires another delivery.
#[derive(PartialEq, Eq)]
struct Delivery {
    leader: Leader,
    update_number: u64,
}

impl ContainersLoop {
    /// Starts watching `engine`. Must be called within a tokio runtime.
    pub fn new(fleet: &Fleet, handle: DiscoveryHandle, engine: DockerEngine) -> Self {
        let stop = CancellationToken::new();
        let (sender, docker_updates) = ResponseSender::new(stop.clone());
        let source = DockerSource::new(engine, SourceSettings::default());
        tokio::spawn(Box::new(source).run(sender));
        Self {
            node: fleet.node.clone(),
            view: fleet.cluster.view(),
            cluster: fleet.cluster.clone(),
            handle,
            docker_updates,
            last_sent: None,
            _stop: stop.drop_guard(),
        }
    }
}

fn current_leader(view: &View) -> Option<Leader> {
    Some(Leader {
        id: view.leadership.leader.clone()?,
        term: view.leadership.term,
    })
}

impl Reconcile for ContainersLoop {
    const NAME: &'static str = "containers";

    async fn changed(&mut self) {
        let last_leader = self.last_sent.as_ref().map(|delivery| &delivery.leader);
        let view = &mut self.view;
        let leader_changed = async {
            while view.changed().await.is_ok() {
                if current_leader(&view.borrow_and_update()).as_ref() != last_leader {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = leader_changed => {}
            Ok(()) = self.docker_updates.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let leader = current_leader(&self.view.borrow_and_update());
        let update = self.docker_updates.borrow_and_update().clone();
        let Some(leader) = leader else {
            return Outcome::Idle("there is no leader");
        };
        let Some(update) = update else {
            return Outcome::Idle("no response from the Docker engine yet");
        };
        let delivery = Delivery {
            leader,
            update_number: update.count,
        };
        if self.last_sent.as_ref() == Some(&delivery) {
            return Outcome::Done;
        }
        let leader = &delivery.leader.id;
        if *leader == self.node {
            let (node, result) = (self.node.clone(), update.result);
            self.handle.send(DiscoveryRequest::Publish { node, result });
        } else {
            let result = match Peer::new(&self.cluster, leader) {
                Ok(peer) => peer.publish(encode_report(update.result)).await,
                Err(failure) => Err(PeerCallError::Final(failure)),
            };
            match result {
                Ok(()) => {}
                Err(PeerCallError::Retryable(reason)) => return Outcome::Failed(reason),
                Err(PeerCallError::Final(failure)) => return Outcome::Failed(failure.to_string()),
            }
        }
        self.last_sent = Some(delivery);
        Outcome::Done
    }
}

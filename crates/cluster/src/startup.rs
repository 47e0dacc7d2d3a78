//! Cluster startup: loads the store, builds the components and spawns their tasks. The `chitchat` crate implements
//! gossip, over the peer connections in [`Links`]. The [`Driver`] is the main loop that turns gossip and connection
//! state into the [`View`] of the members and the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, FailureDetectorConfig,
    spawn_chitchat,
};
use hafleet_model::report::{NodeReport, ServerReach};
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::PeerServer;
use crate::clock::{self, Clock, now_ms};
use crate::cluster::{ClusterError, Shared};
use crate::config::ClusterConfig;
use crate::documents::Documents;
use crate::driver::Driver;
use crate::exchange::server::PeerService;
use crate::facts;
use crate::gather::ConflictGatherer;
use crate::gossip::{FrameRules, GossipTransport, Inbox, UpdateEncoder};
use crate::gossip_reader::GossipReader;
use crate::limits::MAX_MESSAGE_LEN;
use crate::links::Links;
use crate::membership::{LocalReport, Membership, MembershipConfig};
use crate::network::Network;
use crate::repair::{INITIAL_FETCH_TIMEOUT, Repairer};
use crate::seeds::Seeds;
use crate::storage::offload;
use crate::store::{Store, StoreError};
use crate::succession::SuccessionRunner;
use crate::view::View;
use crate::write::{PushQueue, Writer};

/// The threshold of gossip's phi accrual failure detector.
const PHI_THRESHOLD: f64 = 8.0;
/// The number of heartbeat intervals that the failure detector averages. The number is kept small to save memory: each
/// interval takes 8 bytes per peer, so thousands of intervals would take megabytes in a large fleet.
const HEARTBEAT_SAMPLES: usize = 100;
/// How long gossip retains a dead node. This is long enough for every node to learn of the failure, and short enough
/// that a crash-looping agent does not fill gossip messages with its old generations.
const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// How long gossip retains a deleted key. Chitchat requires a value, although hafleet never deletes a key.
const DELETED_KEY_GRACE_PERIOD: Duration = Duration::from_secs(3600);

pub(crate) async fn start(
    config: ClusterConfig,
    store: Arc<Store>,
    network: Arc<dyn Network>,
) -> Result<(Shared, PeerServer), ClusterError> {
    check_identity(&config, &*network)?;
    let components = Components::new(&config, store, network).await?;
    components.spawn_tasks(config).await
}

/// Checks that the certificate names this node and fleet. If the certificate lists IP addresses, they must include the
/// node's advertised address.
fn check_identity(config: &ClusterConfig, network: &dyn Network) -> Result<(), ClusterError> {
    let identity = network.identity();
    if identity.fleet != config.fleet || identity.node_id() != Some(&config.node_id) {
        return Err(ClusterError::IdentityMismatch {
            found: identity.to_string(),
            node: config.node_id.clone(),
            fleet: config.fleet.clone(),
        });
    }
    let permitted = network.permitted_addresses();
    if !permitted.is_empty() && !permitted.contains(&config.address.ip()) {
        let permitted: Vec<_> = permitted.iter().map(ToString::to_string).collect();
        return Err(ClusterError::AddressNotGranted {
            address: config.address.ip(),
            granted: permitted.join(", "),
        });
    }
    Ok(())
}

/// The components that exist before gossip starts, and that the cluster's tasks share.
struct Components {
    store: Arc<Store>,
    documents: Arc<Documents>,
    links: Arc<Links>,
    pushes: Arc<PushQueue>,
    network: Arc<dyn Network>,
    generation: u64,
    wake_driver: Arc<Notify>,
    /// Notified whenever chitchat has processed a message.
    gossip_processed: Arc<Notify>,
    stop: CancellationToken,
}

impl Components {
    async fn new(
        config: &ClusterConfig,
        store: Arc<Store>,
        network: Arc<dyn Network>,
    ) -> Result<Self, ClusterError> {
        let wake_driver = Arc::new(Notify::new());
        let stop = CancellationToken::new();

        let node = config.node_id.clone();
        let history_limit = config.history_limit;
        let history_bytes = config.history_bytes;
        let recorded_fleet_id = config.recorded_fleet_id;
        let task_store = Arc::clone(&store);
        let task_wake_driver = Arc::clone(&wake_driver);
        let load = offload(move || {
            let generation = task_store.begin_generation(&node, now_ms())?;
            let documents =
                Documents::load(task_store, Clock::system(), history_limit, task_wake_driver)?;
            let documents = documents.with_history_bytes(history_bytes);
            documents.follow_fleet_record(recorded_fleet_id)?;
            if let Err(error) = documents.enforce_size_limits() {
                tracing::warn!(%error, "failed to prune old revisions that exceed the size limit");
            }
            Ok::<_, StoreError>((generation, documents))
        });
        let (generation, documents) = load.await.ok_or(ClusterError::Stopping)??;

        let max_reconnect_backoff = config.timing.gossip_interval;
        let links = Links::new(
            Arc::clone(&network),
            config.address,
            max_reconnect_backoff,
            Arc::clone(&wake_driver),
            stop.clone(),
        );
        // Reject documents from peers until the agent has fetched the certificate revocation lists (invariant I11).
        if config.requires_revocation_check {
            documents.revocation_check().begin();
        }
        let documents = Arc::new(documents);
        Ok(Self {
            store,
            documents,
            links,
            pushes: PushQueue::new(),
            network,
            generation,
            wake_driver,
            gossip_processed: Arc::default(),
            stop,
        })
    }

    /// Starts gossip and the background tasks. Returns the state behind the `Cluster` handle, and the peer gRPC server.
    async fn spawn_tasks(
        self,
        config: ClusterConfig,
    ) -> Result<(Shared, PeerServer), ClusterError> {
        let frame_rules = FrameRules::new(
            config.fleet.clone(),
            config.node_id.clone(),
            self.generation,
        );
        let (inbox, inbox_receiver) = Inbox::new(frame_rules.clone(), self.stop.clone());
        self.links.set_inbox(inbox.clone());

        let report = initial_report(&config, self.generation);
        let local_report = LocalReport::new(report, Arc::clone(&self.wake_driver));
        let membership = self.load_membership(&config, &local_report).await?;
        let first_view = membership.initial_view()?;
        let membership = Arc::new(parking_lot::Mutex::new(membership));
        let (view_sender, view) = watch::channel(Arc::new(first_view));

        let chitchat = self.start_gossip(&config, inbox_receiver.frames).await?;
        let seeds = Seeds::start(config.seeds.clone(), &self.wake_driver, &self.stop);
        tokio::spawn(self.build_repairer(&config, view.clone()).run());
        tokio::spawn(self.build_conflict_gatherer(&config, view.clone()).run());

        let writer = self.build_writer(&config, view.clone());
        let succession_runner = SuccessionRunner {
            local_id: config.node_id.clone(),
            documents: Arc::clone(&self.documents),
            links: Arc::clone(&self.links),
            membership: Arc::clone(&membership),
            timeout: config.timing.stall_threshold,
            wake: Arc::clone(&self.wake_driver),
        };
        let server = self.build_peer_server(&config, &inbox, &membership, view.clone());

        let driver = Driver {
            local_id: config.node_id,
            gossip_interval: config.timing.gossip_interval,
            chitchat: Arc::clone(&chitchat),
            frame_rules,
            links: Arc::clone(&self.links),
            seeds,
            membership,
            succession_runner,
            view: view_sender,
            opened_streams: inbox_receiver.openings,
            wake: self.wake_driver,
            gossip_processed: self.gossip_processed,
            gossip_reader: GossipReader::new(config.timing.gossip_interval),
            refreshed_at: clock::now(),
            startup_ends_at: clock::now() + config.timing.election_delay,
            updates: UpdateEncoder::default(),
            stop: self.stop.clone(),
            published_values: BTreeMap::new(),
            published_facts: None,
            store: self.store,
        };
        let (failure_sender, failure) = watch::channel(None);
        let supervisor_task = spawn_supervised(driver, chitchat, failure_sender, self.stop.clone());

        let shared = Shared {
            documents: self.documents,
            writer,
            local_report,
            links: self.links,
            inbox,
            network: self.network,
            view,
            failure,
            supervisor_task: Mutex::new(Some(supervisor_task)),
            stop: self.stop,
        };
        Ok((shared, server))
    }

    async fn load_membership(
        &self,
        config: &ClusterConfig,
        local_report: &Arc<LocalReport>,
    ) -> Result<Membership, ClusterError> {
        let membership_config = MembershipConfig {
            local_id: config.node_id.clone(),
            timing: config.timing,
            retention: config.member_retention,
        };
        let (store, documents) = (Arc::clone(&self.store), Arc::clone(&self.documents));
        let local_report = Arc::clone(local_report);
        let load = move || {
            Membership::new(
                membership_config,
                store,
                documents,
                local_report,
                Clock::system(),
            )
        };
        Ok(offload(load).await.ok_or(ClusterError::Stopping)??)
    }

    async fn start_gossip(
        &self,
        config: &ClusterConfig,
        frames: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    ) -> Result<Arc<ChitchatHandle>, ClusterError> {
        let transport = GossipTransport::new(
            Arc::clone(&self.links),
            frames,
            Arc::clone(&self.gossip_processed),
        );
        let config = chitchat_config(config, self.generation);
        // The driver publishes this node's key-value pairs at its first refresh.
        let initial_values = Vec::new();
        let started = spawn_chitchat(config, initial_values, &transport).await;
        started.map(Arc::new).map_err(|error| ClusterError::Gossip {
            reason: error.to_string(),
        })
    }

    fn build_repairer(&self, config: &ClusterConfig, view: watch::Receiver<Arc<View>>) -> Repairer {
        Repairer {
            documents: Arc::clone(&self.documents),
            links: Arc::clone(&self.links),
            view,
            push_grace_period: config.timing.gossip_interval / 4,
            interval: config.timing.gossip_interval * 2,
            fetch_timeout: INITIAL_FETCH_TIMEOUT,
            stop: self.stop.clone(),
        }
    }

    /// Builds the task that fetches conflicts from peers, if this node has not stored them.
    fn build_conflict_gatherer(
        &self,
        config: &ClusterConfig,
        view: watch::Receiver<Arc<View>>,
    ) -> ConflictGatherer {
        ConflictGatherer {
            documents: Arc::clone(&self.documents),
            links: Arc::clone(&self.links),
            view,
            retry_delay: config.timing.gossip_interval * 2,
            stop: self.stop.clone(),
        }
    }

    fn build_writer(&self, config: &ClusterConfig, view: watch::Receiver<Arc<View>>) -> Writer {
        Writer {
            local_id: config.node_id.clone(),
            documents: Arc::clone(&self.documents),
            links: Arc::clone(&self.links),
            view,
            push_timeout: config.timing.push_timeout,
            prepared: Default::default(),
            confirmed: Default::default(),
            voter_task: Default::default(),
            catch_up: Default::default(),
            acknowledged: Default::default(),
            pushes: Arc::clone(&self.pushes),
            stop: self.stop.clone(),
        }
    }

    fn build_peer_server(
        &self,
        config: &ClusterConfig,
        inbox: &Inbox,
        membership: &Arc<parking_lot::Mutex<Membership>>,
        view: watch::Receiver<Arc<View>>,
    ) -> PeerServer {
        let service = PeerService {
            documents: Arc::clone(&self.documents),
            inbox: inbox.clone(),
            links: Arc::clone(&self.links),
            pushes: Arc::clone(&self.pushes),
            key_provider: config.key_provider.clone(),
            membership: Arc::clone(membership),
            view,
        };
        PeerServer::new(service)
            .max_decoding_message_size(MAX_MESSAGE_LEN)
            .max_encoding_message_size(MAX_MESSAGE_LEN)
    }
}

/// Spawns the driver, and sends an error to `failure_sender` if the driver or gossip exits before shutdown.
fn spawn_supervised(
    driver: Driver,
    chitchat: Arc<ChitchatHandle>,
    failure_sender: watch::Sender<Option<Arc<ClusterError>>>,
    stop: CancellationToken,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut driver_task = tokio::spawn(driver.run());
        let error = tokio::select! {
            result = &mut driver_task => match result {
                Ok(Ok(())) if stop.is_cancelled() => None,
                Ok(Ok(())) => Some(ClusterError::Driver { reason: "the task returned unexpectedly".to_owned() }),
                Ok(Err(error)) => Some(error),
                Err(error) => Some(ClusterError::Driver { reason: error.to_string() }),
            },
            result = chitchat.termination_watcher() => Some(ClusterError::Gossip {
                reason: result.err().map_or_else(|| "the task returned unexpectedly".to_owned(), |error| error.to_string()),
            }),
        };
        if let Some(error) = error {
            tracing::error!(%error, "fatal cluster error");
            failure_sender.send_replace(Some(Arc::new(error)));
        }
        // After a failure, the remaining tasks run until the agent stops the cluster.
        stop.cancelled().await;
        chitchat.abort();
        driver_task.abort();
    })
}

fn initial_report(config: &ClusterConfig, generation: u64) -> NodeReport {
    NodeReport {
        data_address: config.data_address,
        addresses: config.addresses.clone(),
        ports: Some(config.ports.clone()),
        weight: config.weight,
        zone: config.zone.clone(),
        is_witness: config.is_witness,
        instance: config.instance.clone(),
        version: config.version.clone(),
        sealing_key: config.sealing_key.clone(),
        server_reach: ServerReach::Pending,
        ..facts::blank_report(config.node_id.clone(), generation, config.address)
    }
}

fn chitchat_config(config: &ClusterConfig, generation: u64) -> ChitchatConfig {
    let interval = config.timing.gossip_interval;
    ChitchatConfig {
        chitchat_id: ChitchatId::new(config.node_id.as_str(), generation, config.address),
        cluster_id: config.fleet.to_string(),
        gossip_interval: interval,
        listen_addr: config.address,
        // Chitchat needs no seed list. `Links` connects to the seeds, and the driver starts gossiping with each seed.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            initial_interval: interval,
            max_interval: interval * 10,
            dead_node_grace_period: DEAD_NODE_GRACE_PERIOD,
            sampling_window_size: HEARTBEAT_SAMPLES,
        },
        marked_for_deletion_grace_period: DELETED_KEY_GRACE_PERIOD,
        catchup_callback: None,
        // For each live node that this predicate accepts, chitchat copies the node's state to a watch channel. hafleet
        // never reads that channel, so the predicate rejects all nodes to avoid the copies. Despite its name, the
        // predicate does not affect failure detection.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

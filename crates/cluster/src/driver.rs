//! The cluster's main loop. Each *refresh* recomputes [`Membership`] from gossip and connection state. The refresh then
//! publishes a [`View`] to the rest of this agent, and gossips this node's state ([`Facts`]) to its peers.
//!
//! Chitchat is the gossip library, and a *link* is a persistent connection to a peer. A *large* fleet has more than
//! [`MAX_FULL_MESH_NODES`] nodes. In such a fleet, only the *hubs* (the leader and its likely successors) have links to
//! all nodes. A hub advertises an unreachable node as *gone*, so that the other nodes learn of the failure.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chitchat::ChitchatHandle;
use hafleet_model::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::cluster::ClusterError;
use crate::facts::{self, Facts};
use crate::gossip::{FrameRules, FrameSender as _, UpdateEncoder};
use crate::gossip_reader::GossipReader;
use crate::hung_disk;
use crate::links::Links;
use crate::membership::{Membership, MembershipInputs, MembershipUpdate};
use crate::peer_set::{MAX_FULL_MESH_NODES, PeerSet, TopologyNode};
use crate::seeds::Seeds;
use crate::storage::offload;
use crate::store::Store;
use crate::succession::SuccessionRunner;
use crate::view::{LinkState, Member, View};

/// Changes within this window are handled by a single refresh.
const COALESCE_WINDOW: Duration = Duration::from_millis(2);
/// The amount that each member adds to [`COALESCE_WINDOW`], because a refresh costs more in a larger fleet.
const COALESCE_WINDOW_PER_NODE: Duration = Duration::from_micros(100);
/// A refresh that gossip triggers waits for a minimum interval after the previous refresh. The interval is this value
/// times the number of members (100 ms for 50 members), up to half the gossip interval. The wait batches updates that
/// all nodes send at the same time, such as after a write.
const GOSSIP_DEBOUNCE_PER_NODE: Duration = Duration::from_millis(2);

/// How long an unreachable node stays listed in [`Facts::gone`], so that every node has time to try reaching it.
const GONE_ADVERTISEMENT_TTL: Duration = Duration::from_secs(20);

enum Event {
    Tick,
    /// A link, a document or the local report changed.
    Changed,
    GossipProcessed,
    /// The peer at this address opened a gossip stream.
    StreamOpened(SocketAddr),
    Stop,
}

pub(crate) struct Driver {
    pub(crate) local_id: NodeId,
    pub(crate) gossip_interval: Duration,
    pub(crate) chitchat: Arc<ChitchatHandle>,
    /// The validator of incoming gossip. This agent must exit if the validator sees forged gossip about this node, or a
    /// newer generation of this node.
    pub(crate) frame_rules: FrameRules,
    pub(crate) links: Arc<Links>,
    pub(crate) seeds: Arc<Seeds>,
    pub(crate) membership: Arc<Mutex<Membership>>,
    pub(crate) succession_runner: SuccessionRunner,
    pub(crate) view: watch::Sender<Arc<View>>,
    /// The ID and address of each peer that opens a gossip stream.
    pub(crate) opened_streams: mpsc::Receiver<(NodeId, SocketAddr)>,
    /// Notified when a link, a document or the local report changes.
    pub(crate) wake: Arc<Notify>,
    /// Notified whenever chitchat has processed a message, even one that only carries heartbeats.
    pub(crate) gossip_processed: Arc<Notify>,
    pub(crate) gossip_reader: GossipReader,
    pub(crate) refreshed_at: Instant,
    /// Until this time, a member that appears dead may merely be undiscovered.
    pub(crate) startup_ends_at: Instant,
    pub(crate) updates: UpdateEncoder,
    pub(crate) stop: CancellationToken,
    /// The key-value pairs last published to gossip.
    pub(crate) published_values: BTreeMap<String, String>,
    /// The facts from which `published_values` was encoded.
    pub(crate) published_facts: Option<Facts>,
    pub(crate) store: Arc<Store>,
}

impl Driver {
    /// Runs until the cluster is stopped. Fails if `frame_rules` finds a reason to exit. The agent must then restart.
    pub(crate) async fn run(mut self) -> Result<(), ClusterError> {
        // Tick four times per gossip interval. The election treats a long gap between ticks as a hang of this node.
        let mut ticks = tokio::time::interval(self.gossip_interval / 4);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let event = tokio::select! {
                () = self.stop.cancelled() => Event::Stop,
                _ = ticks.tick() => Event::Tick,
                () = self.wake.notified() => Event::Changed,
                () = self.gossip_processed.notified() => Event::GossipProcessed,
                Some((_, address)) = self.opened_streams.recv() => Event::StreamOpened(address),
            };
            match event {
                Event::Stop => return Ok(()),
                Event::Tick => {
                    self.introduce_new_peers().await;
                    if !self.is_refresh_due() {
                        self.record_activity().await;
                        continue;
                    }
                }
                Event::Changed => self.coalesce(Duration::ZERO).await,
                Event::GossipProcessed => {
                    if !self.has_gossip_changes().await {
                        continue;
                    }
                    self.coalesce(GOSSIP_DEBOUNCE_PER_NODE).await;
                }
                Event::StreamOpened(address) => {
                    self.links.on_stream_opened(address);
                    // The link wakes the driver once it has connected.
                    continue;
                }
            }
            if let Some(generation) = self.frame_rules.newer_generation() {
                return Err(self.handle_newer_generation(generation).await);
            }
            if self.frame_rules.saw_forged_state() {
                return Err(ClusterError::ForgedGossip);
            }
            self.refresh().await;
        }
    }

    /// Persists `newer_generation`, so that the next start picks a higher generation. Returns the error to exit with.
    ///
    /// Peers ignore this agent once they know a newer generation of this node. A newer generation can exist if another
    /// agent uses the same node ID, or if the store was lost and the clock was set back.
    async fn handle_newer_generation(&self, newer_generation: u64) -> ClusterError {
        let store = Arc::clone(&self.store);
        let local_generation = self
            .view
            .borrow()
            .local_member()
            .map_or(0, |member| member.report.generation);
        match offload(move || store.raise_generation(newer_generation)).await {
            Some(Err(error)) => ClusterError::Store(error),
            Some(Ok(())) | None => ClusterError::NewerGeneration {
                found: newer_generation,
                own: local_generation,
            },
        }
    }

    /// Returns whether gossip brought anything other than heartbeats, including a reason for this agent to exit.
    async fn has_gossip_changes(&self) -> bool {
        let reader = &self.gossip_reader;
        self.frame_rules.newer_generation().is_some()
            || self.frame_rules.saw_forged_state()
            || self
                .chitchat
                .with_chitchat(|chitchat| reader.has_changes(chitchat))
                .await
    }

    /// Records that the driver is running, so that an idle period is not mistaken for a *stall*, such as a paused VM.
    /// Skips `membership` if it is locked, because the refresh that holds the lock detects stalls itself.
    async fn record_activity(&mut self) {
        let reader = &mut self.gossip_reader;
        self.chitchat
            .with_chitchat(|chitchat| reader.record_heartbeats(chitchat))
            .await;
        if let Some(mut membership) = self.membership.try_lock() {
            membership.record_activity();
        }
    }

    /// Returns whether this tick should refresh. Every tick does while a failover may be due, because a link that it
    /// depends on is broken or there is no leader. Otherwise only every third tick does.
    fn is_refresh_due(&self) -> bool {
        let view = self.view.borrow();
        let leader = view.leadership.leader.as_ref();
        let is_watched = |member: &&Member| {
            view.members.len() <= MAX_FULL_MESH_NODES
                || view.leadership.is_leader()
                || leader == Some(&member.report.id)
        };
        let mut watched = view.live_peers().filter(is_watched);
        leader.is_none()
            || watched.any(|member| member.link != Some(LinkState::Connected))
            // There are four ticks per interval, so 5/8 of an interval falls between the second and the third tick.
            || clock::elapsed(self.refreshed_at) > self.gossip_interval * 5 / 8
    }

    /// Delays the refresh so that it covers related changes too. The delay grows with the number of members.
    async fn coalesce(&self, debounce_per_member: Duration) {
        let member_count = u32::try_from(self.view.borrow().members.len()).unwrap_or(u32::MAX);
        let debounce = debounce_per_member
            .saturating_mul(member_count)
            .min(self.gossip_interval / 2);
        let remaining_debounce = debounce.saturating_sub(clock::elapsed(self.refreshed_at));
        let window = COALESCE_WINDOW + COALESCE_WINDOW_PER_NODE.saturating_mul(member_count);
        tokio::time::sleep(window.max(remaining_debounce)).await;
    }

    async fn refresh(&mut self) {
        self.refreshed_at = clock::now();
        let local_id = self.local_id.clone();
        let unreachable = self.links.unreachable_addresses(clock::now());
        let links = self.links.statuses();
        let rules = &self.frame_rules;
        let reader = &mut self.gossip_reader;
        let gossip_state = self
            .chitchat
            .with_chitchat(|chitchat| {
                rules.set_known_nodes(chitchat.node_states().keys());
                reader.read(chitchat, &local_id, &unreachable, |address| {
                    links.get(&address).map(|link| &link.state)
                })
            })
            .await;
        let inputs = MembershipInputs {
            gossip: gossip_state,
            links,
            local_addresses: self.links.local_addresses(),
            seeds: self.seeds.resolved(),
        };
        let Some(mut update) = self.refresh_membership(inputs).await else {
            return;
        };

        let peers = self.reconcile_links(&update);
        update.facts.gone = self.gone_nodes_to_advertise(&update.view, &peers);
        // Update the view before gossiping, so that the rest of this agent sees each change before the peers do.
        self.view.send_if_modified(|current| {
            let has_changed = **current != update.view;
            if has_changed {
                *current = Arc::new(update.view);
            }
            has_changed
        });
        if update.should_start_succession {
            self.start_succession();
        }
        self.publish(update.facts).await;
    }

    /// Runs [`Membership::refresh`] on the blocking thread pool. Returns `None` if it panicked or the runtime is
    /// shutting down. A panic may leave the membership inconsistent, but it also stops the agent.
    async fn refresh_membership(&mut self, inputs: MembershipInputs) -> Option<MembershipUpdate> {
        let membership = Arc::clone(&self.membership);
        let refresh = move || {
            let mut membership = membership.lock();
            membership.refresh(&inputs)
        };
        let refresh_task = offload(refresh);
        tokio::pin!(refresh_task);
        // Keep waiting for the refresh, but give up leadership if it takes so long that the disk must be hung.
        loop {
            match tokio::time::timeout(hung_disk::DISK_TIMEOUT, &mut refresh_task).await {
                Ok(update) => return update,
                Err(_) => self.handle_hung_disk().await,
            }
        }
    }

    /// Asks a quorum, in the background, to replace the unreachable leader with this node (invariant I20).
    fn start_succession(&self) {
        let runner = self.succession_runner.clone();
        let stop = self.stop.clone();
        let view = Arc::clone(&self.view.borrow());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = runner.attempt(view) => {}
            }
        });
    }

    /// Withdraws this node's leadership claim while a refresh is blocked on an unresponsive disk.
    ///
    /// Gossip does not need the disk, so peers would otherwise keep following a leader that cannot write. After the
    /// withdrawal, the peers elect a new leader, and this node follows that leader.
    async fn handle_hung_disk(&mut self) {
        let Some(last_facts) = &self.published_facts else {
            return;
        };
        if last_facts.report.claim.is_some() {
            let reason = hung_disk::REASON;
            tracing::warn!("{reason}: giving up leadership until the disk recovers");
        }
        let facts = hung_disk::degraded_facts(last_facts);
        self.publish(facts).await;

        let local_id = self.local_id.clone();
        let reader = &mut self.gossip_reader;
        // The blocked refresh still holds the lock on `membership`. Derive the leader from gossip alone, ignoring
        // links.
        let no_unreachable_addresses = HashSet::new();
        let gossip_state = self
            .chitchat
            .with_chitchat(|chitchat| {
                reader.read(chitchat, &local_id, &no_unreachable_addresses, |_| {
                    Some(&LinkState::Connected)
                })
            })
            .await;
        self.view.send_if_modified(|current| {
            let leadership =
                hung_disk::leadership_status(&gossip_state, &local_id, current.leadership.term);
            if current.leadership == leadership {
                return false;
            }
            Arc::make_mut(current).leadership = leadership;
            true
        });
    }

    /// Opens and closes links to match the desired peer set, and returns that set.
    fn reconcile_links(&self, update: &MembershipUpdate) -> PeerSet {
        let view = &update.view;
        // A starting node assumes the best of the members that it has not heard from. It would otherwise take itself
        // for a hub, and connect to all of them.
        let is_starting = clock::now() < self.startup_ends_at;
        let to_node = |member: &Member| TopologyNode {
            id: member.report.id.clone(),
            address: member.report.address,
            zone: member.report.zone.clone(),
            is_live: member.liveness.is_live() || is_starting,
            can_lead: match member.liveness.is_live() {
                true => member.report.unfit_reason.is_none(),
                false => is_starting,
            },
        };
        let others: Vec<_> = view.others().map(to_node).collect();
        let peers = match view.local_member() {
            Some(local) => {
                PeerSet::select(&to_node(local), &others, view.leadership.leader.as_ref())
            }
            None => PeerSet::All,
        };

        let mut peer_addresses = HashMap::new();
        let mut gone_addresses = HashSet::new();
        let is_large = others.len() >= MAX_FULL_MESH_NODES; // `others` excludes this node.
        if is_large {
            // Most peers have no permanent link, so `Links` needs their addresses to connect on demand.
            peer_addresses.extend(others.iter().map(|node| (node.id.clone(), node.address)));
            gone_addresses = self.addresses_reported_gone(view);
        }
        self.links
            .set_peers(peers.clone(), gone_addresses.clone(), peer_addresses);

        // Link to the selected peers and to seeds that are not yet members. Also link to nodes that a hub reports as
        // gone, so that this node can confirm the failure itself.
        let member_addresses: HashSet<_> = others.iter().map(|node| node.address).collect();
        let desired: HashSet<_> = update
            .addresses
            .iter()
            .filter(|address| {
                let is_unreached_seed = !member_addresses.contains(*address);
                peers.contains(**address) || is_unreached_seed || gone_addresses.contains(*address)
            })
            .copied()
            .collect();

        for address in &desired {
            self.links.ensure(*address);
        }
        self.links.retain(&desired);
        peers
    }

    fn addresses_reported_gone(&self, view: &View) -> HashSet<SocketAddr> {
        let gone_members = view.others().filter(|member| {
            let id_and_generation = (member.report.id.clone(), member.report.generation);
            self.gossip_reader.gone().contains(&id_and_generation)
        });
        gone_members.map(|member| member.report.address).collect()
    }

    /// Returns the nodes to advertise as gone, with their generations.
    ///
    /// In a large fleet, most nodes have no link to a failed node, so they cannot notice the failure. The leader has a
    /// link and advertises the failure. If there is no leader, the other hubs advertise it.
    fn gone_nodes_to_advertise(&self, view: &View, peers: &PeerSet) -> BTreeMap<NodeId, u64> {
        let has_other_leader = view.leadership.leader.is_some() && !view.leadership.is_leader();
        let is_large = view.members.len() > MAX_FULL_MESH_NODES;
        let is_hub = peers.is_all();
        if !is_large || !is_hub || has_other_leader {
            return BTreeMap::new();
        }
        let recently_failed = view.others().filter(|member| match &member.link {
            Some(LinkState::Refused { since } | LinkState::Unreachable { since, .. }) => {
                clock::elapsed(*since) < GONE_ADVERTISEMENT_TTL
            }
            _ => false,
        });
        recently_failed
            .take(facts::MAX_GONE)
            .map(|member| (member.report.id.clone(), member.report.generation))
            .collect()
    }

    /// Writes the changed facts to chitchat and pushes them to peers.
    async fn publish(&mut self, facts: Facts) {
        if self.published_facts.as_ref() == Some(&facts) {
            return;
        }
        let values = facts::to_gossip(&facts);
        self.published_facts = Some(facts);
        if values == self.published_values {
            return;
        }
        let (rules, updates) = (&self.frame_rules, &mut self.updates);
        let update = self
            .chitchat
            .with_chitchat(|chitchat| {
                let local_state = chitchat.self_node_state();
                for (key, value) in &values {
                    local_state.set(key, value);
                }
                // Each `set` may raise the version of this node's gossip state, and peers echo that version back.
                // Report the new version to `frame_rules` while chitchat is still locked. Otherwise `frame_rules` could
                // see the echo first, and would treat it as forged.
                rules.set_local_version(local_state.max_version());
                updates.encode(local_state, clock::now())
            })
            .await;
        let is_urgent = facts::is_urgent(&self.published_values, &values);
        self.published_values = values;
        if let Some(update) = update {
            self.push(&update, is_urgent);
        }
    }

    /// Sends `update` to all connected peers. In a large fleet, a change that is not urgent goes only to the leader.
    /// This prevents a flood of messages when all nodes make a change at the same time.
    fn push(&self, update: &Bytes, is_urgent: bool) {
        let view = Arc::clone(&self.view.borrow());
        let is_for_all = is_urgent || view.members.len() <= MAX_FULL_MESH_NODES;
        let leader = view.leadership.leader.as_ref();
        for peer in view.live_peers() {
            if is_for_all || leader == Some(&peer.report.id) {
                let is_syn = false;
                self.links
                    .send_frame(peer.report.address, update.clone(), is_syn);
            }
        }
    }

    /// Gossips with connected peers that chitchat does not consider live. Chitchat discovers a peer only by such an
    /// exchange.
    async fn introduce_new_peers(&self) {
        let live = self.chitchat.with_chitchat(|chitchat| {
            let addresses = chitchat.live_nodes().map(|id| id.gossip_advertise_addr);
            addresses.collect::<HashSet<_>>()
        });
        let live = live.await;
        for address in self.links.begin_introductions(&live) {
            if self.chitchat.gossip(address).is_err() {
                tracing::debug!(%address, "cannot send gossip: chitchat has stopped");
            }
        }
    }
}

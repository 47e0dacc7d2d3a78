//! Membership, leader election and document replication for a fleet of agents.
//!
//! Nodes discover each other through gossip over gRPC and elect a leader. The leader writes revisions of
//! documents, and every node persists them in its [`Store`]. The crate interprets only the [`Roll`] in the overrides.
//!
//! [`Cluster::start`] joins the fleet. The [`Cluster`] handle provides the documents and the current [`View`] of the
//! members. The leader writes with [`Cluster::write`]. The caller serves the returned [`PeerServer`] on the same port
//! as its other services, over [`hafleet_identity::Incoming`]:
//!
//! ```no_run
//! # async fn example(
//! #     config: hafleet_cluster::ClusterConfig,
//! #     credentials: std::sync::Arc<hafleet_identity::Credentials>,
//! #     listener: tokio::net::TcpListener,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! let store = hafleet_cluster::Store::open("/var/lib/hafleet/state.redb")?;
//! let incoming = hafleet_identity::Incoming::new(listener, &credentials)?;
//! let (cluster, peers) = hafleet_cluster::Cluster::start(config, store, credentials).await?;
//! let serving = tonic::transport::Server::builder().add_service(peers).serve_with_incoming(incoming);
//! # Ok(()) }
//! ```
//!
//! The protocol logic consists of state machines that perform no network I/O. A thin layer of tasks drives them:
//!
//! | Concern | Logic | Tasks and I/O |
//! |---|---|---|
//! | Leader election | [`leadership`], `membership` | `driver` |
//! | Fast failover | `succession::rules` | `SuccessionRunner` |
//! | Writes | [`mod@history`], `write::rules` | `Writer` |
//! | Who votes | `voters` | `Writer`, and the caller of [`Cluster::next_voter_change`] |
//! | Catching up | `repair::rules` | `Repairer` |
//! | Conflict replication | `gather::rules` | `ConflictGatherer` |
//! | Failure detection | [`view`] | `links`, `gossip` |
//! | Peer protocol | `facts`, `exchange::handlers` | `exchange` |
//!
//! # Glossary
//!
//! - A *generation* identifies one run of an agent, and increases at each start.
//! - A node *claims* a term by announcing in gossip that it is the leader of that term.
//! - A *promise* is a node's durable vote for one leader of a term. The node then rejects writes from other leaders of
//!   that term and from all earlier terms.
//! - The *fleet ID* (`origin` in stored data) is the fleet's random identity. A document with another ID is *foreign*.
//! - *Attachments* (`texts` in stored data) are files that are stored and transferred separately from a document's body.
//! - A *conflict* is a revision that was stored but is not an ancestor of the winning revision.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

mod absent_node;
mod bootstrap;
mod clock;
mod cluster;
mod config;
mod documents;
mod driver;
mod duplicate_node;
mod exchange;
mod facts;
mod fleet_identity;
mod gather;
mod gossip;
mod gossip_reader;
mod heartbeats;
pub mod history;
mod hung_disk;
pub mod leadership;
mod limits;
mod links;
mod membership;
mod network;
mod peer_set;
mod repair;
mod revocation_check;
mod roster;
mod seeds;
mod startup;
mod storage;
mod store;
mod succession;
mod terms;
mod throttle;
pub mod view;
mod vote;
mod voters;
mod write;

/// The crate's state machines without tasks, network, clock or disk, for simulations of whole fleets.
///
/// The caller supplies the time and a [`Storage`](machines::Storage), and delivers the messages that the state machines
/// return. This crate's tasks drive the same code.
pub mod machines {
    pub use crate::clock::Clock;
    pub use crate::documents::{AdoptConflictOutcome, AdoptError, AdoptOutcome, Documents};
    pub use crate::exchange::client::{PeerCallError, PushOutcome};
    pub use crate::exchange::handlers::{self, HandlerError};
    pub use crate::facts::{Facts, blank_report};
    pub use crate::gather::{GatherError, rules as gather};
    pub use crate::links::LinkStatus;
    pub use crate::membership::{
        LocalReport, Membership, MembershipConfig, MembershipInputs, MembershipUpdate,
    };
    pub use crate::repair::{RepairError, rules as repair};
    pub use crate::roster::{GossipNode, GossipState};
    pub use crate::seeds::ResolvedSeeds;
    pub use crate::storage::{Establishment, Promises, Storage};
    pub use crate::store::{HistoryRecord, KnownMember, StoreChange};
    pub use crate::succession::rules as succession;
    pub use crate::terms::{MAX_TERM_STEP, is_far_above};
    pub use crate::vote::TermVote;
    pub use crate::voters::{QUORUM_DOCUMENTS, VoterStep, VoterTask};
    pub use crate::write::rules as write;

    /// The behaviour of a node whose disk is unresponsive.
    pub mod hanging {
        pub use crate::hung_disk::{DISK_TIMEOUT, degraded_facts, leadership_status};
    }
}

/// The generated types and stubs of the peer protocol.
#[allow(clippy::all, clippy::pedantic, unreachable_pub, reason = "generated")]
mod proto {
    tonic::include_proto!("hafleet.v1");
}

pub use absent_node::AbsentNode;
pub use cluster::{Cluster, ClusterError, EraseSummary};
pub use config::{
    ClusterConfig, HISTORY_BYTES, HISTORY_LIMIT, KeyProvider, MEMBER_RETENTION, Timing,
};
pub use documents::Roll;
pub use duplicate_node::find_duplicate_node;
pub use exchange::server::PeerService;
pub use facts::MAX_MACHINE_ADDRESSES;
pub use leadership::Role;
pub use limits::{MAX_BODY_LEN, MAX_COMMENT_LEN};
pub use network::Network;
pub use revocation_check::{RevocationQuery, StartupRevocationCheck};
pub use store::{Conflict, ConflictReason, Store, StoreError};
pub use view::{
    ConnectionSide, LeadershipStatus, LinkState, Liveness, Member, SeedShortfall, View,
};
pub use voters::{VoterChange, Voting};
pub use write::{
    ConfirmedRevision, Expect, ReplicationStatus, WriteError, WriteReceipt, WriteRequest,
};

/// The gRPC service for peers, to be added to the agent's tonic server.
pub type PeerServer = proto::peer_server::PeerServer<PeerService>;

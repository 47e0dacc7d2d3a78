//! Why an agent does not start, or ends.

use std::net::SocketAddr;
use std::sync::Arc;

use hafleet_cluster::{ClusterError, StoreError};
use hafleet_haproxy::OpenError;
use hafleet_identity::sealing::SealingError;
use hafleet_model::NodeId;

use super::tasks::Fall;
use crate::trust::node_certificate::OwnCertificateError;

/// Why an agent did not start, or ended by itself.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum AgentError {
    /// The log's settings are wrong.
    #[error("{0}")]
    Log(String),
    /// The node's certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] OwnCertificateError),
    /// The node's key, or the fleet's, cannot be used.
    #[error(transparent)]
    Sealing(#[from] SealingError),
    /// A directory cannot be made.
    #[error("{path}: {source}; create the directory, or make it writable by the agent's user")]
    Directory {
        path: String,
        source: std::io::Error,
    },
    /// The node runs on another machine already.
    #[error(
        "node {node} is already running at {address}, and this machine at {own} looks like its \
         clone; give this machine its own node_id and certificate (`hafleet pki issue --node NAME \
         --out NAME`) and an empty data_dir, or stop the other agent"
    )]
    Twin {
        node: NodeId,
        address: SocketAddr,
        own: SocketAddr,
    },
    /// The issuer cannot be used.
    #[error("{0}")]
    Issuer(String),
    /// The listener for callers of lb-agent cannot be used.
    #[error("lb_agent: {0}")]
    LbAgent(String),
    /// The node's own configuration cannot be read.
    #[error(
        "{path}: {source}; this file holds the local configuration that replaces the fleet's spec \
         on this node: restore it, or remove it to use the fleet's spec"
    )]
    OwnConfiguration {
        path: String,
        source: std::io::Error,
    },
    /// The audit log cannot be written.
    #[error("audit.file: {source}; create its directory, or make it writable by the agent's user")]
    Audit { source: std::io::Error },
    /// The store cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// HAProxy cannot be used.
    #[error(transparent)]
    Haproxy(#[from] OpenError),
    /// The port cannot be listened on.
    #[error(
        "cannot listen on {address}: {source}; check that no other agent is running and that \
         `address` in agent.toml belongs to this machine"
    )]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The cluster could not begin, or a part of it died.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A part that the cluster cannot do without has died.
    #[error("{0}")]
    Died(Arc<ClusterError>),
    /// A task has ended that should not, or panicked.
    #[error("{0}")]
    Fell(Fall),
    /// The gRPC server could not begin.
    #[error("failed to start the gRPC server: {0}")]
    Server(String),
    /// The operating system refused something that every agent needs.
    #[error(transparent)]
    System(#[from] std::io::Error),
}

impl AgentError {
    /// Whether the cause may be mended while the agent waits, which looks after HAProxy meanwhile. Mistakes in `agent.toml`, and
    /// whatever leaves nothing to look after, end the agent at once.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            Self::Certificate(error) => matches!(
                error,
                OwnCertificateError::Credentials(_) | OwnCertificateError::NotRenewed { .. }
            ),
            Self::Sealing(_)
            | Self::Issuer(_)
            | Self::LbAgent(_)
            | Self::OwnConfiguration { .. }
            | Self::Audit { .. }
            | Self::Directory { .. }
            | Self::Twin { .. }
            | Self::Listen { .. } => true,
            Self::Store(error) | Self::Cluster(ClusterError::Store(error)) => {
                !matches!(error, StoreError::OtherNode { .. })
            }
            Self::Log(_)
            | Self::Haproxy(_)
            | Self::Cluster(_)
            | Self::Died(_)
            | Self::Fell(_)
            | Self::Server(_)
            | Self::System(_) => false,
        }
    }
}

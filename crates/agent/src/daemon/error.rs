//! The errors that prevent an agent from starting or make it exit.

use std::net::SocketAddr;
use std::sync::Arc;

use hafleet_cluster::{ClusterError, StoreError};
use hafleet_haproxy::OpenError;
use hafleet_identity::sealing::SealingError;
use hafleet_model::NodeId;

use super::tasks::TaskFailure;
use crate::trust::node_certificate::NodeCertificateError;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("{0}")]
    Log(String),
    #[error(transparent)]
    Certificate(#[from] NodeCertificateError),
    /// The node's or the fleet's encryption key is unusable.
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error("{path}: {source}; create the directory, or make it writable by the agent's user")]
    Directory {
        path: String,
        source: std::io::Error,
    },
    #[error(
        "node {node} is already running at {address}, and this machine at {own} looks like its \
         clone; give this machine its own node_id and certificate (`hafleet pki issue --node NAME \
         --out NAME`) and an empty data_dir, or stop the other agent"
    )]
    DuplicateNode {
        node: NodeId,
        address: SocketAddr,
        own: SocketAddr,
    },
    /// The intermediate CA or the file of join tokens is unusable.
    #[error("{0}")]
    Issuer(String),
    /// A token file of the lb-agent listener is unreadable.
    #[error("lb_agent: {0}")]
    LbAgent(String),
    #[error(
        "{path}: {source}; this file holds the local configuration that replaces the fleet's spec \
         on this node: restore it, or remove it to use the fleet's spec"
    )]
    LocalConfig {
        path: String,
        source: std::io::Error,
    },
    #[error("audit.file: {source}; create its directory, or make it writable by the agent's user")]
    Audit { source: std::io::Error },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Haproxy(#[from] OpenError),
    #[error(
        "cannot listen on {address}: {source}; check that no other agent is running and that \
         `address` in agent.toml belongs to this machine"
    )]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// An essential task of the cluster layer failed after startup.
    #[error("{0}")]
    ClusterFailed(Arc<ClusterError>),
    #[error("{0}")]
    TaskFailed(TaskFailure),
    #[error("failed to start the gRPC server: {0}")]
    Server(String),
    #[error(transparent)]
    System(#[from] std::io::Error),
}

impl AgentError {
    /// Returns whether the agent should keep managing HAProxy and retry joining the fleet, instead of exiting.
    /// Errors that are not retryable include a wrong `agent.toml`, a missing HAProxy and a failed task.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Self::Certificate(error) => matches!(
                error,
                NodeCertificateError::Credentials(_) | NodeCertificateError::NotRenewed { .. }
            ),
            Self::Sealing(_)
            | Self::Issuer(_)
            | Self::LbAgent(_)
            | Self::LocalConfig { .. }
            | Self::Audit { .. }
            | Self::Directory { .. }
            | Self::DuplicateNode { .. }
            | Self::Listen { .. } => true,
            Self::Store(error) | Self::Cluster(ClusterError::Store(error)) => {
                !matches!(error, StoreError::OtherNode { .. })
            }
            Self::Log(_)
            | Self::Haproxy(_)
            | Self::Cluster(_)
            | Self::ClusterFailed(_)
            | Self::TaskFailed(_)
            | Self::Server(_)
            | Self::System(_) => false,
        }
    }
}

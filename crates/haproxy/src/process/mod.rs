//! Identifies, starts, inspects and signals HAProxy processes.
//!
//! A process is identified by its PID *and* its start time, so a reused PID is never mistaken for it. It counts as
//! managed by this agent only if its command line names the agent's configuration file. Other processes are never
//! signalled. [`ProcessMode`] specifies whether the agent or a service manager starts HAProxy.

mod applied;
mod config_copy;
mod identity;
mod proc_net;
mod service;
mod sock_diag;
mod stall;
mod start;

pub(crate) use applied::{
    AppliedState, AppliedStateFile, ManagedProcess, agent_start_paths, find_managed, read_applied,
    write_applied,
};
pub(crate) use config_copy::ConfigCopy;
pub use identity::ProcessId;
pub(crate) use identity::{adopt_daemons, all_processes, reap_daemons};
pub use proc_net::ListeningSocket;
pub(crate) use proc_net::{
    client_connection_counts, first_closed, foreign_listeners, has_listeners, holds_socket,
    listening, listening_in_namespace, listening_or_expected, max_rtt, port_owner, still_open,
};
pub use service::{ProcessMode, ServiceError};
pub(crate) use service::{call as call_service, find_by_config, reload_master};
pub use sock_diag::has_waiting_connections;
pub(crate) use sock_diag::peer_socket;
pub(crate) use stall::Stall;
pub use start::StartError;
pub(crate) use start::{StartOptions, haproxy_environment, try_start};

//! Identifies, starts, inspects and signals HAProxy processes.
//!
//! A process is identified by its PID *and* its start time, so a reused PID is never mistaken for it. It counts as
//! managed by this agent only if its command line names the agent's configuration file. Other processes are never
//! signalled. [`ProcessMode`] specifies whether the agent or a service manager starts HAProxy.

mod applied;
mod identity;
mod proc_net;
mod service;
mod sock_diag;
mod start;

pub(crate) use applied::{
    AppliedState, OurProcess, Restored, find_ours, read_applied, shares_our_processes,
    started_with, write_applied,
};
pub use identity::ProcessId;
pub(crate) use identity::{adopt_daemons, all, take_remains_of_daemons};
pub use proc_net::ListeningSocket;
pub(crate) use proc_net::{
    connections, first_closed, holder_of, holds, listening, listening_inside, listening_or,
    round_trip, still_open, strangers,
};
pub use service::{ProcessMode, ServiceError};
pub(crate) use service::{call as call_service, find_by_config, tell_master};
pub(crate) use sock_diag::far_end;
pub use start::StartError;
pub(crate) use start::{Attempt, attempt, environment};

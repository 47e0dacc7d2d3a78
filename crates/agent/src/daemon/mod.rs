//! Start and end of an agent, and what it tells its supervisor.
//!
//! - [`run`]: from start to end. [`start`]: which part gets what; [`resources`]: what may be missing for a while.
//! - [`settings`]: what the agent's file means for the machine. [`leader_tasks`]: the loops that work on the leader.
//! - [`standalone`]: HAProxy before there is a fleet, and without one; [`standalone_marker`] tells others on the machine.
//! - [`mod@check`]: what is looked at before an agent starts. [`mod@error`]: why one ends.
//! - [`tasks`]: the agent's tasks, watched in one place.
//! - [`log`], [`notify`]: the process and its surroundings.

pub(crate) mod adopt;
pub(crate) mod check;
pub(crate) mod error;
mod leader_tasks;
pub(crate) mod log;
pub(crate) mod notify;
pub(crate) mod resources;
pub(crate) mod run;
pub(crate) mod settings;
pub(crate) mod standalone;
pub(crate) mod standalone_marker;
mod start;
pub(crate) mod tasks;

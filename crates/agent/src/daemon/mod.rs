//! Startup, supervision and shutdown of the agent.
//!
//! - [`run`] is the entry point. [`resources`] opens the certificates, ports and store, and [`start`] wires the
//!   components together.
//! - [`settings`] derives component settings from `agent.toml`. [`leader_tasks`] starts the leader's controllers.
//! - [`standalone`] manages HAProxy until the agent can join its fleet. [`standalone_marker`] tells local commands why
//!   the agent cannot join yet.
//! - [`fleet_record`] keeps the fleet ID outside the data directory.
//! - [`mod@check`] implements `hafleet agent --check`. [`adopt`] takes over a running HAProxy.
//! - [`tasks`] supervises the agent's tasks. [`mod@error`] lists the fatal errors.
//! - [`log`] sets up logging, and [`notify`] reports to systemd.

pub(crate) mod adopt;
pub(crate) mod check;
pub(crate) mod error;
pub(crate) mod fleet_record;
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

//! Fleet health. Problems are derived in one place, so that status, checks and metrics agree.
//!
//! Each agent monitors its own HAProxy ([`backend_monitor`], [`reach`], [`route_monitor`], [`traffic`]) and gossips the
//! results. Any agent can then derive [`problems`] from the reports of all nodes without contacting them.

mod aborts;
pub(crate) mod activity;
pub(crate) mod backend_monitor;
mod backends;
mod certificates;
pub(crate) mod change_history;
mod client_ports;
mod conditions;
mod conflicts;
mod masked;
mod overrides;
mod problems;
mod processes;
pub(crate) mod reach;
pub(crate) mod resilience;
pub(crate) mod route_monitor;
mod saturation;
pub(crate) mod status;
mod teams;
pub(crate) mod traffic;
mod vips;

pub(crate) use conditions::condition_problems;
pub(crate) use problems::{HealthSnapshot, detect_problems};
pub(crate) use processes::outdated_haproxy_problem;

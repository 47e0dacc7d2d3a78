//! What is wrong with the fleet: one judgement, which status, checks and metrics tell in the same words.
//!
//! Each agent looks at its own HAProxy ([`backend_monitor`] at backends, [`route_monitor`] at tests of routes) and reports what is not as it should be.
//! Whoever is asked judges everybody's reports ([`problems`], with a file for each subject) and asks nobody.

pub(crate) mod activity;
mod addresses;
pub(crate) mod backend_monitor;
mod backends;
mod certificates;
pub(crate) mod change_history;
mod machines;
mod overrides;
mod problems;
mod processes;
pub(crate) mod route_monitor;
pub(crate) mod status;
pub(crate) mod traffic;

pub(crate) use machines::machines;
pub(crate) use problems::{Scene, judge};
pub(crate) use processes::outdated;

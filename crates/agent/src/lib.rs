//! The daemon: composes the other crates into reconcile loops. Nothing else composes.
//!
//! - [`daemon`]: start and end of the process, and what it tells its supervisor. [`config`]: its file.
//! - [`api`]: what callers ask, one file for each subject.
//! - [`leader`]: what runs only where this node leads.
//! - [`node`]: this machine's HAProxy, and what it should run.
//! - [`health`]: what is wrong with the fleet, in words that all use.
//! - [`http`]: what machines ask that speak no gRPC: Prometheus, other load balancers.
//! - [`traces`]: how long a revision takes to be written, and to run on each node.
//! - [`trust`]: certificates, revocation, joining and the fleet's secrets.
//!
//! Under them: [`reconcile`], the one shape of everything that acts; [`peers`], what is asked of other agents;
//! [`audit`], what was denied and what was changed; [`clocks`], whose wall clocks are apart.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests have directories of their own"
    )
)]

mod api;
mod audit;
mod clocks;
pub mod config;
mod daemon;
mod features;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
mod http;
mod leader;
mod node;
mod peers;
pub mod reconcile;
mod traces;
mod trust;

pub use api::routes::message as route_message;
pub use config::{Config, ConfigError};
pub use daemon::apart::Apart;
pub use daemon::check::check;
pub use daemon::error::AgentError;
pub use daemon::run::{run, stop_haproxy};
pub use daemon::take_over::{
    TakeOverError, TakenOver, check_taking_over, forget_taking_over, take_over,
};
pub use daemon::tasks::Fall;
pub use features::Features;
pub use node::moving::{VrrpError, run as run_vrrp};
pub use trust::own_certificate::load as own_credentials;

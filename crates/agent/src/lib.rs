//! The hafleet agent: the daemon that runs beside each HAProxy.
//!
//! [`run()`] starts an agent from a [`Config`]. It wires together `hafleet-state`, `hafleet-dataplane`,
//! `hafleet-changes` and `hafleet-controllers`, and serves the API.
//!
//! - [`daemon`]: startup and shutdown. [`config`]: `agent.toml`.
//! - [`api`]: the RPC table, queries and gateways. [`request_limits`] and [`audit`] apply to every call.
//! - [`health`]: the problems and the status of the fleet. [`host`]: the properties and conditions of this machine.
//! - [`events`]: the record of what has changed.
//! - [`http`] and [`otlp`]: metrics, the dashboard and traces.
//! - [`trust`]: the identities of nodes and users, and their revocation.
//! - [`backup`]: backups and restores, which span all features.
#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use private temporary directories"
    )
)]

mod api;
mod audit;
mod backup;
pub mod config;
mod daemon;
mod events;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
mod host;
mod http;
mod otlp;
mod ports;
mod request_limits;
mod trust;

pub use config::{Config, ConfigError};
pub use daemon::adopt::{
    AdoptError, AdoptedHaproxy, adopt_haproxy, check_adoption, clear_adoption,
};
pub use daemon::check::check;
pub use daemon::error::AgentError;
pub use daemon::fleet_record::FleetRecord;
pub use daemon::run::{run, run_vrrp, stop_haproxy};
pub use daemon::standalone_marker::StandaloneMarker;
pub use daemon::tasks::TaskFailure;
pub use hafleet_changes::replace_template;
pub use hafleet_changes::rpc::routes::route_message;
pub use hafleet_state::{Features, StoredParts, split_parts};
pub use trust::node_certificate::load as own_credentials;

//! Expands the spec's `load_balancers` into frontends and backends. [`places`] selects the instances that become their servers.

pub mod ciphers;
mod expand;
mod log_format;
pub mod places;

pub use expand::{examine, expanded};

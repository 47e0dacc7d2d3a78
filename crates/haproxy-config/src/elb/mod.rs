//! Expands the spec's `load_balancers` into frontends and backends. [`instances`] selects the instances that become their servers.

pub mod ciphers;
mod expand;
pub mod instances;
mod log_format;

pub use expand::{check_conflicts, expanded};

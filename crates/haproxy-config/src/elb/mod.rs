//! Expands the spec's ELB-style `load_balancers` into frontends and backends. [`instances`] selects their servers.

pub mod ciphers;
mod expand;
pub mod instances;
mod log_format;

pub use expand::{backends, check_conflicts, expanded};

//! The contract of all sources, held to each of them with the real thing behind it. A suite of its own for every source is
//! in `suite`; what only one kind can go through is in `faults`.

#![cfg(test)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests use their own temporary directories"
)]

#[allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "these tests use only part of the shared module"
)]
#[path = "../../../../tests/src/aws/mod.rs"]
mod aws;
mod backend;
mod faults;
mod suite;
mod watcher;
mod fixture;
mod fixtures;

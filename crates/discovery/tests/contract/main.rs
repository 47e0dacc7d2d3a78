//! Tests each kind of discovery source against the real system that it queries, or against an emulator. `suite` checks
//! the contract that all sources share, and `faults` covers source-specific failures.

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
#[allow(unreachable_pub, reason = "the module is shared with the test harness")]
#[path = "../../../../tests/src/kubernetes/fake_api.rs"]
mod fake_kubernetes;
mod faults;
mod fixture;
mod fixtures;
mod suite;
mod watcher;

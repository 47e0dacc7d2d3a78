//! The provider for Route53, and the publisher over it, against moto with batches that are atomic and exact.

#![cfg(test)]

#[allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "shared test helper, of which these tests use only a part"
)]
#[path = "../../../../tests/src/aws/mod.rs"]
mod aws;
mod challenges;
mod checks;
mod many;
mod provider;
mod published;
mod stage;

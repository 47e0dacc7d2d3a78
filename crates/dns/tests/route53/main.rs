//! Tests of the Route 53 provider and the publisher against moto, an AWS mock. `tests/src/aws` patches moto to enforce
//! more of Route 53's rules.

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
mod harness;
mod large_fleet;
mod provider;
mod publishing;

//! Tests of the RFC 2136 provider and the publisher against Knot DNS.

#![cfg(test)]

mod challenges;
#[allow(
    clippy::disallowed_methods,
    dead_code,
    unreachable_pub,
    reason = "shared test helper, of which these tests use only a part"
)]
#[path = "../../../../tests/src/knot.rs"]
mod knot;
mod updates;

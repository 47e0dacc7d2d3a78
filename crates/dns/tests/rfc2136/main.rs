//! The provider for dynamic updates, and the publisher over it, against knot.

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

//! Unifies the features of third-party crates.
//!
//! Cargo enables only the features that the selected packages need, so `cargo test -p` would compile shared dependencies again with
//! fewer features. Every package depends on this crate, whose manifest enables all features that the workspace uses.

//! Cargo uses the `build-dependencies` of this crate only if it has a build script.

fn main() {}

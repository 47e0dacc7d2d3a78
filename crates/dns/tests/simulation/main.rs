//! Publication without a network: one publisher step by step, and many at once with everything going wrong.

#![cfg(test)]

mod checks;
mod faults;
mod read_back;
mod removals;
mod rounds;
mod scene;
mod zone;

//! Tests of the publisher against an in-memory zone: scripted rounds, and competing leaders under random faults.

#![cfg(test)]

mod checks;
mod faults;
mod fixtures;
mod read_back;
mod removals;
mod rounds;
mod zone;

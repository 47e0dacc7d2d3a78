//! Tests the DNS publisher against an in-memory zone, with scripted scenarios and with random faults and rival leaders.

#![cfg(test)]

mod checks;
mod faults;
mod fixtures;
mod read_back;
mod removals;
mod rounds;
mod zone;

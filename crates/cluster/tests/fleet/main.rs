//! Integration tests that run whole fleets in one process. They use real stores, TLS and loopback ports, but shorter
//! intervals and timeouts than production.

#![cfg(test)]

mod documents;
mod members;
mod support;

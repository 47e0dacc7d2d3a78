//! Integration tests that run whole fleets in one process, with real stores, TLS and loopback ports, and shortened
//! timing.

#![cfg(test)]

mod documents;
mod members;
mod support;

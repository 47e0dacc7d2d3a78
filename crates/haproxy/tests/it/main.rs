//! Integration tests against a real HAProxy. Each test runs in its own network and PID namespaces, so tests share
//! nothing and leave nothing behind.

#![cfg(test)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests use their own temporary directories"
)]

mod acme;
mod adoption;
mod backends;
mod blocks;
mod certificates;
mod runtime_changes;
mod validation;
mod route_conditions;
mod drift;
mod drop_syn;
mod agent_crashes;
mod equivalence;
mod examples;
mod failures;
mod server_fields;
mod files;
mod firewall;
mod handover;
mod hashing;
mod health;
mod http3;
mod import;
mod restore;
mod logging;
mod new_servers;
mod real_world;
mod reloading;
mod requests;
mod routing;
mod harness;
mod services;
mod server_protocols;
mod strip_prefix;
mod takeover;
mod haproxy_cfg;
mod route_traces;
mod web;
mod window;

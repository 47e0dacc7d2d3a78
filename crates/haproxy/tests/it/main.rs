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
mod changing;
mod checking;
mod choosing;
mod drift;
mod drop_syn;
mod dying;
mod equality;
mod examples;
mod failing;
mod fields;
mod files;
mod firewall;
mod handover;
mod hashing;
mod health;
mod http3;
mod importing;
mod last;
mod logging;
mod newcomers;
mod ordinary;
mod reloading;
mod requests;
mod routing;
mod sandbox;
mod services;
mod speaking;
mod stripping;
mod taking_over;
mod text;
mod ways;
mod web;
mod window;

//! Tests of the etcd sources against real etcd clusters.

#![cfg(test)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests use their own temporary directories"
)]

mod changes;
mod cluster;
mod faults;
mod fixture;
mod proxy;
mod security;
mod services;
mod version2;
mod watcher;

//! Manages a single HAProxy instance: its configuration, its files and its processes.
//!
//! A change passes through these stages:
//!
//! 1. [`mod@render`] turns the spec into this node's configuration.
//! 2. [`check`] validates the configuration with HAProxy, in a [`sandbox`].
//! 3. [`plan`] compares it with the running process and chooses between Runtime API commands and a reload.
//! 4. [`proxy`] executes the plan, using [`runtime`] (the Runtime API client), [`process`] and [`handover`].
//!
//! [`Proxy`] is the entry point for changes, and [`Inspector`] is its read-only counterpart. [`dry_run`] determines how
//! HAProxy would route a request, and [`certificates`] stores the fleet's certificates on disk.
//!
//! The configuration syntax is handled by `hafleet-haproxy-config`, which uses neither files nor processes. The agent
//! decides which spec to apply and when, `hafleet-discovery` finds servers, and `hafleet-api` authorizes callers.
//! HAProxy keeps running when the agent exits.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

mod aux_files;
pub mod binary;
pub mod certificates;
pub mod check;
mod down_servers;
pub mod dry_run;
mod external_files;
mod files;
#[cfg(test)]
mod fixture;
pub mod handover;
mod host_names;
pub mod import;
pub mod instances;
mod known_hosts;
pub mod liveness;
mod lookup;
pub mod plan;
pub mod process;
pub mod proxy;
pub mod runtime;
pub mod sandbox;
mod slow_start;
mod state_file;
mod user;

pub use hafleet_haproxy_config::{elb, render, template, text};
pub(crate) use hafleet_haproxy_config::{partial, patterns};

pub use binary::{Binary, BinaryError, Version};
pub use certificates::{Certificates, FleetCertificate, InstalledCertificate};
pub use check::{CheckError, ToolError};
pub use files::{FileError, is_in_use, open_lock_file};
pub use handover::{FirewallChoice, HandoverError, SelectedHandover, Strategy};
pub use plan::{Plan, Step};
pub use process::{ProcessId, ProcessMode, ServiceError, StartError};
pub use proxy::capture;
pub use proxy::latency;
pub use proxy::{
    ApplyError, ApplyOutcome, BackendTraffic, BlockCounts, BlockError, Blocker, HandoverChoice,
    Hang, Inspector, LogEvent, ManualStates, NodeTraffic, OldProcess, OldServer, OldServers,
    OpenError, PlanError, Proxy, RawStats, RestoreOutcome, Settings, UnexpectedExit, VerifyError,
};
pub use render::{
    Listener, RawServer, ReloadSignature, RenderError, RenderedConfig, RenderedServer, render,
};
pub use runtime::{RuntimeError, RuntimeSocket};
pub use sandbox::Sandbox;
pub use user::ProcessUser;

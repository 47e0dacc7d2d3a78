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

mod beside;
pub mod binary;
pub mod certificates;
pub mod check;
pub mod dry_run;
mod files;
#[cfg(test)]
mod fixture;
pub mod handover;
pub mod import;
pub mod noted;
mod outside;
pub mod plan;
pub mod process;
pub mod proxy;
pub mod runtime;
pub mod sandbox;
pub mod serving;
mod state;
mod user;
mod warming;

pub use hafleet_haproxy_config::{elb, render, template, text};
pub(crate) use hafleet_haproxy_config::{partial, patterns};

pub use binary::{Binary, BinaryError, Version};
pub use certificates::{Certificates, FleetCertificate, HeldCertificate};
pub use check::{CheckError, ToolError};
pub use files::{FileError, is_in_use};
pub use handover::{Choice, FirewallChoice, HandoverError, Strategy};
pub use plan::{Plan, Step};
pub use process::{ProcessId, ProcessMode, ServiceError, StartError};
pub use proxy::{
    Applied, ApplyError, BlockError, Blocker, ByHand, HandoverChoice, Inspector, Logged,
    NodeFigures, OldProcess, OpenError, PlanError, ProcessWords, Proxy, Refused, Restart, Settings,
    VerifyError,
};
pub use render::{
    Listener, RawServer, ReloadSignature, RenderError, Rendered, RenderedServer, render,
};
pub use runtime::{RuntimeError, RuntimeSocket};
pub use sandbox::Sandbox;
pub use user::ProcessUser;

//! One HAProxy: what its configuration is, what it takes to get there, and the process that runs it.
//!
//! Data flows one way: [`mod@render`] makes the configuration of a node out of the spec, [`check`] asks HAProxy whether it
//! is valid, [`plan`] compares it with what runs, [`proxy`] carries the plan out with [`process`] and [`handover`], and
//! reports. [`dry_run`] asks HAProxy which way requests would take. What reads the text of a spec does so in a [`sandbox`]. [`runtime`] is the client of the Runtime API, [`certificates`]
//! holds the fleet's certificates in files. [`Proxy`] is the front door; whoever only wants to look takes an [`Inspector`].
//!
//! What a configuration says is read and written in `hafleet-haproxy-config`, which knows neither files nor processes.
//!
//! It leaves to others: which spec is wanted and when (the agent), where servers come from (`hafleet-discovery`), and
//! who may ask (`hafleet-api`). HAProxy never dies with the agent.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests have directories of their own"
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

//! The first two are HTTP listeners inside the agent. Each has a section in `agent.toml` and a trait that the agent
//! implements: [`elb::Elb`] and [`lb_agent::LbAgent`]. The third implements `hafleet compat update` and needs no agent.
//!
//! Responses and error messages keep their released wording, even where it reads oddly, because scripts may match them.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

pub mod elb;
pub mod lb_agent;
pub mod update;

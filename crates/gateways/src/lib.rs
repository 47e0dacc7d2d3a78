//! Emulations of three other tools: the AWS Classic Load Balancer API ([`elb`]), the lb-agent sidecar ([`lb_agent`])
//! and the haproxy-autoscale cron script ([`update`]). `update` implements `hafleet compat update` and needs no agent.
//!
//! `elb` and `lb_agent` are HTTP listeners inside the agent. Each has a section in `agent.toml` and a trait that the
//! agent implements: [`elb::Elb`] and [`lb_agent::LbAgent`].
//!
//! Clients depend on status codes, error codes and the bodies of successful responses, so keep those unchanged. Error
//! messages may be reworded, except for the phrases that are copied from AWS.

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

//! Emulations of three other tools, so that existing scripts keep working after a migration to hafleet.
//!
//! - [`elb`]: the AWS API for Classic Load Balancers, as used by boto3, `aws elb` and Terraform.
//! - [`lb_agent`]: the HTTP API of lb-agent, which accepts a complete haproxy.cfg and reports server states.
//! - [`update`]: the haproxy-autoscale cron script, which configures a standalone HAProxy from EC2 security groups.
//!
//! The first two are HTTP listeners that run inside the agent. Each has a section in `agent.toml` and a trait that the
//! agent implements: [`elb::Elb`] and [`lb_agent::LbAgent`]. The third implements `hafleet compat update` and needs no
//! agent.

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

//! What users of older programs call, so that they need not change it when they move here.
//!
//! - [`elb`]: programs that manage load balancers of AWS.
//! - [`lb_agent`]: the HTTP agent that takes a whole haproxy.cfg, and tells the state of servers.
//! - [`update`]: the cron script that fills one HAProxy from EC2's security groups.
//!
//! The first two are listeners of an agent. Each has its section of the agent's file, and a trait for what it needs of an agent.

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

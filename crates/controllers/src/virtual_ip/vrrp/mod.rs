//! VIPs that keepalived moves by VRRP.
//!
//! The [`supervisor`] is the process `hafleet agent vrrp`, which runs independently of the agent. It and the agent's
//! [`controller`] communicate through [`files`].

pub mod controller;
mod files;
mod keepalived;
pub mod supervisor;

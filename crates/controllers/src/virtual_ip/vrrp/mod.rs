//! VIPs that keepalived moves by VRRP.
//!
//! The [`supervisor`] is the process `hafleet vrrp`, which needs no agent. It and the agent's [`controller`] communicate through [`files`].

pub mod controller;
mod files;
mod keepalived;
pub mod supervisor;

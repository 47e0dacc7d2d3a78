//! Membership: the leader's [`controller`] removes and readmits nodes, a node can [`leave`], and [`departure`] tracks a drain.

pub mod controller;
pub mod departure;
mod instances;
pub mod leave;
mod plan;

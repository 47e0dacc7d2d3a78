//! Fleet membership. The leader's [`controller`] removes and readmits nodes. [`leave`] lets a node remove itself, and
//! [`departure`] reports when a drained node can be stopped.

pub mod controller;
pub mod departure;
mod instances;
pub mod leave;
mod plan;

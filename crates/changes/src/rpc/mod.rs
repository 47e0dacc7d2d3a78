//! The RPC handlers of this crate. They translate requests and responses; the agent's table routes calls to them.

pub mod plan;
pub mod rollouts;
pub mod routes;
pub mod specs;

//! The RPC handlers of this crate, which translate requests and responses. The `agent` crate routes calls to them.

mod comparison;
pub mod confirm;
pub mod parts;
pub mod plan;
pub mod rollouts;
pub mod routes;
pub mod specs;

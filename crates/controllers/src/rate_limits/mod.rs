//! Rate limits that count requests across the fleet.

pub mod controller;
pub mod counts;
pub mod rpc;

//! Traffic analysis: decides from HAProxy's counters whether a change causes a regression.
//!
//! The crate does no I/O and reads no clock. Callers pass in [`Sample`]s of HAProxy's statistics.
//!
//! The analysis compares each frontend and backend in the [`Scope`] of a change with the node's own [`Baseline`], and
//! ends in a verdict: passed, failed or inconclusive. Missing data is never a pass.
//!
//! - [`Canary`] runs on the leader during a rollout. It also compares with the nodes that run the old spec, and
//!   confirms an alarm by rolling back and retrying.
//! - [`Monitor`] runs on every node. It records the baseline, analyses each revision that reaches the node without a
//!   canary, and finds the failing proxies that `status` reports. [`combine`] merges the nodes' reports into one
//!   verdict.
//! - [`next_wave`] selects the nodes of each wave.

mod analysis;
mod baseline;
mod canary;
mod counters;
mod health;
mod metric;
mod monitor;
mod process;
mod scope;
mod waves;

#[cfg(test)]
mod tests;

pub use analysis::{AnalysisRules, Assessment};
pub use baseline::Baseline;
pub use canary::{Canary, CanaryAction, CanaryProgress};
pub use counters::{Counts, ProxyId, Ratio, Sample};
pub use health::Incident;
pub use monitor::{Monitor, SavedIncident, combine};
pub use process::{Observation, ProcessCheck};
pub use scope::Scope;
pub use waves::{EligibleNode, NextWave, next_wave};

//! Reloads and runtime changes on a single node.
//!
//! Most of these benchmarks run no agent, so that they measure only one HAProxy. Instead, a helper process in HAProxy's
//! network namespace calls `hafleet_haproxy::Proxy` as the agent would. Alternatives, such as a runtime change and a
//! reload, are compared within a single run.

mod certificates;
mod drain;
mod helper;
pub(crate) mod protocol;
mod servers;
mod services;
pub(crate) mod testbed;

use crate::measurement::Measurement;

pub(crate) use helper::run as run_helper;

/// The argument that runs this binary as the [`helper`] process.
pub(crate) const HELPER_ARGUMENT: &str = "node-helper";

/// Runs the benchmarks whose names contain `part`. A full run has a `rounds_percent` of 100; `--reloads` sets it.
pub(crate) fn measure(rounds_percent: u32, part: &str) -> Vec<Measurement> {
    let scale = |full: u32| (full * rounds_percent / 100).clamp(1, full);
    let parts: [(&str, &dyn Fn() -> Vec<Measurement>); 4] = [
        ("servers", &|| servers::measure(scale(50), scale(20))),
        ("certificates", &|| certificates::measure(scale(100))),
        ("services", &services::measure),
        ("drain", &drain::measure),
    ];
    let selected = parts.into_iter().filter(|(name, _)| name.contains(part));
    selected.flat_map(|(_, measure)| measure()).collect()
}

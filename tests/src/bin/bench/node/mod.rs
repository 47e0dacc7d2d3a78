//! Reloads and runtime changes on a single node.
//!
//! Most parts drive `hafleet_haproxy::Proxy` as the agent does, from a helper process inside the load balancer's
//! namespace, so that only one HAProxy is measured. Alternatives are compared within a single run.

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

/// Runs the parts whose names contain `part`. `rounds_percent` (from `--reloads`) is the percentage of the full round counts to run.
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

//! The cost and accuracy of the history that each node keeps.

mod accuracy;
mod cost;
mod events;
mod size;

use crate::measurement::{Measurement, Part, measure_parts};

pub(crate) fn measure(scale: impl Fn(u32) -> u32, part: &str) -> Vec<Measurement> {
    let parts: [Part<'_>; 4] = [
        ("cost", &cost::measure),
        ("accuracy", &accuracy::measure),
        ("size", &size::measure),
        ("events", &|| events::measure(scale(20))),
    ];
    measure_parts(&parts, part)
}

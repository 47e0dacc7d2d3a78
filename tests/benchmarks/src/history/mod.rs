//! The cost of the history that each node keeps.

mod events;

use crate::measurement::{Measurement, measure_parts};

pub(crate) fn measure(scale: impl Fn(u32) -> u32, part: &str) -> Vec<Measurement> {
    measure_parts(&[("events", &|| events::measure(scale(20)))], part)
}

//! Measures how the time to replace a certificate depends on the number of certificates on the bind.
//!
//! No agent is involved. The *helper*, a child process that manages one HAProxy, performs and times the replacements.

use super::protocol::{HelperRequest, HelperResponse};
use super::testbed::Testbed;
use crate::measurement::{Measurement, percentile_ms};

const ROW_NAME: &str = "time to replace one of 1,000 certificates, relative to one of 10, p50";

/// Times `rounds` replacements on a bind with 1,000 certificates, and on a bind with 10.
pub(crate) fn measure(rounds: u32) -> Vec<Measurement> {
    let results = measure_ratio(rounds);
    results.unwrap_or_else(|reason| vec![Measurement::missing(ROW_NAME, "times", &reason)])
}

fn measure_ratio(rounds: u32) -> Result<Vec<Measurement>, String> {
    let [few, many] = [10, 1_000].map(|count| time_replacements(count, rounds));
    let (few, many) = (few?, many?);
    let describe = |times: &[_]| {
        let [p50, p99] = [50, 99].map(|percent| percentile_ms(times, percent));
        format!("{p50:.1} ms, p99 {p99:.1} ms")
    };
    let ratio = percentile_ms(&many, 50) / percentile_ms(&few, 50);
    let note = format!(
        "1,000: {}; 10: {}; {rounds} rounds each",
        describe(&many),
        describe(&few)
    );
    Ok(vec![
        Measurement::must_be_below(ROW_NAME, ratio, "times", 3.0).with_note(note),
    ])
}

fn time_replacements(certificates: u32, rounds: u32) -> Result<Vec<std::time::Duration>, String> {
    eprintln!("a bind with {certificates} certificates");
    let testbed = Testbed::new();
    let mut helper = testbed.start_helper()?;
    match helper.call(&HelperRequest::Certificates {
        certificates,
        rounds,
    }) {
        HelperResponse::Replaced { times } => Ok(times),
        HelperResponse::Failed { message } => Err(message),
        other => Err(format!("{other:?}")),
    }
}

//! The `connections` check: the total number of client connections across all load balancers.

use super::{from_verdicts, pluralize};
use crate::answer::{CheckResult, CheckStatus, Datum};
use crate::partial_result::{GatheredResults, PartialResult};
use crate::v1::ConnectionsCheck;

/// Compares the total number of connections with the thresholds. The result also has one *verdict* per node: a line
/// with that node's connection count.
pub(super) fn run(gathered: &GatheredResults, check: &ConnectionsCheck) -> CheckResult {
    let (warn, crit) = (check.warn, check.crit);
    let connections = |partial: &PartialResult| partial.connections().unwrap_or_default();
    let sum = gathered
        .partial_results
        .iter()
        .map(connections)
        .fold(0, u64::saturating_add);

    // A sum that equals a threshold does not alert (Monitoring Plugins Development Guidelines, "Threshold and Ranges").
    let exceeds = |limit: Option<u64>| limit.is_some_and(|limit| sum > limit);
    let status = if exceeds(crit) {
        CheckStatus::Critical
    } else if exceeds(warn) {
        CheckStatus::Warning
    } else {
        CheckStatus::Ok
    };

    let verdicts = gathered.partial_results.iter().map(|partial| {
        let total = pluralize(connections(partial), "connection");
        let message = match partial.message.old_connections {
            0 => total,
            old => format!("{total}, including {old} on old processes"),
        };
        // The thresholds apply only to the sum, so each node's own status is OK.
        partial.verdict((CheckStatus::Ok, message))
    });

    let to_i64 = |limit: Option<u64>| limit.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
    let perfdata = Datum {
        warn: to_i64(warn),
        crit: to_i64(crit),
        ..Datum::count("current", sum)
    };
    let summary = format!(
        "{} on {}",
        pluralize(sum, "connection"),
        pluralize(gathered.partial_results.len() as u64, "load balancer")
    );
    let result = from_verdicts(verdicts.collect(), summary, vec![perfdata]);
    // `standing` is the protobuf field for the overall status.
    CheckResult {
        standing: status.into(),
        ..result
    }
}

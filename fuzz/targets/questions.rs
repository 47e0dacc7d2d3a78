//! Fuzzes query expressions and HAProxy statistics. Evaluation must return a value or an error, without a panic.
//!
//! The first line of an input is the expression, and the rest is the CSV statistics page to evaluate it on.

#![no_main]

use std::time::Duration;

use hafleet_query::v1::{NodePart, RollingRestartCheck};
use hafleet_query::{Check, Expression, GatheredResults, NodeReading, ProcessInfo, Statistics};
use jiff::Timestamp;
use libfuzzer_sys::{Corpus, fuzz_target};

const MAX_MISSING_NODES: u32 = 0;

fuzz_target!(|input: &str| -> Corpus {
    let Some((expression, page)) = input.split_once('\n') else {
        return Corpus::Reject;
    };
    let statistics = Statistics::parse(page);
    if let Ok(statistics) = &statistics {
        let reparsed =
            Statistics::parse(&statistics.to_csv()).expect("statistics do not round-trip");
        assert_eq!(statistics.rows().count(), reparsed.rows().count());
    }
    let (Ok(statistics), Ok(expression)) = (statistics, Expression::compile(expression)) else {
        return Corpus::Keep;
    };

    // A query is a map-reduce. Each node extracts a partial result from its `NodeReading`, which is a snapshot of its
    // HAProxy. `answer` then combines the partial results. Here the fleet has one node.
    let reading = NodeReading {
        node: NodePart::default(),
        statistics,
        info: ProcessInfo::default(),
        certificates: Vec::new(),
        problems: None,
        counters: None,
        age: Duration::ZERO,
    };
    let single_node = |partial| GatheredResults {
        partial_results: vec![partial],
        ..GatheredResults::default()
    };
    let partial = expression.partial_result_request().extract(&reading);
    let _ = expression.answer(&single_node(partial), MAX_MISSING_NODES);

    // Run a built-in check on the same statistics. It requires half of the servers to stay up.
    let check = Check::RollingRestart(RollingRestartCheck {
        backend: "app".to_owned(),
        at_a_time: 1,
        min_up_millionths: 500_000,
    });
    let partial = check
        .partial_result_request(Timestamp::UNIX_EPOCH)
        .extract(&reading);
    let result = check.answer(&single_node(partial), MAX_MISSING_NODES);
    let _ = result.plugin_output();
    Corpus::Keep
});

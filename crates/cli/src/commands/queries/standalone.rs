//! Collects the data for `hafleet check` and `hafleet query` from HAProxies that no agent manages (`--stats`).
//!
//! In a fleet, each agent extracts its own partial result. For standalone HAProxies, the CLI reads the statistics and
//! extracts the partial results.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hafleet_query::v1::NodePart;
use hafleet_query::{
    Check, GatheredResults, Missing, NodeReading, PartialResultRequest, ProcessInfo, RowKind,
    Statistics,
};

use super::args::DataSourceArgs;
use super::source::{StatsLocation, StatsSource};
use super::transport::{self, HttpsTrust};
use crate::failure::Failure;

/// Rejects checks that cannot be evaluated from statistics alone.
pub(super) fn ensure_supported(check: &Check) -> Result<(), Failure> {
    match check {
        Check::Converged(_) => Err(Failure::invalid(
            "standalone HAProxies have no shared spec; query a fleet with --endpoint",
        )),
        Check::Certificates(_) => Err(Failure::invalid(
            "HAProxy statistics contain no certificates; query a fleet with --endpoint",
        )),
        Check::Health(_) | Check::Security(_) => Err(Failure::invalid(
            "this check requires agents; query a fleet with --endpoint",
        )),
        _ => Ok(()),
    }
}

/// Reads the data that `request` selects from all `--stats` sources concurrently. Sources that fail or time out are
/// listed as missing.
pub(super) async fn collect(
    request: &PartialResultRequest,
    args: &DataSourceArgs,
) -> GatheredResults {
    let trust = HttpsTrust::new(args.stats_ca.as_deref());
    let sources = args.stats.iter();
    let sources: Vec<_> = sources
        .filter_map(|stats_arg| stats_arg.source().ok())
        .collect();
    let reads = sources.iter().map(|source| {
        let reading = read(source, request, &trust);
        tokio::time::timeout(args.node_timeout, reading)
    });
    let mut responses = GatheredResults::default();
    for (source, result) in sources.iter().zip(join_all(reads).await) {
        let timed_out = || {
            Err(format!(
                "no response within {} ms",
                args.node_timeout.as_millis()
            ))
        };
        match result.unwrap_or_else(|_| timed_out()) {
            Ok(reading) => responses.partial_results.push(request.extract(&reading)),
            Err(reason) => responses.missing.push(Missing {
                node_id: source.name.clone(),
                reason,
            }),
        }
    }
    responses.no_older_than(args.max_age)
}

async fn read(
    source: &StatsSource,
    request: &PartialResultRequest,
    trust: &HttpsTrust,
) -> Result<NodeReading, String> {
    let mut file_age = Duration::ZERO;
    let mut process_info = String::new();
    let stats_text = match &source.location {
        StatsLocation::Http(page) => transport::fetch_stats_page(page, trust).await?,
        StatsLocation::File(path) => {
            let (text, modified) = transport::read_file(path).await?;
            file_age = SystemTime::now()
                .duration_since(modified)
                .unwrap_or_default();
            text
        }
        StatsLocation::Unix(_) | StatsLocation::Tcp(_) => {
            if request.needs_info() {
                process_info = transport::run_socket_command(&source.location, "show info").await?;
            }
            let mask: u8 = request.kinds().into_iter().map(RowKind::mask).sum();
            // The syntax is `show stat PROXY TYPE_MASK SERVER`, where -1 selects all proxies or servers. If no rows are
            // needed, request the frontends (mask 1) anyway, to verify that HAProxy responds.
            let command = format!("show stat -1 {} -1", if mask == 0 { 1 } else { mask });
            transport::run_socket_command(&source.location, &command).await?
        }
    };
    let statistics = Statistics::parse(&stats_text);
    Ok(NodeReading {
        node: NodePart {
            node_id: source.name.clone(),
            ..NodePart::default()
        },
        statistics: statistics.map_err(|error| format!("cannot parse the statistics: {error}"))?,
        info: ProcessInfo::parse(&process_info),
        certificates: Vec::new(),
        problems: None,
        counters: None,
        age: file_age,
    })
}

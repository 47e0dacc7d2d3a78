//! `hafleet top clients|paths|hosts`: ranks live requests by client, path or host. The ranking refreshes every second.
//! With `--for`, the command instead counts requests for that duration and prints one ranking.
//!
//! The *coverage* line below the table shows how complete the data is: the sampling rate, lost records and missing nodes.

use std::time::Duration;

use hafleet_api::traffic::coverage;
use hafleet_api::v1;
use hafleet_query::performance::format_percent;

use super::args::RankingCommand;
use super::{Watch, format_latency, format_record, or_dash};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain, sanitize_line};

/// The default of `--for` if the table cannot be redrawn, because stdout is not a terminal or is a dumb terminal.
const DEFAULT_DURATION: Duration = Duration::from_secs(5);
/// The maximum number of characters that the table shows of a client, path or host.
const MAX_KEY_WIDTH: usize = 100;

pub(crate) async fn run(
    command: &RankingCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (args, key, title) = match command {
        RankingCommand::Clients(args) => (args, v1::TrafficKey::Client, "client"),
        RankingCommand::Paths(args) => (args, v1::TrafficKey::Path, "path"),
        RankingCommand::Hosts(args) => (args, v1::TrafficKey::Host, "host"),
    };
    let request = v1::WatchTrafficRequest {
        rank_by: key.into(),
        max_rows: args.limit,
        ..args.watch.to_request()
    };
    let is_table = printer.is_human_readable();
    let cannot_redraw = is_table && (!print::stdout_is_terminal() || print::is_dumb_terminal());
    let duration = args
        .watch
        .duration
        .or(cannot_redraw.then_some(DEFAULT_DURATION));
    let format = |update: &v1::TrafficUpdate| match is_table {
        true => Ok(format_table(update, title)),
        false => format_record(
            printer,
            &serde_json::json!({"ranking": update.ranking, "nodes": update.nodes, "teams": update.teams}),
        ),
    };

    let mut watch = Watch::start(target, request, duration).await?;
    if let Some(duration) = duration {
        if is_table {
            print::note(&format!("counting requests for {duration:?}"));
        }
        let mut last_update = None;
        while let Some(update) = watch.next().await? {
            last_update = Some(update);
        }
        if let Some(update) = &last_update {
            print::line(&format(update)?)?;
        }
    } else {
        while let Some(update) = watch.next().await? {
            if is_table {
                print::clear_screen()?;
            }
            let is_stdout_open = print::line_if_open(&format(&update)?)?;
            if !is_stdout_open {
                break;
            }
        }
    }
    watch.finish()
}

/// Formats a line with the totals, the ranking table, and the coverage line. `title` is the first column's header.
fn format_table(update: &v1::TrafficUpdate, title: &str) -> String {
    let ranking = update.ranking.clone().unwrap_or_default();
    let requests = ranking.total.map_or(0, |total| total.requests);
    let sampling_note = if ranking.sampled {
        ", estimated from samples"
    } else {
        ""
    };
    let mut lines = vec![format!(
        "{requests} requests in the last {:.0}s{sampling_note}",
        ranking.seconds
    )];
    if !ranking.rows.is_empty() {
        let header = [
            title, "requests", "req/s", "share", "4xx", "5xx", "p50", "p95", "p99",
        ];
        let rows = ranking
            .rows
            .iter()
            .map(|row| format_row(row, ranking.sampled));
        lines.push(print::table(&header, rows.collect()).trim_end().to_owned());
    }
    lines.push(sanitize_line(&coverage(update)));
    lines.join("\n")
}

fn format_row(row: &v1::TrafficRow, is_sampled: bool) -> Vec<(String, Tone)> {
    let mut key: String = or_dash(&row.key).chars().take(MAX_KEY_WIDTH).collect();
    if key.len() < row.key.len() {
        key.push('…');
    }
    // Nodes count only their most frequent keys, so the true count may be higher by up to `max_uncounted`.
    let estimate_mark = if is_sampled || row.max_uncounted > 0 {
        "~"
    } else {
        ""
    };
    let error_cell = |share: f64, tone_if_nonzero| {
        let tone = if share > 0.0 {
            tone_if_nonzero
        } else {
            Tone::Plain
        };
        (format_percent(share * 100.0), tone)
    };
    vec![
        plain(key),
        plain(format!("{estimate_mark}{}", row.requests)),
        plain(format!("{:.1}", row.requests_per_second)),
        plain(format_percent(row.share * 100.0)),
        error_cell(row.share_4xx, Tone::Warning),
        error_cell(row.share_5xx, Tone::Bad),
        plain(format_latency(row.p50_ms)),
        plain(format_latency(row.p95_ms)),
        plain(format_latency(row.p99_ms)),
    ]
}

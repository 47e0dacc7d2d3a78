//! `hafleet top clients|paths|hosts|user-agents`: ranks live requests by one field. The ranking refreshes every second.
//! With `--for`, the command instead counts requests for that duration and prints one ranking.
//!
//! The *coverage* line below the table shows how complete the data is: the sampling rate, lost records and missing nodes.

use std::time::Duration;

use hafleet_api::traffic::coverage;
use hafleet_api::v1;
use hafleet_query::checks::pluralize;
use hafleet_query::performance::format_percent;

use super::args::RankingCommand;
use super::{Watch, filter_warning, format_latency, format_record, or_dash};
use crate::failure::Failure;
use crate::layout;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain, sanitize_line};

/// The default of `--for` if the table cannot be redrawn, because stdout is not a terminal or is a dumb terminal.
const DEFAULT_DURATION: Duration = Duration::from_secs(5);
/// The maximum number of characters that the table shows of a client, path or host.
const MAX_KEY_WIDTH: usize = 100;
const MIN_KEY_WIDTH: usize = 12;

pub(crate) async fn run(
    command: &RankingCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (args, key, title) = match command {
        RankingCommand::Clients(args) => (args, v1::TrafficKey::Client, "client"),
        RankingCommand::Paths(args) => (args, v1::TrafficKey::Path, "path"),
        RankingCommand::Hosts(args) => (args, v1::TrafficKey::Host, "host"),
        RankingCommand::UserAgents(args) => (args, v1::TrafficKey::UserAgent, "user agent"),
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
    let warning = Box::pin(filter_warning(&args.watch, target)).await;
    if let Some(warning) = &warning {
        print::note(warning);
    }
    let format = |update: &v1::TrafficUpdate| match is_table {
        true if duration.is_some() => Ok(format_table(update, title, None, None)),
        // Redrawing erases the warning, and scrolls away whatever exceeds the screen.
        true => Ok(format_table(
            update,
            title,
            warning.as_deref(),
            print::terminal_height(),
        )),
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

/// Formats a line with the totals, the ranking table, the coverage line and `warning`. `title` is the first column's
/// header. Omits the last rows if the text would exceed `height`.
fn format_table(
    update: &v1::TrafficUpdate,
    title: &str,
    warning: Option<&str>,
    height: Option<u16>,
) -> String {
    let mut ranking = update.ranking.clone().unwrap_or_default();
    let requests = ranking.total.as_ref().map_or(0, |total| total.requests);
    let sampling_note = if ranking.sampled {
        ", estimated from samples"
    } else {
        ""
    };
    let mut lines = vec![
        format!(
            "{} in the last {:.0}s{sampling_note}",
            pluralize(requests, "request"),
            ranking.seconds
        ),
        sanitize_line(&coverage(update)),
    ];
    lines.extend(warning.map(str::to_owned));
    if let Some(height) = height {
        let wrapped = lines
            .iter()
            .map(|line| print::wrap(line, 0).lines().count());
        // The table's header and the cursor take one line each.
        let max_rows = usize::from(height).saturating_sub(wrapped.sum::<usize>() + 2);
        ranking.rows.truncate(max_rows.max(1));
    }
    if !ranking.rows.is_empty() {
        let (header, rows) = table_cells(&ranking, title, print::terminal_width());
        lines.insert(1, print::table(&header, rows).trim_end().to_owned());
    }
    lines.join("\n")
}

/// Returns the header and the rows, with the keys shortened so that each row fits into `width`.
fn table_cells<'a>(
    ranking: &v1::TrafficRanking,
    title: &'a str,
    width: Option<u16>,
) -> (Vec<&'a str>, Vec<Vec<layout::TonedCell>>) {
    let mut header = vec![
        title, "requests", "req/s", "share", "4xx", "5xx", "p50", "p95", "p99",
    ];
    let has_grpc_errors = ranking.rows.iter().any(|row| row.share_grpc_errors > 0.0);
    header.extend(has_grpc_errors.then_some("grpc-err"));
    let format = |row| {
        let mut cells = format_row(row, ranking.sampled);
        cells.truncate(header.len());
        cells
    };
    let mut rows: Vec<_> = ranking.rows.iter().map(format).collect();
    let available = width.map(|width| layout::first_column_space(&header, &rows, width));
    let key_width = available
        .unwrap_or(MAX_KEY_WIDTH)
        .clamp(MIN_KEY_WIDTH, MAX_KEY_WIDTH);
    for (key, _) in rows.iter_mut().filter_map(|row| row.first_mut()) {
        *key = shorten(key, key_width);
    }
    (header, rows)
}

/// Replaces the middle of `key` with an ellipsis, because paths often share their start.
fn shorten(key: &str, width: usize) -> String {
    let length = key.chars().count();
    if length <= width {
        return key.to_owned();
    }
    let start = key.chars().take(width / 2);
    let end = key.chars().skip(length - (width - 1) / 2);
    start.chain(['…']).chain(end).collect()
}

fn format_row(row: &v1::TrafficRow, is_sampled: bool) -> Vec<(String, Tone)> {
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
        plain(sanitize_line(or_dash(&row.key))),
        plain(format!("{estimate_mark}{}", row.requests)),
        plain(format!("{:.1}", row.requests_per_second)),
        plain(format_percent(row.share * 100.0)),
        error_cell(row.share_4xx, Tone::Warning),
        error_cell(row.share_5xx, Tone::Bad),
        plain(format_latency(row.p50_ms)),
        plain(format_latency(row.p95_ms)),
        plain(format_latency(row.p99_ms)),
        error_cell(row.share_grpc_errors, Tone::Bad),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranking(keys: impl IntoIterator<Item = String>) -> v1::TrafficRanking {
        let row = |key| v1::TrafficRow {
            key,
            share_grpc_errors: 0.5,
            ..v1::TrafficRow::default()
        };
        v1::TrafficRanking {
            rows: keys.into_iter().map(row).collect(),
            ..v1::TrafficRanking::default()
        }
    }

    #[test]
    fn long_keys_keep_one_line_per_row() {
        let ranking = ranking(["/login".to_owned(), format!("/{}.woff2", "a".repeat(90))]);
        for width in [80, 120] {
            let (header, rows) = table_cells(&ranking, "path", Some(width));
            let has_colour = false;
            let table = layout::table(&header, &rows, Some(width), has_colour);
            assert_eq!(table.lines().count(), 3, "{table}");
            assert!(
                table.contains("woff2") && table.contains("GRPC-ERR"),
                "{table}"
            );
        }
    }

    #[test]
    fn live_table_fits_the_height() {
        let update = v1::TrafficUpdate {
            ranking: Some(ranking((0..50).map(|page| format!("/page{page}")))),
            ..v1::TrafficUpdate::default()
        };
        let text = format_table(&update, "path", None, Some(24));
        assert_eq!(text.lines().count(), 23, "{text}");
        assert!(text.contains("/page0"), "{text}");
    }
}

//! `hafleet tail`: prints live requests to stdout. Status lines on stderr show the *coverage*, that is, how complete the
//! output is: the sampling rate, lost records and missing nodes.

use std::time::{Duration, Instant};

use hafleet_api::convert::parse_timestamp;
use hafleet_api::traffic::coverage;
use hafleet_api::v1;

use super::args::TailArgs;
use super::{Watch, failures, filter_warning, format_latency, format_record, or_dash};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, sanitize_line};

/// The minimum time between two status lines.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const HEADER: [&str; 6] = ["TIME (UTC)", "NODE", "CLIENT", "STATUS", "WAIT", "SERVER"];

pub(crate) async fn run(args: &TailArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    if let Some(warning) = Box::pin(filter_warning(&args.watch, target)).await {
        print::note(&warning);
    }
    if let Some(since) = args.since {
        return failures::run(args, since, target, printer).await;
    }
    let request = v1::WatchTrafficRequest {
        max_requests_per_second: args.max_rate,
        ..args.watch.to_request()
    };
    let mut watch = Watch::start(target, request, args.watch.duration).await?;
    let mut remaining = args.count.unwrap_or(u64::MAX);
    let mut columns = Columns::default();
    let mut last_update = None;
    let mut status = StatusLine::default();
    'watch: while let Some(update) = watch.next().await? {
        let is_status_due = status
            .printed_at
            .is_none_or(|at| at.elapsed() >= STATUS_INTERVAL);
        if is_status_due {
            status.print_if_changed(&update, printer);
        }
        let is_first_update = last_update.is_none();
        if is_first_update && printer.is_human_readable() {
            print::line(&columns.format_header())?;
        }
        // Keep the update for the final status line.
        let update = last_update.insert(update);
        for request in &update.requests {
            let line = columns.format_for(printer, request)?;
            remaining -= 1;
            if !print::line_if_open(&line)? || remaining == 0 {
                break 'watch;
            }
        }
    }
    if let Some(update) = &last_update {
        status.print_if_changed(update, printer);
    }
    watch.finish()
}

/// The status line that was printed last.
#[derive(Default)]
struct StatusLine {
    text: String,
    printed_at: Option<Instant>,
}

impl StatusLine {
    fn print_if_changed(&mut self, update: &v1::TrafficUpdate, printer: Printer) {
        let text = coverage(update);
        if text == self.text {
            return;
        }
        print::note(&match printer.is_human_readable() {
            true => sanitize_line(&text),
            false => {
                serde_json::json!({"coverage": text, "nodes": update.nodes, "teams": update.teams})
                    .to_string()
            }
        });
        self.text = text;
        self.printed_at = Some(Instant::now());
    }
}

/// The width of each column in `HEADER`. A column widens when a longer value arrives.
pub(super) struct Columns([usize; HEADER.len()]);

impl Default for Columns {
    fn default() -> Self {
        Self([12, 4, 15, 6, 6, 12])
    }
}

impl Columns {
    pub(super) fn format_header(&mut self) -> String {
        self.format(HEADER, "REQUEST")
    }

    /// Formats `request` as a row, or as a record if `printer` has a machine-readable format.
    pub(super) fn format_for(
        &mut self,
        printer: Printer,
        request: &v1::CapturedRequest,
    ) -> Result<String, Failure> {
        match printer.is_human_readable() {
            true => Ok(self.format_request(request)),
            false => format_record(printer, request),
        }
    }

    /// Formats one line. The HTTP client controls the text of `request`, so `request` comes last. In an earlier
    /// position, it could fake the remaining columns.
    fn format(&mut self, cells: [&str; HEADER.len()], request: &str) -> String {
        let mut line = String::new();
        for (cell, width) in cells.iter().zip(&mut self.0) {
            *width = cell.len().max(*width);
            line += &format!("{cell:<width$}  ", width = *width);
        }
        sanitize_line(&(line + request))
    }

    fn format_request(&mut self, request: &v1::CapturedRequest) -> String {
        let time = parse_timestamp(request.time);
        let time = time.map(|time| time.strftime("%H:%M:%S%.3f").to_string());
        let server = match request.backend.as_str() {
            "" => "-".to_owned(),
            backend => format!("{backend}/{}", or_dash(&request.server)),
        };
        let cells = [
            time.as_deref().unwrap_or("-"),
            &request.node_id,
            or_dash(&request.client),
            &request.describe_status(),
            &format_latency(request.duration_ms),
            &server,
        ];
        let mut text = format!("{} {}{}", request.method, request.host, request.path);
        if !request.request_id.is_empty() {
            text = format!("{text} id={}", request.request_id);
        }
        self.format(cells, &text)
    }
}

//! `hafleet apply --explain` and `hafleet spec explain`: which step of a write took how long on which node.

use std::time::Duration;

use hafleet_api::v1::{self, trace_part::Work};

use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::print::{self, Printer, plain};

/// How wide the longest time is drawn, in characters, where there is room.
const WIDTH: u64 = 40;
/// What the other columns need.
const OTHERS: u16 = 52;

/// Steps that are not shown to people.
const UNSEEN: Duration = Duration::from_micros(50);

/// Shows how long `revision` took, the newest if it is empty.
pub(crate) async fn show(
    client: &mut Client,
    revision: &str,
    printer: Printer,
) -> Result<(), Failure> {
    let request = client.request(v1::GetTraceRequest {
        revision: revision.to_owned(),
        this_node_only: false,
    });
    let trace = answer(client.admin.get_trace(request).await)?;
    printer.answer(&trace, for_people)
}

fn for_people(trace: &v1::GetTraceResponse) -> String {
    let steps = || trace.parts.iter().flat_map(|part| &part.steps);
    let begin = steps().map(begun).min().unwrap_or_default();
    let end = steps().map(|step| begun(step) + took(step)).max();
    let whole = end.unwrap_or_default().saturating_sub(begin);
    let room = print::columns().map(|columns| u64::from(columns.saturating_sub(OTHERS)));
    let width = room.unwrap_or(WIDTH).clamp(8, WIDTH);
    let mut rows = Vec::new();
    for part in &trace.parts {
        let work = match part.work() {
            Work::Write => "write",
            Work::Apply | Work::Unspecified => "apply",
        };
        // What took no time is no step to anybody who reads it.
        let steps = part.steps.iter().filter(|step| took(step) > UNSEEN);
        for (number, step) in steps.enumerate() {
            let is_first = number == 0;
            let after = begun(step).saturating_sub(begin);
            let bar = bar(after, took(step), whole, width);
            rows.push(vec![
                plain(if is_first { part.node_id.as_str() } else { "" }),
                plain(if is_first { work } else { "" }),
                plain(&step.name),
                plain(milliseconds(after)),
                plain(milliseconds(took(step))),
                plain(bar),
            ]);
        }
    }
    let Some(_) = rows.first() else {
        return format!(
            "no trace of revision {}: agents keep traces only for their last 100 revisions, and lose them on restart",
            trace.revision
        );
    };
    let first = format!(
        "revision {} took {} to reach the last node (trace {})",
        trace.revision,
        milliseconds(whole),
        trace.trace_id
    );
    let mut text = format!("{}\n\n", print::wrapped(&first, 2));
    text.push_str(&print::table(
        &["node", "phase", "step", "start", "duration", ""],
        rows,
    ));
    for part in trace.parts.iter().filter(|part| !part.error.is_empty()) {
        text.push_str(&format!("\n\n{} failed: {}", part.node_id, part.error));
    }
    for missing in &trace.missing {
        text.push_str(&format!("\n\nno response: {missing}"));
    }
    text
}

/// Where in the whole a step was, and how much of it.
fn bar(after: Duration, took: Duration, whole: Duration, width: u64) -> String {
    let whole = whole.as_micros().max(1);
    let place = |time: Duration| {
        let place = time.as_micros() * u128::from(width) / whole;
        usize::try_from(place).unwrap_or_default()
    };
    // No-break spaces: a table cuts others off.
    format!(
        "{}{}",
        "\u{a0}".repeat(place(after)),
        "▇".repeat(place(took).max(1))
    )
}

/// Since 1970.
fn begun(step: &v1::TraceStep) -> Duration {
    let at = step.begun_at.unwrap_or_default();
    let seconds = u64::try_from(at.seconds).unwrap_or_default();
    Duration::new(seconds, u32::try_from(at.nanos).unwrap_or_default())
}

fn took(step: &v1::TraceStep) -> Duration {
    Duration::try_from(step.took.unwrap_or_default()).unwrap_or_default()
}

fn milliseconds(time: Duration) -> String {
    let milliseconds = time.as_secs_f64() * 1_000.0;
    match milliseconds < 10.0 {
        true => format!("{milliseconds:.1} ms"),
        false => format!("{milliseconds:.0} ms"),
    }
}

//! HAProxy's statistics as figures, under the names of the exporter that HAProxy itself may be built with: what reads that one
//! reads this. HAProxy is asked over its runtime socket, so its configuration needs no listener for it.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_haproxy::Inspector;
use hafleet_query::{ProcessInfo, Row, RowKind, Statistics};

use super::exposition::{Exposition, Kind, Labels};
use super::names::{CHECK_STATES, COLUMNS, KINDS, PROCESS, RESPONSES, SERVER_STATES};
use super::selection::{Scope, Wanted};
use Kind::{Counter, Gauge};

/// How many servers of a backend are in which state, and how many health checks had which result. These are figures of backends
/// for which servers have to be asked.
const AGGREGATES: [&str; 2] = [
    "haproxy_backend_agg_server_status",
    "haproxy_backend_agg_check_status",
];

/// The states in which each kind of row may be.
fn states(kind: RowKind) -> (&'static str, &'static [&'static str]) {
    match kind {
        RowKind::Server => ("haproxy_server_status", &SERVER_STATES),
        RowKind::Backend => ("haproxy_backend_status", &["DOWN", "UP"]),
        RowKind::Frontend => ("haproxy_frontend_status", &["DOWN", "UP"]),
        RowKind::Listener => ("haproxy_listener_status", &["WAITING", "OPEN", "FULL"]),
    }
}

/// Writes what is `wanted` of what HAProxy says of itself; nothing where none runs, or it does not answer.
pub(super) async fn tell(inspector: &Inspector, wanted: &Wanted, page: &mut Exposition) {
    page.select(wanted.selection.clone());
    let is_asked = |kind: &RowKind| {
        wanted.has(Scope::Rows(*kind)) || (*kind == RowKind::Server && has_aggregates(wanted))
    };
    let kinds = KINDS.into_iter().filter(is_asked);
    let mask = kinds.map(RowKind::mask).sum();
    let words = match inspector.words(mask, wanted.has(Scope::Global)).await {
        Ok(Some(words)) => words,
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(%error, "failed to read HAProxy statistics");
            return;
        }
    };
    if wanted.has(Scope::Global) {
        process(page, &ProcessInfo::parse(&words.info));
    }
    if wanted.has(Scope::StickTables) {
        match inspector.stick_tables().await {
            Ok(heads) => stick_tables(page, &heads),
            Err(error) => tracing::debug!(%error, "failed to read HAProxy stick tables"),
        }
    }
    if let Ok(statistics) = Statistics::parse(&words.stat) {
        hafleet_kit::occupy(|| rows(page, &statistics, wanted));
    }
}

fn has_aggregates(wanted: &Wanted) -> bool {
    let has = |name: &&str| wanted.selection.has(name);
    wanted.has(Scope::Rows(RowKind::Backend)) && AGGREGATES.iter().any(has)
}

fn process(page: &mut Exposition, info: &ProcessInfo) {
    for (name, figure, kind) in PROCESS {
        if let Some(value) = info.number(name) {
            page.family(figure, *kind, &format!("The {name} field of HAProxy's `show info`."))
                .figure(&[], value);
        }
    }
    // What it calls its machine is left out: all figures have the name of the node.
    if let Some((_, version)) = info.fields().find(|(field, _)| *field == "Build info") {
        page.family("haproxy_process_build_info", Gauge, "Always 1. The label gives the HAProxy version.")
            .figure(&[("version", version)], 1);
    }
}

/// Lines like `# table: app, type: ip, size:1024, used:0`.
fn stick_tables(page: &mut Exposition, heads: &str) {
    let figures = [
        (
            "haproxy_sticktable_size",
            "size",
            "Maximum number of entries in the stick table.",
        ),
        (
            "haproxy_sticktable_used",
            "used",
            "Current number of entries in the stick table.",
        ),
    ];
    let heads: Vec<Vec<_>> = heads
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .map(|line| line.split(',').filter_map(|part| part.split_once(':')))
        .map(|parts| {
            parts
                .map(|(name, value)| (name.trim(), value.trim()))
                .collect()
        })
        .collect();
    for (figure, field, help) in figures {
        page.family(figure, Gauge, help);
        for head in &heads {
            let value = |wanted| {
                head.iter()
                    .find(|(name, _)| *name == wanted)
                    .map(|(_, value)| *value)
            };
            if let (Some(table), Some(kind), Some(number)) =
                (value("table"), value("type"), value(field))
            {
                page.figure(&[("name", table), ("type", kind)], number);
            }
        }
    }
}

/// A row, with the names of its frontend or backend, and of its server.
type Named<'s> = (Row<'s>, Labels);

fn rows(page: &mut Exposition, statistics: &Statistics, wanted: &Wanted) {
    for (index, kind) in KINDS.into_iter().enumerate() {
        if wanted.has(Scope::Rows(kind)) {
            let is_shown = |row: &Row<'_>| {
                wanted.has_maintained || kind != RowKind::Server || state(*row) != "MAINT"
            };
            let rows = statistics.of(kind).filter(is_shown);
            let rows: Vec<_> = rows.map(|row| named(page, row)).collect();
            of_kind(page, statistics, index, &rows);
            if wanted.has_extra_counters {
                extra_counters(page, statistics, kind, &rows);
            }
        }
        if kind == RowKind::Server && has_aggregates(wanted) {
            aggregates(page, statistics);
        }
    }
}

/// The figures of all `rows` of the kind at `index` of [`KINDS`].
fn of_kind(page: &mut Exposition, statistics: &Statistics, index: usize, rows: &[Named<'_>]) {
    let kind = KINDS[index];
    status(page, kind, rows);
    if rows.is_empty() {
        return;
    }
    for column in COLUMNS {
        let place = statistics.column(column.name);
        let (Some(figure), Some(place)) = (column.figures[index], place) else {
            continue;
        };
        let help = format!("The {} column of HAProxy's `show stat`.", column.name);
        page.family(figure, column.kind, &help);
        for (row, labels) in rows {
            match (number(*row, place), column.is_ms) {
                (None, _) => continue,
                (Some(value), false) | (Some(value @ "0"), true) => {
                    page.figure_with(labels, &[], value)
                }
                (Some(value), true) => {
                    let milliseconds = value.parse().unwrap_or_default();
                    let seconds = Duration::from_millis(milliseconds).as_secs_f64();
                    page.figure_with(labels, &[], &seconds.to_string())
                }
            };
        }
    }
    responses(page, kind, statistics, rows);
    if kind == RowKind::Server {
        checks(page, statistics, rows);
    }
}

/// What HAProxy's modules count. Their columns are behind one called `-`, and begin with the module's name: `h2_headers_rcvd`.
fn extra_counters(
    page: &mut Exposition,
    statistics: &Statistics,
    kind: RowKind,
    rows: &[Named<'_>],
) {
    let kind = match kind {
        RowKind::Frontend => "frontend",
        RowKind::Backend => "backend",
        RowKind::Server => "server",
        RowKind::Listener => "listener",
    };
    let is_name = |name: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        !name.is_empty() && name.bytes().all(is_plain)
    };
    let columns = statistics.columns().enumerate();
    let extra = columns.skip_while(|(_, name)| *name != "-");
    for (place, name) in extra.filter(|(_, name)| is_name(name)) {
        if !rows.iter().any(|(row, _)| number(*row, place).is_some()) {
            continue;
        }
        let module = name.split('_').next().unwrap_or_default();
        let help = format!("The {name} column of HAProxy's `show stat`.");
        page.family(&format!("haproxy_{kind}_{name}"), Kind::Unknown, &help);
        for (row, labels) in rows {
            if let Some(value) = number(*row, place) {
                page.figure_with(labels, &[("mod", module)], value);
            }
        }
    }
}

/// A figure as HAProxy has written it; none where there is none.
fn number<'s>(row: Row<'s>, place: usize) -> Option<&'s str> {
    row.at(place).filter(|text| {
        let digits = text.strip_prefix('-').unwrap_or(text);
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    })
}

fn named<'s>(page: &Exposition, row: Row<'s>) -> Named<'s> {
    let mut labels = vec![("proxy", row.proxy())];
    match row.kind() {
        RowKind::Server => labels.push(("server", row.service())),
        RowKind::Listener => labels.push(("listener", row.service())),
        RowKind::Frontend | RowKind::Backend => {}
    }
    (row, page.labels(&labels))
}

/// The state of a row, in the words of HAProxy's exporter.
fn state<'s>(row: Row<'s>) -> &'s str {
    let word = row.status().split([' ', '(']).next().unwrap_or_default();
    match (row.kind(), word) {
        // Nobody checks it, and it takes requests; a frontend that listens is OPEN.
        (RowKind::Server, "no") | (RowKind::Frontend, "OPEN") => "UP",
        (RowKind::Frontend, _) => "DOWN",
        (_, word) => word,
    }
}

/// One figure for each state, 1 for that which it is in.
fn status(page: &mut Exposition, kind: RowKind, rows: &[Named<'_>]) {
    let (figure, states) = states(kind);
    page.family(figure, Gauge, "1 for the current state, 0 for the other states.");
    for (row, labels) in rows {
        let is = state(*row);
        for state in states {
            let number = if *state == is { "1" } else { "0" };
            page.figure_with(labels, &[("state", state)], number);
        }
    }
}

/// What the last health check of a server came to; a star is there while the next one runs.
fn result<'s>(row: Row<'s>, place: Option<usize>) -> &'s str {
    let result = place.and_then(|place| row.at(place)).unwrap_or_default();
    result.trim_start_matches("* ")
}

fn checks(page: &mut Exposition, statistics: &Statistics, servers: &[Named<'_>]) {
    let place = statistics.column("check_status");
    let help = "1 for the result of the server's last health check. Other results are omitted.";
    page.family("haproxy_server_check_status", Gauge, help);
    for (row, labels) in servers {
        let result = result(*row, place);
        if !result.is_empty() {
            page.figure_with(labels, &[("state", result)], "1");
        }
    }
}

fn aggregates(page: &mut Exposition, statistics: &Statistics) {
    let place = statistics.column("check_status");
    // Of each server its state and the result of its last check.
    let mut backends: BTreeMap<&str, Vec<[&str; 2]>> = BTreeMap::new();
    for row in statistics.of(RowKind::Server) {
        let servers = backends.entry(row.proxy()).or_default();
        servers.push([state(row), result(row, place)]);
    }
    if backends.is_empty() {
        return;
    }
    let mut count = |figure, help: &str, states: &[&str], which: usize| {
        page.family(figure, Gauge, help);
        for (backend, servers) in &backends {
            for state in states {
                let number = servers
                    .iter()
                    .filter(|server| server[which] == *state)
                    .count();
                page.figure(&[("proxy", backend), ("state", state)], number);
            }
        }
    };
    let help = "Number of servers in the backend, by state.";
    count(AGGREGATES[0], help, &SERVER_STATES, 0);
    let help = "Number of servers in the backend, by last health check result.";
    count(AGGREGATES[1], help, &CHECK_STATES, 1);
}

fn responses(page: &mut Exposition, kind: RowKind, statistics: &Statistics, rows: &[Named<'_>]) {
    let figure = match kind {
        RowKind::Frontend => "haproxy_frontend_http_responses_total",
        RowKind::Backend => "haproxy_backend_http_responses_total",
        RowKind::Server => "haproxy_server_http_responses_total",
        RowKind::Listener => return,
    };
    let places = RESPONSES.map(|(name, code)| (statistics.column(name), code));
    let help = "HTTP responses, by status code class.";
    page.family(figure, Counter, help);
    for (row, labels) in rows {
        for (place, code) in &places {
            if let Some(value) = place.and_then(|place| number(*row, place)) {
                page.figure_with(labels, &[("code", code)], value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::exposition::Format;
    use super::*;

    const PAGE: &str = "# pxname,svname,scur,stot,status,rtime,hrsp_2xx,type,-,h2_streams,\n\
        web,FRONTEND,3,40,OPEN,,39,0,,7,\napp,s1,1,20,UP 1/3,12,19,2,,,\napp,s2,0,0,no check,,,2,,,\n\
        app,s3,0,0,MAINT (via app/s1),,,2,,,\napp,BACKEND,1,20,UP,12,19,1,,,\n";

    fn told(query: &str) -> Vec<String> {
        let mut page = Exposition::new(Format::Text, &[]);
        let wanted = Wanted::read(query).unwrap();
        page.select(wanted.selection.clone());
        rows(&mut page, &Statistics::parse(PAGE).unwrap(), &wanted);
        let text = page.finish().concat();
        text.lines().map(str::to_owned).collect()
    }

    #[track_caller]
    fn assert_told(query: &str, line: &str, is_told: bool) {
        let lines = told(query);
        let found = lines.iter().any(|found| found.starts_with(line));
        assert_eq!(found, is_told, "{line} in {lines:#?}");
    }

    #[test]
    fn figures_have_the_names_and_units_of_haproxys_exporter() {
        for line in [
            "haproxy_frontend_sessions_total{proxy=\"web\"} 40",
            "haproxy_frontend_status{proxy=\"web\",state=\"UP\"} 1",
            "haproxy_server_status{proxy=\"app\",server=\"s1\",state=\"UP\"} 1",
            "haproxy_server_status{proxy=\"app\",server=\"s2\",state=\"UP\"} 1",
            "haproxy_server_response_time_average_seconds{proxy=\"app\",server=\"s1\"} 0.012",
            "haproxy_backend_http_responses_total{proxy=\"app\",code=\"2xx\"} 19",
        ] {
            assert_told("", line, true);
        }
        let missing = "haproxy_server_http_responses_total{proxy=\"app\",server=\"s2\"";
        assert_told("", missing, false);
    }

    #[test]
    fn who_wants_less_gets_less() {
        let [of_server, of_backend] = ["haproxy_server_", "haproxy_backend_sessions_total{"];
        let in_maintenance = "haproxy_backend_agg_server_status{proxy=\"app\",state=\"MAINT\"} 1";
        for (query, line, is_told) in [
            ("scope=backend", of_server, false),
            ("scope=backend", of_backend, true),
            ("scope=backend", in_maintenance, true),
            ("scope=server", of_backend, false),
            ("scope=server", in_maintenance, false),
            ("no-maint", in_maintenance, true),
            (
                "no-maint",
                "haproxy_server_status{proxy=\"app\",server=\"s1\"",
                true,
            ),
            (
                "no-maint",
                "haproxy_server_status{proxy=\"app\",server=\"s3\"",
                false,
            ),
            ("metrics=-haproxy_backend_sessions_total", of_backend, false),
            ("", "haproxy_frontend_h2", false),
            (
                "extra-counters",
                "haproxy_frontend_h2_streams{proxy=\"web\",mod=\"h2\"} 7",
                true,
            ),
            ("extra-counters", "haproxy_server_h2_streams", false),
        ] {
            assert_told(query, line, is_told);
        }
    }
}

//! Exports HAProxy's statistics to Prometheus. The metric names are those of HAProxy's optional built-in exporter, so
//! that existing dashboards work. The statistics come from the Runtime API, so HAProxy needs no extra listener.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_haproxy::Inspector;
use hafleet_query::{ProcessInfo, Row, RowKind, Statistics};

use super::exposition::{Exposition, Labels, MetricType};
use super::names::{CHECK_STATES, COLUMNS, KINDS, PROCESS, RESPONSES, SERVER_STATES};
use super::selection::{Scope, ScrapeFilter};
use MetricType::{Counter, Gauge};

/// The backend metrics that count servers by state and by health check result. They are computed from the server rows
/// of `show stat`.
const AGGREGATES: [&str; 2] = [SERVERS_BY_STATE, SERVERS_BY_CHECK_RESULT];
const SERVERS_BY_STATE: &str = "haproxy_backend_agg_server_status";
const SERVERS_BY_CHECK_RESULT: &str = "haproxy_backend_agg_check_status";

/// Returns the name of the status metric for rows of `kind`, and the values of its `state` label.
fn status_metric(kind: RowKind) -> (&'static str, &'static [&'static str]) {
    match kind {
        RowKind::Server => ("haproxy_server_status", &SERVER_STATES),
        RowKind::Backend => ("haproxy_backend_status", &["DOWN", "UP"]),
        RowKind::Frontend => ("haproxy_frontend_status", &["DOWN", "UP"]),
        RowKind::Listener => ("haproxy_listener_status", &["WAITING", "OPEN", "FULL"]),
    }
}

/// Writes the metrics that `filter` selects. Writes nothing if HAProxy is down or unresponsive.
pub(super) async fn write_metrics(
    inspector: &Inspector,
    filter: &ScrapeFilter,
    exposition: &mut Exposition,
) {
    exposition.set_filter(filter.selection.clone());
    let is_needed = |kind: &RowKind| {
        filter.has_scope(Scope::Rows(*kind))
            || (*kind == RowKind::Server && requests_aggregates(filter))
    };
    let kinds = KINDS.into_iter().filter(is_needed);
    let row_kind_mask = kinds.map(RowKind::mask).sum();
    let output = match inspector
        .raw_stats(row_kind_mask, filter.has_scope(Scope::Global))
        .await
    {
        Ok(Some(output)) => output,
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(%error, "failed to read HAProxy statistics");
            return;
        }
    };
    if filter.has_scope(Scope::Global) {
        write_process(exposition, &ProcessInfo::parse(&output.info));
    }
    if filter.has_scope(Scope::StickTables) {
        match inspector.stick_tables().await {
            Ok(headers) => write_stick_tables(exposition, &headers),
            Err(error) => tracing::debug!(%error, "failed to read HAProxy stick tables"),
        }
    }
    if let Ok(statistics) = Statistics::parse(&output.stat) {
        hafleet_kit::block_in_place(|| write_rows(exposition, &statistics, filter));
    }
}

fn requests_aggregates(filter: &ScrapeFilter) -> bool {
    let is_selected = |name: &&str| filter.selection.includes(name);
    filter.has_scope(Scope::Rows(RowKind::Backend)) && AGGREGATES.iter().any(is_selected)
}

fn write_process(exposition: &mut Exposition, info: &ProcessInfo) {
    for (field_name, metric, metric_type) in PROCESS {
        if let Some(value) = info.number(field_name) {
            exposition
                .family(
                    metric,
                    *metric_type,
                    &format!("The {field_name} field of HAProxy's `show info`."),
                )
                .sample(&[], value);
        }
    }
    // Export the version, but omit the node name that HAProxy's exporter reports. Every sample has a `node` label.
    if let Some((_, version)) = info.fields().find(|(field, _)| *field == "Build info") {
        exposition
            .family(
                "haproxy_process_build_info",
                Gauge,
                "Always 1. The label gives the HAProxy version.",
            )
            .sample(&[("version", version)], 1);
    }
}

/// Writes stick table metrics from lines such as `# table: app, type: ip, size:1024, used:0`.
fn write_stick_tables(exposition: &mut Exposition, headers: &str) {
    let metrics = [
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
    let tables: Vec<_> = headers
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .map(stick_table_fields)
        .collect();
    for (metric, field, help) in metrics {
        exposition.family(metric, Gauge, help);
        for fields in &tables {
            let value = |key| {
                fields
                    .iter()
                    .find(|(name, _)| *name == key)
                    .map(|(_, value)| *value)
            };
            if let (Some(table), Some(kind), Some(number)) =
                (value("table"), value("type"), value(field))
            {
                exposition.sample(&[("name", table), ("type", kind)], number);
            }
        }
    }
}

fn stick_table_fields(header: &str) -> Vec<(&str, &str)> {
    let fields = header.split(',').filter_map(|field| field.split_once(':'));
    fields
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect()
}

/// A row of `show stat`, with the Prometheus labels that identify its proxy, server or listener.
type LabeledRow<'s> = (Row<'s>, Labels);

fn write_rows(exposition: &mut Exposition, statistics: &Statistics, filter: &ScrapeFilter) {
    for (kind_index, kind) in KINDS.into_iter().enumerate() {
        if filter.has_scope(Scope::Rows(kind)) {
            let is_hidden = |row: &Row<'_>| {
                !filter.includes_maintenance
                    && kind == RowKind::Server
                    && state_label(*row) == "MAINT"
            };
            let rows = statistics.rows_of_kind(kind).filter(|row| !is_hidden(row));
            let rows: Vec<_> = rows.map(|row| with_labels(exposition, row)).collect();
            write_row_kind(exposition, statistics, kind_index, &rows);
            if filter.includes_extra_counters {
                write_extra_counters(exposition, statistics, kind, &rows);
            }
        }
        // The aggregates come from server rows but are backend metrics. Write them even if `filter` excludes servers.
        if kind == RowKind::Server && requests_aggregates(filter) {
            write_aggregates(exposition, statistics);
        }
    }
}

/// Writes the metrics of `rows`, which all have the kind `KINDS[kind_index]`. A column has a different metric name for
/// each kind, and `kind_index` also selects that name from `Column::metrics`.
fn write_row_kind(
    exposition: &mut Exposition,
    statistics: &Statistics,
    kind_index: usize,
    rows: &[LabeledRow<'_>],
) {
    let kind = KINDS[kind_index];
    write_status(exposition, kind, rows);
    if rows.is_empty() {
        return;
    }
    for column in COLUMNS {
        let position = statistics.column(column.name);
        let (Some(metric), Some(position)) = (column.metrics[kind_index], position) else {
            continue;
        };
        let help = format!("The {} column of HAProxy's `show stat`.", column.name);
        exposition.family(metric, column.kind, &help);
        for (row, labels) in rows {
            let Some(value) = integer_field(*row, position) else {
                continue;
            };
            // HAProxy reports durations in milliseconds, but Prometheus expects seconds. Zero needs no conversion.
            if column.is_ms && value != "0" {
                let milliseconds = value.parse().unwrap_or_default();
                let seconds = Duration::from_millis(milliseconds).as_secs_f64();
                exposition.sample_with(labels, &[], &seconds.to_string());
            } else {
                exposition.sample_with(labels, &[], value);
            }
        }
    }
    write_responses(exposition, kind, statistics, rows);
    if kind == RowKind::Server {
        write_check_status(exposition, statistics, rows);
    }
}

/// Writes the counters of HAProxy's modules, such as `h2_headers_rcvd`. In `show stat`, these counters come after a
/// separator column named `-`.
fn write_extra_counters(
    exposition: &mut Exposition,
    statistics: &Statistics,
    kind: RowKind,
    rows: &[LabeledRow<'_>],
) {
    let kind_name = match kind {
        RowKind::Frontend => "frontend",
        RowKind::Backend => "backend",
        RowKind::Server => "server",
        RowKind::Listener => "listener",
    };
    let is_valid_metric_name = |name: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        !name.is_empty() && name.bytes().all(is_plain)
    };
    let columns = statistics.columns().enumerate();
    let extra = columns.skip_while(|(_, name)| *name != "-");
    for (position, name) in extra.filter(|(_, name)| is_valid_metric_name(name)) {
        if !rows
            .iter()
            .any(|(row, _)| integer_field(*row, position).is_some())
        {
            continue;
        }
        let module = name.split('_').next().unwrap_or_default();
        let help = format!("The {name} column of HAProxy's `show stat`.");
        exposition.family(
            &format!("haproxy_{kind_name}_{name}"),
            MetricType::Unknown,
            &help,
        );
        for (row, labels) in rows {
            if let Some(value) = integer_field(*row, position) {
                exposition.sample_with(labels, &[("mod", module)], value);
            }
        }
    }
}

/// Returns the cell at `position` as text, if it is an integer.
fn integer_field<'s>(row: Row<'s>, position: usize) -> Option<&'s str> {
    row.field_at(position).filter(|text| {
        let digits = text.strip_prefix('-').unwrap_or(text);
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    })
}

fn with_labels<'s>(exposition: &Exposition, row: Row<'s>) -> LabeledRow<'s> {
    let mut labels = vec![("proxy", row.proxy())];
    match row.kind() {
        RowKind::Server => labels.push(("server", row.service())),
        RowKind::Listener => labels.push(("listener", row.service())),
        RowKind::Frontend | RowKind::Backend => {}
    }
    (row, exposition.labels(&labels))
}

/// Returns the `state` label that HAProxy's exporter uses for a row.
fn state_label<'s>(row: Row<'s>) -> &'s str {
    // Ignore the details in a status such as "UP 1/3" or "MAINT (via app/s1)".
    let word = row.status().split([' ', '(']).next().unwrap_or_default();
    match (row.kind(), word) {
        // A server without health checks has the status "no check", and a listening frontend has the status "OPEN".
        // Both count as up.
        (RowKind::Server, "no") | (RowKind::Frontend, "OPEN") => "UP",
        (RowKind::Frontend, _) => "DOWN",
        (_, word) => word,
    }
}

fn write_status(exposition: &mut Exposition, kind: RowKind, rows: &[LabeledRow<'_>]) {
    let (metric, states) = status_metric(kind);
    exposition.family(
        metric,
        Gauge,
        "1 for the current state, 0 for the other states.",
    );
    for (row, labels) in rows {
        let current = state_label(*row);
        for state in states {
            let value = if *state == current { "1" } else { "0" };
            exposition.sample_with(labels, &[("state", state)], value);
        }
    }
}

/// Returns a server's last check result, without the `*` that marks a check in progress.
fn check_result<'s>(row: Row<'s>, position: Option<usize>) -> &'s str {
    let result = position
        .and_then(|position| row.field_at(position))
        .unwrap_or_default();
    result.trim_start_matches("* ")
}

fn write_check_status(
    exposition: &mut Exposition,
    statistics: &Statistics,
    servers: &[LabeledRow<'_>],
) {
    let position = statistics.column("check_status");
    let help = "1 for the result of the server's last health check. Other results are omitted.";
    exposition.family("haproxy_server_check_status", Gauge, help);
    for (row, labels) in servers {
        let result = check_result(*row, position);
        if !result.is_empty() {
            exposition.sample_with(labels, &[("state", result)], "1");
        }
    }
}

struct ServerHealth<'s> {
    state: &'s str,
    check_result: &'s str,
}

/// Writes the [`AGGREGATES`] of every backend that has servers.
fn write_aggregates(exposition: &mut Exposition, statistics: &Statistics) {
    let position = statistics.column("check_status");
    let mut backends: BTreeMap<&str, Vec<ServerHealth<'_>>> = BTreeMap::new();
    for row in statistics.rows_of_kind(RowKind::Server) {
        let servers = backends.entry(row.proxy()).or_default();
        servers.push(ServerHealth {
            state: state_label(row),
            check_result: check_result(row, position),
        });
    }
    if backends.is_empty() {
        return;
    }
    let help = "Number of servers in the backend, by state.";
    exposition.family(SERVERS_BY_STATE, Gauge, help);
    write_server_counts(exposition, &backends, &SERVER_STATES, |server, state| {
        server.state == state
    });
    let help = "Number of servers in the backend, by last health check result.";
    exposition.family(SERVERS_BY_CHECK_RESULT, Gauge, help);
    write_server_counts(exposition, &backends, &CHECK_STATES, |server, result| {
        server.check_result == result
    });
}

fn write_server_counts(
    exposition: &mut Exposition,
    backends: &BTreeMap<&str, Vec<ServerHealth<'_>>>,
    states: &[&str],
    has_state: fn(&ServerHealth<'_>, &str) -> bool,
) {
    for (backend, servers) in backends {
        for state in states {
            let matching = servers.iter().filter(|server| has_state(server, state));
            exposition.sample(&[("proxy", backend), ("state", state)], matching.count());
        }
    }
}

fn write_responses(
    exposition: &mut Exposition,
    kind: RowKind,
    statistics: &Statistics,
    rows: &[LabeledRow<'_>],
) {
    let metric = match kind {
        RowKind::Frontend => "haproxy_frontend_http_responses_total",
        RowKind::Backend => "haproxy_backend_http_responses_total",
        RowKind::Server => "haproxy_server_http_responses_total",
        RowKind::Listener => return,
    };
    let positions = RESPONSES.map(|(name, code)| (statistics.column(name), code));
    let help = "HTTP responses, by status code class.";
    exposition.family(metric, Counter, help);
    for (row, labels) in rows {
        for (position, code) in &positions {
            if let Some(value) = position.and_then(|position| integer_field(*row, position)) {
                exposition.sample_with(labels, &[("code", code)], value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::exposition::Format;
    use super::*;

    const SHOW_STAT_OUTPUT: &str = "# pxname,svname,scur,stot,status,rtime,hrsp_2xx,type,-,h2_streams,\n\
        web,FRONTEND,3,40,OPEN,,39,0,,7,\napp,s1,1,20,UP 1/3,12,19,2,,,\napp,s2,0,0,no check,,,2,,,\n\
        app,s3,0,0,MAINT (via app/s1),,,2,,,\napp,BACKEND,1,20,UP,12,19,1,,,\n";

    /// Converts `SHOW_STAT_OUTPUT` to metric lines, filtered by the URL query string `query`.
    fn scrape(query: &str) -> Vec<String> {
        let mut exposition = Exposition::new(Format::Text, &[]);
        let filter = ScrapeFilter::parse(query).unwrap();
        exposition.set_filter(filter.selection.clone());
        write_rows(
            &mut exposition,
            &Statistics::parse(SHOW_STAT_OUTPUT).unwrap(),
            &filter,
        );
        let text = exposition.finish().concat();
        text.lines().map(str::to_owned).collect()
    }

    #[track_caller]
    fn assert_exported(query: &str, line: &str, is_exported: bool) {
        let lines = scrape(query);
        let exported = lines.iter().any(|exported| exported.starts_with(line));
        assert_eq!(exported, is_exported, "{line} in {lines:#?}");
    }

    #[test]
    fn names_and_units_match_haproxy_exporter() {
        for line in [
            "haproxy_frontend_sessions_total{proxy=\"web\"} 40",
            "haproxy_frontend_status{proxy=\"web\",state=\"UP\"} 1",
            "haproxy_server_status{proxy=\"app\",server=\"s1\",state=\"UP\"} 1",
            "haproxy_server_status{proxy=\"app\",server=\"s2\",state=\"UP\"} 1",
            "haproxy_server_response_time_average_seconds{proxy=\"app\",server=\"s1\"} 0.012",
            "haproxy_backend_http_responses_total{proxy=\"app\",code=\"2xx\"} 19",
        ] {
            assert_exported("", line, true);
        }
        // An empty cell yields no sample.
        let missing = "haproxy_server_http_responses_total{proxy=\"app\",server=\"s2\"";
        assert_exported("", missing, false);
    }

    #[test]
    fn query_parameters_filter_metrics() {
        let [server_metric, backend_metric] =
            ["haproxy_server_", "haproxy_backend_sessions_total{"];
        let in_maintenance = "haproxy_backend_agg_server_status{proxy=\"app\",state=\"MAINT\"} 1";
        for (query, line, is_exported) in [
            ("scope=backend", server_metric, false),
            ("scope=backend", backend_metric, true),
            ("scope=backend", in_maintenance, true),
            ("scope=server", backend_metric, false),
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
            (
                "metrics=-haproxy_backend_sessions_total",
                backend_metric,
                false,
            ),
            ("", "haproxy_frontend_h2", false),
            (
                "extra-counters",
                "haproxy_frontend_h2_streams{proxy=\"web\",mod=\"h2\"} 7",
                true,
            ),
            ("extra-counters", "haproxy_server_h2_streams", false),
        ] {
            assert_exported(query, line, is_exported);
        }
    }
}

//! The single definition of how hafleet counts connections, requests and errors.
//!
//! The column names are HAProxy's. `scur` counts open sessions, `stot` all sessions, and `rate` sessions per second.
//! `req_tot` and `req_rate` count HTTP requests. `econ` counts failures to connect to a server, and `eresp` counts
//! response errors.

use crate::{RowKind, Statistics};

/// The columns that count HTTP responses by status class.
pub const RESPONSE_COLUMNS: [&str; 6] = [
    "hrsp_1xx",
    "hrsp_2xx",
    "hrsp_3xx",
    "hrsp_4xx",
    "hrsp_5xx",
    "hrsp_other",
];

/// Client traffic, summed over one or more HAProxy processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Open client connections, including idle ones. An HTTP/2 connection counts once, regardless of its streams.
    pub connections: u64,
    /// Requests in the last second, or connections in TCP mode.
    pub request_rate: u64,
    /// Requests since the process started, or connections in TCP mode.
    pub requests: u64,
    /// Failed requests, each counted once. In HTTP mode, these are 5xx responses from servers or from HAProxy. In TCP
    /// mode, they are connections that reached no server or that the server aborted.
    pub errors: u64,
}

impl TrafficTotals {
    pub const KINDS: [RowKind; 2] = [RowKind::Frontend, RowKind::Backend];

    /// Computes the totals of a statistics page. The page must include the row kinds in [`Self::KINDS`].
    pub fn from_statistics(page: &Statistics) -> Self {
        let mut totals = Self::default();
        for row in page.rows() {
            totals.add_row(row.kind(), |column| row.number(column));
        }
        totals
    }

    /// Adds the client traffic of one row. `value` looks up a numeric column by name.
    pub fn add_row(&mut self, kind: RowKind, value: impl Fn(&str) -> Option<u64>) {
        let value_or_zero = |column| value(column).unwrap_or_default();
        // HAProxy leaves the response counters empty in TCP mode.
        let is_http = value("hrsp_5xx").is_some();
        match kind {
            RowKind::Frontend => self.add(Self {
                connections: value_or_zero("scur"),
                request_rate: value_or_zero(if is_http { "req_rate" } else { "rate" }),
                requests: value_or_zero(if is_http { "req_tot" } else { "stot" }),
                errors: count_errors(kind, value),
            }),
            // A TCP frontend has no counter of failed connections, so use the backend's.
            RowKind::Backend if !is_http => self.errors += count_errors(kind, value),
            RowKind::Backend | RowKind::Server | RowKind::Listener => {}
        }
    }

    pub fn add(&mut self, other: Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.request_rate = self.request_rate.saturating_add(other.request_rate);
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
    }
}

/// Returns the number of failed requests of one frontend, backend or server.
///
/// The columns cannot simply be summed, because HAProxy counts one failure several times. A refused connection appears
/// in `econ` of the server and the backend, and in `hrsp_5xx` of the backend and the frontend.
pub fn count_errors(kind: RowKind, value: impl Fn(&str) -> Option<u64>) -> u64 {
    let server_errors = || ["econ", "eresp"].into_iter().filter_map(&value).sum();
    match (kind, value("hrsp_5xx")) {
        // A server's `hrsp_5xx` omits the 5xx responses that HAProxy itself sends when the server fails, so add those.
        (RowKind::Server, Some(responses)) => responses.saturating_add(server_errors()),
        (_, Some(responses)) => responses,
        // In TCP mode, `hrsp_5xx` is empty.
        (RowKind::Backend | RowKind::Server, None) => server_errors(),
        (RowKind::Frontend | RowKind::Listener, None) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of HAProxy 2.6 after the following traffic. The proxy `stats` only serves the statistics page.
    ///
    /// - HTTP: a 200 and a 500 response, a request without a route, a backend without servers, a server that refuses
    ///   the connection, a server that closes it, and a client that sends no request.
    /// - TCP: an open connection, a refused connection, and a connection that the server resets.
    const PAGE: &str = "# pxname,svname,scur,stot,econ,eresp,rate,hrsp_5xx,req_rate,req_tot,type,\n\
        web,FRONTEND,2,7,,,3,5,4,7,0,\n\
        app,s1,0,2,0,0,1,1,,2,2,\napp,BACKEND,0,2,0,0,1,1,,2,1,\n\
        none,BACKEND,0,1,1,0,0,1,,1,1,\n\
        dead,s1,0,2,1,0,0,0,,0,2,\ndead,BACKEND,0,1,1,0,0,1,,1,1,\n\
        closes,s1,0,1,0,1,0,0,,0,2,\ncloses,BACKEND,0,1,0,1,0,1,,1,1,\n\
        plain,FRONTEND,1,3,,,2,,0,0,0,\n\
        plain,s1,1,4,1,1,2,,,,2,\nplain,BACKEND,1,3,1,1,2,,,,1,\n\
        stats,FRONTEND,1,1,,,0,0,0,1,0,\nstats,BACKEND,0,0,0,0,0,0,,0,1,\n";

    #[test]
    fn each_connection_request_and_error_counts_once() {
        let page = Statistics::parse(PAGE).unwrap();
        // The totals cover the frontends `web`, `plain` (TCP) and `stats`. The errors are five from `web` and two from
        // the TCP backend `plain`.
        let expected = TrafficTotals {
            connections: 4,
            request_rate: 6,
            requests: 11,
            errors: 7,
        };
        assert_eq!(TrafficTotals::from_statistics(&page), expected);
        let errors_by_kind = |kind| {
            page.rows_of_kind(kind)
                .map(|row| count_errors(kind, |column| row.number(column)))
                .collect::<Vec<_>>()
        };
        assert_eq!(errors_by_kind(RowKind::Backend), [1, 1, 1, 1, 2, 0]);
        assert_eq!(errors_by_kind(RowKind::Server), [1, 1, 1, 2]);
    }
}

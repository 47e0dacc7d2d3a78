//! Server states, derived from HAProxy's `status` column (Management Guide, section 9.1).

use std::fmt;

use crate::statistics::Row;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerState {
    /// `UP` or `UP (ejected)`: passes its health checks.
    Up,
    /// `UP 1/3`: still receives traffic, but its latest checks failed.
    GoingDown,
    /// `DOWN`, `DOWN (agent)` or `DOWN (fail-open)`.
    Down,
    /// `DOWN 1/2`: receives no traffic yet, but its latest checks passed.
    GoingUp,
    /// Any form of `DRAIN`, or a weight of 0: finishes its connections, but receives no load-balanced traffic.
    Draining,
    /// `NOLB`: excluded from load balancing because of its health check response (`http-check disable-on-404`).
    Stopping,
    /// Any form of `MAINT`: receives no traffic and no health checks.
    Maintenance,
    /// `no check`: receives traffic, but has no health check configured.
    Unchecked,
    /// `UP` or `DOWN`, but the first health check has not completed yet. A new server normally receives no traffic
    /// until that check passes. The exception is a server that was added while no other server was serving.
    Untested,
    /// A status that HAProxy 2.4 to 3.2 do not use.
    Unknown,
}

impl ServerState {
    /// The statistics columns that [`Self::from_row`] reads.
    pub const COLUMNS: [&str; 4] = ["status", "weight", "check_status", "tracked"];

    /// All states, from best to worst, followed by `Unknown`.
    pub const ALL: [Self; 10] = [
        Self::Up,
        Self::GoingDown,
        Self::Unchecked,
        Self::Untested,
        Self::GoingUp,
        Self::Draining,
        Self::Stopping,
        Self::Maintenance,
        Self::Down,
        Self::Unknown,
    ];

    /// Returns the state of the server in `row`, which must include [`Self::COLUMNS`].
    pub fn from_row(row: Row<'_>) -> Self {
        let checked = row.checked_server();
        match Self::from_status(row.status(), row.field("weight")) {
            Self::Up | Self::GoingDown | Self::Down | Self::GoingUp if checked.is_untested() => {
                Self::Untested
            }
            // A down server that is marked up, as after an address change, has not passed a check yet.
            Self::Up if has_failed_last_check(checked) => Self::GoingDown,
            state => state,
        }
    }

    /// Interprets the `status` and `weight` columns. A server with weight 0 receives no traffic regardless of its
    /// checks (Management Guide, section 9.3, `set server weight`). An absent weight does not count as 0.
    pub fn from_status(status: &str, weight: Option<&str>) -> Self {
        let has_zero_weight = weight == Some("0");
        let (word, rest) = status.split_once(' ').unwrap_or((status, ""));
        let state = match (word, rest) {
            ("UP", rest) if rest.is_empty() || rest.starts_with('(') => Self::Up,
            // HAProxy 3.4 reports a counter such as `UP -8/3` for a new server, although no check has failed.
            ("UP", rest) if rest.starts_with(['-', '0']) => Self::Up,
            ("UP", _) => Self::GoingDown,
            ("DOWN", rest) if rest.is_empty() || rest.starts_with('(') => Self::Down,
            ("DOWN", _) => Self::GoingUp,
            ("DRAIN", _) => Self::Draining,
            ("NOLB", _) => Self::Stopping,
            ("MAINT", _) => Self::Maintenance,
            ("no", "check") => Self::Unchecked,
            _ => Self::Unknown,
        };
        match state {
            Self::Up | Self::GoingDown | Self::Unchecked if has_zero_weight => Self::Draining,
            state => state,
        }
    }

    /// Returns the description used in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::GoingDown => "going down",
            Self::Down => "down",
            Self::GoingUp => "going up",
            Self::Draining => "draining",
            Self::Stopping => "stopping",
            Self::Maintenance => "in maintenance",
            Self::Unchecked => "not checked",
            Self::Untested => "not checked yet",
            Self::Unknown => "in an unknown state",
        }
    }

    /// Returns the identifier used on the wire, in JSON and in expressions.
    pub fn key(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::GoingDown => "going_down",
            Self::Down => "down",
            Self::GoingUp => "going_up",
            Self::Draining => "draining",
            Self::Stopping => "stopping",
            Self::Maintenance => "maintenance",
            Self::Unchecked => "unchecked",
            Self::Untested => "untested",
            Self::Unknown => "unknown",
        }
    }

    /// Returns whether the server is out of service on purpose, rather than because a health check failed.
    pub fn is_deliberate(self) -> bool {
        matches!(self, Self::Draining | Self::Stopping | Self::Maintenance)
    }
}

fn has_failed_last_check(row: Row<'_>) -> bool {
    const FAILURES: [&str; 10] = [
        "SOCKERR", "L4TOUT", "L4CON", "L6TOUT", "L6RSP", "L7TOUT", "L7RSP", "L7STS", "PROCERR",
        "PROCTOUT",
    ];
    // HAProxy prefixes the result with `* ` while the next check is running.
    row.field("check_status")
        .is_some_and(|result| FAILURES.contains(&result.trim_start_matches("* ")))
}

impl fmt::Display for ServerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use crate::statistics::Statistics;

    use super::*;

    #[test]
    fn server_is_up_only_once_it_has_passed_a_check() {
        use ServerState::{Down, Draining, GoingDown, Maintenance, Untested, Up};
        let state = |status: &str, check: &str| {
            let stats = format!(
                "# pxname,svname,status,weight,check_status,type,\napp,s1,{status},1,{check},2,\n"
            );
            let stats = Statistics::parse(&stats).unwrap();
            stats.rows().map(ServerState::from_row).next().unwrap()
        };
        assert_eq!(state("UP", "L7OK"), Up);
        assert_eq!(state("UP", "* L7OK"), Up);
        assert_eq!(state("UP", "INI"), Untested);
        assert_eq!(state("UP", "* L4TOUT"), GoingDown);
        assert_eq!(state("DOWN", "* INI"), Untested);
        assert_eq!(state("DOWN", "L4CON"), Down);
        assert_eq!(state("MAINT", "INI"), Maintenance);
        assert_eq!(state("DRAIN", "INI"), Draining);
    }

    #[test]
    fn tracking_server_is_up_only_once_its_target_has_passed_a_check() {
        use ServerState::{GoingDown, Untested, Up};
        for (check, expected) in [("L7OK", Up), ("INI", Untested), ("L4CON", GoingDown)] {
            let stats = format!(
                "# pxname,svname,status,check_status,tracked,type,\n\
                 app,s1,UP,{check},,2,\napi,s1,UP,,app/s1,2,\nweb,s1,UP,,api/s1,2,\n"
            );
            let stats = Statistics::parse(&stats).unwrap();
            let states: Vec<_> = stats.rows().map(ServerState::from_row).collect();
            assert_eq!(states, [expected; 3], "{check}");
        }
    }

    #[test]
    fn all_documented_statuses_are_parsed() {
        use ServerState::{
            Down, Draining, GoingDown, GoingUp, Maintenance, Stopping, Unchecked, Unknown, Up,
        };
        for (status, weight, expected) in [
            ("UP", Some("1"), Up),
            ("UP", None, Up),
            ("UP", Some("0"), Draining),
            ("UP 1/3", Some("100"), GoingDown),
            ("UP -8/3", Some("100"), Up),
            ("UP 2/3", Some("0"), Draining),
            ("DOWN", Some("1"), Down),
            ("DOWN", Some("0"), Down),
            ("DOWN (agent)", Some("1"), Down),
            ("DOWN 1/2", Some("1"), GoingUp),
            ("DRAIN", Some("0"), Draining),
            ("DRAIN 1/3", Some("0"), Draining),
            ("DRAIN (agent)", Some("1"), Draining),
            ("NOLB", Some("1"), Stopping),
            ("NOLB 1/2", Some("1"), Stopping),
            ("MAINT", Some("1"), Maintenance),
            ("MAINT (via app/s1)", Some("1"), Maintenance),
            ("MAINT (resolution)", Some("1"), Maintenance),
            ("no check", Some("1"), Unchecked),
            ("no check", Some("0"), Draining),
            ("", Some("1"), Unknown),
            ("UPPER", Some("1"), Unknown),
            ("no", Some("1"), Unknown),
        ] {
            assert_eq!(
                ServerState::from_status(status, weight),
                expected,
                "{status} at {weight:?}"
            );
        }
    }
}

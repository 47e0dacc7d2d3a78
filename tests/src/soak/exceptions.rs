//! The only reasons for which a request may fail. `docs/src/guarantees.md` has the same table.

use std::time::Duration;

/// The time limit after an *obstacle*, a second fault that stops the agents from reacting to the first. It replaces the
/// limit of any exception that the obstacle overlaps.
pub(super) const LIMIT_AFTER_OBSTACLE: Duration = Duration::from_secs(30);

/// With `resilient: true`, the percentage of a service's requests that may fail while one server misbehaves.
pub(super) const RESILIENT_FAILURE_PERCENT: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exception {
    NodeStops,
    NodeStalls,
    Blackout,
    AddressMoves,
    ClockSteps,
    ServerStops,
    ServerMisbehaves,
    Overload,
    HarmfulChange,
    UnresolvedHostName,
    UnlistedServersFailChecks,
}

/// The moment from which a time limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    /// The start of the event: hafleet must work around it.
    Start,
    /// The end of the event: hafleet cannot work around it.
    End,
}

impl Exception {
    /// Returns the event as the manual describes it, and its time limit.
    pub(super) fn row(self) -> (&'static str, Duration, Since) {
        let (event, seconds, since) = match self {
            Self::NodeStops => ("A node's machine or HAProxy stops", 10, Since::Start),
            Self::NodeStalls => (
                "A node's HAProxy hangs, cannot reach any server, or has a port closed by a firewall",
                20,
                Since::Start,
            ),
            Self::Blackout => ("All nodes lose power", 15, Since::End),
            Self::AddressMoves => ("A drain moves a VIP", 10, Since::Start),
            Self::ClockSteps => (
                "A node's clock is stepped forward under HAProxy 2.6",
                1,
                Since::Start,
            ),
            Self::ServerStops => ("A server crashes or freezes", 10, Since::Start),
            Self::ServerMisbehaves => (
                "A server passes its check, but fails or hangs requests",
                5,
                Since::End,
            ),
            Self::Overload => ("A spike overloads all servers of a backend", 30, Since::End),
            Self::HarmfulChange => (
                "A change that breaks a service is applied, until it is rolled back",
                10,
                Since::End,
            ),
            Self::UnresolvedHostName => (
                "DNS is down while a server's host name is new to a node",
                15,
                Since::End,
            ),
            Self::UnlistedServersFailChecks => (
                "A source omits a backend's servers while they fail a misconfigured health check",
                15,
                Since::End,
            ),
        };
        (event, Duration::from_secs(seconds), since)
    }

    /// Returns whether the event can fail a request for this `reason`.
    pub(super) fn can_cause(self, reason: &str) -> bool {
        match self {
            Self::NodeStops | Self::AddressMoves => !reason.starts_with("status"),
            Self::ServerMisbehaves => ["status 500", "timeout"].contains(&reason),
            Self::Overload => ["status 503", "timeout"].contains(&reason),
            _ => true,
        }
    }

    /// Returns whether `resilient: true` must prevent this failure. It retries a refused connection, whatever the
    /// method is, but no reset, timeout or status 500.
    pub(super) fn is_retried(self, reason: &str) -> bool {
        self == Self::ServerStops && reason == "status 503"
    }
}

#[cfg(test)]
mod tests {
    use super::Exception::*;
    use super::*;

    #[test]
    fn manual_lists_the_same_exceptions() {
        let manual = include_str!("../../../docs/src/guarantees.md");
        let table = manual
            .split("## Exceptions")
            .nth(1)
            .unwrap()
            .split("\n## ")
            .next()
            .unwrap();
        let rows = table.lines().filter(|line| line.starts_with("| ")).skip(1);
        let documented: Vec<_> = rows
            .map(|row| {
                let cells: Vec<_> = row.split('|').map(str::trim).collect();
                (cells[1], cells[3].to_owned())
            })
            .collect();
        let all = [
            NodeStops,
            NodeStalls,
            Blackout,
            AddressMoves,
            ClockSteps,
            ServerStops,
            ServerMisbehaves,
            Overload,
            HarmfulChange,
            UnresolvedHostName,
            UnlistedServersFailChecks,
        ];
        let checked = all.map(Exception::row).map(|(event, limit, since)| {
            let moment = if since == Since::Start {
                "starts"
            } else {
                "ends"
            };
            (event, format!("{} s after it {moment}", limit.as_secs()))
        });
        assert_eq!(documented, checked);
        assert!(table.contains(&format!(
            "{} s after that fault ends",
            LIMIT_AFTER_OBSTACLE.as_secs()
        )));
        assert!(table.contains(&format!("at most {RESILIENT_FAILURE_PERCENT}%")));
    }
}

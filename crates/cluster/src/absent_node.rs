//! Describes the nodes that are missing from a quorum, for error messages.

use std::fmt;
use std::time::Duration;

/// A node that counts towards the quorum but is unavailable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbsentNode {
    /// The node ID, or the configured address of a seed that has never been reached.
    pub name: String,
    pub reason: String,
    /// `None` if the node was never seen.
    pub last_seen_ago: Option<Duration>,
}

impl fmt::Display for AbsentNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}", self.name, self.reason)?;
        if let Some(elapsed) = self.last_seen_ago {
            write!(f, ", last seen {} ago", format_duration(elapsed))?;
        }
        f.write_str(")")
    }
}

/// The maximum number of nodes listed by name. Further nodes are only counted.
const MAX_LISTED: usize = 10;

pub(crate) fn format_list(absent: &[AbsentNode]) -> String {
    let mut names: Vec<_> = absent
        .iter()
        .take(MAX_LISTED)
        .map(ToString::to_string)
        .collect();
    if let Some(unlisted_count) = absent
        .len()
        .checked_sub(MAX_LISTED)
        .filter(|more| *more > 0)
    {
        names.push(format!("{unlisted_count} more"));
    }
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the node `lb{number}`, which was last seen `number` minutes ago.
    fn absent(number: u64) -> AbsentNode {
        AbsentNode {
            name: format!("lb{number}"),
            reason: "it has left".into(),
            last_seen_ago: Some(Duration::from_secs(60 * number)),
        }
    }

    #[test]
    fn list_shows_reason_and_last_seen_time() {
        let seed = AbsentNode {
            name: "lb9:7400".into(),
            reason: "a seed that was never met".into(),
            last_seen_ago: None,
        };
        assert_eq!(
            format_list(&[absent(1), absent(3), absent(180), seed]),
            "lb1 (it has left, last seen 60 s ago), lb3 (it has left, last seen 3 min ago), \
             lb180 (it has left, last seen 3 h ago), lb9:7400 (a seed that was never met)"
        );
        assert_eq!(format_list(&[]), "none");
    }

    #[test]
    fn long_list_is_truncated_with_a_count() {
        let nodes: Vec<_> = (0..12).map(absent).collect();
        assert!(
            format_list(&nodes).ends_with(", 2 more"),
            "{}",
            format_list(&nodes)
        );
    }
}

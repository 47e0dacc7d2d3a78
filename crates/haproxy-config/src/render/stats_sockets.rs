//! Reserves Runtime API connections for the agent.
//!
//! All `stats socket`s of a process share one limit, `stats maxconn`, so idle clients of a user's socket could lock the
//! agent out. Each socket of the body therefore gets that limit as its own, and the shared limit is raised above their
//! sum. It cannot simply be huge, because HAProxy sets aside a file descriptor for each connection.

use std::fmt::Write as _;

use crate::text::{keyword, plain_words, without_comment};

/// HAProxy's default for `stats maxconn`. It is also the number of connections that remain for the agent.
const DEFAULT_LIMIT: u32 = 10;

/// Returns `body` with the limits, or `None` if it needs none or its `stats maxconn` is not a number. Keeps the numbers
/// of all lines.
pub(super) fn with_limits(body: &str) -> Option<String> {
    let (mut configured, mut has_sockets) = (None, false);
    for line in body.lines().filter(|line| keyword(line) == "stats") {
        match plain_words(line).as_slice() {
            [_, "maxconn", limit] => configured = configured.max(Some(limit.parse::<u32>().ok()?)),
            [_, "socket", ..] => has_sockets = true,
            _ => {}
        }
    }
    if configured.is_none() && !has_sockets {
        return None;
    }
    let shared = configured.unwrap_or(DEFAULT_LIMIT).max(1);
    let (mut text, mut total) = (String::with_capacity(body.len()), DEFAULT_LIMIT);
    for line in body.lines() {
        if keyword(line) == "stats"
            && let [_, "socket", addresses, options @ ..] = plain_words(line).as_slice()
        {
            let own = options.windows(2).rfind(|pair| pair[0] == "maxconn");
            let own = own.and_then(|pair| pair[1].parse().ok());
            let limit = own
                .filter(|own| (1..shared).contains(own))
                .unwrap_or(shared);
            total = total.saturating_add(limit.saturating_mul(count_listeners(addresses)));
            let _ = writeln!(text, "{} maxconn {limit}", without_comment(line).trim_end());
        } else {
            text.extend([line, "\n"]);
        }
    }
    // HAProxy uses the last value.
    let total = total.max(shared);
    let _ = writeln!(
        text,
        "\nglobal\n    stats maxconn {total} # includes connections for hafleet's agent"
    );
    Some(text)
}

/// Counts the listeners of a comma-separated list of addresses, each of which may have a port range.
fn count_listeners(addresses: &str) -> u32 {
    let ports = |address: &str| {
        let (first, last) = address.rsplit_once(':')?.1.split_once('-')?;
        let further = last.parse::<u16>().ok()?.checked_sub(first.parse().ok()?)?;
        Some(u32::from(further) + 1)
    };
    let counts = addresses
        .split(',')
        .map(|address| ports(address).unwrap_or(1));
    counts.fold(0, u32::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_limit_exceeds_the_sum_of_all_sockets() {
        for (lines, limits) in [
            ("stats socket /a # monitoring", "10 20"),
            ("stats socket /a\nstats socket /b maxconn 2", "10 2 22"),
            ("stats socket /a maxconn 9999\nstats maxconn 50", "50 50 60"),
            ("stats maxconn 2\nstats socket /a maxconn 0", "2 2 12"),
            ("stats socket /a,127.0.0.1:9000-9002", "10 50"),
            ("stats maxconn 1", "1 10"),
            ("stats maxconn 50", "50 50"),
        ] {
            let text = with_limits(&format!("global\n{lines}\n")).unwrap();
            let words = text.lines().map(plain_words);
            let words = words.filter(|words| words.contains(&"maxconn"));
            let found: Vec<_> = words.map(|words| words[words.len() - 1]).collect();
            assert_eq!(found.join(" "), limits, "{text}");
        }
    }

    #[test]
    fn other_configurations_are_unchanged() {
        for body in [
            "global\n stats timeout 1m\n # stats socket /a\nlisten page\n stats enable\n",
            "global\n stats socket /a\n stats maxconn \"${LIMIT}\"\n",
        ] {
            assert_eq!(with_limits(body), None, "{body}");
        }
    }
}

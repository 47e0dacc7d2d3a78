//! Formatting of numbers, lists and times for display.

use hafleet_api::convert::parse_timestamp;
pub(crate) use hafleet_kit::display::format_seconds;
use hafleet_model::spec::Condition;
use jiff::Timestamp;
use pbjson_types::Timestamp as ProtoTimestamp;

/// Formats an integer with thousands separators: `1,204`.
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number: `0`, `2.5`, `1,204`. Numbers below 10 keep at most one decimal place, and larger ones keep none.
pub(crate) fn decimal(number: f64) -> String {
    match number {
        number if number < 10.0 => format!("{number:.1}").trim_end_matches(".0").to_owned(),
        number => {
            let rounded = format!("{number:.0}");
            rounded.parse().map_or(rounded, count)
        }
    }
}

/// Formats a count with a noun: `1 server`, `4 servers`.
pub(crate) fn plural(number: usize, noun: &str) -> String {
    let suffix = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{suffix}")
}

/// Formats a count with a noun and a verb: `1 name is`, `4 names are`.
pub(crate) fn plural_with_verb(number: usize, noun: &str) -> String {
    let verb = if number == 1 { "is" } else { "are" };
    format!("{} {verb}", plural(number, noun))
}

/// Formats a list, and abbreviates it if it has six or more items: `lb1, lb2, lb3, lb4 and 6 more`.
pub(crate) fn names<'n>(items: impl Iterator<Item = &'n str>) -> String {
    const MAX_NAMES: usize = 4;
    let items: Vec<_> = items.collect();
    match items.get(MAX_NAMES..) {
        Some(rest) if rest.len() > 1 => {
            let first = items.get(..MAX_NAMES).unwrap_or_default();
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => items.join(", "),
    }
}

/// Formats a rule's condition: `method GET, HEAD`.
pub(crate) fn condition(condition: Condition<'_>) -> String {
    let label = match condition {
        Condition::Host(_) | Condition::Hosts(_) => "host",
        Condition::PathPrefix(_) => "path",
        Condition::Path(_) => "path exactly",
        Condition::PathSuffix(_) => "path ends with",
        Condition::PathRegex(_) => "path matches",
        Condition::Methods(_) => "method",
        Condition::Headers(_) => "header",
        Condition::Query(_) => "query",
        Condition::Cookies(_) => "cookie",
        Condition::Networks(_) => "from",
        Condition::ExceptPaths(_) | Condition::ExceptHosts(_) => "except",
        Condition::ExceptNetworks(_) => "except from",
        Condition::ExceptHeaders(_) => "except with header",
    };
    format!("{label} {}", condition.values().join(", "))
}

pub(crate) fn elapsed(at: Option<&ProtoTimestamp>) -> Option<String> {
    let seconds = Timestamp::now().as_second().saturating_sub(at?.seconds);
    Some(format_seconds(seconds.max(0).unsigned_abs()))
}

/// The year is omitted for times in the current year that are within this many seconds of now.
const OMIT_YEAR_WITHIN_SECS: i64 = 120 * 86_400;

/// Formats a UTC time: `14:24` for today, or `19 Nov 16:02` for another day, with the year if it would be ambiguous.
pub(crate) fn time(at: Option<&ProtoTimestamp>) -> String {
    let at = parse_timestamp(at.copied());
    at.map_or_else(|| "–".to_owned(), |at| format_time(at, Timestamp::now()))
}

/// Like [`time`], with seconds: `14:24:07`.
pub(crate) fn precise_time(at: Option<&ProtoTimestamp>) -> String {
    let seconds = at.map(|at| format!(":{:02}", at.seconds.rem_euclid(60)));
    time(at) + &seconds.unwrap_or_default()
}

fn format_time(at: Timestamp, now: Timestamp) -> String {
    let is_same =
        |pattern: &str| at.strftime(pattern).to_string() == now.strftime(pattern).to_string();
    let (is_today, is_this_year) = (is_same("%F"), is_same("%Y"));
    let is_near = (at.as_second() - now.as_second()).abs() < OMIT_YEAR_WITHIN_SECS;
    let pattern = if is_today {
        "%H:%M"
    } else if is_this_year && is_near {
        "%-d %b %H:%M"
    } else {
        "%-d %b %Y %H:%M"
    };
    at.strftime(pattern).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn year_is_shown_only_when_ambiguous() {
        let formatted =
            |at: &str| format_time(at.parse().unwrap(), "2026-12-22T10:00:00Z".parse().unwrap());
        assert_eq!(formatted("2026-12-22T09:05:00Z"), "09:05");
        assert_eq!(formatted("2026-11-19T16:02:00Z"), "19 Nov 16:02");
        assert_eq!(formatted("2026-03-01T16:02:00Z"), "1 Mar 2026 16:02");
        assert_eq!(formatted("2027-01-03T16:02:00Z"), "3 Jan 2027 16:02");
    }

    #[test]
    fn formats_numbers_plurals_and_lists() {
        assert_eq!([0.0, 2.54, 1204.4].map(decimal), ["0", "2.5", "1,204"]);
        assert_eq!(
            ["0", "999", "1,204", "1,234,567"].map(str::to_owned),
            [0, 999, 1204, 1_234_567].map(count)
        );
        assert_eq!(
            (plural(1, "server"), plural(0, "server")),
            ("1 server".into(), "0 servers".into())
        );
        assert_eq!(
            names(["a", "b", "c", "d", "e"].into_iter()),
            "a, b, c, d, e"
        );
        assert_eq!(
            names(["a", "b", "c", "d", "e", "f"].into_iter()),
            "a, b, c, d and 2 more"
        );
        assert_eq!(
            [1, 2].map(|number| plural_with_verb(number, "name")),
            ["1 name is", "2 names are"]
        );
    }
}

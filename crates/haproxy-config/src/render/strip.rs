//! Strips a route's prefix from the request path.
//!
//! The route is known only when the backend is selected, after all frontend rules have run. The route lookup therefore
//! stores both the backend and the number of bytes to strip, such as `api/4`, in the variable `txn.hafleet_backend`.
//! Rules in the backend then do the stripping. These rules depend only on the prefix's length, so a route can be added
//! at runtime if its backend already has the rules for that length.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::{Frontend, Route};

use super::lines::{Line, Lines};

/// Returns the number of bytes that `route` strips, or `None` if it leaves the path unchanged.
pub(super) fn length(route: &Route) -> Option<usize> {
    let prefix = route.path_prefix.as_ref().filter(|_| route.strip_prefix)?;
    Some(prefix.trim_end_matches('/').len()).filter(|length| *length > 0)
}

/// Returns the value of `txn.hafleet_backend` for `route`: `BACKEND` or `BACKEND/LENGTH`. Names contain no slash.
pub(super) fn target(route: &Route) -> Cow<'_, str> {
    match length(route) {
        Some(length) => format!("{}/{length}", route.backend).into(),
        None => route.backend.as_str().into(),
    }
}

/// Returns the prefix lengths that routes strip, by backend.
pub(super) fn lengths(frontends: &[Frontend]) -> BTreeMap<&str, BTreeSet<usize>> {
    let mut lengths: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for route in frontends.iter().flat_map(|frontend| &frontend.routes) {
        if let Some(length) = length(route) {
            lengths
                .entry(route.backend.as_str())
                .or_default()
                .insert(length);
        }
    }
    lengths
}

/// Appends a condition that sets `txn.hafleet_backend`, for a route that has its own rule instead of a map entry.
pub(super) fn append_target_variable<'l>(line: Line<'l>, route: &Route) -> Line<'l> {
    if length(route).is_none() {
        return line;
    }
    let expression = format!("str({}),set-var(txn.hafleet_backend)", target(route));
    line.literal("{").word(expression).literal("-m found }")
}

/// Writes the backend rules for one prefix length: `/api` becomes `/`, and `/api/x` becomes `/x`.
pub(super) fn write_rules(lines: &mut Lines, path: &str, length: usize) {
    // `word(2,/)` extracts the length from `BACKEND/LENGTH`.
    let end_with_condition = |line: Line<'_>, path_length_range: String| {
        line.literal("if { var(txn.hafleet_backend),word(2,/) -m str")
            .word(length)
            .literal("} { path -m len")
            .word(path_length_range)
            .literal("}")
            .end();
    };

    // The path is exactly the prefix.
    let exact_rule = lines.line(path, "http-request set-path /");
    end_with_condition(exact_rule, length.to_string());

    // The path is longer than the prefix. The range `N:` means N or more.
    let prefix_rule = lines
        .line(path, "http-request set-path")
        .word(format!("%[path,regsub(^.{{{length}}},)]"));
    end_with_condition(prefix_rule, format!("{}:", length + 1));
}

#[cfg(test)]
#[path = "strip_tests.rs"]
mod tests;

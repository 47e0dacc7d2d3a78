//! Strips a route's prefix from the request path.
//!
//! HAProxy selects the route only after all frontend rules have run, so rules in the backend must strip the prefix. The
//! route lookup stores the backend and the number of bytes to strip in the variable `txn.hafleet_backend`, as in
//! `api/4`. The backend's rules depend only on the prefix's length, so that routes can be added and removed at runtime
//! as long as the backend's set of lengths stays the same.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::{Frontend, Route};

use super::lines::{Line, Lines};

/// Returns the number of bytes that `route` strips, or `None` if it leaves the path unchanged.
pub(super) fn length(route: &Route) -> Option<usize> {
    let prefix = route.path_prefix.as_ref().filter(|_| route.strip_prefix)?;
    Some(prefix.trim_end_matches('/').len()).filter(|length| *length > 0)
}

/// Returns the value of `txn.hafleet_backend`: `BACKEND` or `BACKEND/LENGTH`. Backend names never contain a slash.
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

/// If `route` strips its prefix, appends an always-true ACL that sets `txn.hafleet_backend` as a side effect. A route
/// that is rendered as its own `use_backend` rule needs this ACL, because no map lookup sets the variable.
pub(super) fn append_target_variable<'l>(line: Line<'l>, route: &Route) -> Line<'l> {
    if length(route).is_none() {
        return line;
    }
    let expression = format!("str({}),set-var(txn.hafleet_backend)", target(route));
    line.literal("{").word(expression).literal("-m found }")
}

/// Writes the backend rules for one prefix length. With length 4, `/api` becomes `/`, and `/api/x` becomes `/x`.
pub(super) fn write_rules(lines: &mut Lines, spec_path: &str, length: usize) {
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
    let exact_rule = lines.line(spec_path, "http-request set-path /");
    end_with_condition(exact_rule, length.to_string());

    // The path is longer than the prefix. The range `N:` means N or more.
    let prefix_rule = lines
        .line(spec_path, "http-request set-path")
        .word(format!("%[path,regsub(^.{{{length}}},)]"));
    end_with_condition(prefix_rule, format!("{}:", length + 1));
}

#[cfg(test)]
#[path = "strip_tests.rs"]
mod tests;

//! Compares the sets of requests that two rules match.
//!
//! The comparisons consider one condition at a time, so they are conservative: [`Conditions::covers`] can miss a rule
//! that covers another, and [`Conditions::may_overlap`] can report rules that no request matches together.

use super::{Condition, Conditions, NamedValues, Network, ValueMatch, host_covers};

impl Conditions<'_> {
    /// Returns whether these conditions certainly match every request that `other` matches.
    pub fn covers(&self, other: &Conditions<'_>) -> bool {
        self.iter().all(|condition| {
            matches!(condition, Condition::PathPrefix("" | "/"))
                || other.iter().any(|given| implies(given, condition))
        })
    }

    /// Like [`Self::may_overlap`], but also compares hosts and paths. Paths ignore case, as in access rules.
    pub fn may_share_requests(&self, other: &Conditions<'_>) -> bool {
        let (hosts, other_hosts) = (self.hosts(), other.hosts());
        // Callers compare many pairs of plain names, for which `host_covers` would allocate.
        let hosts_overlap = |a: &String, b: &String| match a.starts_with('*') || b.starts_with('*')
        {
            true => host_covers(a, b) || host_covers(b, a),
            false => (a.trim_end_matches('.')).eq_ignore_ascii_case(b.trim_end_matches('.')),
        };
        let mut pairs = self.iter().flat_map(|a| other.iter().map(move |b| (a, b)));
        (hosts.is_empty() || other_hosts.is_empty() || any_pair(hosts, other_hosts, hosts_overlap))
            && !pairs.any(|(a, b)| excludes_path(a, b) || excludes_path(b, a))
            && self.may_overlap(other)
    }

    /// Returns `false` if no ordinary request matches both these conditions and `other`. Ignores hosts and paths.
    pub(super) fn may_overlap(&self, other: &Conditions<'_>) -> bool {
        let mut pairs = self.iter().flat_map(|a| other.iter().map(move |b| (a, b)));
        !pairs.any(|(a, b)| excludes(a, b) || excludes(b, a))
    }
}

/// Returns whether each request that meets `given` also meets `condition`.
fn implies(given: Condition<'_>, condition: Condition<'_>) -> bool {
    use Condition as C;
    let has_host = |outer: &String, inner: &String| host_covers(outer, inner);
    match (as_list(given), as_list(condition)) {
        (C::Hosts(inner), C::Hosts(outer)) | (C::ExceptHosts(outer), C::ExceptHosts(inner)) => {
            all_within(inner, outer, has_host)
        }
        (C::Hosts(hosts), C::ExceptHosts(excluded)) => {
            !any_pair(hosts, excluded, |a, b| has_host(a, b) || has_host(b, a))
        }
        (C::Path(path) | C::PathPrefix(path), C::PathPrefix(prefix)) => has_prefix(path, prefix),
        (C::Path(path), C::PathSuffix(suffixes)) => suffixes.iter().any(|end| path.ends_with(end)),
        (C::PathSuffix(inner), C::PathSuffix(outer)) => {
            all_within(inner, outer, |outer, inner| inner.ends_with(outer))
        }
        (C::ExceptPaths(outer), C::ExceptPaths(inner)) => {
            all_within(inner, outer, |outer, inner| has_prefix(inner, outer))
        }
        (C::Path(path), C::ExceptPaths(excluded)) => {
            !excluded.iter().any(|prefix| has_prefix(path, prefix))
        }
        (C::PathPrefix(path), C::ExceptPaths(excluded)) => !excluded
            .iter()
            .any(|other| has_prefix(path, other) || has_prefix(other, path)),
        (C::Methods(inner), C::Methods(outer)) => all_within(inner, outer, String::eq),
        (C::Networks(inner), C::Networks(outer))
        | (C::ExceptNetworks(outer), C::ExceptNetworks(inner)) => {
            all_within(inner, outer, Network::includes)
        }
        (C::Headers(given), C::Headers(required)) => {
            all_given(required, given, str::eq_ignore_ascii_case)
        }
        (C::Query(given), C::Query(required)) | (C::Cookies(given), C::Cookies(required)) => {
            all_given(required, given, str::eq)
        }
        (C::ExceptHeaders(outer), C::ExceptHeaders(inner)) => {
            (inner.iter()).all(|(name, value)| outer.get(name) == Some(value))
        }
        (given, condition) => given == condition,
    }
}

/// Returns whether no ordinary request meets both `a` and `b`. Such a request has one value per header or parameter.
fn excludes(a: Condition<'_>, b: Condition<'_>) -> bool {
    use Condition as C;
    match (a, b) {
        (C::Methods(a), C::Methods(b)) => !any_pair(a, b, String::eq),
        (C::PathSuffix(a), C::PathSuffix(b)) => {
            !any_pair(a, b, |a, b| a.ends_with(b) || b.ends_with(a))
        }
        (C::Networks(a), C::Networks(b)) => !any_pair(a, b, Network::overlaps),
        (C::Networks(inner), C::ExceptNetworks(outer)) => {
            all_within(inner, outer, Network::includes)
        }
        (C::Headers(given), C::ExceptHeaders(excluded)) => excluded
            .iter()
            .any(|entry| is_given(entry, given, str::eq_ignore_ascii_case)),
        (C::Headers(a), C::Headers(b))
        | (C::Query(a), C::Query(b))
        | (C::Cookies(a), C::Cookies(b)) => a.iter().any(|(name, value)| {
            matches!((value, b.get(name)), (Some(ValueMatch::Equals(a)), Some(Some(ValueMatch::Equals(b)))) if a != b)
        }),
        _ => false,
    }
}

/// Returns whether no path meets both `a` and `b`.
fn excludes_path(a: Condition<'_>, b: Condition<'_>) -> bool {
    use Condition as C;
    match (a, b) {
        (C::Path(a), C::Path(b)) => !is_under_path(a, b) || !is_under_path(b, a),
        (C::Path(path), C::PathPrefix(prefix)) => !is_under_path(path, prefix),
        (C::PathPrefix(a), C::PathPrefix(b)) => !is_under_path(a, b) && !is_under_path(b, a),
        _ => false,
    }
}

fn as_list(condition: Condition<'_>) -> Condition<'_> {
    match condition {
        Condition::Host(host) => Condition::Hosts(std::slice::from_ref(host)),
        condition => condition,
    }
}

/// Returns whether `path` starts with the whole path segments of `prefix`.
fn has_prefix(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether `path` is `prefix` or lies below it. Ignores letter case, as access rules do.
pub fn is_under_path(path: &str, prefix: &str) -> bool {
    has_prefix(&path.to_lowercase(), &prefix.to_lowercase())
}

fn all_within<T>(inner: &[T], outer: &[T], contains: impl Fn(&T, &T) -> bool) -> bool {
    (inner.iter()).all(|inner| outer.iter().any(|outer| contains(outer, inner)))
}

fn any_pair<T>(a: &[T], b: &[T], test: impl Fn(&T, &T) -> bool) -> bool {
    a.iter().any(|a| b.iter().any(|b| test(a, b)))
}

type NameComparison = fn(&str, &str) -> bool;

fn all_given(required: &NamedValues, given: &NamedValues, same_name: NameComparison) -> bool {
    (required.iter()).all(|entry| is_given(entry, given, same_name))
}

fn is_given(
    (name, value): (&String, &Option<ValueMatch>),
    given: &NamedValues,
    same_name: NameComparison,
) -> bool {
    given.iter().any(|(given_name, given_value)| {
        same_name(name, given_name) && (value.is_none() || value == given_value)
    })
}

#[cfg(test)]
mod tests {
    use crate::spec::{Route, parse_yaml};

    #[test]
    fn rules_are_compared_by_the_requests_that_they_match() {
        // The two rules, whether the first covers the second, and whether they may overlap.
        for (a, b, covers, overlaps) in [
            ("path_prefix: /", "", true, true),
            (
                "host: '*.a.test'",
                "hosts: [x.a.test, Y.a.test]",
                true,
                true,
            ),
            ("host: x.a.test", "", false, true),
            ("path_prefix: /a/", "path: /a", true, true),
            ("path_prefix: /a", "path_prefix: /ab", false, true),
            ("path: /a", "path_prefix: /a", false, true),
            ("path_suffix: [.js]", "path_suffix: [.min.js]", true, true),
            ("path_suffix: [.js]", "path_suffix: [.css]", false, false),
            ("methods: [GET, PUT]", "methods: [GET]", true, true),
            ("methods: [GET]", "methods: [GET, PUT]", false, true),
            ("methods: [GET]", "methods: [PUT]", false, false),
            ("headers: {X: }", "headers: {x: '1', Y: }", true, true),
            ("headers: {X: '1'}", "headers: {X: '2'}", false, false),
            ("cookies: {X: }", "cookies: {x: }", false, true),
            ("except_headers: {X: }", "headers: {X: '1'}", false, false),
            (
                "networks: [10.0.0.0/8]",
                "networks: [10.1.0.0/16]",
                true,
                true,
            ),
            (
                "networks: [10.0.0.0/16]",
                "networks: [10.0.0.0/8]",
                false,
                true,
            ),
            (
                "except_networks: [10.0.0.0/8]",
                "networks: [10.1.0.0/16]",
                false,
                false,
            ),
            ("except_paths: [/a/b]", "except_paths: [/a]", true, true),
            ("except_paths: [/a]", "except_paths: [/a/b]", false, true),
            ("except_paths: [/a]", "path_prefix: /b", true, true),
            ("except_paths: [/a/b]", "path_prefix: /a", false, true),
            ("except_paths: [/a/b]", "path: /a", true, true),
            ("except_hosts: [x.a.test]", "host: '*.a.test'", false, true),
        ] {
            let values = [a, b].map(|rule| parse_yaml(&format!("{{{rule}}}"), 100).unwrap());
            let routes = values.map(|value| serde_json::from_value::<Route>(value).unwrap());
            let [first, second] = routes.each_ref().map(Route::conditions);
            let found = (first.covers(&second), first.may_overlap(&second));
            assert_eq!(found, (covers, overlaps), "{a} / {b}");
        }
    }
}

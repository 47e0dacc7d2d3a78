//! Compiles routes into maps, so that adding or removing a host or path changes a map entry instead of `haproxy.cfg`.
//!
//! In a spec, the first matching route wins, but a map lookup finds an exact key or the longest prefix. The routes are
//! therefore transformed so that the most specific map entry gives the same result as the first matching route.
//!
//! - Each host name, each wildcard and "any host" is a *group* with its own table of path prefixes, in which the
//!   longest match wins. A key is the group's name followed by the prefix: `shop.example.com/api/`.
//! - Within a group, shadowed routes are dropped. For example, `/api/v1/` never wins if `/api/` precedes it. Among the
//!   remaining routes, the longest match is also the first match.
//! - A request is looked up in the table of its host name, then of the longest matching wildcard, then of "any host".
//! - That lookup order favours specific hosts, but the spec may list a more general route first. For example, `/` for
//!   any host may precede `/api/` for `a.com`. If their prefixes overlap, the general route is therefore copied into
//!   the specific host's table, where it takes precedence.
//!
//! These copies can multiply entries. Beyond [`MAX_ENTRIES`], each route is rendered as a `use_backend` line instead.
//!
//! HAProxy finds a prefix in a tree, but a suffix only by scanning a list. Wildcards are therefore stored with their
//! labels reversed: the key of `*.example.com` is `.com.example.`. A regex can reverse only [`MAX_REVERSED_LABELS`]
//! labels, so longer wildcards are in a list. The number of labels in a request's host is unlimited.
//!
//! An exact path is a prefix that only one path has: its key ends in [`EXACT_END`], as does the text that is looked up.
//! The map's values are [targets](super::route_actions), such as `api` or `api/4`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::{Frontend, Route};

use super::condition::{HostPattern, normalize_host, normalize_prefix};
use super::route_actions;

/// The most map entries that a frontend's routes may compile to.
const MAX_ENTRIES: usize = 100_000;

/// The text that follows the path in a lookup. No path contains `?`.
const EXACT_END: &str = "/?";

/// The most labels that a key of the wildcard map can have. HAProxy's `regsub` has nine back-references.
pub(super) const MAX_REVERSED_LABELS: usize = 9;

/// The key of the wildcard map that every host matches. It exists only if there are wildcards, and its group is empty.
pub(super) const ROOT_DOMAIN: &str = ".";

/// A generated HAProxy map file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenderedMap {
    /// The file name without `.map`, such as `web.paths`.
    pub name: String,
    pub entries: Vec<(String, String)>,
    /// Whether order matters, as in a suffix map, where the first matching key wins.
    pub is_ordered: bool,
}

impl RenderedMap {
    pub fn file_name(&self) -> String {
        format!("{}.map", self.name)
    }

    /// Returns the file's content (Configuration Manual, section 7.3.1, `map`).
    pub fn text(&self) -> String {
        let lines = self.entries.iter();
        lines
            .flat_map(|(key, value)| [key, " ", value, "\n"])
            .collect()
    }
}

/// Returns the index of the first route that sends a request for `host` and `path` to `backend`. Ignores routes that
/// have other conditions, such as a method or a header.
pub fn find_matching_route(
    frontend: &Frontend,
    host: &str,
    path: &str,
    backend: &str,
) -> Option<usize> {
    // A request's host cannot be a wildcard.
    let HostPattern::Exact(host) = normalize_host(host) else {
        return None;
    };
    frontend.routes.iter().position(|route| {
        // This runs for each pair of a route and a routing test, so the cheapest check comes first.
        route.backend.as_ref().is_none_or(|name| name == backend)
            && route_matches(route, &host, path)
            && route.matches_only_host_and_path()
            && route
                .destinations(&frontend.name)
                .any(|name| name == backend)
    })
}

fn route_matches(route: &Route, host: &str, path: &str) -> bool {
    let matches_host = host_patterns(route).any(|pattern| match pattern {
        None => true,
        Some(HostPattern::Exact(name)) => name == host,
        Some(HostPattern::Suffix(suffix)) => host.ends_with(&suffix),
    });
    matches_host && format!("{path}{EXACT_END}").starts_with(&path_key(route))
}

/// Returns each host of `route`, or a single `None` if it matches any host.
fn host_patterns(route: &Route) -> impl Iterator<Item = Option<HostPattern>> {
    let hosts = route.host_list();
    let patterns = hosts.iter().map(|host| Some(normalize_host(host)));
    patterns.chain(hosts.is_empty().then_some(None))
}

fn path_key(route: &Route) -> String {
    match &route.path {
        Some(path) => format!("{path}{EXACT_END}"),
        None => normalize_prefix(route.path_prefix.as_deref().unwrap_or_default()),
    }
}

/// Returns the [target](route_actions) of `route`, with the first backend of a `split`.
pub(super) fn target(frontend: &str, route: &Route) -> String {
    let backend = route.destinations(frontend).next().unwrap_or_default();
    route_actions::target(&backend, route_actions::tag(frontend, route).as_deref())
}

/// A route with a normalised host and prefix.
#[derive(Debug)]
struct Rule {
    /// `None` matches any host.
    host: Option<HostPattern>,
    /// The path prefix, which ends in a slash, or the key of an exact path.
    prefix: String,
    target: String,
}

/// Compiles `routes` into the maps of `frontend`, in the order in which they get new entries: paths, and then groups from
/// the most to the least specific. Returns `None` if the maps are too large.
///
/// `routes` is a *run*: consecutive routes that match only on host and path. A route with any other condition ends the
/// run, so a frontend can have several runs. `run_index` makes the names of their maps unique.
pub(super) fn build_maps(
    frontend: &str,
    run_index: usize,
    routes: &[Route],
) -> Option<[RenderedMap; 4]> {
    let tables = compile(frontend, routes, MAX_ENTRIES)?;
    let build_map = |kind: &str, entries, is_ordered| RenderedMap {
        name: match run_index {
            0 => format!("{frontend}.{kind}"),
            _ => format!("{frontend}.{kind}:{run_index}"),
        },
        entries,
        is_ordered,
    };
    Some([
        // The last argument is `is_ordered`: only long wildcards depend on the order of their entries.
        build_map("paths", tables.paths, false),
        build_map("hosts", tables.hosts, false),
        build_map("long-wildcards", tables.long_wildcards, true),
        build_map("wildcards", tables.wildcards, false),
    ])
}

/// The tables of all groups, as the `(key, value)` entries of four maps. `paths` maps a group and a path prefix to a
/// backend. `hosts`, `wildcards` and `long_wildcards` map a host name, its reversed suffix and its suffix to a group.
#[derive(Debug, Default)]
struct Tables {
    hosts: Vec<(String, String)>,
    wildcards: Vec<(String, String)>,
    long_wildcards: Vec<(String, String)>,
    paths: Vec<(String, String)>,
}

/// Builds the entries of the maps. Returns `None` if the path map would exceed `max_entries`.
fn compile(frontend: &str, routes: &[Route], max_entries: usize) -> Option<Tables> {
    let rules: Vec<_> = routes
        .iter()
        .flat_map(|route| {
            host_patterns(route).map(|host| Rule {
                host,
                prefix: path_key(route),
                target: target(frontend, route),
            })
        })
        .collect();
    let mut rules_by_host: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    let mut rules_by_suffix: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    let mut any_host_rules = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        match &rule.host {
            Some(HostPattern::Exact(host)) => rules_by_host.entry(host).or_default().push(index),
            Some(HostPattern::Suffix(suffix)) => {
                rules_by_suffix.entry(suffix).or_default().push(index);
            }
            None => any_host_rules.push(index),
        }
    }
    // The general rules are those for a wildcard or for any host.
    let general_rules_matching = |host_or_suffix: &str| -> Vec<usize> {
        let dots = host_or_suffix.match_indices('.');
        let wildcard_rules =
            dots.filter_map(|(dot, _)| rules_by_suffix.get(&host_or_suffix[dot..]));
        let mut indexes: Vec<_> = wildcard_rules
            .flatten()
            .chain(&any_host_rules)
            .copied()
            .collect();
        indexes.sort_unstable();
        indexes
    };
    let mut tables = Tables::default();

    // The group of each exact host name.
    for (host, host_rules) in &rules_by_host {
        let mut applicable_rules = general_rules_matching(host);
        applicable_rules.extend_from_slice(host_rules);
        applicable_rules.sort_unstable();
        let belongs_to_group = |rule: &Rule| matches!(rule.host, Some(HostPattern::Exact(_)));
        let previous_path_count = tables.paths.len();
        append_group_table(
            &rules,
            &applicable_rules,
            belongs_to_group,
            host,
            &mut tables.paths,
        );
        if tables.paths.len() > previous_path_count {
            // The group of an exact host is named after the host.
            tables.hosts.push(((*host).to_owned(), (*host).to_owned()));
        }
        if tables.paths.len() > max_entries {
            return None;
        }
    }

    // The group of each wildcard.
    for suffix in rules_by_suffix.keys() {
        let applicable_rules = general_rules_matching(suffix);
        let group = format!("*{suffix}");
        append_group_table(
            &rules,
            &applicable_rules,
            // Only the longest matching wildcard is looked up, so its group must also have the rules of shorter ones.
            |rule| rule.host.is_some(),
            &group,
            &mut tables.paths,
        );
        match suffix.matches('.').count() {
            ..=MAX_REVERSED_LABELS => tables.wildcards.push((reverse_labels(suffix), group)),
            _ => tables.long_wildcards.push(((*suffix).to_owned(), group)),
        }
        if tables.paths.len() > max_entries {
            return None;
        }
    }

    if !rules_by_suffix.is_empty() {
        tables
            .wildcards
            .push((ROOT_DOMAIN.to_owned(), "*".to_owned()));
    }

    // The "any host" group. Its name is empty, so its keys consist of the prefix alone.
    append_group_table(&rules, &any_host_rules, |_| true, "", &mut tables.paths);

    tables.paths.sort_unstable();
    // The longest suffix must match first in the list, and be added first to the tree of a running HAProxy.
    let longest_first = |(suffix, _): &(String, String)| (Reverse(suffix.len()), suffix.clone());
    tables.wildcards.sort_by_key(longest_first);
    tables.long_wildcards.sort_by_key(longest_first);
    (tables.paths.len() <= max_entries).then_some(tables)
}

/// Returns `.com.example.` for the suffix `.example.com`.
fn reverse_labels(suffix: &str) -> String {
    suffix.rsplit('.').flat_map(|label| [".", label]).collect()
}

/// Appends the table of `group` to `entries`.
///
/// `applicable_rules` has the indexes of the rules that match the group's hosts, in spec order. `belongs_to_group`
/// selects the group's own rules among them. Each of the other rules is more general. Such a rule is copied into the
/// table only if its prefix overlaps that of a later rule in the table.
fn append_group_table(
    rules: &[Rule],
    applicable_rules: &[usize],
    belongs_to_group: impl Fn(&Rule) -> bool,
    group: &str,
    entries: &mut Vec<(String, String)>,
) {
    let mut included: Vec<&Rule> = Vec::new();
    // Go backwards, so that `included` holds only rules that come later in the spec.
    for rule in applicable_rules.iter().rev().map(|index| &rules[*index]) {
        let overlaps = |other: &&Rule| {
            rule.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&rule.prefix)
        };
        if belongs_to_group(rule) || included.iter().any(overlaps) {
            included.push(rule);
        }
    }
    // Drop a rule if an earlier rule shadows it. Every true prefix ends in a slash, so `/api/v1/` can be shadowed only by
    // `/`, `/api/` or `/api/v1/`.
    let mut earlier_prefixes = BTreeSet::new();
    for rule in included.into_iter().rev() {
        let is_shadowed = rule
            .prefix
            .match_indices('/')
            .any(|(slash, _)| earlier_prefixes.contains(&rule.prefix[..=slash]));
        if !is_shadowed && earlier_prefixes.insert(rule.prefix.as_str()) {
            entries.push((format!("{group}{}", rule.prefix), rule.target.clone()));
        }
    }
}

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;

//! Parses the query parameters that filter HAProxy's metrics. See "metrics filtering" in the README of HAProxy's
//! exporter.

use std::collections::BTreeSet;

use hafleet_query::RowKind;

use super::exposition::FamilyFilter;

/// A value of the `scope` parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Global,
    /// Frontends, backends, servers or listeners.
    Rows(RowKind),
    StickTables,
}

const SCOPES: [(&str, Scope); 6] = [
    ("global", Scope::Global),
    ("frontend", Scope::Rows(RowKind::Frontend)),
    ("backend", Scope::Rows(RowKind::Backend)),
    ("server", Scope::Rows(RowKind::Server)),
    ("listener", Scope::Rows(RowKind::Listener)),
    ("sticktable", Scope::StickTables),
];

/// The HAProxy metrics that a scrape requests.
#[derive(Debug)]
pub(super) struct ScrapeFilter {
    scopes: BTreeSet<Scope>,
    /// The metric families that the `metrics` parameter selects.
    pub(super) selection: FamilyFilter,
    /// Whether servers in maintenance are included. The `no-maint` parameter excludes them.
    pub(super) includes_maintenance: bool,
    /// Whether the counters of HAProxy's modules are included (`extra-counters`).
    pub(super) includes_extra_counters: bool,
}

impl ScrapeFilter {
    /// Parses a query string. The default is everything except extra counters.
    ///
    /// # Errors
    /// Fails on an unknown scope, and lists the valid ones.
    pub(super) fn parse(query: &str) -> Result<Self, String> {
        let all = || SCOPES.iter().map(|(_, scope)| *scope);
        let mut scopes = None::<BTreeSet<_>>;
        let mut filter = Self {
            scopes: BTreeSet::new(),
            selection: FamilyFilter::default(),
            includes_maintenance: true,
            includes_extra_counters: false,
        };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "scope" => {
                    let scopes = scopes.get_or_insert_default();
                    match &*value {
                        "" => scopes.clear(),
                        "*" => scopes.extend(all()),
                        // HAProxy's exporter accepts this scope, but the agent exports no resolver metrics.
                        "resolver" => {}
                        value => {
                            scopes.insert(parse_scope(value)?);
                        }
                    }
                }
                "metrics" => value
                    .split(',')
                    .for_each(|name| filter.selection.add_rule(name)),
                "no-maint" => filter.includes_maintenance = false,
                "extra-counters" => filter.includes_extra_counters = true,
                _ => {}
            }
        }
        filter.scopes = scopes.unwrap_or_else(|| all().collect());
        Ok(filter)
    }

    pub(super) fn has_scope(&self, scope: Scope) -> bool {
        self.scopes.contains(&scope)
    }
}

fn parse_scope(value: &str) -> Result<Scope, String> {
    let entry = SCOPES.iter().find(|(name, _)| *name == value);
    let names = || SCOPES.map(|(name, _)| name).join(", ");
    entry
        .map(|(_, scope)| *scope)
        .ok_or_else(|| format!("unknown scope {value:?}; use {}, or * for all", names()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scopes(query: &str) -> Vec<&'static str> {
        let filter = ScrapeFilter::parse(query).unwrap();
        let scopes = SCOPES.iter().filter(|(_, scope)| filter.has_scope(*scope));
        scopes.map(|(name, _)| *name).collect()
    }

    #[test]
    fn parameters_match_haproxy_exporter() {
        assert_eq!(scopes("").len(), 6);
        assert_eq!(scopes("no-maint=&other=1").len(), 6);
        assert_eq!(scopes("scope=backend&scope=global"), ["global", "backend"]);
        assert_eq!(scopes("scope=*&scope="), [""; 0]);
        assert_eq!(scopes("scope=&scope=%73erver"), ["server"]);
        let error = ScrapeFilter::parse("scope=servers").unwrap_err();
        assert!(error.contains("\"servers\"") && error.contains("sticktable"));
        assert!(
            !ScrapeFilter::parse("no-maint")
                .unwrap()
                .includes_maintenance
        );
        assert!(
            ScrapeFilter::parse("extra-counters")
                .unwrap()
                .includes_extra_counters
        );
    }

    #[test]
    fn metrics_parameter_includes_and_excludes_families() {
        let includes =
            |query: &str, name: &str| ScrapeFilter::parse(query).unwrap().selection.includes(name);
        assert!(includes("metrics=-b", "a") && !includes("metrics=-b", "b"));
        assert!(includes("metrics=a,c", "a") && !includes("metrics=a&metrics=c", "b"));
        assert!(includes("metrics=a&metrics=c", "c"));
    }
}

//! Which of HAProxy's figures a scrape wants. The parameters are those of HAProxy's own exporter (its README, "metrics filtering"), and
//! mean the same.

use std::collections::BTreeSet;

use hafleet_query::RowKind;

use super::exposition::Selection;

/// What figures are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The process.
    Global,
    /// Frontends, backends, servers or listeners.
    Rows(RowKind),
    /// Stick tables.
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

/// What is wanted.
#[derive(Debug)]
pub(super) struct Wanted {
    scopes: BTreeSet<Scope>,
    /// By name (`metrics`).
    pub(super) selection: Selection,
    /// Also of servers in maintenance; not with `no-maint`.
    pub(super) has_maintained: bool,
    /// Also what HAProxy's modules count (`extra-counters`).
    pub(super) has_extra_counters: bool,
}

impl Wanted {
    /// Reads the query of a request. Without parameters that is all but what modules count.
    ///
    /// # Errors
    /// Which scope is none, and which there are.
    pub(super) fn read(query: &str) -> Result<Self, String> {
        let all = || SCOPES.iter().map(|(_, scope)| *scope);
        let mut scopes = None::<BTreeSet<_>>;
        let mut wanted = Self {
            scopes: BTreeSet::new(),
            selection: Selection::default(),
            has_maintained: true,
            has_extra_counters: false,
        };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "scope" => {
                    let scopes = scopes.get_or_insert_default();
                    match &*value {
                        "" => scopes.clear(),
                        "*" => scopes.extend(all()),
                        // Figures of name servers are left out.
                        "resolver" => {}
                        value => {
                            scopes.insert(scope(value)?);
                        }
                    }
                }
                "metrics" => value
                    .split(',')
                    .for_each(|name| wanted.selection.read(name)),
                "no-maint" => wanted.has_maintained = false,
                "extra-counters" => wanted.has_extra_counters = true,
                _ => {}
            }
        }
        wanted.scopes = scopes.unwrap_or_else(|| all().collect());
        Ok(wanted)
    }

    pub(super) fn has(&self, scope: Scope) -> bool {
        self.scopes.contains(&scope)
    }
}

fn scope(value: &str) -> Result<Scope, String> {
    let found = SCOPES.iter().find(|(name, _)| *name == value);
    let names = || SCOPES.map(|(name, _)| name).join(", ");
    found
        .map(|(_, scope)| *scope)
        .ok_or_else(|| format!("unknown scope {value:?}; use {}, or * for all", names()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scopes(query: &str) -> Vec<&'static str> {
        let wanted = Wanted::read(query).unwrap();
        let scopes = SCOPES.iter().filter(|(_, scope)| wanted.has(*scope));
        scopes.map(|(name, _)| *name).collect()
    }

    #[test]
    fn parameters_mean_what_they_mean_to_haproxys_exporter() {
        assert_eq!(scopes("").len(), 6);
        assert_eq!(scopes("no-maint=&other=1").len(), 6);
        assert_eq!(scopes("scope=backend&scope=global"), ["global", "backend"]);
        assert_eq!(scopes("scope=*&scope="), [""; 0]);
        assert_eq!(scopes("scope=&scope=%73erver"), ["server"]);
        let error = Wanted::read("scope=servers").unwrap_err();
        assert!(error.contains("\"servers\"") && error.contains("sticktable"));
        assert!(!Wanted::read("no-maint").unwrap().has_maintained);
        assert!(Wanted::read("extra-counters").unwrap().has_extra_counters);
    }

    #[test]
    fn figures_are_named_to_be_told_or_left_out() {
        let has = |query: &str, name: &str| Wanted::read(query).unwrap().selection.has(name);
        assert!(has("metrics=-b", "a") && !has("metrics=-b", "b"));
        assert!(has("metrics=a,c", "a") && !has("metrics=a&metrics=c", "b"));
        assert!(has("metrics=a&metrics=c", "c"));
    }
}

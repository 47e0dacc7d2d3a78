//! Tests that a lookup in the compiled route maps selects the first matching route.
//!
//! A lookup has two steps. First, the host selects a *group*: a host name, a wildcard, or "" for any host. Second, the
//! group and the path are joined into a key such as `a.com/api/`, which selects a *target* in the path map. A target is
//! a backend's name (`api`), optionally with the length of the path prefix to strip (`api/4`).

use proptest::prelude::*;

use super::*;

const ENTRY_LIMIT: usize = 100;

fn route(host: Option<&str>, prefix: Option<&str>, backend: &str) -> Route {
    Route {
        host: host.map(str::to_owned),
        path_prefix: prefix.map(str::to_owned),
        backend: Some(backend.to_owned()),
        ..Route::default()
    }
}

/// Returns the target of the first matching route, which is the behaviour that the spec defines.
fn first_match(routes: &[Route], host: &str, path: &str) -> Option<String> {
    let matching = routes.iter().find(|route| route_matches(route, host, path));
    matching.map(|route| target("web", route))
}

/// Returns the target that HAProxy would find. Tries the exact host's group, then a wildcard group, then the group "".
fn map_lookup(tables: &Tables, host: &str, path: &str) -> Option<String> {
    let longest_prefix_match = |group: &str| {
        let key = format!("{group}{path}{EXACT_END}");
        let matching = tables
            .paths
            .iter()
            .filter(|(prefix, _)| key.starts_with(prefix));
        matching
            .max_by_key(|(prefix, _)| prefix.len())
            .map(|(_, backend)| backend.clone())
    };
    let exact = tables.hosts.iter().find(|(name, _)| name == host);
    let reversed = reverse_labels(&host[host.find('.').unwrap_or(host.len())..]);
    let mut long_wildcards = tables.long_wildcards.iter();
    let wildcard = long_wildcards
        .find(|(suffix, _)| host.ends_with(suffix))
        .or_else(|| {
            tables
                .wildcards
                .iter()
                .find(|(key, _)| reversed.starts_with(key))
        });
    exact
        .and_then(|(_, group)| longest_prefix_match(group))
        .or_else(|| wildcard.and_then(|(_, group)| longest_prefix_match(group)))
        .or_else(|| longest_prefix_match(""))
}

#[test]
fn simple_routes_compile_to_one_entry_each() {
    let routes = [
        route(Some("a.com"), Some("/api"), "api"),
        route(Some("a.com"), None, "a"),
        route(Some("*.b.org"), None, "wild"),
        route(None, Some("/x/"), "x"),
    ];
    let tables = compile("web", &routes, ENTRY_LIMIT).unwrap();
    let lines = |entries: &[(String, String)]| -> Vec<String> {
        entries
            .iter()
            .map(|(key, value)| format!("{key} {value}"))
            .collect()
    };
    assert_eq!(
        lines(&tables.paths),
        ["*.b.org/ wild", "/x/ x", "a.com/ a", "a.com/api/ api"]
    );
    assert_eq!(lines(&tables.hosts), ["a.com a.com"]);
    assert_eq!(lines(&tables.wildcards), [".org.b. *.b.org", ". *"]);
}

#[test]
fn earlier_general_route_keeps_precedence() {
    let routes = [
        route(None, Some("/.well-known"), "acme"),
        route(Some("a.com"), None, "a"),
    ];
    let tables = compile("web", &routes, ENTRY_LIMIT).unwrap();
    let target = map_lookup(&tables, "a.com", "/.well-known/x");
    assert_eq!(target.as_deref(), Some("acme"));
    // Each route has one entry, and the first route is also copied into the group `a.com`.
    assert_eq!(tables.paths.len(), 3);
    assert!(
        compile("web", &routes, 2).is_none(),
        "the entry limit is enforced"
    );
}

#[test]
fn map_value_includes_the_strip_length() {
    let stripped = |prefix: &str| Route {
        strip_prefix: true,
        ..route(None, Some(prefix), "api")
    };
    let routes = [stripped("/api/"), stripped("/")];
    let tables = compile("web", &routes, ENTRY_LIMIT).unwrap();
    let target = |path| map_lookup(&tables, "a.com", path);
    assert_eq!(target("/api/x").as_deref(), Some("api/4"));
    assert_eq!(target("/x").as_deref(), Some("api"), "nothing to strip");
}

fn any_route() -> impl Strategy<Value = Route> {
    let host = prop::option::of(prop::sample::select(vec![
        "a.b.c",
        "b.c",
        "x.b.c",
        "A.c",
        "*.b.c",
        "*.c",
        "*.x.b.c",
        "*.1.2.3.4.5.6.7.x.b.c",
    ]));
    let path = prop::option::of(prop::sample::select(vec![
        "/", "/p", "/p/", "/p/q", "/p/q/r", "/pq", "/z",
    ]));
    let other_host = prop::option::of(prop::sample::select(vec!["other", "*.c"]));
    (host, other_host, path, 0..4_u8, any::<[bool; 2]>()).prop_map(
        |(host, other_host, path, backend, [strip_prefix, is_exact])| {
            let mut route = Route {
                strip_prefix,
                ..route(host, path, &format!("b{backend}"))
            };
            if let Some(other_host) = other_host {
                route.hosts = route
                    .host
                    .take()
                    .into_iter()
                    .chain([other_host.to_owned()])
                    .collect();
            }
            route.path = route.path_prefix.take_if(|_| is_exact);
            route
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn map_lookup_equals_first_match(routes in prop::collection::vec(any_route(), 0..9)) {
        let tables = compile("web", &routes, 1000).unwrap();
        for host in ["a.b.c", "b.c", "x.b.c", "y.x.b.c", "0.1.2.3.4.5.6.7.x.b.c", "a.c", "q.c", "other", ""] {
            for path in ["/", "/p", "/p/", "/p/q", "/p/q/r/s", "/pq", "/z/p", "/n"] {
                let (expected, actual) = (first_match(&routes, host, path), map_lookup(&tables, host, path));
                prop_assert_eq!(&actual, &expected, "{} {} {:?}", host, path, tables);
            }
        }
    }
}

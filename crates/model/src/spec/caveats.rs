//! What to know before some load balancers run another spec than the others.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::proposal::verbatim;
use super::{Backend, Finding, Frontend, Route, Spec};

/// Lines of HAProxy's that have to do with it.
const STICKY: [&str; 4] = ["cookie", "hash-type", "stick", "stick-table"];

/// What a comparison of load balancers with `before` and with `after` does not show, or shows though it is meant. The figures of
/// frontends in `accepted` take nothing back.
pub fn caveats(before: &Spec, after: &Spec, accepted: &BTreeSet<String>) -> Vec<Finding> {
    let mut found = sessions(before, after);
    let known = before.frontends.iter().map(|one| (&one.name, one));
    let known: HashMap<_, _> = known.collect();
    for (at, frontend) in after.frontends.iter().enumerate() {
        if accepted.contains(&frontend.name) {
            continue;
        }
        if let Some(before) = known.get(&frontend.name) {
            let path = format!("frontends[{at}]");
            let meant = refusals(before, frontend).into_iter();
            found.extend(meant.map(|(field, what)| {
                let name = &frontend.name;
                let message = format!(
                    "{name} {what}. More rejected requests can fail a rollout; if they are intended, use `hafleet apply --accept {name}`"
                );
                Finding::new(format!("{path}.{field}"), message)
            }));
        }
    }
    found
}

/// Where clients that are kept on their server are kept otherwise, or no more.
fn sessions(before: &Spec, after: &Spec) -> Vec<Finding> {
    let mut paths = Vec::new();
    let known = before.backends.iter().map(|one| (&one.name, one));
    let known: HashMap<_, _> = known.collect();
    for (at, backend) in after.backends.iter().enumerate() {
        if let Some(before) = known.get(&backend.name) {
            let field = kept_otherwise(before, backend);
            paths.extend(field.map(|field| format!("backends[{at}].{field}")));
        }
    }
    let kept: HashSet<_> = lines(after).map(|(_, line)| line).collect();
    let lost = lines(before).find(|(_, line)| is_sticky(line) && !kept.contains(line));
    paths.extend(lost.map(|(path, _)| path));
    let message = "this changes session persistence. During a rollout, clients that switch between load \
         balancers lose their session, which no metric shows: apply the change to all nodes \
         together, when traffic is low";
    let found = paths.into_iter().map(|path| Finding::new(path, message));
    found.collect()
}

fn kept_otherwise(before: &Backend, after: &Backend) -> Option<&'static str> {
    match () {
        () if before.cookie.is_some() && before.cookie != after.cookie => Some("cookie"),
        () if before.hashes() && before.balance != after.balance => Some("balance"),
        () if before.hashes() && before.is_consistent() != after.is_consistent() => {
            Some("hash_type")
        }
        () => None,
    }
}

/// All lines of HAProxy's own, with their paths.
fn lines(spec: &Spec) -> impl Iterator<Item = (String, &str)> {
    verbatim(spec).flat_map(|(path, (_, text))| {
        let lines = text.lines().map(str::trim);
        lines.map(move |line| (path.clone(), line))
    })
}

fn is_sticky(line: &str) -> bool {
    let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    STICKY.contains(&word) || word == "balance" && is_hash(rest.trim_start())
}

fn is_hash(balance: &str) -> bool {
    let way = balance.split([' ', '(']).next();
    way.is_some_and(|way| Backend::HASHES.contains(&way))
}

/// What may have `after` refuse more requests, by its fields.
fn refusals(before: &Frontend, after: &Frontend) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let mut kept: HashMap<_, Vec<&Route>> = HashMap::new();
    for route in &after.routes {
        kept.entry(place(route)).or_default().push(route);
    }
    let is_kept = |route: &&Route| {
        let others = kept.get(&place(route));
        others.is_some_and(|others| others.iter().any(|other| asks_alike(route, other)))
    };
    let lost = before.routes.iter().filter(|route| !is_kept(route)).count();
    if lost > 0 {
        let routes = if lost == 1 { "route" } else { "routes" };
        found.push(("routes", format!("loses {lost} {routes}")));
    }
    if after
        .access
        .iter()
        .any(|rule| !before.access.contains(rule))
    {
        found.push(("access", "gets new access rules".to_owned()));
    }
    let is_new = |limit| !before.rate_limits.contains(limit);
    if after.rate_limits.iter().any(is_new) {
        found.push(("rate_limits", "gets new rate limits".to_owned()));
    }
    found
}

/// What most routes ask for. There may be thousands.
fn place(route: &Route) -> (Option<&str>, Option<&str>) {
    (route.host.as_deref(), route.path_prefix.as_deref())
}

/// Whether both match the same requests of one place.
fn asks_alike(one: &Route, other: &Route) -> bool {
    one.methods == other.methods
        && one.headers == other.headers
        && one.query == other.query
        && one.networks == other.networks
        && one.sni == other.sni
        && one.share == other.share
        && one.share_by == other.share_by
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    const SERVING: &str = "version: 1
frontends:
- {name: web, binds: [{port: 80}], routes: [{path_prefix: /api, backend: api}, {host: a.test, backend: app}], default_backend: app}
backends:
- {name: app, cookie: {name: SERVER}}
- {name: api, balance: uri, raw: [stick-table type ip size 1m]}
";

    fn found(from: &str, to: &str) -> Vec<String> {
        let spec = |text: &str| load(text).unwrap().spec;
        let after = SERVING.replace(from, to);
        assert_ne!(after, SERVING);
        let found = caveats(&spec(SERVING), &spec(&after), &BTreeSet::new());
        found.into_iter().map(|finding| finding.path).collect()
    }

    #[test]
    fn what_loses_sessions_or_refuses_requests_is_named() {
        for (from, to, paths) in [
            ("name: SERVER", "name: OTHER", &["backends[0].cookie"][..]),
            (
                "balance: uri",
                "balance: roundrobin",
                &["backends[1].balance"],
            ),
            ("size 1m", "size 2m", &["backends[1].raw[0]"]),
            (
                ", raw: [stick-table type ip size 1m]",
                "",
                &["backends[1].raw[0]"],
            ),
            (
                "{path_prefix: /api, backend: api}, ",
                "",
                &["frontends[0].routes"],
            ),
            (
                "default_backend",
                "access: [{deny: [192.0.2.1]}], rate_limits: [{requests: 9, per: 1s}], default_backend",
                &["frontends[0].access", "frontends[0].rate_limits"],
            ),
            // These do neither.
            ("/api, backend: api", "/api, backend: app", &[]),
            ("{port: 80}", "{port: 81}", &[]),
            ("name: api,", "name: api, cookie: {name: NEW},", &[]),
        ] {
            assert_eq!(found(from, to), paths, "{to}");
        }
    }
}

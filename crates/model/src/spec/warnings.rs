//! Warnings about specs that are valid, but unlikely to do what their author intends.

use std::collections::BTreeSet;

use hafleet_haproxy_text::plain_words;

use super::certificate_warnings::certificate_warnings;
use super::dns_check_warnings::dns_check_warnings;
use super::kubernetes::kubernetes_warnings;
use super::message_size::reserve_warning;
use super::raw_host_warnings::raw_host_warnings;
use super::sign_in::ci_warnings::ci_rule_warnings;
use super::sign_in::scope::wildcard_warnings;
use super::variable_warnings::variable_warnings;
use super::{
    Condition, Conditions, Diagnostic, Frontend, LogFormat, RateKey, Route, SameSite, ShareBy, Spec,
};

/// Returns the warnings that can be found without contacting a fleet or running HAProxy.
pub fn warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = certificate_warnings(spec);
    warnings.extend(dns_check_warnings(spec));
    warnings.extend(kubernetes_warnings(spec));
    warnings.extend(json_log_warnings(spec));
    warnings.extend(reserve_warning(spec));
    warnings.extend(raw_host_warnings(spec));
    warnings.extend(ci_rule_warnings(spec));
    warnings.extend(wildcard_warnings(spec));
    warnings.extend(queue_warnings(spec));
    warnings.extend(session_warnings(spec));
    warnings.extend(spec.frontends.iter().enumerate().flat_map(share_warnings));
    warnings.extend(avoidable_limit_warnings(spec));
    warnings.extend(stripped_scheme_warnings(spec));
    warnings.extend(variable_warnings(spec));
    warnings.extend(changed_host_warnings(spec));
    warnings.extend(uncovered_services_warning(spec));
    spec.visit_rules(|path, conditions| {
        warnings.extend(literal_asterisk_warnings(path, conditions));
    });
    warnings
}

/// Warns about URL paths with a `*` in the rule at `path`. Other proxies read `/admin/*` as a pattern.
fn literal_asterisk_warnings(path: &str, conditions: &Conditions<'_>) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for condition in conditions.iter() {
        let prefix_field = match condition {
            Condition::Path(_) | Condition::PathPrefix(_) => "path_prefix",
            Condition::ExceptPaths(_) => "except_paths",
            _ => continue,
        };
        for value in condition
            .values()
            .iter()
            .filter(|value| value.contains('*'))
        {
            let remedy = match value.trim_end_matches(['*', '/']) {
                "" => format!("use / in `{prefix_field}`, which covers every path"),
                prefix if !prefix.contains('*') => {
                    format!("use {prefix} in `{prefix_field}`, which covers every path below it")
                }
                _ => "list the paths, or use `path_suffix` or `path_regex`".to_owned(),
            };
            warnings.push(Diagnostic::new(
                format!("{path}.{}", condition.field()),
                format!("{value:?} matches only a literal `*`: {remedy}"),
            ));
        }
    }
    warnings
}

/// Warns if etcd services use a frontend with the `https` preset, which orders no certificates for their hosts.
fn uncovered_services_warning(spec: &Spec) -> Option<Diagnostic> {
    let name = spec.discovery.services.as_ref()?.frontend.as_ref()?;
    let frontend = spec.frontends.iter().find(|other| other.name == *name)?;
    let message = "`https` redirects the services' hosts to HTTPS, but orders no certificates for them: cover those \
        hosts in `certificates`, or give each service a `cert`";
    (frontend.https.is_some()).then(|| Diagnostic::new("discovery.services.frontend", message))
}

/// Warns about frontends that change the `Host` header, and then select a route by host.
fn changed_host_warnings(spec: &Spec) -> impl Iterator<Item = Diagnostic> {
    const MESSAGE: &str = "routes match the changed `Host`, not the host that the client requested: change the \
        header in the `request_headers` of a route or backend instead";
    let frontends = spec.frontends.iter().enumerate();
    let affected = frontends.filter(|(_, frontend)| {
        let mut routes = frontend.routes.iter();
        frontend.request_headers.changes_host()
            && (routes.any(|route| route.conditions().reads_host())
                || spec.adds_routes_to(frontend))
    });
    affected
        .map(|(index, _)| Diagnostic::new(format!("frontends[{index}].request_headers"), MESSAGE))
}

/// Warns about routes that strip a prefix which ends in a colon. A `by: path` limit takes `/v1://x/login` for an embedded
/// URL, and counts each `x` separately. The server receives `//x/login`, which it may read as `/login`.
fn stripped_scheme_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    if !spec.rate_limits().any(|limit| limit.by == RateKey::Path) {
        return warnings;
    }
    for (frontend_index, frontend) in spec.frontends.iter().enumerate() {
        for (index, route) in frontend.routes.iter().enumerate() {
            let strips = route.strip_prefix || route.replace_prefix.as_deref() == Some("/");
            let prefix = route.path_prefix.as_deref().unwrap_or_default();
            let prefix = prefix.trim_end_matches('/');
            if strips
                && [":", "%3a", "%3A"]
                    .iter()
                    .any(|colon| prefix.ends_with(colon))
            {
                warnings.push(Diagnostic::new(
                    format!("frontends[{frontend_index}].routes[{index}].path_prefix"),
                    format!("clients can evade a `by: path` limit with {prefix}//ANY/PATH: strip a prefix that does not end in a colon"),
                ));
            }
        }
    }
    warnings
}

/// Warns about the rate limits of a route for some paths, if another spelling of such a path reaches the same backend.
fn avoidable_limit_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (frontend_index, frontend) in spec.frontends.iter().enumerate() {
        let unlimited = frontend
            .routes
            .iter()
            .filter(|route| route.rate_limits.is_empty());
        let unlimited: BTreeSet<_> = unlimited
            .flat_map(Route::backends)
            .chain(frontend.default_backend.as_deref())
            .collect();
        for (index, route) in frontend.routes.iter().enumerate() {
            let has_path = route.path.is_some()
                || route.path_prefix.is_some()
                || route.path_regex.is_some()
                || !route.path_suffix.is_empty();
            if has_path
                && !route.rate_limits.is_empty()
                && let Some(name) = route.backends().find(|name| unlimited.contains(name))
            {
                warnings.push(Diagnostic::new(
                    format!("frontends[{frontend_index}].routes[{index}].rate_limits"),
                    format!("a percent-encoded path avoids this route, and may still reach {name}: move the limit and the path to that backend's `rate_limits`"),
                ));
            }
        }
    }
    warnings
}

/// Warns about routes that split requests randomly among backends of which one has sticky sessions.
fn session_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let backends = spec
        .backends
        .iter()
        .filter(|backend| backend.cookie.is_some());
    let sticky: BTreeSet<_> = backends.map(|backend| backend.name.as_str()).collect();
    let mut warnings = Vec::new();
    for (frontend_index, frontend) in spec.frontends.iter().enumerate() {
        for (index, route) in frontend.routes.iter().enumerate() {
            let is_split = route.share.is_some() || route.split.len() > 1;
            if !is_split || route.share_by != ShareBy::Request {
                continue;
            }
            let mut backends = route
                .backends()
                .chain(backends_for_remainder(frontend, index));
            if let Some(name) = backends.find(|name| sticky.contains(name)) {
                let field = if route.share.is_some() {
                    "share"
                } else {
                    "split"
                };
                let message = format!(
                    "backend {name} has sticky sessions, but this route selects a backend for each request: set `share_by: cookie`"
                );
                warnings.push(Diagnostic::new(
                    format!("frontends[{frontend_index}].routes[{index}].{field}"),
                    message,
                ));
            }
        }
    }
    warnings
}

/// Warns about routes whose `share` applies to the requests that an earlier `share` has left, instead of to all.
/// Also warns about routes that lack a `share`, and therefore never match, and about cookies that browsers would reject.
fn share_warnings((frontend_index, frontend): (usize, &Frontend)) -> Vec<Diagnostic> {
    let mut earlier: Vec<(&Route, Conditions<'_>)> = Vec::new();
    let mut warnings = Vec::new();
    for (index, route) in frontend.routes.iter().enumerate() {
        if route.never_matches() {
            warnings.push(Diagnostic::new(
                format!("frontends[{frontend_index}].routes[{index}].share_by"),
                "this route never matches: set `share`, or remove the route",
            ));
        }
        if route.same_site == Some(SameSite::None) && !may_serve_https(frontend) {
            warnings.push(Diagnostic::new(
                format!("frontends[{frontend_index}].routes[{index}].same_site"),
                "browsers accept a cookie with `none` only over HTTPS: add a TLS bind, list the proxy that terminates TLS \
                 in `forwarded.trusted`, or use `lax`",
            ));
        }
        // A share of 100 evidently means all remaining requests.
        let Some(share) = route.share.filter(|share| (1..100).contains(share)) else {
            continue;
        };
        let conditions = route.conditions();
        let covering = earlier
            .iter()
            .filter(|(rival, wider)| rival.sni == route.sni && wider.covers(&conditions));
        let shares = covering.filter_map(|(rival, _)| rival.share);
        let left: f64 = shares.map(|share| 1.0 - f64::from(share) / 100.0).product();
        earlier.push((route, conditions));
        if left < 1.0 {
            let message = format!(
                "this route gets {:.1}% of its requests, not {share}%, because earlier routes take their `share` first: \
                 use one route with `split`",
                left * f64::from(share)
            );
            let path = format!("frontends[{frontend_index}].routes[{index}].share");
            warnings.push(Diagnostic::new(path, message));
        }
    }
    warnings
}

fn may_serve_https(frontend: &Frontend) -> bool {
    let mut binds = frontend.binds.iter();
    binds.any(|bind| bind.tls.is_some() || bind.accept_proxy)
        || (frontend.forwarded.as_ref()).is_some_and(|forwarded| !forwarded.trusted.is_empty())
}

/// Returns the backends that get the requests which the `share` of the route at `index` does not take.
fn backends_for_remainder(frontend: &Frontend, index: usize) -> Vec<&str> {
    let Some((route, later)) = frontend
        .routes
        .get(index..)
        .and_then(<[Route]>::split_first)
    else {
        return Vec::new();
    };
    match later.iter().find(|other| other.covers(route)) {
        _ if route.share.is_none() => Vec::new(),
        Some(other) => other.backends().collect(),
        None => Vec::from_iter(frontend.default_backend.as_deref()),
    }
}

fn queue_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (index, backend) in spec.backends.iter().enumerate() {
        let has_maxconn = || {
            let mut raw = spec.defaults.raw.iter().chain(&backend.raw);
            backend.discovered.maxconn.is_some()
                || backend
                    .servers
                    .iter()
                    .any(|server| server.maxconn.is_some())
                || raw.any(|text| text.contains("maxconn"))
        };
        if backend.max_queue.is_some() && !has_maxconn() {
            let message = "requests never queue, because no server has a `maxconn`: set one, or remove `max_queue`";
            warnings.push(Diagnostic::new(
                format!("backends[{index}].max_queue"),
                message,
            ));
        }
    }
    warnings
}

fn json_log_warnings(spec: &Spec) -> impl Iterator<Item = Diagnostic> {
    const MESSAGE: &str = "`option logasap` writes numbers with a plus sign, which is not valid JSON: add the raw \
        line `no option logasap` to this frontend, or choose another format";
    let frontends = spec.frontends.iter().enumerate();
    frontends.filter_map(|(index, frontend)| {
        let is_json = frontend.log.as_ref()?.format == LogFormat::Json;
        (is_json && has_logasap(spec, frontend))
            .then(|| Diagnostic::new(format!("frontends[{index}].log.format"), MESSAGE))
    })
}

/// Returns whether `option logasap` is in effect in `frontend`. The last line that mentions the option decides.
fn has_logasap(spec: &Spec, frontend: &Frontend) -> bool {
    let raw = spec.defaults.raw.iter().chain(&frontend.raw);
    let mut lines = raw.flat_map(|text| text.lines()).rev();
    let last_setting = lines.find_map(|line| match plain_words(line)[..] {
        ["option", "logasap", ..] => Some(true),
        ["no", "option", "logasap", ..] => Some(false),
        _ => None,
    });
    last_setting.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    #[test]
    fn routes_that_break_sessions_or_weaken_a_limit_cause_a_warning() {
        let limit = "rate_limits: [{requests: 1, per: 1s}]";
        for (route, expected) in [
            ("share: 10, backend: new", Some("share_by: cookie")),
            ("split: {new: 1, sticky: 1}", Some("share_by: cookie")),
            ("share: 10, share_by: cookie, backend: new", None),
            ("share_by: address, backend: new", Some("never matches")),
            (
                &format!("path: /login, backend: sticky, {limit}"),
                Some("avoids this route"),
            ),
            (&format!("path: /login, backend: new, {limit}"), None),
        ] {
            let text = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], routes: [{{{route}}}], default_backend: sticky}}]
backends: [{{name: sticky, cookie: {{name: S}}}}, {{name: new}}]"
            );
            let found = warnings(&load(&text).unwrap().spec);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{route}");
            assert!(
                found
                    .iter()
                    .zip(expected)
                    .all(|(warning, text)| warning.message.contains(text)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn asterisk_in_a_path_causes_a_warning() {
        let text = "version: 1
frontends:
- name: web
  binds: [{port: 80}]
  routes: [{path: /*.css, backend: app}, {host: '*.a.test', path_regex: '^/a.*', backend: app}]
  redirects: [{scheme: https, except_paths: [/a, /b/**]}]
  access: [{path_prefix: /admin/*, deny: all}]
  host_policies: [{hosts: [a.test], rate_limits: [{path: /*, requests: 1, per: 1s}]}]
backends: [{name: app, rate_limits: [{path: /login*, requests: 1, per: 1s}]}]";
        let expected = [
            ("routes[0].path", "or use `path_suffix`"),
            ("host_policies[0].rate_limits[0].path", "use / in"),
            ("redirects[0].except_paths", "use /b in `except_paths`"),
            ("access[0].path_prefix", "use /admin in `path_prefix`"),
            (
                "backends[0].rate_limits[0].path",
                "use /login in `path_prefix`",
            ),
        ];
        let found = warnings(&load(text).unwrap().spec);
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (warning, (field, remedy)) in found.iter().zip(expected) {
            let text = warning.to_string();
            assert!(
                text.contains(&format!("{field}: ")) && text.contains(remedy),
                "{text}"
            );
        }
    }

    #[test]
    fn stripped_prefix_that_splits_a_path_counter_causes_a_warning() {
        for (route, by, expected) in [
            ("path_prefix: '/v1:', strip_prefix: true", "path", 1),
            ("path_prefix: '/v1:/', replace_prefix: /", "path", 1),
            ("path_prefix: '/v1:', strip_prefix: true", "address", 0),
            ("path_prefix: '/v1:'", "path", 0),
            ("path_prefix: /v1, strip_prefix: true", "path", 0),
        ] {
            let text = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], routes: [{{{route}, backend: app}}]}}]
backends: [{{name: app, rate_limits: [{{requests: 1, per: 1s, by: {by}}}]}}]"
            );
            let found = warnings(&load(&text).unwrap().spec);
            assert_eq!(found.len(), expected, "{route}, by {by}: {found:?}");
        }
    }

    #[test]
    fn successive_shares_of_the_same_requests_cause_a_warning() {
        let text = "version: 1
frontends:
- name: web
  binds: [{port: 80}]
  routes:
  - {host: a.test, share: 50, backend: app}
  - {host: b.test, share: 50, backend: app}
  - {hosts: [A.test], share: 30, backend: app}
  - {host: a.test, share: 20, backend: app}
  - {host: b.test, path_prefix: /api, share: 10, backend: app}
  - {host: a.test, share: 100, backend: app}
backends: [{name: app}]";
        let found = warnings(&load(text).unwrap().spec);
        let found: Vec<_> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(
            found[0].contains("routes[2].share: this route gets 15.0% of its requests, not 30%")
        );
        assert!(
            found[1].contains("routes[3].share: this route gets 7.0% of its requests, not 20%")
        );
        assert!(
            found[2].contains("routes[4].share: this route gets 5.0% of its requests, not 10%")
        );
    }

    #[test]
    fn new_host_before_routes_by_host_causes_a_warning() {
        let team = "teams: [{name: shop, frontend: web, hosts: [a.test], networks: [10.0.0.0/8]}]";
        for (header, condition, teams, expected) in [
            ("host", "host: a.test", "", 1),
            ("Host", "except_hosts: [a.test]", "", 1),
            ("Host", "path: /", team, 1),
            ("Host", "path: /", "", 0),
            ("X-Host", "host: a.test", team, 0),
        ] {
            let text = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], request_headers: {{set: {{{header}: b}}}}, routes: [{{{condition}, backend: app}}]}}]
backends: [{{name: app, request_headers: {{set: {{Host: c}}}}}}]
{teams}"
            );
            let found = warnings(&load(&text).unwrap().spec);
            assert_eq!(found.len(), expected, "{text}");
        }
    }

    #[test]
    fn cross_site_cookie_without_https_causes_a_warning() {
        for (same_site, fields, expected) in [
            ("none", "binds: [{port: 80}]", 1),
            ("strict", "binds: [{port: 80}]", 0),
            (
                "none",
                "binds: [{port: 443, tls: {certificates: [a.pem]}}]",
                0,
            ),
            (
                "none",
                "binds: [{port: 80}], forwarded: {trusted: [10.0.0.1]}",
                0,
            ),
        ] {
            let text = format!(
                "version: 1
frontends: [{{name: web, {fields}, routes: [{{share: 5, share_by: cookie, same_site: {same_site}, backend: app}}]}}]
backends: [{{name: app}}]"
            );
            let found = warnings(&load(&text).unwrap().spec);
            assert_eq!(found.len(), expected, "{text}");
        }
    }

    #[test]
    fn json_log_with_logasap_causes_a_warning() {
        for (format, defaults, frontend, expected) in [
            ("json", "", "", 0),
            ("json", "option logasap", "", 1),
            ("json", "", "option logasap", 1),
            ("json", "option logasap", "no option logasap", 0),
            ("clf", "option logasap", "", 0),
        ] {
            let text = format!(
                "version: 1
defaults: {{raw: [{defaults}]}}
frontends:
  - name: web
    binds: [{{port: 80}}]
    default_backend: app
    log: {{target: /dev/log, format: {format}}}
    raw: [{frontend}]
backends: [{{name: app}}]
"
            );
            let spec = load(&text).unwrap().spec;
            assert_eq!(warnings(&spec).len(), expected, "{text}");
        }
    }
}

//! Warns about nginx variables and capture groups, such as `$host` and `$1`, in values that are sent literally.

use super::{Diagnostic, Policy, Spec};

/// Other names are not reported, because URLs such as OData's `/$metadata` contain them on purpose.
const VARIABLES: &str = "1 2 3 4 5 6 7 8 9 args document_uri host http_host is_args proxy_add_x_forwarded_for \
    query_string remote_addr request_uri scheme server_name server_port uri";

const REDIRECT_REMEDY: &str = "keep the request's path with `prefix` or `replace_prefix`, its query with `keep_query`, \
    or its host with `scheme` or `www`";
const REWRITE_REMEDY: &str = "remove it, because `replace_prefix` keeps the rest of the path, and every rewrite keeps the query";
const HEADER_REMEDY: &str =
    "pass the client's address, host and scheme with `forwarded`, or use a `raw` line";

pub(super) fn variable_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (frontend_index, frontend) in spec.frontends.iter().enumerate() {
        let path = |list, index| format!("frontends[{frontend_index}].{list}[{index}]");
        warnings.extend(check_headers(
            || format!("frontends[{frontend_index}]"),
            frontend.policy(),
        ));
        for (index, host) in frontend.host_policies.iter().enumerate() {
            warnings.extend(check_headers(
                || path("host_policies", index),
                host.policy(),
            ));
        }
        for (index, redirect) in frontend.redirects.iter().enumerate() {
            warnings.extend(redirect.url_field().and_then(|(field, url)| {
                check(
                    || format!("{}.{field}", path("redirects", index)),
                    url,
                    REDIRECT_REMEDY,
                )
            }));
        }
        for (index, route) in frontend.routes.iter().enumerate() {
            for (field, value) in [
                ("replace_prefix", &route.replace_prefix),
                ("replace_path", &route.replace_path),
            ] {
                let path = || format!("{}.{field}", path("routes", index));
                warnings.extend(
                    value
                        .as_ref()
                        .and_then(|value| check(path, value, REWRITE_REMEDY)),
                );
            }
            warnings.extend(check_headers(|| path("routes", index), route.policy()));
        }
    }
    for (index, backend) in spec.backends.iter().enumerate() {
        warnings.extend(check_headers(
            || format!("backends[{index}]"),
            backend.policy(),
        ));
    }
    warnings
}

fn check_headers(path: impl Fn() -> String, policy: Policy<'_>) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (field, headers) in [
        ("request_headers.set", &policy.request_headers.set),
        ("request_headers.add", &policy.request_headers.add),
        ("response_headers.set", &policy.response_headers.set),
        ("response_headers.add", &policy.response_headers.add),
    ] {
        warnings.extend(headers.iter().filter_map(|(name, value)| {
            check(
                || format!("{}.{field}.{name}", path()),
                value,
                HEADER_REMEDY,
            )
        }));
    }
    warnings
}

fn check(path: impl FnOnce() -> String, value: &str, remedy: &str) -> Option<Diagnostic> {
    let name = value.split('$').skip(1).find_map(|rest| {
        let mut words = rest
            .trim_start_matches('{')
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words
            .next()
            .filter(|name| VARIABLES.split(' ').any(|known| known == *name))
    })?;
    let message = format!("{value:?} is sent literally, because ${name} is not expanded: {remedy}");
    Some(Diagnostic::new(path(), message))
}

#[cfg(test)]
mod tests {
    use crate::spec::{load, warnings};

    #[test]
    fn variables_of_other_proxies_cause_a_warning() {
        for (fields, expected) in [
            (
                "redirects: [{location: 'https://a$request_uri'}]",
                Some(("redirects[0].location", "`prefix`")),
            ),
            (
                "redirects: [{prefix: 'https://${host}'}]",
                Some(("redirects[0].prefix", "`scheme`")),
            ),
            (
                "routes: [{path_regex: '/(.*)', replace_path: /a/$1, backend: app}]",
                Some(("routes[0].replace_path", "`replace_prefix`")),
            ),
            (
                "request_headers: {set: {X-Ip: $remote_addr}}",
                Some(("request_headers.set.X-Ip", "`forwarded`")),
            ),
            (
                "redirects: [{location: '/$metadata/$100/$hostel/uri$'}]",
                None,
            ),
        ] {
            let text = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], default_backend: app, {fields}}}]
backends: [{{name: app}}]"
            );
            let found = warnings(&load(&text).unwrap().spec);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{fields}");
            for (warning, (path, remedy)) in found.iter().zip(expected) {
                assert_eq!(warning.path, format!("frontends[0].{path}"));
                assert!(warning.message.contains(remedy), "{warning}");
            }
        }
    }
}

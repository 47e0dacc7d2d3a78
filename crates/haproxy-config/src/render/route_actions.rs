//! Renders what a route does to its requests: its policy and the new path. Also renders fixed responses.
//!
//! HAProxy selects the route only after all frontend rules have run, so these rules are in the backend. The route's
//! lookup stores its *target* in the variable `txn.hafleet_backend`: the backend and, if the route has actions, a *tag*
//! that identifies them, as in `api/4`. Routes with the same actions have the same tag, so routes can be added and
//! removed at runtime as long as each backend keeps its set of tags.

use std::collections::BTreeMap;

use hafleet_model::spec::{FixedResponse, Frontend, Route};

use super::aux_files::{AuxFile, AuxFiles};
use super::lines::{Line, Lines};
use super::paths::DOT_SEGMENT;
use super::scope::Scope;
use super::short_digest;
use crate::text::escape_log_format;

/// A route that has actions.
#[derive(Debug)]
pub(super) struct TaggedRoute<'a> {
    pub(super) origin: String,
    pub(super) frontend: &'a Frontend,
    pub(super) route: &'a Route,
}

/// The first route with each tag, for one backend.
pub(super) type TaggedRoutes<'a> = BTreeMap<String, TaggedRoute<'a>>;

/// Returns the number of bytes that `route` removes from the start of the path, and the prefix that it inserts.
fn prefix_change(route: &Route) -> Option<(usize, &str)> {
    let new = route
        .replace_prefix
        .as_deref()
        .or(route.strip_prefix.then_some(""))?;
    let old = route.path_prefix.as_ref()?;
    Some((old.trim_end_matches('/').len(), new.trim_end_matches('/')))
        .filter(|change| *change != (0, ""))
}

/// Returns the tag of `route`, or `None` if it has no actions. A route that only strips has the prefix's length as its tag.
pub(super) fn tag(frontend: &str, route: &Route) -> Option<String> {
    let (policy, prefix) = (route.policy(), prefix_change(route));
    if policy.is_empty()
        && route.replace_path.is_none()
        && route.timeouts.is_empty()
        && prefix.is_none_or(|(_, new)| new.is_empty())
    {
        return prefix.map(|(length, _)| length.to_string());
    }
    // Routes must not share their counters. A limit's own settings are left out, because some can change at runtime.
    let limits = (!policy.rate_limits.is_empty()).then(|| {
        (
            frontend,
            route.conditions(),
            route.share.map(|_| &route.backend),
        )
    });
    let headers = (
        policy.request_headers,
        policy.response_headers,
        policy.hsts,
        policy.cors,
    );
    let actions = (prefix, &route.replace_path, headers, limits);
    // Tags identify rate limit counters, so a route without timeouts keeps the tag that older agents give it.
    Some(match route.timeouts.server {
        Some(timeout) => short_digest(&(actions, timeout)),
        None => short_digest(&actions),
    })
}

/// Returns the value of `txn.hafleet_backend`: `BACKEND` or `BACKEND/TAG`. Backend names never contain a slash.
pub(super) fn target(backend: &str, tag: Option<&str>) -> String {
    match tag {
        Some(tag) => format!("{backend}/{tag}"),
        None => backend.to_owned(),
    }
}

/// Returns the routes with actions, by the name of the backend in HAProxy.
pub(super) fn by_backend(frontends: &[Frontend]) -> BTreeMap<String, TaggedRoutes<'_>> {
    let mut by_backend: BTreeMap<_, TaggedRoutes<'_>> = BTreeMap::new();
    for (frontend_index, frontend) in frontends.iter().enumerate() {
        for (index, route) in frontend.routes.iter().enumerate() {
            let Some(tag) = tag(&frontend.name, route) else {
                continue;
            };
            for backend in route.destinations(&frontend.name) {
                let routes = by_backend.entry(backend.into_owned()).or_default();
                routes.entry(tag.clone()).or_insert_with(|| TaggedRoute {
                    origin: format!("frontends[{frontend_index}].routes[{index}]"),
                    frontend,
                    route,
                });
            }
        }
    }
    by_backend
}

/// Appends an always-true ACL that sets `txn.hafleet_backend` as a side effect. A route with a tag needs this ACL if it
/// is rendered as its own `use_backend` rule, because no map lookup sets the variable.
pub(super) fn append_target_variable<'l>(line: Line<'l>, backend: &str, tag: &str) -> Line<'l> {
    let expression = format!("str({backend}/{tag}),set-var(txn.hafleet_backend)");
    line.literal("{").word(expression).literal("-m found }")
}

/// Writes the backend rules that change the path of the requests that took `routes`.
pub(super) fn write_rewrites(lines: &mut Lines, routes: &TaggedRoutes<'_>) {
    for (tag, TaggedRoute { origin, route, .. }) in routes {
        let scope = Scope::Route(tag.clone());
        if let Some(path) = &route.replace_path {
            scope.end_rule(
                lines
                    .line(origin, "http-request set-path")
                    .format_word(path),
            );
        }
        match prefix_change(route) {
            Some((length, "")) => write_strip(lines, origin, &scope, length),
            Some((length, prefix)) => {
                // A dot segment could leave the new prefix.
                let line = lines.line(origin, "http-request deny deny_status 400 if");
                scope.append(line).literal(DOT_SEGMENT).end();
                let path = format!(
                    "{}%[path,regsub(^.{{{length}}},)]",
                    escape_log_format(prefix)
                );
                scope.end_rule(lines.line(origin, "http-request set-path").word(path));
            }
            None => {}
        }
    }
}

/// With length 4, `/api` becomes `/`, and `/api/x` becomes `/x`.
fn write_strip(lines: &mut Lines, origin: &str, scope: &Scope<'_>, length: usize) {
    // The range `N:` means N or more.
    for (new_path, lengths) in [
        ("/".to_owned(), length.to_string()),
        (
            format!("%[path,regsub(^.{{{length}}},)]"),
            format!("{}:", length + 1),
        ),
    ] {
        let line = lines
            .line(origin, "http-request set-path")
            .word(new_path)
            .literal("if");
        scope
            .append(line)
            .literal("{ path -m len")
            .word(lengths)
            .literal("}")
            .end();
    }
}

/// Returns the fixed responses of `frontends` by the name of their backend, each with the field that first defines it.
pub(super) fn fixed_responses(
    frontends: &[Frontend],
) -> BTreeMap<String, (String, &FixedResponse)> {
    let mut responses = BTreeMap::new();
    for (frontend_index, frontend) in frontends.iter().enumerate() {
        for (index, route) in frontend.routes.iter().enumerate() {
            if let Some((name, response)) = route
                .response_backend(&frontend.name)
                .zip(route.respond.as_deref())
            {
                let origin = format!("frontends[{frontend_index}].routes[{index}].respond");
                responses.entry(name).or_insert((origin, response));
            }
        }
        if let Some(response) = &frontend.default_response {
            let origin = format!("frontends[{frontend_index}].default_response");
            responses.insert(
                FixedResponse::default_backend_name(&frontend.name),
                (origin, response),
            );
        }
    }
    responses
}

/// Writes the last rule of the backend that sends `response`.
pub(super) fn write_response(
    lines: &mut Lines,
    origin: &str,
    response: &FixedResponse,
    aux_files: &mut AuxFiles,
) {
    let line = lines
        .line(origin, "http-request return status")
        .word(response.status);
    if response.body.is_empty() {
        return line.end();
    }
    let body = AuxFile::response_body(&response.body);
    line.literal("content-type")
        .word(&response.content_type)
        .literal("file")
        .aux_file(&body.file_name)
        .end();
    aux_files.add(body);
}

#[cfg(test)]
#[path = "route_actions_tests.rs"]
mod tests;

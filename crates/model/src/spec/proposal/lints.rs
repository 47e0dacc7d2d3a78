//! Detects configurations that HAProxy accepts but that are almost certainly mistakes, such as redirect loops,
//! overwritten session cookies, and ports shared by two frontends.

use std::collections::{BTreeMap, BTreeSet};

use super::binds::port_conflicts;
use super::{Spec, verbatim_texts};
use crate::spec::load_balancer::{Policy, SECURITY_POLICIES};
use crate::spec::message_size::{excessive_growth, oversized_texts};
use crate::spec::{Condition, Diagnostic, Frontend, LoadBalancer, Redirect};

/// The names of session cookies in common application frameworks, in lowercase.
const SESSION_COOKIES: [&str; 15] = [
    "_session_id",
    "asp.net_sessionid",
    "cfid",
    "ci_session",
    "connect.sid",
    "express.sid",
    "express:sess",
    "jsessionid",
    "laravel_session",
    "phpsessid",
    "rack.session",
    "session",
    "session_id",
    "sessionid",
    "sid",
];

/// Returns the mistakes in `spec`, except those that the fleet's `current` spec already has.
pub(super) fn new_mistakes(spec: &Spec, current: Option<&Spec>) -> Vec<Diagnostic> {
    let existing = current.into_iter().flat_map(find_mistakes);
    let existing: BTreeSet<_> = existing.map(|mistake| mistake.message).collect();
    let mut mistakes = find_mistakes(spec);
    mistakes.retain(|mistake| !existing.contains(&mistake.message));
    mistakes
}

fn find_mistakes(spec: &Spec) -> Vec<Diagnostic> {
    let mut mistakes = redirect_mistakes(spec);
    mistakes.extend(overwritten_session_cookies(spec));
    mistakes.extend(port_conflicts(spec));
    mistakes.extend(elb_mistakes(spec));
    mistakes.extend(line_breaks_in_raw_lines(spec));
    mistakes.extend(excessive_growth(spec));
    mistakes.extend(oversized_texts(spec));
    mistakes
}

fn redirect_mistakes(spec: &Spec) -> Vec<Diagnostic> {
    let mut mistakes = Vec::new();
    for (section_index, frontend) in spec.frontends.iter().enumerate() {
        let served = ServedUrls::from_frontend(frontend);
        for (index, redirect) in frontend.redirects.iter().enumerate() {
            let path = format!("frontends[{section_index}].redirects[{index}]");
            let message = unexpanded_fetch(redirect).or_else(|| redirect_loop(redirect, &served));
            mistakes.extend(message.map(|message| Diagnostic::new(path, message)));
        }
    }
    mistakes
}

fn overwritten_session_cookies(spec: &Spec) -> Vec<Diagnostic> {
    let mut mistakes = Vec::new();
    for (section_index, backend) in spec.backends.iter().enumerate() {
        let name = backend.cookie.as_ref().map(|cookie| cookie.name.as_str());
        let is_session_cookie =
            |name: &&str| SESSION_COOKIES.contains(&name.to_ascii_lowercase().as_str());
        if let Some(name) = name.filter(is_session_cookie) {
            let message = format!(
                "{name} is a common name for an application's session cookie. HAProxy would \
                 overwrite it with the server name, which logs users out. Use a dedicated name, such \
                 as SERVERID"
            );
            let path = format!("backends[{section_index}].cookie.name");
            mistakes.push(Diagnostic::new(path, message));
        }
    }
    mistakes
}

fn line_breaks_in_raw_lines(spec: &Spec) -> Vec<Diagnostic> {
    // Check only the entries of `raw` lists, because fields such as `template` may span lines. The path of a list
    // entry ends in `]`.
    let broken_lines =
        verbatim_texts(spec).filter(|(path, (_, text))| path.ends_with(']') && text.contains('\r'));
    let mistakes = broken_lines.map(|(path, _)| {
        let message = "the line contains a line break, because YAML expands \\r\\n inside double quotes: use \
             single quotes or no quotes, so that HAProxy receives the backslashes";
        Diagnostic::new(path, message)
    });
    mistakes.collect()
}

/// Reports a redirect target that contains a sample fetch, such as `%[hdr(host)]`. HAProxy would not expand it.
fn unexpanded_fetch(redirect: &Redirect) -> Option<String> {
    let texts = [
        &redirect.prefix,
        &redirect.location,
        &redirect.replace_prefix,
    ];
    // A valid redirect sets at most one of these fields.
    let text = texts.into_iter().flatten().next()?;
    text.contains("%[").then(|| {
        format!(
            "{text:?} would be sent to clients literally, because %[…] is not expanded here. Add \
             one redirect per host, or use a `raw` line: http-request redirect prefix …"
        )
    })
}

/// Reports a redirect whose target matches the same redirect again.
fn redirect_loop(redirect: &Redirect, served: &ServedUrls) -> Option<String> {
    let target = RedirectTarget::parse(redirect)?;
    // Any other condition may fail for the second request.
    let is_predictable = |condition: &Condition<'_>| {
        matches!(
            condition,
            Condition::Path(_)
                | Condition::PathPrefix(_)
                | Condition::ExceptPaths(_)
                | Condition::ExceptHosts(_)
        )
    };
    let loops = redirect
        .conditions()
        .without_hosts()
        .iter()
        .all(is_predictable)
        && target.scheme.is_none_or(|scheme| served.has_scheme(scheme))
        && target.matches_host(redirect, served)
        && !target.is_excepted(redirect)
        && target.matches_path(redirect);
    let target_url = target.url;
    loops.then(|| {
        format!(
            "redirect loop: the target {target_url} matches this redirect again. Restrict the redirect \
             with `host`, `path_prefix`, or `path` for one exact path"
        )
    })
}

/// The URL that a redirect sends clients to. The methods check whether a request for this URL matches the redirect.
struct RedirectTarget<'a> {
    url: &'a str,
    scheme: Option<&'a str>,
    host: Option<&'a str>,
    path: &'a str,
    appends_request_path: bool,
}

impl<'a> RedirectTarget<'a> {
    fn parse(redirect: &'a Redirect) -> Option<Self> {
        // HAProxy appends the request's path to `prefix`. `location` and `replace_prefix` are treated as fixed URLs.
        let url = redirect
            .prefix
            .as_deref()
            .or(redirect.location.as_deref())
            .or(redirect.replace_prefix.as_deref())?;
        let (scheme, host, after_host) = match url.split_once("://") {
            Some((scheme, rest)) => {
                let host_end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
                (Some(scheme), Some(&rest[..host_end]), &rest[host_end..])
            }
            None => (None, None, url),
        };
        Some(Self {
            url,
            scheme,
            host,
            path: after_host.split(['?', '#']).next().unwrap_or_default(),
            appends_request_path: redirect.prefix.is_some(),
        })
    }

    fn matches_host(&self, redirect: &Redirect, served: &ServedUrls) -> bool {
        let Some(host) = self.host else {
            // A relative target keeps the request's host, which has already matched.
            return true;
        };
        match redirect.conditions().hosts() {
            // The redirect matches any host, so it loops if the client returns to this frontend. Assume that the client
            // returns if the frontend has a route for the target host.
            [] => served.hosts.contains(&host.to_ascii_lowercase()),
            hosts => hosts.iter().any(|other| host.eq_ignore_ascii_case(other)),
        }
    }

    fn is_excepted(&self, redirect: &Redirect) -> bool {
        let mut except_paths = redirect.except_paths.iter();
        if !self.appends_request_path && except_paths.any(|path| is_at_or_below(self.path, path)) {
            return true;
        }
        let Some(host) = self.host else {
            return false;
        };
        let mut except_hosts = redirect.except_hosts.iter();
        except_hosts.any(|other| host.eq_ignore_ascii_case(other))
    }

    fn matches_path(&self, redirect: &Redirect) -> bool {
        // A `prefix` without a path, such as `https://example.com`, keeps the request's path, which already matched.
        let keeps_request_path =
            self.appends_request_path && self.path.trim_end_matches('/').is_empty();
        match (&redirect.path, &redirect.path_prefix) {
            (Some(path), _) if self.appends_request_path => {
                keeps_request_path && path.starts_with('/')
            }
            (Some(path), _) => path == self.path || (path == "/" && self.path.is_empty()),
            (None, Some(prefix)) => is_at_or_below(self.path, prefix) || keeps_request_path,
            (None, None) => true,
        }
    }
}

/// Returns whether `path` equals `prefix` or is below it, comparing whole segments.
fn is_at_or_below(path: &str, prefix: &str) -> bool {
    let prefix = format!("{}/", prefix.trim_end_matches('/'));
    format!("{}/", path.trim_end_matches('/')).starts_with(&prefix)
}

/// The hosts and schemes that one frontend serves.
struct ServedUrls {
    /// The hosts of the frontend's routes, in lowercase.
    hosts: BTreeSet<String>,
    has_http: bool,
    has_https: bool,
}

impl ServedUrls {
    fn from_frontend(frontend: &Frontend) -> Self {
        let hosts = frontend
            .routes
            .iter()
            .flat_map(|route| route.conditions().hosts());
        Self {
            hosts: hosts.map(|host| host.to_ascii_lowercase()).collect(),
            has_http: frontend.binds.iter().any(|bind| bind.tls.is_none()),
            has_https: frontend.binds.iter().any(|bind| bind.tls.is_some()),
        }
    }

    fn has_scheme(&self, scheme: &str) -> bool {
        match scheme.eq_ignore_ascii_case("https") {
            true => self.has_https,
            false => self.has_http,
        }
    }
}

/// Finds emulated ELBs (`load_balancers`) whose names collide in DNS, or that refer to unknown TLS security policies.
fn elb_mistakes(spec: &Spec) -> Vec<Diagnostic> {
    let mut mistakes = Vec::new();
    let mut by_name: BTreeMap<String, &LoadBalancer> = BTreeMap::new();
    for (balancer_index, balancer) in spec.load_balancers.iter().enumerate() {
        let name = balancer.name.to_ascii_lowercase();
        if let Some(other) = by_name.get(&name) {
            let message = format!(
                "{} and {} have the same DNS name, because DNS is case-insensitive: choose another name",
                balancer.name, other.name
            );
            let path = format!("load_balancers[{balancer_index}].name");
            mistakes.push(Diagnostic::new(path, message));
        } else {
            by_name.insert(name, balancer);
        }
        for (index, policy) in balancer.policies.iter().enumerate() {
            if let Some(name) = policy.attribute(Policy::REFERENCE)
                && !SECURITY_POLICIES.contains(&name)
            {
                let message = format!(
                    "{name:?} is not a Classic Load Balancer security policy: use one of {}",
                    SECURITY_POLICIES.join(", ")
                );
                let path = format!("load_balancers[{balancer_index}].policies[{index}]");
                mistakes.push(Diagnostic::new(path, message));
            }
        }
    }
    mistakes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::proposal::propose;
    use crate::spec::{SpecPermission, load};

    fn mistakes_in(text: &str) -> Vec<Diagnostic> {
        find_mistakes(&load(text).unwrap_or_else(|error| panic!("{error}")).spec)
    }

    /// Adds `redirect` to a frontend that serves www.example.com over HTTP only, and counts the reported mistakes.
    fn count_redirect_mistakes(redirect: &str) -> usize {
        let text = format!(
            "version: 1\nfrontends:\n- name: web\n  binds: [{{port: 80}}]\n  redirects: [{redirect}]\n  \
             routes: [{{host: www.example.com, backend: app}}]\nbackends: [{{name: app}}]\n"
        );
        mistakes_in(&text).len()
    }

    #[test]
    fn redirect_loops_and_unexpanded_fetches_are_reported() {
        for mistake in [
            "{path_prefix: /, location: /app/}",
            "{path_prefix: /app, location: /app/start}",
            "{location: /}",
            "{path: /, location: /}",
            "{prefix: /shop}",
            "{prefix: 'http://www.example.com'}",
            "{host: old.example.com, location: 'http://OLD.example.com/x'}",
            // This redirect does not loop. It is reported because its sample fetch would not be expanded.
            "{host: example.com, prefix: 'https://www.%[hdr(host)]'}",
            "{path_prefix: /old, replace_prefix: /old/new}",
        ] {
            assert_eq!(count_redirect_mistakes(mistake), 1, "{mistake}");
        }
        for valid in [
            "{path: /, location: /app/}",
            "{path_prefix: /old, location: /new}",
            "{path_prefix: /app, location: /apple}",
            "{host: example.com, prefix: 'http://www.example.com'}",
            "{prefix: 'https://www.example.com'}",
            "{prefix: 'http://elsewhere.example.net'}",
            "{scheme: https}",
            "{location: /soon, except_paths: [/soon]}",
            "{path_prefix: /old, replace_prefix: /new}",
            "{prefix: 'http://www.example.com', except_hosts: [www.example.com]}",
        ] {
            assert_eq!(count_redirect_mistakes(valid), 0, "{valid}");
        }
    }

    #[test]
    fn session_cookie_and_raw_line_break_are_reported() {
        let text = |cookie: &str, raw: &str| {
            format!(
                "version: 1\nbackends: [{{name: app, cookie: {{name: {cookie}}}, raw: [{raw}]}}]\n"
            )
        };
        let valid = text("SERVERID", r"'tcp-check send PING\r\n'");
        assert_eq!(mistakes_in(&valid), []);
        let paths: Vec<_> = mistakes_in(&text("PHPSESSID", r#""tcp-check send PING\r\n""#))
            .into_iter()
            .map(|mistake| mistake.path)
            .collect();
        assert_eq!(paths, ["backends[0].cookie.name", "backends[0].raw[0]"]);
        // A mistake is not reported if the stored spec already has it.
        let spec = load(&text("JSESSIONID", "")).unwrap().spec;
        assert_eq!(new_mistakes(&spec, None).len(), 1);
        assert_eq!(new_mistakes(&spec, Some(&spec)), []);
    }

    #[test]
    fn elb_name_collision_and_unknown_policy_are_reported() {
        let text = "version: 1\nload_balancers:\n- {name: MyShop}\n- name: myshop\n  policies: [{name: tls, type: SSLNegotiationPolicyType, \
                    attributes: [{name: Reference-Security-Policy, value: ELBSecurityPolicy-TLS-1.2-2017-01}]}]\n";
        let errors = propose(text, SpecPermission::Apply, None).unwrap_err();
        let paths: Vec<_> = errors
            .0
            .iter()
            .map(|diagnostic| diagnostic.path.as_str())
            .collect();
        assert_eq!(
            paths,
            ["load_balancers[1].name", "load_balancers[1].policies[0]"]
        );
        let valid = text.replace("myshop", "blog").replace("1.2", "1-2");
        propose(&valid, SpecPermission::Apply, None).unwrap();
        // A mistake is not reported if the stored spec already has it.
        let stored = load(text).unwrap().spec;
        propose(text, SpecPermission::Apply, Some(&stored)).unwrap();
    }
}

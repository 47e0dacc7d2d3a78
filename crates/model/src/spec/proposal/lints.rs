//! Detects configurations that HAProxy accepts but that are almost certainly mistakes, such as redirect loops,
//! overwritten session cookies, and ports shared by two frontends.

use std::collections::{BTreeMap, BTreeSet};

use super::binds::port_conflicts;
use super::{Spec, redirect_loop, verbatim_texts};
use crate::spec::load_balancer::{Policy, SECURITY_POLICIES};
use crate::spec::message_size::{excessive_growth, oversized_texts};
use crate::spec::{Diagnostic, LoadBalancer};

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
        for (index, redirect) in frontend.redirects.iter().enumerate() {
            let Some((_, url)) = redirect.url_field() else {
                continue;
            };
            let message = if url.contains("%[") {
                format!(
                    "{url:?} would be sent to clients literally, because %[…] is not expanded here. Add \
                     one redirect per host, or use a `raw` line: http-request redirect prefix …"
                )
            } else if redirect_loop::loops(spec, frontend, index) {
                format!(
                    "redirect loop: the target {url} matches this redirect again. Exclude the target with \
                     `except_hosts` or `except_paths`, or redirect one exact `path` to a `location`"
                )
            } else {
                continue;
            };
            let path = format!("frontends[{section_index}].redirects[{index}]");
            mistakes.push(Diagnostic::new(path, message));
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
            "{host: '*.example.com', prefix: 'http://www.example.com'}",
            "{host: a.example.com., prefix: 'HTTP://a.example.com:80/'}",
            "{host: '2001:db8::1', location: 'http://[2001:db8:0::1]'}",
            "{host: a.example.com, location: '//a.example.com/x'}",
            "{path: /app, path_prefix: /app, replace_prefix: /app/}",
            "{path_prefix: /app, location: start}",
            "{path: /app, location: '?start'}",
            "{path_suffix: [.php], methods: [GET], prefix: /old}",
            "{location: /, except_paths: [/a]}",
            // The earlier redirect does not take the target, or not from every client.
            "{path: /a, location: 'http://b'}, {location: /}",
            "{cookies: {a: }, location: 'http://b'}, {location: /}",
            "{www: remove}, {host: '*.example.com', prefix: 'http://a.example.com'}",
            "{scheme: http}, {location: /}",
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
            "{host: '*.example.com', prefix: 'http://example.com'}",
            "{host: '*.example.com', prefix: 'http://www.example.com:8080'}",
            "{host: '*.example.com', prefix: 'http://a.b.example.com', except_hosts: ['*.b.example.com']}",
            "{host: '*.example.com', prefix: 'http://www.example.com', except_headers: {X-Cdn: }}",
            "{path: /app, location: /app/}",
            "{path_prefix: /app, location: ../start}",
            "{location: 'mailto:ada@example.com'}",
            "{prefix: /shop, except_paths: [/shop]}",
            "{path_prefix: /a/a, replace_prefix: /a}",
            // The earlier redirect takes the target.
            "{www: remove}, {host: '*.example.com', prefix: 'http://www.example.com'}",
            "{scheme: https}, {host: '*.example.com', prefix: 'http://www.example.com'}",
            "{path: /a/b, location: /c}, {path_prefix: /a, location: /a/b}",
            "{path_regex: b$, location: /c}, {path_prefix: /a, location: /a/b}",
        ] {
            assert_eq!(count_redirect_mistakes(valid), 0, "{valid}");
        }
    }

    #[test]
    fn redirect_to_another_frontend_is_no_loop() {
        let text = |other_port: u16| {
            format!(
                "version: 1
frontends:
- {{name: a, binds: [{{port: 8080}}], redirects: [{{host: '*.a.test', prefix: 'http://www.a.test'}}]}}
- {{name: b, binds: [{{port: {other_port}}}], default_response: {{}}}}"
            )
        };
        assert_eq!(mistakes_in(&text(80)), []);
        assert_eq!(mistakes_in(&text(81)).len(), 1);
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

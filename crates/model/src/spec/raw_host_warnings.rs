//! Warnings about raw rules that protect a host under fewer spellings than its route accepts.
//!
//! Routes ignore the port and a trailing dot in the `Host` header, whereas a raw ACL sees the header as sent. A *guard*
//! is a raw rule that rejects or authenticates requests. If it applies only when such an ACL matches, clients can
//! bypass it.

use hafleet_haproxy_text::plain_words;

use super::{Diagnostic, Route, Spec, host_covers};

/// The converters after which a host still has its trailing dot.
const DOT_PRESERVING_CONVERTERS: [&str; 4] = [",lower", ",host_only", ",field(1,:)", ",word(1,:)"];

pub(super) fn raw_host_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (index, frontend) in spec.frontends.iter().enumerate() {
        let routes = frontend.routes.iter();
        warnings.extend(section_warnings(
            ("frontends", index),
            &frontend.raw,
            &routes,
        ));
    }
    for (index, backend) in spec.backends.iter().enumerate() {
        let routes = spec.frontends.iter().flat_map(|frontend| &frontend.routes);
        let routes = routes.filter(|route| route.backends().any(|name| name == backend.name));
        warnings.extend(section_warnings(("backends", index), &backend.raw, &routes));
    }
    warnings
}

/// Checks the `raw` lines of one section against the `routes` that its requests can take.
fn section_warnings<'a>(
    (list, section_index): (&str, usize),
    raw: &[String],
    routes: &(impl Iterator<Item = &'a Route> + Clone),
) -> Vec<Diagnostic> {
    let entries = raw.iter().enumerate();
    let lines: Vec<_> = entries
        .flat_map(|(index, text)| text.lines().map(move |line| (index, plain_words(line))))
        .collect();
    // Returns the hosts of the anonymous or named ACL `term`, unless one of its definitions accepts other spellings.
    let exact_hosts = |term: &[&str]| match term {
        ["{", acl @ .., "}"] => exact_host_patterns(acl),
        _ => {
            let definitions = lines.iter().filter_map(|(_, words)| {
                let acl = words.strip_prefix(&["acl"])?.strip_prefix(term)?;
                Some(exact_host_patterns(acl))
            });
            Some(definitions.collect::<Option<Vec<_>>>()?.concat())
        }
    };
    let mut warnings = Vec::new();
    for (index, words) in &lines {
        if let ["http-request", "set-header" | "replace-header", name, ..] = words[..]
            && name.eq_ignore_ascii_case("host")
        {
            // The later rules and the routes see the rewritten header.
            break;
        }
        if !is_guard(words) {
            continue;
        }
        let terms = condition_terms(words);
        if matches!(&terms[..], [(false, term)] if exact_hosts(term).is_some_and(|hosts| !hosts.is_empty()))
        {
            // This guard is an allowlist of spellings, so no other spelling reaches the later rules.
            break;
        }
        let required = terms.iter().filter(|(must_match, _)| *must_match);
        let patterns = required.filter_map(|(_, term)| exact_hosts(term));
        let routed = patterns.flatten().find_map(|pattern| {
            let mut hosts = routes.clone().flat_map(Route::host_list);
            let host =
                hosts.find(|host| host_covers(host, &pattern) || host_covers(&pattern, host))?;
            Some((host, pattern.trim_start_matches('*').to_owned()))
        });
        warnings.extend(routed.map(|(host, name)| {
            let message = format!(
                "clients can bypass this rule for {name} by appending a port or a dot to the Host header, which the route \
                 for {host} ignores: match `req.hdr(host),field(1,:),rtrim(.)` with `-i` instead"
            );
            Diagnostic::new(format!("{list}[{section_index}].raw[{index}]"), message)
        }));
    }
    warnings
}

fn is_guard(words: &[&str]) -> bool {
    match words {
        [
            "http-request",
            "deny" | "reject" | "tarpit" | "silent-drop" | "auth",
            ..,
        ]
        | ["http-request", "return", "status", "401" | "403", ..]
        | ["tcp-request", "content", "reject" | "silent-drop", ..] => true,
        // Forward authentication stores its verdict in a variable, on which the redirect to the login page depends.
        ["http-request", "redirect", rest @ ..] => rest.iter().any(|word| word.starts_with("var(")),
        ["http-request", action, ..] => action.starts_with("lua.") && action.contains("auth"),
        _ => false,
    }
}

/// Returns each ACL in the condition of a rule, as a name or in braces. The flag is whether a match triggers the rule.
fn condition_terms<'w>(rule: &[&'w str]) -> Vec<(bool, Vec<&'w str>)> {
    let words = rule.iter().copied();
    let mut words = words.skip_while(|word| !matches!(*word, "if" | "unless"));
    let is_if = words.next() == Some("if");
    let (mut terms, mut must_match) = (Vec::new(), is_if);
    while let Some(word) = words.next() {
        must_match ^= word.starts_with('!');
        let mut term = vec![word.trim_start_matches('!')];
        match term[..] {
            [""] => continue,
            ["{"] => term.extend(words.by_ref().take_while(|word| *word != "}").chain(["}"])),
            _ => {}
        }
        terms.push((std::mem::replace(&mut must_match, is_if), term));
    }
    terms
}

/// Returns the hosts that `acl` compares with the whole `Host` header, and the suffixes as wildcards. Returns `None` for
/// any other ACL.
fn exact_host_patterns(acl: &[&str]) -> Option<Vec<String>> {
    let (sample, arguments) = acl.split_first()?;
    let converters = DOT_PRESERVING_CONVERTERS.iter();
    let fetch = converters.fold(sample.to_lowercase(), |rest, known| rest.replace(known, ""));
    let mut wildcard = match fetch.as_str() {
        "hdr(host)" | "req.hdr(host)" | "req.fhdr(host)" => "",
        "hdr_end(host)" => "*",
        _ => return None,
    };
    let (mut arguments, mut patterns) = (arguments.iter().copied(), Vec::new());
    while let Some(argument) = arguments.next() {
        match argument {
            "-i" | "--" => {}
            "-m" => match arguments.next()? {
                "str" => {}
                "end" => wildcard = "*",
                _ => return None,
            },
            port if port.starts_with(':') => return None,
            _ => patterns.push(format!("{wildcard}{}", argument.split(':').next()?)),
        }
    }
    Some(patterns)
}

#[cfg(test)]
mod tests {
    use crate::spec::{load, warnings};

    /// Returns the paths of the warnings for a spec with these raw lines, which are separated by `; `.
    fn warned_paths(frontend: &str, backend: &str) -> Vec<String> {
        let [frontend, backend] = [frontend, backend].map(|raw| Vec::from_iter(raw.split("; ")));
        let text = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 80}}]
  routes: [{{host: a.test, backend: app}}, {{host: '*.b.test', backend: other}}]
  raw: {frontend:?}
backends: [{{name: app, raw: {backend:?}}}, {{name: other}}]"
        );
        let found = warnings(&load(&text).unwrap().spec).into_iter();
        found.map(|warning| warning.path).collect()
    }

    const NO_RULE: &str = "option forwardfor";

    #[test]
    fn guard_that_needs_an_exact_routed_host_causes_a_warning() {
        for raw in [
            "http-request deny if { hdr(host) -i a.test }",
            "http-request deny unless { src 10.0.0.0/8 } || ! { req.hdr(Host),lower -m str c.test a.test:80 }",
            "http-request auth if { hdr(host),field(1,:) x.y.b.test } !{ http_auth(staff) }",
            "tcp-request content reject if { hdr_end(host) -i .test }",
            "acl tool hdr(host) -i a.test; http-request lua.auth-request sso /auth if tool",
            "acl tool hdr(host) -m end a.test; http-request redirect location /login if tool !{ var(txn.ok) -m bool }",
        ] {
            let path = format!("frontends[0].raw[{}]", raw.matches("; ").count());
            assert_eq!(warned_paths(raw, NO_RULE), [path], "{raw}");
        }
    }

    #[test]
    fn safe_guards_and_other_rules_cause_no_warning() {
        let guard = "http-request deny if { hdr(host) -i a.test }";
        for raw in [
            "http-request deny if { req.hdr(host),field(1,:),rtrim(.) -i a.test }",
            "http-request deny if { hdr_dom(host) -i a.test }",
            "http-request deny if { hdr(host) -m beg a.test }",
            "http-request deny if { hdr(host) -i unrouted.test }",
            "http-request deny if { path /admin } !{ hdr(host) -i a.test }",
            "http-request deny if { hdr_end(host) :8080 }",
            "http-request deny if { hdr(x-host) -i a.test }",
            "http-request set-header x-site a if { hdr(host) -i a.test }",
            "http-request redirect prefix https://www.a.test if { hdr(host) -i a.test }",
            "http-request allow if { hdr(host) -i a.test }; http-request deny",
            "acl tool hdr(host) a.test; acl tool hdr_beg(host) a.test: a.test.; http-request deny if tool",
            &format!("http-request deny unless {{ hdr(host) -i a.test c.test }}; {guard}"),
            &format!("http-request set-header Host %[hdr(host),host_only,rtrim(.)]; {guard}"),
            &format!("# {guard}"),
        ] {
            assert_eq!(warned_paths(raw, NO_RULE), [""; 0], "{raw}");
        }
    }

    #[test]
    fn backend_guard_is_compared_with_the_routes_to_that_backend() {
        let guard = |host| format!("http-request deny if {{ hdr(host) -i {host} }}");
        assert_eq!(
            warned_paths(NO_RULE, &guard("a.test")),
            ["backends[0].raw[0]"]
        );
        assert_eq!(warned_paths(NO_RULE, &guard("x.b.test")), [""; 0]);
    }
}

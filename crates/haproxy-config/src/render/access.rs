//! Renders access control for frontends: CIDR allow and deny lists, and basic authentication. CIDR lists are stored in
//! HAProxy map files. Each `path` parameter is a location in the spec, such as `frontends[0]`, for error messages.

use hafleet_model::spec::{Frontend, Mode};

use super::condition::Matcher;
use super::forwarded::VERIFIED_SUBJECT;
use super::lines::{Line, Lines};
use super::lists::{ListMembership, ProxyMaps};
use super::paths::ProtectedRule;

/// Describes the access rules of `frontend` for [`super::paths::write_rules`].
pub(super) fn protected_rules<'a>(
    path: &str,
    frontend: &'a Frontend,
) -> impl Iterator<Item = ProtectedRule<'a>> {
    frontend
        .access
        .iter()
        .enumerate()
        .map(move |(index, access)| ProtectedRule {
            origin: format!("{path}.access[{index}]"),
            name: format!("access:{index}"),
            hosts: access.conditions().hosts(),
            conditions: access.conditions(),
            counts_by_path: false,
        })
}

/// Returns one matcher for each access rule of `frontend`.
pub(super) fn matchers<'a>(
    lines: &mut Lines,
    path: &str,
    frontend: &'a Frontend,
    maps: &mut ProxyMaps<'_>,
) -> Vec<Matcher<'a>> {
    let rules = protected_rules(path, frontend);
    rules
        .map(|rule| Matcher::protecting(lines, &rule.origin, &rule.name, rule.conditions, maps))
        .collect()
}

/// Writes the rules that reject clients by source address.
pub(super) fn write_source_rules(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    matchers: &[Matcher<'_>],
    maps: &mut ProxyMaps<'_>,
) {
    for (index, (access, condition)) in frontend.access.iter().zip(matchers).enumerate() {
        let path = format!("{path}.access[{index}]");
        let mode = frontend.mode;
        if !access.deny.is_empty() {
            let denied = maps.add_networks(&format!("deny:{index}"), &access.deny);
            let line = start_deny_rule(lines, &path, mode, condition);
            denied.append_condition(line, ListMembership::In).end();
        }
        if let Some(file) = &access.deny_file {
            let line = start_deny_rule(lines, &format!("{path}.deny_file"), mode, condition);
            line.literal("{ src -f")
                .pattern_file(file)
                .literal("}")
                .end();
        }

        // `allow` and `allow_file` share one rule, which rejects the clients that are in neither list.
        let allowed = access.allow.as_ref();
        let allowed = allowed.map(|allow| maps.add_networks(&format!("allow:{index}"), allow));
        let line = match (&access.allow_file, &allowed) {
            (None, None) => continue,
            (Some(file), _) => {
                let line = start_deny_rule(lines, &format!("{path}.allow_file"), mode, condition);
                line.literal("!{ src -f").pattern_file(file).literal("}")
            }
            (None, Some(_)) => start_deny_rule(lines, &path, mode, condition),
        };
        match allowed {
            Some(allowed) => allowed.append_condition(line, ListMembership::Out).end(),
            None => line.end(),
        }
    }
}

fn start_deny_rule<'l>(
    lines: &'l mut Lines,
    path: &str,
    mode: Mode,
    condition: &Matcher<'_>,
) -> Line<'l> {
    let rule = match mode {
        Mode::Http => "http-request deny if",
        Mode::Tcp => "tcp-request content reject if",
    };
    condition.append(lines.line(path, rule))
}

fn userlist_name(frontend: &Frontend, index: usize) -> String {
    format!("{}:users:{index}", frontend.name)
}

/// Writes the rules that require a client certificate or a password.
pub(super) fn write_auth_rules(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    matchers: &[Matcher<'_>],
    maps: &mut ProxyMaps<'_>,
) {
    for (index, (access, condition)) in frontend.access.iter().zip(matchers).enumerate() {
        let path = format!("{path}.access[{index}]");
        if access.client_ca.is_some() {
            let line = start_deny_rule(lines, &format!("{path}.client_ca"), Mode::Http, condition);
            line.literal("!{ ssl_c_used }").end();
            // The raw bind options `crt-ignore-err` and `ca-ignore-err` let a handshake with any certificate succeed.
            let line = start_deny_rule(lines, &format!("{path}.client_ca"), Mode::Http, condition);
            line.literal("!{ ssl_c_verify 0 }").end();
        }
        if let Some(name) = &access.client_header {
            let line = lines.line(&format!("{path}.client_header"), "http-request set-header");
            condition
                .append(line.word(name).literal(VERIFIED_SUBJECT))
                .end();
        }
        if access.users.is_empty() {
            continue;
        }
        let line = lines.line(&path, "http-request auth");
        let line = line.option("realm", access.realm.as_ref()).literal("if");
        let line = condition.append(line).literal("!{");
        let line = line
            .word(format!("http_auth({})", userlist_name(frontend, index)))
            .literal("}");
        if access.without_password.is_empty() {
            line.end();
        } else {
            let exempt = maps.add_networks(&format!("free:{index}"), &access.without_password);
            exempt.append_condition(line, ListMembership::Out).end();
        }
    }
}

pub(super) fn write_user_lists(lines: &mut Lines, path: &str, frontend: &Frontend) {
    for (index, access) in frontend.access.iter().enumerate() {
        if access.users.is_empty() {
            continue;
        }
        let path = format!("{path}.access[{index}].users");
        let section = lines.section(&path, "userlist");
        section.word(userlist_name(frontend, index)).end();
        for (name, password) in &access.users {
            let line = lines.line(&path, "user").word(name);
            line.literal("password").word(password.as_str()).end();
        }
    }
}

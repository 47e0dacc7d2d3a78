//! Access control for frontends: CIDR allow and deny lists, basic authentication, and rate limits. Errors are reported
//! at `path`, a location in the spec such as `frontends[0]`. CIDR lists and limits go into HAProxy map files (`maps`).

use hafleet_model::spec::{Access, Frontend, Mode, RateKey, RateLimit, RateScope, TimeSpan};

use super::condition::{Condition, except_paths};
use super::lines::{Line, Lines};
use super::lists::{FrontendMaps, ListMembership};

/// Writes the rules that reject clients by source address.
pub(super) fn write_source_rules(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    maps: &mut FrontendMaps<'_>,
) {
    for (index, access) in frontend.access.iter().enumerate() {
        let path = format!("{path}.access[{index}]");
        let condition = access_condition(lines, &path, access);
        let mode = frontend.mode;
        if !access.deny.is_empty() {
            let denied = maps.add_networks(&format!("deny:{index}"), &access.deny);
            denied
                .append_condition(
                    start_deny_rule(lines, &path, mode, &condition),
                    ListMembership::In,
                )
                .end();
        }
        if let Some(file) = &access.deny_file {
            let line = start_deny_rule(lines, &format!("{path}.deny_file"), mode, &condition);
            line.literal("{ src -f")
                .pattern_file(file)
                .literal("}")
                .end();
        }
        let allowed = access.allow.as_ref();
        let allowed = allowed.map(|allow| maps.add_networks(&format!("allow:{index}"), allow));
        let line = match (&access.allow_file, &allowed) {
            (None, None) => continue,
            (Some(file), _) => {
                let line = start_deny_rule(lines, &format!("{path}.allow_file"), mode, &condition);
                line.literal("!{ src -f").pattern_file(file).literal("}")
            }
            (None, Some(_)) => start_deny_rule(lines, &path, mode, &condition),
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
    condition: &Condition<'_>,
) -> Line<'l> {
    let rule = match mode {
        Mode::Http => "http-request deny if",
        Mode::Tcp => "tcp-request content reject if",
    };
    condition.append(lines.line(path, rule))
}

fn access_condition<'a>(lines: &mut Lines, path: &str, access: &'a Access) -> Condition<'a> {
    Condition::new(
        lines,
        path,
        access.host.as_deref(),
        access.path_prefix.as_deref(),
    )
}

fn userlist_name(frontend: &Frontend, index: usize) -> String {
    format!("{}:users:{index}", frontend.name)
}

pub(super) fn write_auth_rules(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    maps: &mut FrontendMaps<'_>,
) {
    for (index, access) in frontend.access.iter().enumerate() {
        if access.users.is_empty() {
            continue;
        }
        let path = format!("{path}.access[{index}]");
        let condition = access_condition(lines, &path, access);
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

/// Writes the rate limits, each with a sticky counter that no raw line uses.
pub(super) fn write_rate_limits(
    lines: &mut Lines,
    path: &str,
    frontend: &Frontend,
    maps: &mut FrontendMaps<'_>,
) {
    let raw_lines = frontend.raw.iter();
    let free_counters = COUNTERS
        .iter()
        .filter(|counter| !raw_lines.clone().any(|line| line.contains(counter.name)));
    let mut free_counters = free_counters.take(RateLimit::MAX_PER_FRONTEND);
    for (index, limit) in frontend.rate_limits.iter().enumerate() {
        let path = format!("{path}.rate_limits[{index}]");
        match free_counters.next() {
            Some(counter) => {
                let location = LimitLocation {
                    path: &path,
                    frontend,
                    index,
                };
                write_rate_limit(lines, location, limit, counter, maps);
            }
            None => lines.report_error(
                &path,
                "HAProxy has three sticky counters (sc0, sc1, sc2), and `raw` lines use some of \
                 them: use fewer rate limits or counters",
            ),
        }
    }
}

/// One of HAProxy's sticky counters (Configuration Manual, section 4.2, `http-request track-sc0`).
struct StickyCounter {
    name: &'static str,
    track_action: &'static str,
    over_limit_condition: &'static str,
}

const COUNTERS: [StickyCounter; 3] = [
    StickyCounter {
        name: "sc0",
        track_action: "http-request track-sc0",
        over_limit_condition: "{ sc_http_req_rate(0),sub(txn.hafleet_most) gt 0 }",
    },
    StickyCounter {
        name: "sc1",
        track_action: "http-request track-sc1",
        over_limit_condition: "{ sc_http_req_rate(1),sub(txn.hafleet_most) gt 0 }",
    },
    StickyCounter {
        name: "sc2",
        track_action: "http-request track-sc2",
        over_limit_condition: "{ sc_http_req_rate(2),sub(txn.hafleet_most) gt 0 }",
    },
];

/// The sample that identifies a client: its IPv4 address, or its IPv6 /64.
const CLIENT_KEY: &str = "src,ipmask(32,64)";

#[derive(Clone, Copy)]
struct LimitLocation<'a> {
    path: &'a str,
    frontend: &'a Frontend,
    index: usize,
}

fn rate_table_name(frontend: &Frontend, index: usize) -> String {
    format!("{}:limit:{index}", frontend.name)
}

/// A fleet-wide rate limit, for which nodes exchange their counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedRateLimit {
    /// The stick table in which HAProxy counts requests per client address.
    pub table: String,
    /// The stick table in which the agent stores the other nodes' counts, as `gpc0`. Entries expire after 5 s.
    pub peer_table: String,
    /// The number of requests allowed per period.
    pub requests: u32,
}

impl SharedRateLimit {
    fn for_limit(frontend: &Frontend, index: usize, limit: &RateLimit) -> Option<Self> {
        (limit.scope == RateScope::Fleet).then(|| Self {
            table: rate_table_name(frontend, index),
            peer_table: format!("{}:others:{index}", frontend.name),
            requests: limit.requests,
        })
    }

    pub(super) fn for_frontend(frontend: &Frontend) -> impl Iterator<Item = Self> {
        let limits = frontend.rate_limits.iter().enumerate();
        limits.filter_map(|(index, limit)| Self::for_limit(frontend, index, limit))
    }
}

fn write_rate_limit(
    lines: &mut Lines,
    location: LimitLocation<'_>,
    limit: &RateLimit,
    counter: &StickyCounter,
    maps: &mut FrontendMaps<'_>,
) {
    let LimitLocation {
        path,
        frontend,
        index,
    } = location;
    let condition = Condition::new(
        lines,
        path,
        limit.host.as_deref(),
        limit.path_prefix.as_deref(),
    );
    let key = match (limit.by, &limit.header) {
        (RateKey::Address, _) => CLIENT_KEY.to_owned(),
        (RateKey::Path, _) => "path".to_owned(),
        (RateKey::Header, name) => {
            let name = name.as_deref().unwrap_or_default();
            super::validate_name(lines, &format!("{path}.header"), name);
            format!("req.fhdr({name})")
        }
    };
    let line = lines.line(path, counter.track_action).word(key);
    let line = line.literal("table").word(rate_table_name(frontend, index));
    let is_unconditional = condition.matches_all()
        && limit.except_paths.is_empty()
        && limit.except_networks.is_empty();
    let line = condition.append(line.flag("if", !is_unconditional));
    let line = except_paths(line, &limit.except_paths);
    if limit.except_networks.is_empty() {
        line.end();
    } else {
        let exempt = maps.add_networks(&format!("uncounted:{index}"), &limit.except_networks);
        exempt.append_condition(line, ListMembership::Out).end();
    }
    // The deny rule sets two variables, as side effects of `-m found` conditions. `hafleet_others` is the other nodes'
    // request count (fleet-wide limits only), and `hafleet_most` is the limit minus that count. The last condition
    // compares the client's rate with `hafleet_most`.
    let line = lines.line(path, "http-request deny deny_status 429 if");
    let (line, converters) = match SharedRateLimit::for_limit(frontend, index, limit) {
        Some(shared) => {
            let peer_count = format!(
                "{CLIENT_KEY},table_gpc0({}),set-var(txn.hafleet_others)",
                shared.peer_table
            );
            let line = line.literal("{").word(peer_count).literal("-m found }");
            (line, ",sub(txn.hafleet_others),set-var(txn.hafleet_most)")
        }
        None => (line, ",set-var(txn.hafleet_most)"),
    };
    let map_key = format!("limit:{index}");
    maps.append_number(line.literal("{"), &map_key, limit.requests, converters)
        .literal("-m found }")
        .literal(counter.over_limit_condition)
        .end();
}

/// Writes the sections that the rules refer to: user lists and stick tables.
pub(super) fn write_sections(lines: &mut Lines, path: &str, frontend: &Frontend) {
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
    for (index, limit) in frontend.rate_limits.iter().enumerate() {
        let path = format!("{path}.rate_limits[{index}]");
        let section = lines.section(&path, "backend");
        section.word(rate_table_name(frontend, index)).end();
        let line = lines.line(
            &path,
            match limit.by {
                RateKey::Address => "stick-table type ipv6 size 100k expire",
                RateKey::Header | RateKey::Path => {
                    "stick-table type string len 128 size 100k expire"
                }
            },
        );
        line.word(entry_expiry(limit.per))
            .literal("store")
            .word(format!("http_req_rate({})", limit.per))
            .end();
        if let Some(shared) = SharedRateLimit::for_limit(frontend, index, limit) {
            lines
                .section(&path, "backend")
                .word(shared.peer_table)
                .end();
            let stick_table = "stick-table type ipv6 size 100k expire 5s store gpc0";
            lines.line(&path, stick_table).end();
        }
    }
}

/// Returns twice the rate period, because HAProxy computes a rate from the current and the previous period.
fn entry_expiry(period: TimeSpan) -> TimeSpan {
    let max_millis = i32::MAX.unsigned_abs();
    let millis = u32::try_from(period.duration().as_millis()).unwrap_or(max_millis);
    TimeSpan::from_millis(millis.saturating_mul(2).min(max_millis))
}

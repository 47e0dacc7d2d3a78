//! Renders maintenance: the rules with which a backend serves its 503 page, and the maps that switch them on.
//!
//! Every HTTP backend has the same rules, so that maintenance needs no reload and backends can share a template. The
//! *networks* map is empty unless something is in maintenance, so other requests pay for only one lookup. It maps the
//! client to the narrowest CIDR that any maintenance exempts. The *targets* map is matched by the longest prefix:
//!
//! | Key | Value |
//! |---|---|
//! | `shop/backend/`, `shop.example.com/host/` | The seconds for `Retry-After` |
//! | `shop/backend/10.0.0.0/8/` | 0, because that network is exempt |

use std::collections::BTreeSet;
use std::sync::LazyLock;

use hafleet_model::overrides::MaintenancePlan;
use hafleet_model::spec::Network;

use super::condition::HOST_SAMPLE;
use super::lines::{Line, Lines};
use super::routes::RenderedMap;

pub(super) const TARGETS: &str = "hafleet.maintenance";
pub(super) const NETWORKS: &str = "hafleet.maintenance-networks";

/// Returns whether `line` implements maintenance.
pub fn is_maintenance_line(line: &str) -> bool {
    line.contains("(txn.hafleet_maintenance")
}

pub(super) fn write_rules(lines: &mut Lines, path: &str) {
    // The rules are long and the same for all backends, so build them only once.
    static RULES: LazyLock<String> = LazyLock::new(|| {
        let mut lines = Lines::default();
        let start = lines.mark();
        build_rules(&mut lines, "");
        lines.since(start).text().to_owned()
    });
    for rule in RULES.lines() {
        lines.prebuilt(path, rule);
    }
}

fn build_rules(lines: &mut Lines, path: &str) {
    let line = lines.line(path, "http-request set-var(txn.hafleet_maintenance)");
    line.map_lookup("src,map_ip(", &format!("{NETWORKS}.map"), ")")
        .end();
    let line = lines.line(path, "http-request deny deny_status 503 if");
    let line = append_lookup(
        line,
        "be_name,concat(/backend/,txn.hafleet_maintenance,/),map_beg(",
    );
    // Unlike `HOST_SAMPLE`, this has no regular expression, which HAProxy would compile once per backend. It mangles
    // IPv6 addresses, but those cannot be targets.
    let host_lookup =
        "req.hdr(host),lower,field(1,:),rtrim(.),concat(/host/,txn.hafleet_maintenance,/),map_beg(";
    let line = append_lookup(line.literal("||"), host_lookup);
    let sent_host_lookup =
        "var(txn.hafleet_sent_host),concat(/host/,txn.hafleet_maintenance,/),map_beg(";
    append_lookup(line.literal("||"), sent_host_lookup).end();
    let rule = "http-after-response set-header Retry-After %[var(txn.hafleet_maintenance_s)] \
        if { var(txn.hafleet_maintenance_s) -m int gt 0 }";
    lines.line(path, rule).end();
}

/// Writes the rule that keeps the request's host for the lookup. It must precede any rule that changes the `Host` header.
pub(super) fn write_host_copy(lines: &mut Lines, path: &str) {
    let line = lines
        .line(path, "http-request set-var(txn.hafleet_sent_host)")
        .word(HOST_SAMPLE);
    line.literal("unless { var(txn.hafleet_sent_host) -m found }")
        .end();
}

fn append_lookup<'l>(line: Line<'l>, start: &str) -> Line<'l> {
    line.literal("{ var(txn.hafleet_maintenance) -m found } {")
        .map_lookup(
            start,
            &format!("{TARGETS}.map"),
            "),set-var(txn.hafleet_maintenance_s)",
        )
        .literal("-m int gt 0 }")
}

/// Returns the two maps, in an order in which exemptions take effect before their maintenance.
pub(super) fn maps(maintenance: &MaintenancePlan) -> [RenderedMap; 2] {
    let exempt = maintenance
        .values()
        .flat_map(|rules| &rules.except_networks)
        .copied();
    let all = Network::ALL.into_iter().filter(|_| !maintenance.is_empty());
    let networks: BTreeSet<_> = exempt.chain(all).collect();
    let mut targets = Vec::new();
    for (target, rules) in maintenance {
        let key = format!("{}/{}/", target.name(), target.kind());
        let exempt = networks.iter().filter(|network| {
            let mut wider = network.supernets().chain([**network]);
            wider.any(|wider| rules.except_networks.contains(&wider))
        });
        targets.extend(exempt.map(|network| (format!("{key}{network}/"), "0".to_owned())));
        targets.push((key, rules.retry_after_seconds.max(1).to_string()));
    }
    let networks = networks
        .iter()
        .map(|network| (network.to_string(), network.to_string()));
    [(NETWORKS, networks.collect()), (TARGETS, targets)].map(|(name, entries)| RenderedMap {
        name: name.to_owned(),
        entries,
        is_ordered: false,
    })
}

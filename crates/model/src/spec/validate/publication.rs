//! Validation of the `dns` section against the limits of DNS and of each provider. For each published name, hafleet
//! also writes an *ownership record*, which stops a replaced leader from changing that name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Validator, is_dns_name};
use crate::spec::{
    DnsAlias, DnsAliasType, DnsHealthCheck, DnsProvider, NodeAddress, PublishedName, Routing,
};

/// The maximum length of a published name. DNS allows 253 characters (RFC 1035, section 2.3.4). The ownership record's
/// name needs up to 16 more characters: 9 for the prefix `_hafleet.`, and 7 for replacing `*` with `wildcard`.
const MAX_NAME_LEN: usize = 253 - 16;

/// The maximum TTL, one week. RFC 2181, section 8, allows more, but many resolvers cap TTLs at this value.
const MAX_TTL_SECS: u64 = 604_800;

/// The maximum length of a health check path (Amazon Route 53 API Reference, `HealthCheckConfig`, `ResourcePath`).
const MAX_PATH_LEN: usize = 255;

/// The valid durations of a *lease*, a leader's temporary right to write a name. A shorter lease could expire during
/// one slow request. A longer lease would delay failover, because a new leader without a quorum must wait for the
/// previous leader's lease to expire.
const LEASE_TTL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(20)..=Duration::from_secs(600);

impl Validator<'_> {
    pub(super) fn check_dns_section(&mut self) {
        let dns = &self.spec.dns;
        if !LEASE_TTL_RANGE.contains(&dns.lease_ttl.duration()) {
            let message = format!("{} is out of range: use 20s to 10m", dns.lease_ttl);
            self.error("dns.lease_ttl", message);
        }
        if dns.requests_per_second == 0 {
            self.error(
                "dns.requests_per_second",
                "0 is not allowed: use 1 or more; the default is 5",
            );
        }
        let mut path_by_zone_and_name = BTreeMap::new();
        for (index, record) in dns.records.iter().enumerate() {
            let path = format!("dns.records[{index}]");
            self.check_dns_record(&path, record);
            for (path, name) in names_with_paths(&path, record) {
                let key = (zone_key(record), normalize(name));
                if let Some(first) = path_by_zone_and_name.get(&key) {
                    let message = format!(
                        "{name:?} is already published in this zone by {first}: remove one of them"
                    );
                    self.error(path, message);
                } else {
                    path_by_zone_and_name.insert(key, path);
                }
            }
        }
    }

    fn check_dns_record(&mut self, path: &str, record: &PublishedName) {
        self.check_zone_and_provider(path, record);
        self.check_name_in_zone(&format!("{path}.name"), record, &record.name);
        let ttl = record.ttl.duration();
        if ttl.subsec_nanos() != 0 || !(1..=MAX_TTL_SECS).contains(&ttl.as_secs()) {
            let message = format!(
                "{} is not a valid TTL: use whole seconds from 1s to 7d",
                record.ttl
            );
            self.error(format!("{path}.ttl"), message);
        }
        let address_types: BTreeSet<_> = record.addresses.iter().collect();
        if address_types.is_empty() || address_types.len() != record.addresses.len() {
            self.error(
                format!("{path}.addresses"),
                "list at least one of public, private, ipv6 and moving, without duplicates",
            );
        }
        if address_types.contains(&NodeAddress::Vip) {
            self.check_vip_record(path, record);
        }
        if record.min_published == 0 {
            self.error(
                format!("{path}.min_published"),
                "0 is not allowed, because the last node always stays published: use 1 or more",
            );
        }
        self.check_routing(path, record);
        if let Some(check) = &record.health_check {
            self.check_dns_health_check(&format!("{path}.health_check"), record, check);
        }
        for (index, alias) in record.aliases.iter().enumerate() {
            self.check_alias(&format!("{path}.aliases[{index}]"), record, alias);
        }
    }

    /// Validates a record that publishes VIPs, which the spec calls `moving` addresses. Such a record may not use a
    /// routing policy or a health check, because VIPs fail over without DNS changes.
    fn check_vip_record(&mut self, path: &str, record: &PublishedName) {
        let is_simple = record.routing == Routing::Simple && record.health_check.is_none();
        if record.addresses.len() > 1 || !is_simple {
            let message = "moving cannot be combined with other addresses, `health_check` or a `routing` \
                 other than simple, because a VIP fails over without DNS changes";
            self.error(format!("{path}.addresses"), message);
        }
        if self.spec.virtual_routers().next().is_none() {
            let message =
                "the spec has no VIP to publish: add one to `addresses`, such as {ip: 192.0.2.10}";
            self.error(format!("{path}.addresses"), message);
        }
    }

    fn check_zone_and_provider(&mut self, path: &str, record: &PublishedName) {
        if zone_name(record).is_some_and(|zone| !is_publishable_name(zone) || zone.starts_with('*'))
        {
            let message = format!(
                "{:?} is not a valid zone: use a zone name, or a Route 53 zone ID such as Z0123456789ABC",
                record.zone
            );
            self.error(format!("{path}.zone"), message);
        }
        if let DnsProvider::Rfc2136(rfc2136) = &record.provider {
            if rfc2136.server.port() == 0 {
                self.error(
                    format!("{path}.provider.rfc2136.server"),
                    "0 is not a valid port: name servers usually listen on 53",
                );
            }
            if let Some(key) = rfc2136.key.as_ref().filter(|key| !is_publishable_name(key)) {
                let message = format!("{key:?} is not a valid TSIG key name: use DNS name syntax");
                self.error(format!("{path}.provider.rfc2136.key"), message);
            }
        }
    }

    fn check_name_in_zone(&mut self, path: &str, record: &PublishedName, name: &str) {
        let first_label = name.split('.').next().unwrap_or_default();
        if !is_publishable_name(name) {
            let message = format!(
                "{name:?} is not a valid DNS name: use up to {MAX_NAME_LEN} characters in dot-separated \
                 labels of A-Z, a-z, 0-9, '-' and '_'; the first label may be *"
            );
            self.error(path, message);
        } else if ["wildcard", "_hafleet"].contains(&first_label.to_ascii_lowercase().as_str()) {
            let message = format!(
                "{first_label:?} is reserved for hafleet's ownership records: use another first label"
            );
            self.error(path, message);
        } else if let Some(zone) = zone_name(record)
            && is_publishable_name(zone)
            && !is_in_zone(name, zone)
        {
            // This check is skipped if `zone` is a zone ID or an invalid name. `check_zone_and_provider` reports
            // invalid zone names.
            let message =
                format!("{name:?} is not in the zone {zone:?}: correct the name or `zone`");
            self.error(path, message);
        }
    }

    fn check_routing(&mut self, path: &str, record: &PublishedName) {
        let routing_path = format!("{path}.routing");
        let is_route53 = record.provider == DnsProvider::Route53;
        if !is_route53 && record.routing != Routing::Simple {
            self.error(
                routing_path,
                "only Route 53 supports this routing policy: use simple with rfc2136",
            );
            return;
        }
        let Routing::Failover { primary } = &record.routing else {
            return;
        };
        if primary.is_empty() {
            self.error(
                format!("{routing_path}.failover.primary"),
                "the list is empty: add the primary nodes",
            );
        }
        if record.health_check.is_none() {
            self.error(
                routing_path,
                "failover requires `health_check`, which Route 53 uses to decide when to fail over",
            );
        }
    }

    fn check_dns_health_check(
        &mut self,
        path: &str,
        record: &PublishedName,
        check: &DnsHealthCheck,
    ) {
        if record.provider != DnsProvider::Route53 {
            self.error(
                path,
                "only Route 53 supports health checks: remove `health_check`",
            );
        } else if record.routing == Routing::Simple {
            self.error(
                path,
                "a health check has no effect with routing simple: use multivalue, weighted or failover",
            );
        }
        self.check_port(&format!("{path}.port"), check.port);
        if let Some(request_path) = &check.path {
            let path = format!("{path}.path");
            if !request_path.starts_with('/') || request_path.len() > MAX_PATH_LEN {
                self.error(
                    path,
                    format!(
                        "the path must start with / and have at most {MAX_PATH_LEN} characters"
                    ),
                );
            } else {
                self.check_word(&path, request_path);
            }
        }
        let supported_intervals = [10, 30].map(Duration::from_secs);
        if !supported_intervals.contains(&check.interval.duration()) {
            let message = format!("{} is not allowed: use 10s or 30s", check.interval);
            self.error(format!("{path}.interval"), message);
        }
        if !(1..=10).contains(&check.fall) {
            let message = format!("{} is out of range: use 1 to 10", check.fall);
            self.error(format!("{path}.fall"), message);
        }
    }

    fn check_alias(&mut self, path: &str, record: &PublishedName, alias: &DnsAlias) {
        self.check_name_in_zone(&format!("{path}.name"), record, &alias.name);
        let is_at_apex =
            zone_name(record).is_some_and(|zone| normalize(zone) == normalize(&alias.name));
        match alias.alias_type {
            DnsAliasType::Alias if record.provider != DnsProvider::Route53 => {
                self.error(
                    format!("{path}.type"),
                    "only Route 53 supports alias records: use cname",
                );
            }
            DnsAliasType::Cname if is_at_apex => {
                self.error(
                    format!("{path}.type"),
                    "a CNAME cannot be at the zone apex (RFC 1034 section 3.6.2): use alias",
                );
            }
            DnsAliasType::Alias | DnsAliasType::Cname => {}
        }
    }
}

fn names_with_paths<'a>(
    path: &str,
    record: &'a PublishedName,
) -> impl Iterator<Item = (String, &'a str)> {
    let own_name = (format!("{path}.name"), record.name.as_str());
    let aliases = record.aliases.iter().enumerate();
    let alias_names = aliases
        .map(move |(index, alias)| (format!("{path}.aliases[{index}].name"), alias.name.as_str()));
    std::iter::once(own_name).chain(alias_names)
}

/// Returns the zone's name, or `None` if the zone is specified by its Route 53 ID.
fn zone_name(record: &PublishedName) -> Option<&str> {
    let zone = record.zone.as_str();
    record.provider.zone_id(zone).is_none().then_some(zone)
}

/// Identifies a zone as `(RFC 2136 server, zone name or ID)`. The server is `None` for Route 53.
fn zone_key(record: &PublishedName) -> (Option<std::net::SocketAddr>, String) {
    let server = match &record.provider {
        DnsProvider::Route53 => None,
        DnsProvider::Rfc2136(rfc2136) => Some(rfc2136.server),
    };
    let id = record.provider.zone_id(&record.zone);
    (
        server,
        id.map_or_else(|| normalize(&record.zone), str::to_owned),
    )
}

fn is_publishable_name(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    name.len() <= MAX_NAME_LEN && is_dns_name(name.strip_prefix("*.").unwrap_or(name))
}

fn is_in_zone(name: &str, zone: &str) -> bool {
    let (name, zone) = (normalize(name), normalize(zone));
    name == zone || name.ends_with(&format!(".{zone}"))
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
#[path = "publication_tests.rs"]
mod tests;

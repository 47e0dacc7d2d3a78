//! Decides when a drained node can be stopped.
//!
//! The node must be out of DNS and resolver caches, hold no floating IP, and have no connections. This module does no
//! I/O: the caller supplies the responses of the leader and the node, and the time.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_api::convert::duration;
use hafleet_api::v1;
use hafleet_model::NodeId;
use tokio::time::Instant;

/// The assumed propagation time of a change whose sync time the current leader does not know. Route53 propagates
/// changes within 60 s under normal conditions (Developer Guide, "Adding records").
const UNSEEN_SYNC: Duration = Duration::from_secs(60);

/// The drain progress of one node.
#[derive(Debug)]
pub(super) struct Departure {
    node: String,
    /// Keyed by zone and DNS name.
    seen: BTreeMap<(String, String), NameSeen>,
    names: Names,
    /// The floating IPs that the node still holds.
    addresses: Vec<String>,
    clients: Clients,
}

/// Observations of one DNS name. Times use the local monotonic clock, so clock skew between nodes has no effect.
#[derive(Debug, Default)]
struct NameSeen {
    /// The longest TTL observed on the name's address records.
    ttl: Duration,
    /// The time from which no name server returns the node, or `None` while any still does.
    out_since: Option<Instant>,
}

/// The progress of the node's removal from DNS.
#[derive(Debug, PartialEq, Eq)]
enum Names {
    /// The state is unknown for the given reason.
    Unknown(String),
    /// The node is still published. The text gives the DNS name and what blocks the removal.
    Published(String),
    /// The removal from the given DNS name has not reached all name servers yet.
    OnTheirWay(String),
    /// Resolvers may cache the node's address for this much longer.
    Kept(Duration),
    Out,
    /// The fleet publishes no DNS records.
    NothingPublished,
}

#[derive(Debug, PartialEq, Eq)]
enum Clients {
    /// The count is unknown for the given reason.
    Unknown(String),
    Connected(u64),
}

impl Departure {
    pub(super) fn of(node: &NodeId) -> Self {
        Self {
            node: node.to_string(),
            seen: BTreeMap::new(),
            names: Names::Unknown("no response from the leader yet".to_owned()),
            addresses: Vec::new(),
            clients: Clients::Unknown("no response from the node yet".to_owned()),
        }
    }

    /// Updates the DNS progress from the leader's status at `now`.
    pub(super) fn see_names(&mut self, list: &v1::ListDnsResponse, now: Instant) {
        if list.names.is_empty() {
            self.names = Names::NothingPublished;
            return;
        }
        let mut progress = Names::Out;
        for name in list.names.iter().filter(|name| has_addresses(name)) {
            let name_progress = self.see_name(name, now);
            progress = progress.or(name_progress);
        }
        let is_in_service = list.nodes.iter().any(|node| {
            node.id == self.node && node.standing() == v1::dns_node::Standing::InService
        });
        self.names = match is_in_service {
            true => Names::Published("the leader still counts it as in service".to_owned()),
            false => progress,
        };
    }

    fn see_name(&mut self, name: &v1::DnsName, now: Instant) -> Names {
        let key = (name.zone.clone(), name.name.clone());
        let history = self.seen.entry(key).or_default();
        let sets = name.published.iter().chain(&name.wanted);
        let ttls = sets.filter(|set| is_address(set)).map(|set| set.ttl);
        let ttl = Duration::from_secs(ttls.max().unwrap_or(0).into());
        history.ttl = history.ttl.max(ttl);
        if name.nodes.contains(&self.node) {
            history.out_since = None;
            return Names::Published(with_reasons(&name.name, &name.held_back));
        }
        if name.published.is_empty() && name.changed_at.is_none() {
            history.out_since = None;
            let message = format!("{} has not been read yet", name.name);
            return Names::Unknown(with_reasons(&message, &name.held_back));
        }
        let since = match (history.out_since, &name.changed_at, &name.in_sync_at) {
            (Some(since), _, _) => since,
            (None, Some(_), None) => return Names::OnTheirWay(name.name.clone()),
            (None, Some(_), Some(_)) => now,
            (None, None, _) => now + UNSEEN_SYNC,
        };
        history.out_since = Some(since);
        let remaining = (since + history.ttl).saturating_duration_since(now);
        match remaining.is_zero() {
            true => Names::Out,
            false => Names::Kept(remaining),
        }
    }

    /// Records that the DNS status is unavailable.
    pub(super) fn names_unknown(&mut self, reason: String) {
        self.names = Names::Unknown(reason);
    }

    /// Updates the connection count from the node's own report.
    pub(super) fn see_node(&mut self, detail: &v1::NodeDetail) {
        self.clients = match detail.connections() {
            Some(connections) => Clients::Connected(connections),
            None => Clients::Unknown("its HAProxy is not responding".to_owned()),
        };
    }

    /// Records that the connection count is unavailable.
    pub(super) fn node_unknown(&mut self, reason: String) {
        self.clients = Clients::Unknown(reason);
    }

    /// Records which floating IPs the node holds.
    pub(super) fn see_addresses(&mut self, statuses: Vec<v1::AddressStatus>) {
        let is_held = |address: &v1::AddressStatus| {
            let mut holders = address.holders.iter();
            holders.any(|holder| holder.node_id == self.node)
        };
        let held = statuses.into_iter().filter(is_held);
        self.addresses = held.map(|address| address.address).collect();
    }

    /// Returns whether neither a DNS record nor a floating IP directs clients to the node.
    fn is_out_of_dns(&self) -> bool {
        matches!(self.names, Names::Out | Names::NothingPublished) && self.addresses.is_empty()
    }

    /// Returns whether the node can be stopped without affecting clients.
    pub(super) fn is_over(&self) -> bool {
        self.is_out_of_dns() && self.addresses.is_empty() && self.clients == Clients::Connected(0)
    }

    /// Returns the progress as an API message.
    pub(super) fn message(&self) -> v1::Departure {
        v1::Departure {
            node_id: self.node.clone(),
            out_of_dns: self.is_out_of_dns(),
            may_stop: self.is_over(),
            remembered_for: match &self.names {
                Names::Kept(remaining) => Some(duration(in_steps(*remaining))),
                _ => None,
            },
            connections: match &self.clients {
                Clients::Connected(count) => Some(*count),
                Clients::Unknown(_) => None,
            },
            words: self.words(),
        }
    }

    fn words(&self) -> String {
        let node = &self.node;
        let dns = match &self.names {
            Names::Unknown(reason) => format!("the DNS status of {node} is unknown ({reason})"),
            Names::Published(detail) => format!("{node} is in DNS: {detail}"),
            Names::OnTheirWay(name) => {
                format!("{node} is out of DNS, and the change is propagating ({name})")
            }
            Names::Kept(remaining) => format!(
                "{node} is out of DNS, and resolvers may cache it for up to {} s",
                in_steps(*remaining).as_secs()
            ),
            Names::Out => format!("{node} is out of DNS"),
            Names::NothingPublished => {
                format!(
                    "hafleet does not publish {node} in DNS: remove it from your own DNS or load balancer"
                )
            }
        };
        let connections = match &self.clients {
            Clients::Unknown(reason) => format!("its connection count is unknown ({reason})"),
            Clients::Connected(0) => "no connections are left".to_owned(),
            Clients::Connected(1) => "1 connection is left".to_owned(),
            Clients::Connected(count) => format!("{count} connections are left"),
        };
        match self.addresses.as_slice() {
            [] => format!("{dns}; {connections}"),
            addresses => format!(
                "{node} still holds {}; {dns}; {connections}",
                addresses.join(", ")
            ),
        }
    }
}

impl Names {
    /// Returns the less advanced of two states.
    fn or(self, other: Self) -> Self {
        let (rank, other_rank) = (self.rank(), other.rank());
        match (self, other) {
            (Self::Kept(left), Self::Kept(other)) => Self::Kept(left.max(other)),
            (this, _) if rank >= other_rank => this,
            (_, other) => other,
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::NothingPublished => 0,
            Self::Out => 1,
            Self::Kept(_) => 2,
            Self::OnTheirWay(_) => 3,
            Self::Unknown(_) => 4,
            Self::Published(_) => 5,
        }
    }
}

/// Returns whether `name` can contain node addresses. A name with only alias records cannot.
fn has_addresses(name: &v1::DnsName) -> bool {
    let mut sets = name.published.iter().chain(&name.wanted).peekable();
    sets.peek().is_none() || sets.any(is_address)
}

fn is_address(set: &v1::DnsRecord) -> bool {
    matches!(set.r#type.as_str(), "A" | "AAAA") && set.alias.is_empty()
}

/// Rounds up to a multiple of 10 s, so that a progress log does not get a new line every second.
fn in_steps(remaining: Duration) -> Duration {
    let tens = remaining.as_secs_f64() / 10.0;
    Duration::from_secs(10).mul_f64(tens.ceil())
}

fn with_reasons(message: &str, reasons: &[String]) -> String {
    match reasons {
        [] => message.to_owned(),
        reasons => format!("{message} (held back: {})", reasons.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);
    const LAST_MOMENT: Duration = Duration::from_millis(1);

    fn departure() -> Departure {
        let mut departure = Departure::of(&"lb1".parse().unwrap());
        departure.see_node(&v1::NodeDetail {
            current_connections: Some(0),
            ..v1::NodeDetail::default()
        });
        departure
    }

    fn name(nodes: &[&str]) -> v1::DnsName {
        v1::DnsName {
            zone: "Z1".into(),
            name: "www.example.com".into(),
            published: vec![v1::DnsRecord {
                r#type: "A".into(),
                ttl: 30,
                values: vec!["192.0.2.1".into()],
                ..v1::DnsRecord::default()
            }],
            nodes: nodes.iter().map(ToString::to_string).collect(),
            changed_at: Some(pbjson_types::Timestamp::default()),
            in_sync_at: Some(pbjson_types::Timestamp::default()),
            ..v1::DnsName::default()
        }
    }

    fn list(names: Vec<v1::DnsName>) -> v1::ListDnsResponse {
        v1::ListDnsResponse {
            names,
            ..v1::ListDnsResponse::default()
        }
    }

    #[test]
    fn may_stop_after_removal_propagates_and_ttl_expires() {
        let (mut departure, start) = (departure(), Instant::now());
        departure.see_names(&list(vec![name(&["lb1", "lb2"])]), start);
        assert!(departure.words().contains("is in DNS: www.example.com"));
        let propagating = v1::DnsName {
            in_sync_at: None,
            ..name(&["lb2"])
        };
        departure.see_names(&list(vec![propagating]), start);
        assert!(departure.words().contains("is propagating"), "{departure:?}");
        departure.see_names(&list(vec![name(&["lb2"])]), start);
        assert!(departure.words().contains("cache it for up to 30 s"));
        // A later change to the name, such as the removal of another node, does not restart the TTL wait.
        let changed = v1::DnsName {
            in_sync_at: None,
            ..name(&[])
        };
        departure.see_names(&list(vec![changed]), start + TTL - LAST_MOMENT);
        assert!(!departure.is_over(), "{departure:?}");
        departure.see_names(&list(vec![name(&[])]), start + TTL);
        assert!(departure.is_over(), "{departure:?}");
        // Publishing the node again does restart it.
        departure.see_names(&list(vec![name(&["lb1"])]), start + TTL);
        departure.see_names(&list(vec![name(&[])]), start + TTL);
        assert!(!departure.is_over(), "{departure:?}");
    }

    #[test]
    fn waits_for_floating_ips_to_move() {
        let (mut departure, now) = (departure(), Instant::now());
        departure.see_names(&list(Vec::new()), now);
        let held_by = |node: &str| {
            let holder = v1::AddressHolder {
                node_id: node.into(),
                ..v1::AddressHolder::default()
            };
            vec![v1::AddressStatus {
                address: "192.0.2.9".into(),
                holders: vec![holder],
            }]
        };
        departure.see_addresses(held_by("lb1"));
        assert!(!departure.is_over(), "{departure:?}");
        let summary = departure.words();
        assert!(summary.starts_with("lb1 still holds 192.0.2.9; "), "{summary}");
        departure.see_addresses(held_by("lb2"));
        assert!(departure.is_over(), "{departure:?}");
    }

    #[test]
    fn change_by_previous_leader_waits_for_assumed_propagation() {
        let (mut departure, start) = (departure(), Instant::now());
        let unchanged = || {
            list(vec![v1::DnsName {
                changed_at: None,
                in_sync_at: None,
                ..name(&["lb2"])
            }])
        };
        departure.see_names(&unchanged(), start);
        departure.see_names(&unchanged(), start + UNSEEN_SYNC + TTL - LAST_MOMENT);
        assert!(!departure.is_over(), "{departure:?}");
        departure.see_names(&unchanged(), start + UNSEEN_SYNC + TTL);
        assert!(departure.is_over(), "{departure:?}");
    }

    #[test]
    fn waits_for_longest_ttl_and_ignores_aliases() {
        let (mut departure, start) = (departure(), Instant::now());
        let mut longer = name(&[]);
        longer.name = "api.example.com".into();
        longer.published[0].ttl = 40;
        let mut alias = name(&[]);
        alias.name = "example.com".into();
        alias.published[0].alias = "www.example.com".into();
        alias.in_sync_at = None;
        let names = list(vec![name(&[]), longer, alias]);
        departure.see_names(&names, start);
        assert!(departure.words().contains("40 s"), "{departure:?}");
        departure.see_names(&names, start + Duration::from_secs(40));
        assert!(departure.is_over(), "{departure:?}");
    }

    #[test]
    fn waits_while_zone_is_unread_or_node_is_in_service() {
        let (mut departure, start) = (departure(), Instant::now());
        let unread = v1::DnsName {
            published: Vec::new(),
            changed_at: None,
            held_back: vec!["no credentials".into()],
            ..name(&[])
        };
        departure.see_names(&list(vec![unread]), start);
        assert!(
            departure.words().contains("no credentials"),
            "{departure:?}"
        );
        let mut in_service = list(vec![name(&[])]);
        in_service.nodes.push(v1::DnsNode {
            id: "lb1".into(),
            standing: v1::dns_node::Standing::InService.into(),
            ..v1::DnsNode::default()
        });
        departure.see_names(&in_service, start + TTL);
        departure.see_names(&in_service, start + TTL + TTL);
        assert!(!departure.is_over(), "{departure:?}");
    }

    #[test]
    fn without_dns_waits_for_connections_of_all_processes() {
        let mut departure = departure();
        departure.see_names(&list(Vec::new()), Instant::now());
        assert!(departure.is_over(), "{departure:?}");
        departure.see_node(&v1::NodeDetail {
            current_connections: Some(1),
            old_processes: vec![v1::OldProcess {
                connections: 2,
                ..v1::OldProcess::default()
            }],
            ..v1::NodeDetail::default()
        });
        assert!(!departure.is_over());
        assert_eq!(
            departure.words(),
            "hafleet does not publish lb1 in DNS: remove it from your own DNS or load balancer; 3 connections are left"
        );
        departure.see_node(&v1::NodeDetail::default());
        assert!(departure.words().contains("is unknown"), "{departure:?}");
    }
}

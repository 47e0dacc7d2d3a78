//! Discovers servers from DNS records. Every poll reaches the name servers: nothing is cached, and `/etc/hosts` is
//! ignored.
//!
//! The next poll is due when the TTL expires, but after at least one second and at most one interval. NXDOMAIN and
//! NODATA (RFC 2308) are valid responses without servers. Any other reply without records is an error.

mod ask;
mod reply;
mod srv;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::time::{sleep, timeout};

use self::ask::NameServers;
use self::srv::Service;
use crate::answer::{Address, AddressKind, Answer, Condition, Found, LeftOut, SourceError};
use crate::pauses::Pauses;
use crate::query::DnsQuery;
use crate::source::{Answers, Source, SourceSettings};

/// The minimum delay between polls, regardless of the TTL. A shorter poll interval takes precedence.
const SHORTEST_LIFE: Duration = Duration::from_secs(1);

/// The number of SRV targets that are resolved concurrently.
const TARGETS_AT_ONCE: usize = 8;

/// A source that polls one DNS name and record type.
///
/// Only the SRV records with the lowest priority value become servers. RFC 2782 reserves the others for when those are
/// unreachable, which only health checks can determine. Each address of a target becomes a server. AAAA records are
/// queried only for targets without A records, so that a dual-stack target does not appear twice.
#[derive(Debug)]
pub struct DnsSource {
    query: DnsQuery,
    settings: SourceSettings,
}

/// A complete response with its TTL, if the name server provided one.
struct Whole {
    answer: Answer,
    life: Option<Duration>,
}

impl DnsSource {
    pub fn new(query: DnsQuery, settings: SourceSettings) -> Self {
        Self { query, settings }
    }

    async fn ask(
        &self,
        servers: &mut Option<NameServers>,
        time_limit: Duration,
    ) -> Result<Whole, SourceError> {
        let servers = match servers {
            Some(servers) => servers,
            None => servers.insert(NameServers::of(&self.query.resolvers, time_limit)?),
        };
        let name = fully_qualified(&self.query.name)?;
        match self.query.record {
            DnsRecord::A => addresses(servers, &name, RecordType::A).await,
            DnsRecord::Aaaa => addresses(servers, &name, RecordType::AAAA).await,
            DnsRecord::Srv => services(servers, &name).await,
        }
    }
}

#[async_trait]
impl Source for DnsSource {
    async fn follow(&self, sender: &Answers) {
        let SourceSettings { interval, .. } = self.settings;
        let time_limit = self.settings.timeout.min(interval);
        let mut schedule = Pauses::new(interval);
        let mut servers = None;
        loop {
            let timed_result = timeout(time_limit, self.ask(&mut servers, time_limit)).await;
            let result = timed_result.unwrap_or_else(|_| {
                Err(SourceError::Unreachable {
                    what: self.query.name.clone(),
                    why: format!("no complete response within {time_limit:?}"),
                })
            });
            let delay = match result {
                Ok(Whole { answer: response, life: ttl }) => {
                    sender.put(Ok(response));
                    let regular_delay = schedule.after_answer();
                    ttl.map_or(regular_delay, |ttl| regular_delay.min(ttl.max(SHORTEST_LIFE)))
                }
                Err(error) => {
                    // Reload the system's resolver configuration, which may have changed.
                    servers = None;
                    sender.put(Err(error));
                    schedule.after_error()
                }
            };
            sleep(delay).await;
        }
    }
}

fn fully_qualified(text: &str) -> Result<Name, SourceError> {
    let name = Name::from_utf8(text).map(|mut name| {
        name.set_fqdn(true);
        name
    });
    name.map_err(|error| SourceError::Unconfigured {
        what: text.to_owned(),
        why: format!("invalid DNS name: {error}"),
    })
}

async fn addresses(
    servers: &NameServers,
    name: &Name,
    record_type: RecordType,
) -> Result<Whole, SourceError> {
    let records = servers.ask(name, record_type).await?;
    let ips: BTreeSet<_> = records.data.iter().filter_map(RData::ip_addr).collect();
    let discovered = ips.into_iter().map(|ip| found(ip.to_string(), ip));
    Ok(Whole {
        answer: Answer {
            found: discovered.collect(),
            ..Answer::default()
        },
        life: records.life,
    })
}

async fn services(servers: &NameServers, name: &Name) -> Result<Whole, SourceError> {
    let records = servers.ask(name, RecordType::SRV).await?;
    let selected = srv::chosen(records.data.iter().filter_map(|data| match data {
        RData::SRV(srv) => Some(srv),
        _ => None,
    }));
    let targets = selected.iter().map(|srv_target| srv_target.target.clone());
    let targets: BTreeSet<_> = targets.collect();
    let lookups = stream::iter(targets)
        .map(|target| async move {
            let addresses = both(servers, &target).await?;
            Ok((target, addresses))
        })
        .buffer_unordered(TARGETS_AT_ONCE);
    let addresses_by_target: BTreeMap<_, _> = lookups.try_collect().await?;
    let ttls = addresses_by_target.values().map(|(_, ttl)| *ttl);
    let ttl = ttls.chain([records.life]).flatten().min();
    let mut response = Answer::default();
    for srv_target in &selected {
        let ips = addresses_by_target.get(&srv_target.target).map(|(ips, _)| ips);
        add(&mut response, srv_target, ips.unwrap_or(&BTreeSet::new()));
    }
    Ok(Whole { answer: response, life: ttl })
}

/// The addresses of a target and their TTL.
type Addresses = (BTreeSet<IpAddr>, Option<Duration>);

/// Returns the IPv4 addresses of `target`, or its IPv6 addresses if it has none.
async fn both(servers: &NameServers, target: &Name) -> Result<Addresses, SourceError> {
    let mut ttls = Vec::new();
    for record_type in [RecordType::A, RecordType::AAAA] {
        let records = servers.ask(target, record_type).await?;
        ttls.push(records.life);
        let ips: BTreeSet<_> = records.data.iter().filter_map(RData::ip_addr).collect();
        if !ips.is_empty() {
            return Ok((ips, ttls.into_iter().flatten().min()));
        }
    }
    Ok((BTreeSet::new(), ttls.into_iter().flatten().min()))
}

/// Adds a server for each of a target's addresses. If there is only one, the ID omits the address, so that the server
/// keeps its name when the address changes.
fn add(response: &mut Answer, srv_target: &Service, ips: &BTreeSet<IpAddr>) {
    let target = srv_target.target.to_utf8();
    let id = format!("{}:{}", target.trim_end_matches('.'), srv_target.port);
    if ips.is_empty() {
        response.left_out.push(LeftOut {
            what: id,
            why: "the SRV target has no address".to_owned(),
        });
        return;
    }
    for ip in ips {
        let id = if ips.len() == 1 {
            id.clone()
        } else {
            format!("{id}:{ip}")
        };
        response.found.push(Found {
            port: Some(srv_target.port),
            weight: srv_target.weight,
            ..found(id, *ip)
        });
    }
}

fn found(id: String, ip: IpAddr) -> Found {
    Found {
        id,
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip,
        }],
        port: None,
        weight: None,
        zone: None,
        condition: Condition::InService,
        labels: BTreeMap::new(),
    }
}

//! Discovers servers from DNS records. Nothing is cached, and `/etc/hosts` is ignored.
//!
//! The next poll is due when the TTL expires or the poll interval ends, whichever is first. NXDOMAIN and NODATA
//! (RFC 2308) are valid replies that mean "no servers". Any other reply without records is an error.

mod reply;
mod resolver;
mod srv;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use hafleet_model::spec::DnsRecord;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::time::{sleep, timeout};

use self::resolver::NameServers;
use self::srv::SrvTarget;
use crate::query::DnsQuery;
use crate::response::{
    Address, AddressKind, DiscoveredServer, Readiness, SkippedItem, SourceError, SourceResponse,
};
use crate::schedule::PollSchedule;
use crate::source::{ResponseSender, Source, SourceSettings};

/// Shorter TTLs are raised to this value. A shorter poll interval in the settings is still honoured.
const MIN_TTL: Duration = Duration::from_secs(1);

const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// A source that polls one DNS name and record type.
///
/// Only the SRV records with the lowest priority value become servers. The other records are ignored: under RFC 2782
/// they are fallbacks for unreachable servers, and discovery cannot tell whether a server is reachable.
///
/// Each address of an SRV target becomes a server. AAAA records are queried only for targets without A records, so that
/// a dual-stack target does not appear twice.
#[derive(Debug)]
pub struct DnsSource {
    query: DnsQuery,
    settings: SourceSettings,
}

/// The result of one poll: the discovered servers, and their TTL if the name server provided one.
struct Lookup {
    response: SourceResponse,
    ttl: Option<Duration>,
}

impl DnsSource {
    pub fn new(query: DnsQuery, settings: SourceSettings) -> Self {
        Self { query, settings }
    }

    /// Resolves the query once. `name_servers` is created on first use, and kept for later polls.
    async fn poll(
        &self,
        name_servers: &mut Option<NameServers>,
        time_limit: Duration,
    ) -> Result<Lookup, SourceError> {
        let name_servers = match name_servers {
            Some(name_servers) => name_servers,
            None => name_servers.insert(NameServers::new(&self.query.resolvers, time_limit)?),
        };
        let name = fully_qualified(&self.query.name)?;
        match self.query.record {
            DnsRecord::A => resolve_addresses(name_servers, &name, RecordType::A).await,
            DnsRecord::Aaaa => resolve_addresses(name_servers, &name, RecordType::AAAA).await,
            DnsRecord::Srv => resolve_srv(name_servers, &name).await,
        }
    }
}

#[async_trait]
impl Source for DnsSource {
    async fn discover(&self, sender: &ResponseSender) {
        let SourceSettings { interval, .. } = self.settings;
        let time_limit = self.settings.timeout.min(interval);
        let mut schedule = PollSchedule::new(interval);
        let mut name_servers = None;
        loop {
            let timed_result = timeout(time_limit, self.poll(&mut name_servers, time_limit)).await;
            let result = timed_result.unwrap_or_else(|_| {
                Err(SourceError::Unreachable {
                    what: self.query.name.clone(),
                    reason: format!("no complete response within {time_limit:?}"),
                })
            });
            let delay = match result {
                Ok(Lookup { response, ttl }) => {
                    sender.send(Ok(response));
                    let regular_delay = schedule.after_response();
                    ttl.map_or(regular_delay, |ttl| regular_delay.min(ttl.max(MIN_TTL)))
                }
                Err(error) => {
                    // Make the next poll reread the system's resolver configuration, which may have changed.
                    name_servers = None;
                    sender.send(Err(error));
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
        reason: format!("invalid DNS name: {error}"),
    })
}

async fn resolve_addresses(
    name_servers: &NameServers,
    name: &Name,
    record_type: RecordType,
) -> Result<Lookup, SourceError> {
    let records = name_servers.resolve(name, record_type).await?;
    let ips: BTreeSet<_> = records.data.iter().filter_map(RData::ip_addr).collect();
    let discovered = ips
        .into_iter()
        .map(|ip| discovered_server(ip.to_string(), ip));
    Ok(Lookup {
        response: SourceResponse {
            servers: discovered.collect(),
            ..SourceResponse::default()
        },
        ttl: records.ttl,
    })
}

/// Resolves the SRV records of `name`, and then their targets. The result has the shortest TTL of all these replies.
async fn resolve_srv(name_servers: &NameServers, name: &Name) -> Result<Lookup, SourceError> {
    let records = name_servers.resolve(name, RecordType::SRV).await?;
    let selected_records = srv::select_targets(records.data.iter().filter_map(|data| match data {
        RData::SRV(srv) => Some(srv),
        _ => None,
    }));

    let target_names = selected_records
        .iter()
        .map(|srv_target| srv_target.target.clone());
    // Several records may share a target, which is resolved only once.
    let target_names: BTreeSet<_> = target_names.collect();
    let lookups = stream::iter(target_names)
        .map(|target| async move {
            let addresses = resolve_target(name_servers, &target).await?;
            Ok((target, addresses))
        })
        .buffer_unordered(MAX_CONCURRENT_LOOKUPS);
    let addresses_by_target: BTreeMap<Name, TargetAddresses> = lookups.try_collect().await?;

    let ttls = addresses_by_target.values().map(|addresses| addresses.ttl);
    let ttl = ttls.chain([records.ttl]).flatten().min();

    let mut response = SourceResponse::default();
    for srv_target in &selected_records {
        let ips = addresses_by_target
            .get(&srv_target.target)
            .map(|addresses| &addresses.ips);
        add_target(&mut response, srv_target, ips.unwrap_or(&BTreeSet::new()));
    }
    Ok(Lookup { response, ttl })
}

struct TargetAddresses {
    ips: BTreeSet<IpAddr>,
    ttl: Option<Duration>,
}

/// Returns the IPv4 addresses of `target`, or its IPv6 addresses if it has no IPv4 address. The TTL is the shortest of
/// all replies, including replies without records.
async fn resolve_target(
    name_servers: &NameServers,
    target: &Name,
) -> Result<TargetAddresses, SourceError> {
    let mut ttls = Vec::new();
    for record_type in [RecordType::A, RecordType::AAAA] {
        let records = name_servers.resolve(target, record_type).await?;
        ttls.push(records.ttl);
        let ips: BTreeSet<_> = records.data.iter().filter_map(RData::ip_addr).collect();
        if !ips.is_empty() {
            let ttl = ttls.into_iter().flatten().min();
            return Ok(TargetAddresses { ips, ttl });
        }
    }
    Ok(TargetAddresses {
        ips: BTreeSet::new(),
        ttl: ttls.into_iter().flatten().min(),
    })
}

/// Adds a server for each address of an SRV target. The server's ID is `<target>:<port>`, which stays the same when the
/// address changes. If the target has several addresses, `:<address>` is appended to make the IDs unique.
fn add_target(response: &mut SourceResponse, srv_target: &SrvTarget, ips: &BTreeSet<IpAddr>) {
    let target = srv_target.target.to_utf8();
    let id = format!("{}:{}", target.trim_end_matches('.'), srv_target.port);
    if ips.is_empty() {
        response.skipped.push(SkippedItem {
            name: id,
            reason: "the SRV target has no address".to_owned(),
        });
        return;
    }
    for ip in ips {
        let id = if ips.len() == 1 {
            id.clone()
        } else {
            format!("{id}:{ip}")
        };
        response.servers.push(DiscoveredServer {
            port: Some(srv_target.port),
            weight: srv_target.weight,
            ..discovered_server(id, *ip)
        });
    }
}

fn discovered_server(id: String, ip: IpAddr) -> DiscoveredServer {
    DiscoveredServer {
        id,
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip,
        }],
        port: None,
        weight: None,
        zone: None,
        readiness: Readiness::InService,
        labels: BTreeMap::new(),
    }
}

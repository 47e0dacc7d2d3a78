//! DNS lookups that approximate what a CA would see.
//!
//! A CA queries a zone's authoritative servers, whereas the system's resolver may have cached a missing or outdated
//! record for hours. Callers try the system's resolver first, and then the authoritative servers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::{join, join_all};
use hafleet_model::spec::canonical_name;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{RData, Record, RecordType};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of name servers to try per zone.
const MAX_NAME_SERVERS: usize = 2;

/// A DNS client. It caches responses, so create a new one for each check.
pub struct Resolver(TokioResolver);

impl Resolver {
    /// Returns a client for the servers in `/etc/resolv.conf`, or `None` if that file is unusable.
    pub fn system() -> Option<Self> {
        TokioResolver::builder_tokio().ok()?.build().ok().map(Self)
    }

    /// Returns the target of the CNAME record at `name`, from the system's resolver or the authoritative servers.
    pub async fn find_cname(&self, name: &str) -> Option<String> {
        match self.cname(name).await {
            Some(target) => Some(target),
            None => self.authoritative_for(name).await?.cname(name).await,
        }
    }

    /// Returns whether the zone `apex` has name servers in DNS.
    pub async fn is_delegated(&self, apex: &str) -> bool {
        let servers = self.name_servers(apex).await;
        servers.is_some_and(|servers| !servers.is_empty())
    }

    /// Returns the addresses of `host`, which is a DNS name or an IP address. Returns `None` if the lookup fails.
    pub(crate) async fn addresses(&self, host: &str) -> Option<BTreeSet<IpAddr>> {
        if let Ok(address) = host.trim_matches(['[', ']']).parse() {
            return Some([address].into());
        }
        let (v4, v6) = join(
            self.lookup(host, RecordType::A),
            self.lookup(host, RecordType::AAAA),
        )
        .await;
        let has_failed_lookup = v4.is_none() || v6.is_none();
        let records = v4.into_iter().chain(v6).flatten();
        let addresses: BTreeSet<_> = records.filter_map(|record| record.data.ip_addr()).collect();
        if addresses.is_empty() && has_failed_lookup {
            return None;
        }
        Some(addresses)
    }

    /// Like [`Self::addresses`], but bypasses caches by querying the authoritative servers of `name`.
    pub(crate) async fn authoritative_addresses(&self, name: &str) -> Option<BTreeSet<IpAddr>> {
        let authoritative = self.authoritative_for(name).await?;
        match authoritative.cname(name).await {
            // The target is usually in another zone, for which these servers are not authoritative.
            Some(target) => self.addresses(&target).await,
            None => authoritative.addresses(name).await,
        }
    }

    /// Returns the records in the response, including any CNAME chain, or `None` if the lookup fails.
    pub(crate) async fn lookup(&self, name: &str, record_type: RecordType) -> Option<Vec<Record>> {
        // Append a dot, which disables the search domains. Single-label names are the exception, because they resolve
        // only through the search domains. Private CAs accept such names.
        let root = if name.contains('.') { "." } else { "" };
        let lookup = self.0.lookup(format!("{name}{root}"), record_type);
        match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok()? {
            Ok(response) => Some(response.answers().to_vec()),
            Err(error) => error.is_no_records_found().then(Vec::new),
        }
    }

    async fn cname(&self, name: &str) -> Option<String> {
        self.targets(name, RecordType::CNAME).await?.pop()
    }

    async fn name_servers(&self, name: &str) -> Option<Vec<String>> {
        self.targets(name, RecordType::NS).await
    }

    /// Returns the host names in the CNAME or NS records at exactly `name`, without following aliases.
    async fn targets(&self, name: &str, record_type: RecordType) -> Option<Vec<String>> {
        let records = self.lookup(name, record_type).await?.into_iter();
        let records = records.filter(|record| {
            record.record_type() == record_type && canonical_name(&record.name.to_ascii()) == name
        });
        let targets = records.filter_map(|record| match record.data {
            RData::CNAME(target) => Some(target.0),
            RData::NS(target) => Some(target.0),
            _ => None,
        });
        Some(
            targets
                .map(|target| canonical_name(&target.to_ascii()))
                .collect(),
        )
    }

    /// Returns a client for the authoritative servers of the zone that contains `name`.
    async fn authoritative_for(&self, name: &str) -> Option<Self> {
        let hosts = self.enclosing_zone_name_servers(name).await?;
        let lookups = hosts
            .iter()
            .take(MAX_NAME_SERVERS)
            .map(|host| self.addresses(host));
        let addresses = join_all(lookups).await.into_iter().flatten().flatten();
        let config = ResolverConfig::from_name_servers(
            addresses.map(NameServerConfig::udp_and_tcp).collect(),
        );
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.build().ok().map(Self)
    }

    async fn enclosing_zone_name_servers(&self, name: &str) -> Option<Vec<String>> {
        let mut zone = name;
        loop {
            let hosts = self.name_servers(zone).await?;
            if !hosts.is_empty() {
                return Some(hosts);
            }
            let (_, parent) = zone.split_once('.')?;
            // Do not go up to the top-level domain, because its servers return only referrals.
            if !parent.contains('.') {
                return None;
            }
            zone = parent;
        }
    }
}

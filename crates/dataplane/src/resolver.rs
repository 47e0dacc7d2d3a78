//! Resolves the host names of instances that are registered through the ELB API, and tracks the addresses on which
//! the fleet's agents listen.
//!
//! HAProxy receives resolved addresses instead of names. The agent can therefore check each address, and a DNS record
//! cannot direct traffic to a forbidden destination such as an agent's port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::{Cluster, View};
use hafleet_haproxy::Inspector;
use hafleet_haproxy::elb::instances::{AddressContext, host_instances, host_names};
use hafleet_model::{AgentPorts, Spec};
use hafleet_query::{RowKind, Statistics};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, SpecCache};
use tokio::sync::watch;

/// The interval and backoff for resolving host names again.
pub const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(5_000, 30_000);

/// The timeout of one lookup. It bounds the delay when a spec change adds a host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of each host name, or `None` if the name has never resolved.
pub(crate) type HostAddresses = BTreeMap<String, Option<IpAddr>>;

/// A cache of resolved host names. Clones share the same state.
#[derive(Clone)]
pub struct HostResolver {
    view: watch::Receiver<Arc<View>>,
    inspector: Inspector,
    cache: Arc<watch::Sender<HostAddresses>>,
}

impl HostResolver {
    pub(crate) fn new(cluster: &Cluster, inspector: Inspector) -> Self {
        Self {
            view: cluster.view(),
            inspector,
            cache: Arc::default(),
        }
    }

    /// Returns the agents' ports and the addresses resolved so far.
    pub fn known(&self) -> AddressContext {
        AddressContext {
            agents: agent_ports(&self.view.borrow()),
            names: self.cache.borrow().clone(),
        }
    }

    pub(crate) fn changes(&self) -> watch::Receiver<HostAddresses> {
        self.cache.subscribe()
    }

    /// Resolves the host names in `spec` that are not cached yet.
    pub async fn resolve_new(&self, spec: &Spec) {
        let mut names = host_names(spec);
        names.retain(|name| !self.cache.borrow().contains_key(name));
        self.refresh(spec, names).await;
    }

    async fn refresh(&self, spec: &Spec, names: BTreeSet<String>) {
        if names.is_empty() {
            return;
        }
        let results = join_all(names.into_iter().map(resolve)).await;
        update_cache(&self.cache, results, self.running_addresses(spec)).await;
    }

    /// Returns the address that the running HAProxy uses for each host name in `spec`.
    async fn running_addresses(&self, spec: &Spec) -> BTreeMap<String, IpAddr> {
        let with_info = false;
        let response = self
            .inspector
            .raw_stats(RowKind::Server.mask(), with_info)
            .await;
        let statistics = response
            .ok()
            .flatten()
            .and_then(|response| Statistics::parse(&response.stat).ok());
        statistics
            .map(|statistics| addresses_by_host(spec, &statistics))
            .unwrap_or_default()
    }
}

/// Maps each host name in `spec` to the address of an instance's server in `statistics`.
fn addresses_by_host(spec: &Spec, statistics: &Statistics) -> BTreeMap<String, IpAddr> {
    let servers: BTreeMap<_, _> = statistics
        .rows_of_kind(RowKind::Server)
        .filter_map(|row| {
            let address: SocketAddr = row.field("addr")?.parse().ok()?;
            Some(((row.proxy().to_owned(), row.service()), address.ip()))
        })
        .collect();
    let addresses = host_instances(spec).filter_map(|instance| {
        let balancer = instance.balancer;
        let address = balancer.listeners.iter().find_map(|listener| {
            servers.get(&(balancer.backend_name(listener.port), instance.name))
        })?;
        Some((instance.host.to_owned(), *address))
    });
    addresses.collect()
}

/// Stores the `results` of lookups. A name that failed to resolve keeps its previous address. After an agent restart,
/// the cache is empty, so the previous address comes from the running HAProxy (`running_addresses`).
async fn update_cache(
    cache: &watch::Sender<HostAddresses>,
    results: Vec<(String, Vec<IpAddr>)>,
    running_addresses: impl Future<Output = BTreeMap<String, IpAddr>>,
) {
    let is_new_and_unresolved = |(name, addresses): &(String, Vec<IpAddr>)| {
        addresses.is_empty() && !cache.borrow().contains_key(name)
    };
    let addresses_in_haproxy = match results.iter().any(is_new_and_unresolved) {
        true => running_addresses.await,
        false => BTreeMap::new(),
    };
    // Modify only these names' entries, because other tasks may be adding entries concurrently.
    cache.send_if_modified(|cache| {
        let mut has_changed = false;
        for (name, addresses) in results {
            let previous = cache.get(&name).copied().flatten();
            let previous = previous.or_else(|| addresses_in_haproxy.get(&name).copied());
            // Keep the previous address if the lookup failed, or if the address is still among the results. All
            // addresses of a name are equivalent, so switching would gain nothing.
            let retained =
                previous.filter(|previous| addresses.is_empty() || addresses.contains(previous));
            let address = retained.or_else(|| addresses.first().copied());
            has_changed |= cache.insert(name, address) != Some(address);
        }
        has_changed
    });
}

pub fn agent_ports(view: &View) -> AgentPorts {
    AgentPorts::from_reports(view.members.iter().map(|member| &*member.report))
}

/// Returns `name` and its addresses, or no addresses on failure. IPv4 comes first, because HAProxy prefers it.
async fn resolve(name: String) -> (String, Vec<IpAddr>) {
    let unused_port = 0;
    let result = tokio::time::timeout(
        LOOKUP_TIMEOUT,
        tokio::net::lookup_host((name.as_str(), unused_port)),
    )
    .await;
    let resolved = result.ok().and_then(Result::ok);
    let mut addresses: Vec<_> = resolved
        .into_iter()
        .flatten()
        .map(|address| address.ip())
        .collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    (name, addresses)
}

/// Periodically resolves the host names in the fleet's spec.
pub struct ResolverLoop {
    resolver: HostResolver,
    specs: SpecCache,
}

impl ResolverLoop {
    pub fn new(resolver: HostResolver, specs: SpecCache) -> Self {
        Self { resolver, specs }
    }
}

impl Reconcile for ResolverLoop {
    // Earlier releases reported this loop as `places`. The name stays for compatibility.
    const NAME: &'static str = "places";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let Some(spec) = self.specs.newest() else {
            return Outcome::Idle("the fleet has no spec yet");
        };
        let names = host_names(&spec.spec);
        // Drop the names that the spec no longer uses. Returning `false` notifies no subscriber, because HAProxy's
        // configuration is unaffected.
        self.resolver.cache.send_if_modified(|cache| {
            cache.retain(|name, _| names.contains(name));
            false
        });
        self.resolver.refresh(&spec.spec, names).await;
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;
    use hafleet_model::report::NodeReport;

    use super::*;

    #[test]
    fn agent_ports_come_from_report_or_defaults() {
        let report = |id: &str, address: &str, ports: Option<&[u16]>| NodeReport {
            ports: ports.map(|ports| ports.iter().copied().collect()),
            data_address: [192, 0, 2, 99].into(),
            machine_addresses: [IpAddr::from([172, 17, 0, 1])].into(),
            ..blank_report(id.parse().unwrap(), 1, address.parse().unwrap())
        };
        let reports = [
            report("new", "192.0.2.1:7440", Some(&[7440, 7000])),
            // An old agent reports no ports. It is assumed to use the port in its address (7450) and the default ports,
            // such as 7443.
            report("old", "192.0.2.2:7450", None),
        ];
        let ports = AgentPorts::from_reports(&reports);
        let owner_of = |socket_address: &str| {
            ports
                .node_at(socket_address.parse().unwrap())
                .map(ToString::to_string)
        };
        for (socket_address, node) in [
            ("192.0.2.1:7000", Some("new")),
            ("192.0.2.99:7000", Some("new")),
            ("172.17.0.1:7000", Some("new")),
            ("127.0.0.1:7000", Some("new")),
            ("192.0.2.1:7443", None),
            ("192.0.2.2:7443", Some("old")),
            ("192.0.2.2:7450", Some("old")),
            ("192.0.2.2:7000", None),
        ] {
            assert_eq!(
                owner_of(socket_address).as_deref(),
                node,
                "{socket_address}"
            );
        }
    }

    /// These names all resolve to 127.0.0.1. Checks for forbidden destinations must therefore use the resolved address.
    #[tokio::test]
    async fn numeric_host_names_resolve_to_ip_addresses() {
        for name in ["127.1", "2130706433", "0x7f.1"] {
            let (_, addresses) = resolve(name.to_owned()).await;
            assert_eq!(addresses, [IpAddr::from([127, 0, 0, 1])], "{name}");
        }
    }

    #[test]
    fn running_address_is_found_for_host_names_and_server_names() {
        let text = "version: 1
backends: [{name: app, servers: [{name: web1, address: b.example, port: 80}]}]
load_balancers: [{name: shop, listeners: [{port: 80, instance_port: 80}], instances: [a.example, web1]}]";
        let spec = hafleet_model::spec::load(text).unwrap().spec;
        let backend = spec.load_balancers[0].backend_name(80);
        let page = format!(
            "# pxname,svname,type,addr,\n{backend},a.example,2,192.0.2.1:80,\n{backend},web1,2,192.0.2.2:80,\n\
             other,web1,2,192.0.2.3:80,\n"
        );
        let expected = [("a.example", 1), ("b.example", 2)]
            .map(|(host, last_byte)| (host.to_owned(), IpAddr::from([192, 0, 2, last_byte])));
        let statistics = Statistics::parse(&page).unwrap();
        assert_eq!(addresses_by_host(&spec, &statistics), expected.into());
    }

    #[tokio::test]
    async fn concurrently_resolved_name_stays_cached() {
        let cache = watch::Sender::default();
        let [first, second] = [1, 2].map(|host| IpAddr::from([192, 0, 2, host]));
        // `a.example` fails to resolve, so HAProxy is queried for its address. Meanwhile, `b.example` is resolved.
        let running_addresses = async {
            let results = vec![("b.example".to_owned(), vec![second])];
            update_cache(&cache, results, std::future::pending()).await;
            BTreeMap::from([("a.example".to_owned(), first)])
        };
        let results = vec![("a.example".to_owned(), Vec::new())];
        update_cache(&cache, results, running_addresses).await;
        let addresses: Vec<_> = cache.borrow().values().copied().collect();
        assert_eq!(addresses, [Some(first), Some(second)]);
    }
}

//! What this node knows of places: where agents of the fleet listen, and the addresses of the host names that instances of load
//! balancers have. HAProxy gets those as addresses, so that none that was looked up leads where no program may lead it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_cluster::{Cluster, View};
use hafleet_haproxy::Inspector;
use hafleet_haproxy::elb::places::{Known, host_names};
use hafleet_model::{AgentPorts, Spec};
use hafleet_query::{RowKind, Statistics};
use hafleet_state::{Activation, Outcome, Pace, Reconcile, SpecCache};
use tokio::sync::watch;

/// Names are looked up again at this pace.
pub const PACE: Pace = Pace::every_ms(30_000).backoff_ms(5_000, 30_000);

/// How long a change waits for the addresses of new names.
const LOOK_UP: Duration = Duration::from_secs(2);

/// Host names and their addresses; none where nobody knows one.
pub(crate) type Names = BTreeMap<String, Option<IpAddr>>;

/// What is known of places. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct HostResolver {
    view: watch::Receiver<Arc<View>>,
    inspector: Inspector,
    names: Arc<watch::Sender<Names>>,
}

impl HostResolver {
    pub(crate) fn new(cluster: &Cluster, inspector: Inspector) -> Self {
        Self {
            view: cluster.view(),
            inspector,
            names: Arc::default(),
        }
    }

    /// Returns the agents' ports and the addresses resolved so far.
    pub fn known(&self) -> Known {
        Known {
            agents: agents(&self.view.borrow()),
            names: self.names.borrow().clone(),
        }
    }

    /// Changes whenever a name has another address.
    pub(crate) fn changes(&self) -> watch::Receiver<Names> {
        self.names.subscribe()
    }

    /// Looks up the host names in `spec` that are new.
    pub async fn look_up(&self, spec: &Spec) {
        let mut names = host_names(spec);
        names.retain(|name| !self.names.borrow().contains_key(name));
        self.renew(names).await;
    }

    /// Looks up `names`. One that is not found has the address that it had, of an earlier agent too.
    async fn renew(&self, names: BTreeSet<String>) {
        if names.is_empty() {
            return;
        }
        let found = join_all(names.into_iter().map(look_up)).await;
        let mut known = self.names.borrow().clone();
        let is_new =
            |(name, found): &(String, Vec<IpAddr>)| found.is_empty() && !known.contains_key(name);
        let served = match found.iter().any(is_new) {
            true => self.served().await,
            false => BTreeMap::new(),
        };
        for (name, found) in found {
            let before = known.get(&name).copied().flatten();
            let before = before.or_else(|| served.get(&name).copied());
            // One of several is as good as the others.
            let stays = before.filter(|before| found.is_empty() || found.contains(before));
            known.insert(name, stays.or_else(|| found.first().copied()));
        }
        self.names.send_if_modified(|names| {
            let is_other = *names != known;
            *names = known;
            is_other
        });
    }

    /// The addresses of the servers that HAProxy has, by their names.
    async fn served(&self) -> BTreeMap<String, IpAddr> {
        let words = self.inspector.words(RowKind::Server.mask(), false).await;
        let page = words
            .ok()
            .flatten()
            .and_then(|words| Statistics::parse(&words.stat).ok());
        let Some(page) = page else {
            return BTreeMap::new();
        };
        let rows = page.of(RowKind::Server);
        let served = rows.filter_map(|row| {
            let place: SocketAddr = row.field("addr")?.parse().ok()?;
            Some((row.service().to_owned(), place.ip()))
        });
        served.collect()
    }
}

/// Where the agents of all nodes in `view` listen.
pub fn agents(view: &View) -> AgentPorts {
    AgentPorts::of(view.members.iter().map(|member| &*member.report))
}

/// The addresses that `name` has now, in HAProxy's order of preference.
async fn look_up(name: String) -> (String, Vec<IpAddr>) {
    let found = tokio::time::timeout(LOOK_UP, tokio::net::lookup_host((name.as_str(), 0))).await;
    let found = found.ok().and_then(Result::ok);
    let mut found: Vec<_> = found
        .into_iter()
        .flatten()
        .map(|found| found.ip())
        .collect();
    found.sort_by_key(IpAddr::is_ipv6);
    (name, found)
}

/// Follows the names in the fleet's spec.
pub struct ResolverLoop {
    places: HostResolver,
    specs: SpecCache,
}

impl ResolverLoop {
    /// Creates the loop, which updates `places`.
    pub fn new(places: HostResolver, specs: SpecCache) -> Self {
        Self { places, specs }
    }
}

impl Reconcile for ResolverLoop {
    const NAME: &'static str = "places";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let Some(spec) = self.specs.newest() else {
            return Outcome::Inert("the fleet has no spec yet");
        };
        let names = host_names(&spec.spec);
        // Silently: a name that is not there any more changes nothing.
        self.places.names.send_if_modified(|known| {
            known.retain(|name, _| names.contains(name));
            false
        });
        self.places.renew(names).await;
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use hafleet_cluster::machines::blank_report;
    use hafleet_model::report::NodeReport;

    use super::*;

    #[test]
    fn an_agents_ports_are_those_that_it_tells_and_the_usual_ones_of_who_tells_none() {
        let report = |id: &str, address: &str, ports: Option<&[u16]>| NodeReport {
            ports: ports.map(|ports| ports.iter().copied().collect()),
            data_address: [192, 0, 2, 99].into(),
            machine: [IpAddr::from([172, 17, 0, 1])].into(),
            ..blank_report(id.parse().unwrap(), 1, address.parse().unwrap())
        };
        let reports = [
            report("new", "192.0.2.1:7440", Some(&[7440, 7000])),
            report("old", "192.0.2.2:7450", None),
        ];
        let ports = AgentPorts::of(&reports);
        let at = |place: &str| ports.at(place.parse().unwrap()).map(ToString::to_string);
        for (place, node) in [
            ("192.0.2.1:7000", Some("new")),
            ("192.0.2.99:7000", Some("new")),
            ("172.17.0.1:7000", Some("new")),
            ("127.0.0.1:7000", Some("new")),
            ("192.0.2.1:7443", None),
            ("192.0.2.2:7443", Some("old")),
            ("192.0.2.2:7450", Some("old")),
            ("192.0.2.2:7000", None),
        ] {
            assert_eq!(at(place).as_deref(), node, "{place}");
        }
    }

    #[tokio::test]
    async fn what_looks_like_a_name_has_the_address_that_the_system_reads() {
        for name in ["127.1", "2130706433", "0x7f.1"] {
            let (_, found) = look_up(name.to_owned()).await;
            assert_eq!(found, [IpAddr::from([127, 0, 0, 1])], "{name}");
        }
    }
}

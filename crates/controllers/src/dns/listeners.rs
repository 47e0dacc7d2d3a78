//! Where the leader asks whether a node's HAProxy answers when its agent says nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_dns::checks::Page;
use hafleet_dns::service::{NodeEvidence, Probe};
use hafleet_haproxy::render::Listener;
use hafleet_model::spec::Publication;
use hafleet_model::{Document, NodeId};

use super::probe::probe;
use super::service_state::Seen;

/// How long one look may take. Within a region the answer comes in a hundredth of it, and a packet that was lost would be
/// sent again after a second only.
const LIMIT: Duration = Duration::from_millis(500);

/// So many ports of a node are asked, at most: they come and go together.
const MOST: usize = 8;

/// The ports of the nodes' HAProxies, and what is asked there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listeners {
    asked: BTreeSet<(u16, Option<Page>)>,
    /// Those at which clients speak TLS.
    pub(super) tls: BTreeSet<u16>,
}

impl Listeners {
    /// Those that health checks of `publication` name; without such, those of the leader's own HAProxy that speak HTTP and are
    /// reached at its address, since all nodes have the same. A connection to another kind would reach a server.
    pub(crate) fn of(publication: &Publication, own: &[Listener], own_address: IpAddr) -> Self {
        let is_reached = |listener: &&Listener| {
            listener
                .address
                .is_none_or(|address| address == own_address || address.is_unspecified())
        };
        let reached: Vec<_> = own.iter().filter(is_reached).collect();
        let tls = reached.iter().filter(|own| own.tls).map(|own| own.port);
        let tls = tls.collect();
        let checks = publication.records.iter().filter_map(|record| {
            let check = record.health_check.as_ref()?;
            Some((check.port, Page::of(record, &tls)))
        });
        let mut asked: BTreeSet<_> = checks.collect();
        if asked.is_empty() {
            let http = reached.iter().filter(|own| own.http);
            asked = http.map(|own| (own.port, None)).collect();
        }
        Self { asked, tls }
    }

    /// Those under the spec in `document`: this node's HAProxy listens as all do.
    pub(crate) fn under(renderer: &Renderer, document: &Document) -> Result<Self, String> {
        let candidate = renderer.read(document.body(), SpecOrigin::Stored);
        let candidate = candidate.map_err(|error| error.to_string())?;
        let publication = &candidate.spec.dns;
        let own = renderer.inspector.node().address;
        Ok(Self::of(publication, candidate.rendered().listeners(), own))
    }

    /// All that is known of `nodes`, after those were asked whose agents say nothing.
    pub(crate) async fn evidence(
        &self,
        nodes: &BTreeMap<NodeId, Seen>,
    ) -> BTreeMap<NodeId, NodeEvidence> {
        let probes = self.probe(nodes).await;
        let nodes = nodes.iter().map(|(id, seen)| {
            let probe = probes.get(id).copied();
            (id.clone(), seen.probed(probe))
        });
        nodes.collect()
    }

    /// Asks all nodes at once whose agents say nothing of their HAProxies. A node answers if any of its ports does; nothing is
    /// said where there is none to ask.
    async fn probe(&self, nodes: &BTreeMap<NodeId, Seen>) -> BTreeMap<NodeId, Probe> {
        let unsure = nodes.iter().filter(|(_, seen)| seen.is_unsure);
        let looks = unsure.map(|(id, seen)| async move {
            let probe = self.probe_at(seen.data_address).await?;
            Some((id.clone(), probe))
        });
        join_all(looks).await.into_iter().flatten().collect()
    }

    async fn probe_at(&self, address: IpAddr) -> Option<Probe> {
        let looks = self.asked.iter().take(MOST).map(|(port, page)| {
            let address = SocketAddr::new(address, *port);
            probe(address, page.as_ref(), LIMIT)
        });
        let found = join_all(looks).await;
        match (found.contains(&Probe::Answers), found.is_empty()) {
            (true, _) => Some(Probe::Answers),
            (false, false) => Some(Probe::Fails),
            (false, true) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: [u8; 4] = [192, 0, 2, 1];

    fn listener(address: Option<[u8; 4]>, port: u16, http: bool) -> Listener {
        Listener {
            address: address.map(Into::into),
            port,
            tls: false,
            http,
        }
    }

    #[test]
    fn ports_are_those_of_health_checks_and_else_those_that_are_reached() {
        let tls = Listener {
            tls: true,
            ..listener(None, 443, true)
        };
        let own = [
            tls,
            listener(None, 80, true),
            listener(Some(OWN), 81, true),
            listener(Some([127, 0, 0, 1]), 82, true),
            listener(None, 3306, false),
        ];
        let of = |dns: &str| {
            let text = format!("version: 1\ndns: {{records: [{dns}]}}\n");
            let spec = hafleet_model::spec::load(&text).unwrap().spec;
            Listeners::of(&spec.dns, &own, OWN.into()).asked
        };
        let plain = "{zone: example.com, name: www.example.com}";
        assert_eq!(of(plain), [(80, None), (81, None), (443, None)].into());
        for (port, tls) in [(80, false), (443, true)] {
            let checked = format!(
                "{{zone: example.com, name: '*.example.com', routing: multivalue, health_check: {{port: {port}, path: /up}}}}"
            );
            let page = Page {
                host: "health-check.example.com".to_owned(),
                path: "/up".to_owned(),
                tls,
            };
            assert_eq!(of(&checked), [(port, Some(page))].into());
        }
    }
}

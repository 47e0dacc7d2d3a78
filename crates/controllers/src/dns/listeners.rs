//! Selects the HAProxy listeners that the leader probes when a node's agent is unreachable. HAProxy may still be
//! serving on such a node, so the probe decides whether the node stays in DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_dataplane::{Renderer, SpecOrigin};
use hafleet_dns::checks::HttpCheck;
use hafleet_dns::service::{NodeObservation, ProbeResult};
use hafleet_haproxy::render::Listener;
use hafleet_model::spec::Publication;
use hafleet_model::{Document, NodeId};

use super::probe::{probe, probe_http_listener};
use super::service_state::NodeServiceState;

/// About 100 times the round-trip time within a region. A slightly longer timeout would not cover a lost SYN, because
/// TCP retransmits a SYN only after 1 s.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of ports probed per node. More would add little, because a node's listeners fail together.
const MAX_PROBED_PORTS: usize = 8;

/// The ports to probe on each node, each with an optional HTTP health check request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Listeners {
    targets: BTreeSet<(u16, Option<HttpCheck>)>,
    /// The ports that terminate TLS.
    pub(super) tls: BTreeSet<u16>,
    /// The ports of `http`-mode listeners.
    http: BTreeSet<u16>,
}

impl Listeners {
    /// Selects the health check ports of `publication`, the spec's `dns` section.
    ///
    /// If there are no health checks, selects the HTTP listeners that accept connections on `local_address`. All nodes
    /// have the same listeners, so this node's `local_listeners` also show which ports the probed node listens on.
    /// TCP-mode listeners are skipped, because HAProxy would forward the probe to a backend server.
    pub(crate) fn new(
        publication: &Publication,
        local_listeners: &[Listener],
        local_address: IpAddr,
    ) -> Self {
        let is_reachable = |listener: &&Listener| {
            listener
                .address
                .is_none_or(|address| address == local_address || address.is_unspecified())
        };
        let reachable: Vec<_> = local_listeners.iter().filter(is_reachable).collect();
        let tls_ports = reachable
            .iter()
            .filter(|listener| listener.tls)
            .map(|listener| listener.port);
        let tls = tls_ports.collect();
        let checks = publication.records.iter().filter_map(|record| {
            let check = record.health_check.as_ref()?;
            Some((check.port, HttpCheck::for_name(record, &tls)))
        });
        let mut targets: BTreeSet<_> = checks.collect();
        let http = reachable.iter().filter(|listener| listener.http);
        let http: BTreeSet<_> = http.map(|listener| listener.port).collect();
        if targets.is_empty() {
            targets = http.iter().map(|port| (*port, None)).collect();
        }
        Self { targets, tls, http }
    }

    /// Selects the listeners for the spec in `document`, as rendered for this node.
    pub(crate) fn from_spec(renderer: &Renderer, document: &Document) -> Result<Self, String> {
        let config = renderer.read(document.body(), SpecOrigin::Stored);
        let config = config.map_err(|error| error.to_string())?;
        let publication = &config.spec.dns;
        let local_address = renderer.inspector.node().address;
        Ok(Self::new(
            publication,
            config.rendered().listeners(),
            local_address,
        ))
    }

    /// Probes the nodes whose HAProxy state is unknown. Returns the state of each of `nodes`, with any probe result.
    pub(crate) async fn observe_nodes(
        &self,
        nodes: &BTreeMap<NodeId, NodeServiceState>,
    ) -> BTreeMap<NodeId, NodeObservation> {
        let probes = self.probe_unknown_nodes(nodes).await;
        let nodes = nodes.iter().map(|(id, node)| {
            let probe = probes.get(id).copied();
            (id.clone(), node.with_probe(probe))
        });
        nodes.collect()
    }

    /// Runs the probes concurrently. A node passes if any port responds. The result is empty if there are no ports.
    async fn probe_unknown_nodes(
        &self,
        nodes: &BTreeMap<NodeId, NodeServiceState>,
    ) -> BTreeMap<NodeId, ProbeResult> {
        let unknown = nodes.iter().filter(|(_, node)| node.needs_probe);
        let probes = unknown.map(|(id, node)| async move {
            let probe = self.probe_node(node.data_address).await?;
            Some((id.clone(), probe))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn probe_node(&self, address: IpAddr) -> Option<ProbeResult> {
        let probes = self
            .targets
            .iter()
            .take(MAX_PROBED_PORTS)
            .map(|(port, check)| async move {
                let address = SocketAddr::new(address, *port);
                match check.is_none() && self.http.contains(port) {
                    true => probe_http_listener(address, PROBE_TIMEOUT).await,
                    false => probe(address, check.as_ref(), PROBE_TIMEOUT).await,
                }
            });
        let results = join_all(probes).await;
        if results.is_empty() {
            None
        } else if results.contains(&ProbeResult::Succeeded) {
            Some(ProbeResult::Succeeded)
        } else {
            Some(ProbeResult::Failed)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ADDRESS: [u8; 4] = [192, 0, 2, 1];

    fn http_listener(address: Option<[u8; 4]>, port: u16) -> Listener {
        Listener {
            address: address.map(Into::into),
            port,
            tls: false,
            http: true,
        }
    }

    #[tokio::test]
    async fn probe_fails_while_no_process_accepts_connections() {
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let local = [http_listener(None, address.port())];
        let listeners = Listeners::new(&Publication::default(), &local, address.ip());
        let hung = listeners.probe_node(address.ip()).await;
        assert_eq!(hung, Some(ProbeResult::Failed));
        tokio::spawn(async move { while socket.accept().await.is_ok() {} });
        let running = listeners.probe_node(address.ip()).await;
        assert_eq!(running, Some(ProbeResult::Succeeded));
    }

    #[test]
    fn probes_health_check_ports_and_falls_back_to_http_listeners() {
        let tls = Listener {
            tls: true,
            ..http_listener(None, 443)
        };
        let local = [
            tls,
            http_listener(None, 80),
            http_listener(Some(LOCAL_ADDRESS), 81),
            http_listener(Some([127, 0, 0, 1]), 82),
            Listener {
                http: false,
                ..http_listener(None, 3306)
            },
        ];
        let targets = |dns: &str| {
            let text = format!("version: 1\ndns: {{records: [{dns}]}}\n");
            let spec = hafleet_model::spec::load(&text).unwrap().spec;
            Listeners::new(&spec.dns, &local, LOCAL_ADDRESS.into()).targets
        };
        let plain = "{zone: example.com, name: www.example.com}";
        // Port 82 is on loopback, and port 3306 is not HTTP.
        assert_eq!(targets(plain), [(80, None), (81, None), (443, None)].into());
        for (port, tls) in [(80, false), (443, true)] {
            let checked = format!(
                "{{zone: example.com, name: '*.example.com', routing: multivalue, health_check: {{port: {port}, path: /up}}}}"
            );
            let check = HttpCheck {
                host: "health-check.example.com".to_owned(),
                path: "/up".to_owned(),
                tls,
            };
            assert_eq!(targets(&checked), [(port, Some(check))].into());
        }
    }
}

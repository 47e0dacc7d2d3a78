//! Passes discovered servers through an [`Engine`], to check that no server may point at the port of an agent.

use std::sync::Arc;

use async_trait::async_trait;
use hafleet_discovery::{
    DiscoveredServer, Engine, Query, ResponseSender, Source, SourceError, SourceFactory,
    SourceResponse, SourceSettings,
};
use hafleet_model::spec::load;
use hafleet_model::{AgentPorts, Endpoints};

/// A source that sends one fixed response.
#[derive(Clone)]
struct FixedSource(SourceResponse);

#[async_trait]
impl Source for FixedSource {
    async fn discover(&self, sender: &ResponseSender) {
        sender.send(Ok(self.0.clone()));
        std::future::pending::<()>().await;
    }
}

impl SourceFactory for FixedSource {
    fn create_source(&self, _: &Query, _: SourceSettings) -> Result<Box<dyn Source>, SourceError> {
        Ok(Box::new(self.clone()))
    }
}

/// Asserts that a server is accepted at first, but is rejected once an agent listens at the same address and port.
/// `servers` must contain exactly one server.
pub(crate) async fn assert_agent_port_is_rejected(
    source_yaml: &str,
    servers: Vec<DiscoveredServer>,
) {
    let response = SourceResponse {
        servers,
        ..SourceResponse::default()
    };
    let mut engine = Engine::new(
        "shop",
        "lb1".parse().unwrap(),
        Arc::new(FixedSource(response.clone())),
    );
    let spec = format!(
        "version: 1\ndiscovery: {{etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}\nbackends: [{{name: web, sources: [{{{source_yaml}}}]}}]"
    );
    engine.set_spec(&load(&spec).unwrap().spec);
    // Only Docker sources need this call. They get their servers from the nodes, and never query `FixedSource`.
    engine.publish("lb1".parse().unwrap(), Ok(response));
    let initial = loop {
        let endpoints = engine.evaluate(&Endpoints::default(), 0).endpoints.clone();
        if !endpoints.for_backend("web").is_empty() {
            break endpoints;
        }
        engine.changed().await;
    };
    let socket_addr = initial.for_backend("web")[0].socket_addr();
    engine.set_agents(AgentPorts::from_iter([(
        "lb1".parse().unwrap(),
        socket_addr,
    )]));
    let evaluation = engine.evaluate(&initial, 0);
    assert!(
        evaluation.endpoints.for_backend("web").is_empty(),
        "{evaluation:?}"
    );
    let rejected = evaluation.rejected.first().unwrap();
    assert!(
        rejected.reason.contains(&socket_addr.to_string()),
        "{rejected:?}"
    );
    let skipped: Vec<_> = evaluation.skipped.values().flatten().collect();
    assert_eq!(skipped, [rejected]);
}

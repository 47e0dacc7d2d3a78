//! Runs a source's servers through an [`Engine`] to check the address restrictions.

use std::sync::Arc;

use async_trait::async_trait;
use hafleet_discovery::{
    Answer, Answers, Engine, Found, Launch, Query, Source, SourceError, SourceSettings,
};
use hafleet_model::spec::load;
use hafleet_model::{AgentPorts, Endpoints};

/// A source that sends one fixed response.
#[derive(Clone)]
struct Fixed(Answer);

#[async_trait]
impl Source for Fixed {
    async fn follow(&self, sender: &Answers) {
        sender.put(Ok(self.0.clone()));
        std::future::pending::<()>().await;
    }
}

impl Launch for Fixed {
    fn source(&self, _: &Query, _: SourceSettings) -> Result<Box<dyn Source>, SourceError> {
        Ok(Box::new(self.clone()))
    }
}

/// Asserts that a backend with `source` gets the single server in `servers`, and loses it once an agent listens at its
/// address.
pub(crate) async fn expect_no_agent(source: &str, servers: Vec<Found>) {
    let response = Answer {
        found: servers,
        ..Answer::default()
    };
    let mut engine = Engine::new("shop", Arc::new(Fixed(response.clone())));
    let spec = format!(
        "version: 1\ndiscovery: {{etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}\nbackends: [{{name: web, sources: [{{{source}}}]}}]"
    );
    engine.set_spec(&load(&spec).unwrap().spec);
    // The engine runs no Docker source, so the response must also be published.
    engine.publish("lb1".parse().unwrap(), Ok(response));
    let initial = loop {
        let endpoints = engine.decide(&Endpoints::default()).endpoints.clone();
        if !endpoints.of("web").is_empty() {
            break endpoints;
        }
        engine.changed().await;
    };
    let socket_addr = initial.of("web")[0].place();
    engine.set_agents(AgentPorts::from_iter([("lb1".parse().unwrap(), socket_addr)]));
    let evaluation = engine.decide(&initial);
    assert!(evaluation.endpoints.of("web").is_empty(), "{evaluation:?}");
    let rejected = evaluation.refused.first().unwrap();
    assert!(rejected.why.contains(&socket_addr.to_string()), "{rejected:?}");
    let skipped: Vec<_> = evaluation.left_out.values().flatten().collect();
    assert_eq!(skipped, [rejected]);
}

use std::sync::Mutex;

use async_trait::async_trait;
use hafleet_model::spec;

use super::*;

/// The shared record of all fake sources. They send nothing themselves; the test uses their senders.
#[derive(Default)]
struct Stage {
    on: Mutex<BTreeMap<String, Answers>>,
    starts: Mutex<Vec<String>>,
}

struct Actor {
    name: String,
    stage: Arc<Stage>,
}

#[async_trait]
impl Source for Actor {
    async fn follow(&self, sender: &Answers) {
        let running = &self.stage.on;
        running.lock()
            .unwrap()
            .insert(self.name.clone(), sender.clone());
        std::future::pending::<()>().await;
    }
}

impl Drop for Actor {
    fn drop(&mut self) {
        self.stage.on.lock().unwrap().remove(&self.name);
    }
}

struct Theatre(Arc<Stage>);

impl Launch for Theatre {
    fn source(&self, query: &Query, _: SourceSettings) -> Result<Box<dyn Source>, SourceError> {
        if query.kind() == "etcd" {
            return Err(SourceError::unconfigured(
                query.to_string(),
                "set discovery.etcd",
            ));
        }
        self.0.starts.lock().unwrap().push(query.to_string());
        Ok(Box::new(Actor {
            name: query.to_string(),
            stage: Arc::clone(&self.0),
        }))
    }
}

fn spec(sources: &[&str]) -> Spec {
    let mut text =
        "version: 1\ndiscovery: {etcd: {endpoints: ['http://192.0.2.1:2379']}}\nbackends:\n"
            .to_owned();
    for (index, source) in sources.iter().enumerate() {
        text.push_str(&format!(
            "  - {{name: b{index}, sources: [{{{source}}}]}}\n"
        ));
    }
    spec::load(&text).unwrap().spec
}

async fn until(mut condition: impl FnMut() -> bool) {
    let wait = tokio::time::timeout(Duration::from_secs(5), async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    });
    wait.await.unwrap();
}

fn names(registry: &Stage) -> Vec<String> {
    registry.on.lock().unwrap().keys().cloned().collect()
}

#[tokio::test]
async fn shared_query_runs_once_and_stops_with_its_last_backend() {
    let registry = Arc::new(Stage::default());
    let mut engine = Engine::new("shop", Arc::new(Theatre(Arc::clone(&registry))));
    let (first, second) = (
        "file: {path: /one, port: 80}",
        "file: {path: /two, port: 80}",
    );
    engine.set_spec(&spec(&[first, first, second]));
    engine.decide(&Endpoints::default());
    until(|| names(&registry) == ["file /one", "file /two"]).await;
    engine.set_spec(&spec(&[first]));
    engine.decide(&Endpoints::default());
    until(|| names(&registry) == ["file /one"]).await;
    assert_eq!(registry.starts.lock().unwrap().len(), 2);
    drop(engine);
    until(|| names(&registry).is_empty()).await;
}

#[tokio::test]
async fn response_wakes_the_engine_and_appears_in_status() {
    let registry = Arc::new(Stage::default());
    let mut engine = Engine::new("shop", Arc::new(Theatre(Arc::clone(&registry))));
    engine.set_spec(&spec(&["file: {path: /one, port: 80}"]));
    engine.changed().await;
    engine.decide(&Endpoints::default());
    until(|| !names(&registry).is_empty()).await;
    let sender = registry.on.lock().unwrap()["file /one"].clone();
    sender.put(Ok(Answer::default()));
    engine.changed().await;
    engine.decide(&Endpoints::default());
    let status = engine.status();
    assert!(status.sources[0].answered.is_some());
    assert_eq!(status.sources[0].backends, ["b0".to_owned()].into());
}

#[tokio::test]
async fn factory_error_appears_in_status() {
    let registry = Arc::new(Stage::default());
    let mut engine = Engine::new("shop", Arc::new(Theatre(registry)));
    engine.set_spec(&spec(&["etcd: {port: 80}"]));
    engine.decide(&Endpoints::default());
    engine.changed().await;
    engine.decide(&Endpoints::default());
    let error = engine.status().sources[0].error.clone().unwrap().1;
    assert!(error.to_string().contains("set discovery.etcd"), "{error}");
}

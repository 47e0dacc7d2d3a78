//! Tests of how the engine starts, shares and stops sources, with fake sources in place of real ones.

use std::sync::Mutex;

use async_trait::async_trait;
use hafleet_model::spec;

use super::*;

/// Tracks the fake sources. They send nothing on their own: a test sends responses through the senders in `running`.
#[derive(Default)]
struct Registry {
    /// The sender of each running source, by query.
    running: Mutex<BTreeMap<String, ResponseSender>>,
    /// The queries of all sources that were ever created.
    starts: Mutex<Vec<String>>,
}

struct FakeSource {
    name: String,
    registry: Arc<Registry>,
}

#[async_trait]
impl Source for FakeSource {
    async fn discover(&self, sender: &ResponseSender) {
        let running = &self.registry.running;
        running
            .lock()
            .unwrap()
            .insert(self.name.clone(), sender.clone());
        std::future::pending::<()>().await;
    }
}

impl Drop for FakeSource {
    fn drop(&mut self) {
        self.registry.running.lock().unwrap().remove(&self.name);
    }
}

/// A factory that fails for etcd queries, and creates a [`FakeSource`] for any other query.
struct FakeFactory(Arc<Registry>);

impl SourceFactory for FakeFactory {
    fn create_source(
        &self,
        query: &Query,
        _: SourceSettings,
    ) -> Result<Box<dyn Source>, SourceError> {
        if query.kind() == "etcd" {
            return Err(SourceError::unconfigured(
                query.to_string(),
                "set discovery.etcd",
            ));
        }
        self.0.starts.lock().unwrap().push(query.to_string());
        Ok(Box::new(FakeSource {
            name: query.to_string(),
            registry: Arc::clone(&self.0),
        }))
    }
}

/// Returns a spec with one backend per source. The backends are named `b0`, `b1` and so on.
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

async fn wait_until(mut condition: impl FnMut() -> bool) {
    let wait = tokio::time::timeout(Duration::from_secs(60), async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    });
    wait.await.unwrap();
}

fn running_names(registry: &Registry) -> Vec<String> {
    registry.running.lock().unwrap().keys().cloned().collect()
}

#[tokio::test]
async fn shared_query_runs_once_and_stops_with_its_last_backend() {
    let registry = Arc::new(Registry::default());
    let mut engine = Engine::new(
        "shop",
        "lb1".parse().unwrap(),
        Arc::new(FakeFactory(Arc::clone(&registry))),
    );
    let (file_one, file_two) = (
        "file: {path: /one, port: 80}",
        "file: {path: /two, port: 80}",
    );

    // Two backends share the query for `/one`.
    engine.set_spec(&spec(&[file_one, file_one, file_two]));
    engine.evaluate(&Endpoints::default(), 0);
    wait_until(|| running_names(&registry) == ["file /one", "file /two"]).await;

    // The source for `/two` stops. The source for `/one` keeps running, and is not started a second time.
    engine.set_spec(&spec(&[file_one]));
    engine.evaluate(&Endpoints::default(), 0);
    wait_until(|| running_names(&registry) == ["file /one"]).await;
    assert_eq!(registry.starts.lock().unwrap().len(), 2);

    drop(engine);
    wait_until(|| running_names(&registry).is_empty()).await;
}

#[tokio::test]
async fn response_wakes_the_engine_and_appears_in_status() {
    let registry = Arc::new(Registry::default());
    let mut engine = Engine::new(
        "shop",
        "lb1".parse().unwrap(),
        Arc::new(FakeFactory(Arc::clone(&registry))),
    );
    engine.set_spec(&spec(&["file: {path: /one, port: 80}"]));
    // Consume the wakeup from `set_spec`, so that only the response can complete the next `changed`.
    engine.changed().await;
    engine.evaluate(&Endpoints::default(), 0);
    wait_until(|| !running_names(&registry).is_empty()).await;

    let sender = registry.running.lock().unwrap()["file /one"].clone();
    sender.send(Ok(SourceResponse::default()));
    engine.changed().await;
    engine.evaluate(&Endpoints::default(), 0);
    let status = engine.status();
    assert!(status.sources[0].responded_at.is_some());
    assert_eq!(status.sources[0].backends, ["b0".to_owned()].into());
}

#[tokio::test]
async fn factory_error_appears_in_status() {
    let registry = Arc::new(Registry::default());
    let mut engine = Engine::new(
        "shop",
        "lb1".parse().unwrap(),
        Arc::new(FakeFactory(registry)),
    );
    engine.set_spec(&spec(&["etcd: {port: 80}"]));
    // The first evaluation tries to start the source. The second evaluation records the resulting error.
    engine.evaluate(&Endpoints::default(), 0);
    engine.changed().await;
    engine.evaluate(&Endpoints::default(), 0);
    let (_since, error) = engine.status().sources[0].error.clone().unwrap();
    assert!(error.to_string().contains("set discovery.etcd"), "{error}");
}

//! A node's *local configuration*: a spec that the node runs instead of the fleet's spec, until an operator removes it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::file;
use hafleet_model::report::LocalConfiguration;
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, RevisionId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

/// The timeout for applying a local configuration. It is long enough for two HAProxy reloads and the minimum interval
/// between them.
const APPLY_TIMEOUT: Duration = Duration::from_secs(25);
const FORMAT_VERSION: u32 = 1;

/// A spec for this node only. It is stored on disk as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalConfig {
    version: u32,
    author: String,
    comment: String,
    since_ms: i64,
    spec: String,
}

impl LocalConfig {
    pub fn new(spec: String, author: String, comment: String) -> Self {
        Self {
            version: FORMAT_VERSION,
            author,
            comment,
            since_ms: jiff::Timestamp::now().as_millisecond(),
            spec,
        }
    }

    fn digest(&self) -> Digest {
        Digest::of(self.spec.as_bytes())
    }

    /// Returns the spec as a synthetic document with the revision [`Revision::LOCAL`].
    pub fn document(&self) -> Option<Document> {
        let header = Header {
            kind: DocumentKind::Spec,
            id: RevisionId {
                revision: Revision::LOCAL,
                digest: self.digest(),
            },
            parent: None,
            author: self.author.clone(),
            comment: self.comment.clone(),
            written_at_ms: self.since_ms,
            fleet_id: None,
            attachments: Vec::new(),
        };
        Document::new(header, self.spec.as_str()).ok()
    }

    /// Builds the gossip report. `error` is set if HAProxy failed to apply this configuration.
    pub fn report(&self, error: Option<String>) -> LocalConfiguration {
        LocalConfiguration {
            author: self.author.clone(),
            comment: self.comment.clone(),
            since_ms: self.since_ms,
            error,
        }
    }

    pub fn spec(&self) -> &str {
        &self.spec
    }

    pub fn describe(&self) -> String {
        let since = jiff::Timestamp::from_millisecond(self.since_ms).unwrap_or_default();
        let since = since.strftime("%Y-%m-%dT%H:%M:%SZ");
        format!(
            "it runs a local configuration, set by {} at {since}",
            self.author
        )
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LocalConfigError {
    #[error("{path}: {source}")]
    Persist { path: String, source: io::Error },
    /// HAProxy could not apply the configuration. The store holds its previous content again.
    #[error("HAProxy failed to apply the configuration, and keeps running the previous one: {0}")]
    Rejected(String),
    /// The configuration is stored, but the result of applying it is not known yet.
    #[error(
        "the configuration is stored, but HAProxy did not apply it within {APPLY_TIMEOUT:?}; check `hafleet node show`"
    )]
    TimedOut,
}

/// Persists the local configuration, and passes it to the data plane's control loop, which applies it to HAProxy.
/// Clones share the same state.
#[derive(Debug, Clone)]
pub struct LocalConfigStore {
    path: Arc<Path>,
    write_lock: Arc<Mutex<()>>,
    current: watch::Sender<Option<Arc<LocalConfig>>>,
    /// The digest of the configuration that the control loop last tried to apply, and the result.
    outcome: watch::Sender<Option<(Digest, Result<(), String>)>>,
}

impl LocalConfigStore {
    /// Opens the store at `path`. A missing file means that the node has no local configuration.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed. A broken file is not ignored, because the node would then silently
    /// switch to the fleet's spec, which may handle traffic differently.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let config = match std::fs::read(&path) {
            Ok(bytes) => {
                Some(serde_json::from_slice::<LocalConfig>(&bytes).map_err(io::Error::other)?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if let Some(config) = config
            .as_ref()
            .filter(|config| config.version != FORMAT_VERSION)
        {
            let message = format!(
                "unsupported format version {} (expected {FORMAT_VERSION})",
                config.version
            );
            return Err(io::Error::other(message));
        }
        Ok(Self {
            path: path.into(),
            write_lock: Arc::default(),
            current: watch::Sender::new(config.map(Arc::new)),
            outcome: watch::Sender::default(),
        })
    }

    pub fn watch(&self) -> watch::Receiver<Option<Arc<LocalConfig>>> {
        self.current.subscribe()
    }

    pub fn current(&self) -> Option<Arc<LocalConfig>> {
        self.current.borrow().clone()
    }

    /// Stores `config` and waits until HAProxy runs it.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if the apply fails or times out. A failed apply restores the previous
    /// configuration, but a timeout leaves `config` stored.
    pub async fn apply(&self, config: LocalConfig) -> Result<(), LocalConfigError> {
        let _guard = self.write_lock.lock().await;
        let (previous, digest) = (self.current(), config.digest());
        // Discard the result of any earlier attempt with the same digest.
        self.outcome.send_replace(None);
        self.persist_and_publish(Some(Arc::new(config)))?;
        let mut outcomes = self.outcome.subscribe();
        let matching_outcome = outcomes.wait_for(|outcome| {
            outcome
                .as_ref()
                .is_some_and(|(applied_digest, _)| *applied_digest == digest)
        });
        let received = timeout(APPLY_TIMEOUT, matching_outcome)
            .await
            .map_err(|_| LocalConfigError::TimedOut)?;
        // `wait_for` fails only if the channel closes. That cannot happen, because `self` owns the sender.
        let received = received.ok().and_then(|outcome| outcome.clone());
        match received {
            Some((_, Err(reason))) => {
                self.persist_and_publish(previous)?;
                Err(LocalConfigError::Rejected(reason))
            }
            Some((_, Ok(()))) | None => Ok(()),
        }
    }

    /// Stores `config`, which HAProxy already runs, without waiting for an apply.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn adopt(&self, config: LocalConfig) -> Result<(), LocalConfigError> {
        let _guard = self.write_lock.lock().await;
        self.persist_and_publish(Some(Arc::new(config)))
    }

    /// Removes and returns the local configuration. The node then runs the fleet's spec again.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub async fn remove(&self) -> Result<Option<Arc<LocalConfig>>, LocalConfigError> {
        let _guard = self.write_lock.lock().await;
        let previous = self.current();
        if previous.is_some() {
            self.persist_and_publish(None)?;
        }
        Ok(previous)
    }

    /// Records the control loop's result for the configuration with this digest. This wakes [`Self::apply`].
    pub fn record_outcome(&self, digest: Digest, outcome: Result<(), String>) {
        self.outcome.send_replace(Some((digest, outcome)));
    }

    fn persist_and_publish(
        &self,
        config: Option<Arc<LocalConfig>>,
    ) -> Result<(), LocalConfigError> {
        let result = match &config {
            Some(config) => serde_json::to_vec(config)
                .map_err(io::Error::other)
                .and_then(|bytes| file::write(&self.path, &bytes, file::PRIVATE)),
            None => match file::remove(&self.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            },
        };
        result.map_err(|source| LocalConfigError::Persist {
            path: self.path.display().to_string(),
            source,
        })?;
        self.current.send_replace(config);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_config(text: &str) -> LocalConfig {
        LocalConfig::new(text.into(), "ada (admin)".into(), "manual change".into())
    }

    /// Spawns a fake control loop that reports `outcome` for the next configuration.
    fn spawn_fake_loop(
        store: &LocalConfigStore,
        outcome: Result<(), String>,
    ) -> tokio::task::JoinHandle<()> {
        let (store, mut changes) = (store.clone(), store.watch());
        tokio::spawn(async move {
            changes.changed().await.unwrap();
            let digest = changes
                .borrow()
                .as_ref()
                .map(|config| config.digest())
                .unwrap();
            store.record_outcome(digest, outcome);
        })
    }

    #[tokio::test]
    async fn local_config_survives_restart_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("local.json");
        let store = LocalConfigStore::open(path.clone()).unwrap();
        assert!(store.current().is_none());
        let fake_loop = spawn_fake_loop(&store, Ok(()));
        store.apply(local_config("version: 1")).await.unwrap();
        fake_loop.await.unwrap();

        let reopened = LocalConfigStore::open(path.clone()).unwrap();
        assert_eq!(reopened.current(), store.current());
        let document = reopened.current().unwrap().document().unwrap();
        assert_eq!(
            (document.revision(), document.body()),
            (Revision::LOCAL, "version: 1")
        );
        assert!(reopened.remove().await.unwrap().is_some());
        assert!(reopened.remove().await.unwrap().is_none());
        assert!(LocalConfigStore::open(path).unwrap().current().is_none());
    }

    #[tokio::test]
    async fn previous_config_is_restored_after_a_failed_apply() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("local.json");
        let store = LocalConfigStore::open(path.clone()).unwrap();
        let fake_loop = spawn_fake_loop(&store, Ok(()));
        store.apply(local_config("version: 1")).await.unwrap();
        fake_loop.await.unwrap();
        let fake_loop = spawn_fake_loop(&store, Err("port already in use".into()));
        let error = store
            .apply(local_config("version: 1 # b"))
            .await
            .unwrap_err();
        fake_loop.await.unwrap();
        assert!(error.to_string().contains("port already in use"), "{error}");
        for store in [store, LocalConfigStore::open(path).unwrap()] {
            assert_eq!(store.current().unwrap().spec, "version: 1");
        }
    }

    #[test]
    fn corrupt_file_or_unknown_version_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("local.json");
        for text in [
            "",
            "{}",
            "{\"version\":2,\"author\":\"\",\"comment\":\"\",\"since_ms\":0,\"spec\":\"\"}",
        ] {
            std::fs::write(&path, text).unwrap();
            assert!(LocalConfigStore::open(path.clone()).is_err(), "{text}");
        }
    }
}

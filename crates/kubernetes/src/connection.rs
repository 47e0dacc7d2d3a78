//! Builds a cluster's client from its kubeconfig, and rebuilds it when the credentials may have changed.
//!
//! The configured file is the only source of credentials. `$KUBECONFIG`, `~/.kube` and a pod's service account are
//! never used.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use hafleet_discovery::SourceError;
use hafleet_discovery::kubernetes::ClusterSettings;
use hafleet_model::Digest;
use kube::Client;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{error, kubeconfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a client. It exceeds the time limit of a credential plugin, whose error is more specific.
const BUILD_TIMEOUT: Duration = Duration::from_secs(20);
/// A client that has failed or whose credentials are expiring is replaced only once it is this old. This limits how
/// often the credential plugin runs.
const MIN_CLIENT_AGE: Duration = Duration::from_secs(5);

/// A client that may still be under construction. All callers await the same build, and get clones of its result.
type PendingClient = Shared<BoxFuture<'static, Result<BuiltClient, String>>>;

#[derive(Clone)]
struct BuiltClient {
    client: Client,
    /// The age at which the credentials must be loaded again.
    refresh_after: Option<Duration>,
}

pub(crate) struct Connection {
    /// The cluster's name, for messages.
    pub(crate) cluster: String,
    settings: ClusterSettings,
    cached: Mutex<Option<CachedClient>>,
}

struct CachedClient {
    client: PendingClient,
    /// The digest of the kubeconfig when the build started.
    kubeconfig_digest: Digest,
    created_at: Instant,
    /// Whether a request has failed since the client was created.
    has_failed: bool,
}

impl CachedClient {
    /// Returns whether the client should be rebuilt. A running build is replaced only if the kubeconfig has changed.
    fn is_stale(&self, kubeconfig_digest: Digest) -> bool {
        let age = self.created_at.elapsed();
        let is_unusable = match self.client.peek() {
            // The build is still running.
            None => false,
            Some(Err(_)) => true,
            Some(Ok(built)) => self.has_failed || built.refresh_after.is_some_and(|at| age >= at),
        };
        let has_file_changed = self.kubeconfig_digest != kubeconfig_digest;
        has_file_changed || (is_unusable && age >= MIN_CLIENT_AGE)
    }
}

impl Connection {
    pub(crate) fn new(cluster: String, settings: ClusterSettings) -> Self {
        Self {
            cluster,
            settings,
            cached: Mutex::default(),
        }
    }

    /// Returns a client for the current content of the kubeconfig.
    pub(crate) async fn client(&self) -> Result<Client, SourceError> {
        let build = async {
            let content = tokio::fs::read(&self.settings.kubeconfig).await;
            let content = content.map_err(|error| error.to_string())?;
            self.cached_or_new(Digest::of(&content)).await
        };
        let timed_out = |_| Err(format!("loading it took more than {BUILD_TIMEOUT:?}"));
        let built = timeout(BUILD_TIMEOUT, build)
            .await
            .unwrap_or_else(timed_out);
        built.map(|built| built.client).map_err(|reason| {
            let file = self.settings.kubeconfig.display();
            error::denied(&self.cluster, format!("cannot use {file}: {reason}"))
        })
    }

    /// Records a failed request, so that the client is replaced once it is [`MIN_CLIENT_AGE`] old. The new client
    /// rereads certificates and tokens, and opens new connections.
    pub(crate) fn record_failure(&self) {
        if let Some(cached) = &mut *self.cached.lock() {
            cached.has_failed = true;
        }
    }

    fn cached_or_new(&self, kubeconfig_digest: Digest) -> PendingClient {
        let mut cached = self.cached.lock();
        cached.take_if(|cached| cached.is_stale(kubeconfig_digest));
        let cached = cached.get_or_insert_with(|| {
            // The build has its own task, so that a plugin's time limit applies even if no caller is waiting.
            let build = AbortOnDropHandle::new(tokio::spawn(build_client(self.settings.clone())));
            let client = build.map(|joined| joined.map_err(|error| error.to_string())?);
            CachedClient {
                client: client.boxed().shared(),
                kubeconfig_digest,
                created_at: Instant::now(),
                has_failed: false,
            }
        });
        cached.client.clone()
    }
}

async fn build_client(settings: ClusterSettings) -> Result<BuiltClient, String> {
    let (mut config, refresh_after) = kubeconfig::load(settings).await?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // With retries, a throttled or failing request would end in a timeout, which hides the API server's status code.
    config.default_retry = false;
    // The conversion blocks while it reads certificates and keys.
    #[expect(
        clippy::disallowed_methods,
        reason = "one build runs at a time per kubeconfig"
    )]
    let build = tokio::task::spawn_blocking(|| {
        Client::try_from(config).map_err(|error| error::describe(&error))
    });
    Ok(BuiltClient {
        client: build.await.map_err(|error| error.to_string())??,
        refresh_after,
    })
}

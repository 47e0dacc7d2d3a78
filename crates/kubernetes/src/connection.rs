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
use kube::config::{ExecInteractiveMode, KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use crate::error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for building a client. Building runs the kubeconfig's credential plugin, which may hang.
const BUILD_TIMEOUT: Duration = Duration::from_secs(15);
/// A client whose build or request failed is replaced only once it is this old. This limits how often the credential
/// plugin runs.
const MIN_CLIENT_AGE: Duration = Duration::from_secs(5);

/// A client that may still be under construction. All callers await the same build, and get clones of its result.
type PendingClient = Shared<BoxFuture<'static, Result<Client, String>>>;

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
        // `peek` returns `None` while the build is running.
        let is_broken = self
            .client
            .peek()
            .is_some_and(|built| built.is_err() || self.has_failed);
        let has_file_changed = self.kubeconfig_digest != kubeconfig_digest;
        has_file_changed || (is_broken && self.created_at.elapsed() >= MIN_CLIENT_AGE)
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
        let timed_out = |_| {
            Err(format!(
                "its credential plugin did not finish within {BUILD_TIMEOUT:?}"
            ))
        };
        let built = timeout(BUILD_TIMEOUT, build)
            .await
            .unwrap_or_else(timed_out);
        built.map_err(|reason| {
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
            let settings = self.settings.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "one build runs at a time per kubeconfig"
            )]
            let build = tokio::task::spawn_blocking(move || build_client(&settings));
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

/// Builds a client. Blocks while it reads files and runs a credential plugin.
fn build_client(settings: &ClusterSettings) -> Result<Client, String> {
    let kubeconfig =
        Kubeconfig::read_from(&settings.kubeconfig).map_err(error::describe_kubeconfig)?;
    let options = KubeConfigOptions {
        context: settings.context.clone(),
        ..KubeConfigOptions::default()
    };
    let config = Handle::current().block_on(Config::from_custom_kubeconfig(kubeconfig, &options));
    let mut config = config.map_err(error::describe_kubeconfig)?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // With retries, a throttled or failing request would end in a timeout, which hides the API server's status code.
    config.default_retry = false;
    if let Some(plugin) = &mut config.auth_info.exec {
        plugin.interactive_mode = Some(ExecInteractiveMode::Never);
    }
    Client::try_from(config).map_err(|error| error::describe(&error))
}

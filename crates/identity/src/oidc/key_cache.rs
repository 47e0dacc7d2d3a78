//! Fetches and caches the public keys with which OpenID Connect providers sign ID tokens.
//!
//! Unauthenticated clients can trigger a fetch, so each provider's keys are fetched at most once per minute.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::block_in_place;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::discovery::fetch_keys;
use super::{IdTokenError, KeySet, trust};
use crate::https::HttpsClient;

const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// The age at which keys are fetched again, so that a withdrawn key stops working.
const REFRESH_AGE: Duration = Duration::from_mins(10);
/// While refreshes fail, the cached keys remain in use until they reach this age.
const MAX_AGE: Duration = Duration::from_hours(24);
/// The total timeout for fetching the provider's metadata and keys. The agent closes a sign-in connection after 30 s,
/// and must respond before then.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);

/// The location of a provider's keys. Providers with the same source share their keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeySource {
    pub issuer: String,
    /// The CAs that verify the issuer's HTTPS certificate. `None` selects the system's CAs.
    pub ca_pem: Option<Arc<str>>,
}

impl KeySource {
    async fn fetch(self) -> Result<KeySet, String> {
        let trust = block_in_place(|| trust(self.ca_pem.as_deref()));
        let client = HttpsClient::new(&trust.map_err(|error| error.to_string())?);
        let keys = fetch_keys(&client, &self.issuer).await;
        keys.map_err(|error| error.to_string())
    }
}

/// An in-memory cache of the keys from each [`KeySource`].
#[derive(Debug, Default)]
pub struct KeyCache(Mutex<HashMap<KeySource, Arc<CachedKeys>>>);

impl KeyCache {
    /// Calls `verify` with the keys from `source`. Fetches the keys if they are missing or stale, or if `verify`
    /// reports an unknown key or a bad signature.
    ///
    /// # Errors
    /// Returns the error of `verify`, or reports that the keys of `provider` are unavailable.
    pub async fn verify<T>(
        &self,
        provider: &str,
        source: KeySource,
        verify: impl Fn(&KeySet) -> Result<T, IdTokenError>,
    ) -> Result<T, IdTokenError> {
        let cached = Arc::clone(self.0.lock().entry(source.clone()).or_default());
        cached.verify(provider, source.fetch(), verify).await
    }

    pub fn retain(&self, in_use: &[KeySource]) {
        self.0.lock().retain(|source, _| in_use.contains(source));
    }
}

/// The cache entry of one [`KeySource`].
#[derive(Debug, Default)]
pub(super) struct CachedKeys {
    /// The keys from the last successful fetch, and the time of that fetch.
    keys: Mutex<Option<(Arc<KeySet>, Instant)>>,
    /// Locked during a fetch. A caller that can verify its token with fresh cached keys does not take this lock.
    last_fetch: Arc<tokio::sync::Mutex<Option<FetchAttempt>>>,
}

#[derive(Debug)]
struct FetchAttempt {
    finished_at: Instant,
    result: Result<(), String>,
}

impl CachedKeys {
    pub(super) async fn verify<T>(
        self: Arc<Self>,
        provider: &str,
        fetch: impl Future<Output = Result<KeySet, String>> + Send + 'static,
        verify: impl Fn(&KeySet) -> Result<T, IdTokenError>,
    ) -> Result<T, IdTokenError> {
        // Some providers rotate keys without changing the key ID, so a bad signature also causes a fetch.
        if let Some(result) = self.keys_newer_than(REFRESH_AGE).map(|keys| verify(&keys))
            && !matches!(
                result,
                Err(IdTokenError::UnknownKey | IdTokenError::BadSignature | IdTokenError::ShortKey)
            )
        {
            return result;
        }

        // If the fetch fails, keep using the cached keys. Report the fetch error only if the token's key is not cached.
        let fetched = Arc::clone(&self).refresh(fetch).await;
        let keys = self.keys_newer_than(MAX_AGE);
        let result = keys.map_or(Err(IdTokenError::UnknownKey), |keys| verify(&keys));
        match (result, fetched) {
            (Err(IdTokenError::UnknownKey), Err(reason)) => Err(IdTokenError::KeysUnavailable {
                provider: provider.to_owned(),
                reason,
            }),
            (result, _) => result,
        }
    }

    fn keys_newer_than(&self, age: Duration) -> Option<Arc<KeySet>> {
        let (keys, fetched_at) = self.keys.lock().clone()?;
        (fetched_at.elapsed() < age).then_some(keys)
    }

    /// Runs `fetch`. Within [`MIN_FETCH_INTERVAL`] of the previous attempt, returns that attempt's result instead.
    async fn refresh(
        self: Arc<Self>,
        fetch: impl Future<Output = Result<KeySet, String>> + Send + 'static,
    ) -> Result<(), String> {
        let mut last_fetch = Arc::clone(&self.last_fetch).lock_owned().await;
        if let Some(attempt) = &*last_fetch
            && attempt.finished_at.elapsed() < MIN_FETCH_INTERVAL
        {
            return attempt.result.clone();
        }
        // The fetch has its own task, so that a caller cannot abort it by disconnecting.
        let task = tokio::spawn(async move {
            let fetched = timeout(FETCH_TIMEOUT, fetch).await;
            let fetched = fetched.unwrap_or_else(|_| Err("the request timed out".to_owned()));
            let finished_at = Instant::now();
            let result = fetched.map(|keys| *self.keys.lock() = Some((keys.into(), finished_at)));
            if let Err(reason) = &result {
                tracing::warn!(reason, "cannot fetch the keys of a sign-in provider");
            }
            *last_fetch = Some(FetchAttempt {
                finished_at,
                result: result.clone(),
            });
            result
        });
        task.await.map_err(|error| error.to_string())?
    }
}

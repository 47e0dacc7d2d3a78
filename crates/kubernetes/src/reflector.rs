//! A *reflector* maintains a local cache of one kind of Kubernetes resource. It lists all objects, and then applies the
//! changes from a series of short watches. Each watch resumes at the *resource version* of the list or the last event.
//!
//! The cache holds only each object's [`Projection`], the type parameter `P`: the few fields that discovery needs.
//!
//! `kube::runtime::watcher` is not used, because it reconnects silently and its lists have no time limit. With that
//! watcher, a frozen API server would look like a server that has no changes to report.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use hafleet_discovery::SourceError;
use hafleet_kit::backoff::{Backoff, with_jitter};
use kube::api::{ListParams, ObjectList, WatchEvent, WatchParams};
use kube::core::Request;
use kube::{Client, Resource as _, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::connection::Connection;
use crate::error;
use crate::resources::Projection;

/// The number of objects per page of a list. At most one page of complete objects is in memory at a time.
const PAGE_SIZE: u32 = 100;
/// The time limit for one page of a list, or for the start of a short watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which the API server ends a watch. A watch that ends on time shows that the server still responds.
const WATCH_SECONDS: u32 = 15;
/// The duration of the first watch after a list. Some proxies send a watch's headers only with its first event or at
/// its end, so only a short watch is certain to start soon.
const SHORT_WATCH_SECONDS: u32 = 1;
/// The client's time limit for a watch. If a watch is still open after this time, the server counts as unreachable.
const WATCH_DEADLINE: Duration = Duration::from_secs(20);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// The HTTP status for a resource version that the API server no longer has.
const GONE: u16 = 410;

/// The cached objects of a [`Collection`], by name.
pub(crate) type Objects<P> = BTreeMap<String, P>;

/// All objects, or the error that prevents reading them. `None` until the reflector first succeeds or fails.
pub(crate) type Cache<P> = Option<Result<Objects<P>, SourceError>>;

/// A running reflector, which stops when it is dropped.
pub(crate) struct Reflector<P> {
    pub(crate) cache: watch::Receiver<Cache<P>>,
    _task: AbortOnDropHandle<()>,
}

impl<P: Projection> Reflector<P> {
    pub(crate) fn start(collection: Collection<P>) -> Self {
        let (sender, cache) = watch::channel(None);
        let task = tokio::spawn(async move { collection.reflect(&sender).await });
        Self {
            cache,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

/// The objects of one kind in a namespace, or in the whole cluster.
pub(crate) struct Collection<P> {
    connection: Arc<Connection>,
    request: Request,
    /// The name for messages, such as `services in namespace shop`.
    name: String,
    projection: PhantomData<P>,
}

impl<P: Projection> Collection<P> {
    pub(crate) fn new(connection: Arc<Connection>, namespace: Option<&str>) -> Self {
        let kind = P::Resource::plural(&());
        Self {
            connection,
            request: Request::new(P::Resource::url_path(&(), namespace)),
            name: match namespace {
                Some(namespace) => format!("{kind} in namespace {namespace}"),
                None => kind.into_owned(),
            },
            projection: PhantomData,
        }
    }

    /// Checks the `list` and `watch` permissions, without transferring the collection.
    pub(crate) async fn check_access(&self) -> Result<(), SourceError> {
        let page = self.list_page(&ListParams::default().limit(1)).await?;
        let version = page.metadata.resource_version.unwrap_or_default();
        let client = self.connection.client().await?;
        let watch = self.open_watch(&client, &version, SHORT_WATCH_SECONDS);
        self.send(watch, REQUEST_TIMEOUT).await.map(drop)
    }

    /// Updates `cache` indefinitely. After a failure, the cache holds the error until a new list and watch succeed.
    async fn reflect(&self, cache: &watch::Sender<Cache<P>>) {
        let mut backoff = BACKOFF;
        loop {
            if let Err(error) = self.list_and_watch(cache, &mut backoff).await {
                tracing::debug!(collection = self.name, %error, "Kubernetes watch failed");
                cache.send_replace(Some(Err(error)));
            }
            sleep(with_jitter(backoff.next_delay(), rand::random())).await;
        }
    }

    /// Fills `cache` and keeps it current. Returns `Ok` when a new list is needed.
    async fn list_and_watch(
        &self,
        cache: &watch::Sender<Cache<P>>,
        backoff: &mut Backoff,
    ) -> Result<(), SourceError> {
        let (objects, mut version) = self.list().await?;
        let mut uncached_list = Some(objects);
        loop {
            let (seconds, start_limit) = match uncached_list {
                Some(_) => (SHORT_WATCH_SECONDS, REQUEST_TIMEOUT),
                None => (WATCH_SECONDS, WATCH_DEADLINE),
            };
            // Renewing the credentials takes time, which must not count toward the watch's deadline.
            let client = self.connection.client().await?;
            let started_at = Instant::now();
            let watch = self.open_watch(&client, &version, seconds);
            let events = self.send(watch, start_limit).await?;
            // Store the list in the cache only after a watch has opened. The credentials may allow `list` but not
            // `watch`. Storing the list earlier would then make the cache alternate between the list and an error.
            if let Some(objects) = uncached_list.take() {
                cache.send_replace(Some(Ok(objects)));
            }
            let watching = apply_events(events, cache, &mut version);
            let Ok(watch_result) = timeout_at(started_at + WATCH_DEADLINE, watching).await else {
                return Err(self.record_timeout(WATCH_DEADLINE));
            };
            match watch_result {
                Err(kube::Error::Api(status)) if status.code == GONE => return Ok(()),
                Err(error) => return Err(self.record_error(&error)),
                // The watch ended early, so list again. The server may have restarted with different data, or a proxy
                // may be dropping events.
                Ok(()) if started_at.elapsed().as_secs_f64() < f64::from(seconds) * 0.9 => {
                    return Ok(());
                }
                // The watch ended on schedule, so the next watch can resume at `version`.
                Ok(()) => backoff.reset(),
            }
        }
    }

    /// Returns all objects and the resource version of the list. Fails unless every page is received.
    async fn list(&self) -> Result<(Objects<P>, String), SourceError> {
        let mut params = ListParams::default().limit(PAGE_SIZE);
        let mut objects = Objects::new();
        loop {
            let page = self.list_page(&params).await?;
            let items = page.items.into_iter();
            objects.extend(items.map(|object| (object.name_any(), P::project(object))));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok((objects, page.metadata.resource_version.unwrap_or_default()));
            }
        }
    }

    async fn list_page(&self, params: &ListParams) -> Result<ObjectList<P::Resource>, SourceError> {
        let client = self.connection.client().await?;
        let request = async {
            let request = self.request.list(params);
            client
                .request(request.map_err(kube::Error::BuildRequest)?)
                .await
        };
        let page: ObjectList<_> = self.send(request, REQUEST_TIMEOUT).await?;
        // Unrelated JSON, for example from a proxy, can parse as an empty list.
        if page
            .metadata
            .resource_version
            .as_deref()
            .is_none_or(str::is_empty)
        {
            let what = format!("cluster {}", self.connection.cluster);
            let reason = format!("the list of {} has no resource version", self.name);
            return Err(SourceError::malformed(what, reason));
        }
        Ok(page)
    }

    /// Starts a watch for the changes after resource version `version`. The API server ends the watch after `seconds`.
    async fn open_watch(
        &self,
        client: &Client,
        version: &str,
        seconds: u32,
    ) -> kube::Result<impl Stream<Item = kube::Result<WatchEvent<P::Resource>>> + use<P>> {
        let params = WatchParams::default().timeout(seconds);
        let request = self.request.watch(&params, version);
        client
            .request_events(request.map_err(kube::Error::BuildRequest)?)
            .await
    }

    async fn send<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
        limit: Duration,
    ) -> Result<T, SourceError> {
        let response = timeout(limit, request).await;
        let response = response.map_err(|_| self.record_timeout(limit))?;
        response.map_err(|error| self.record_error(&error))
    }

    /// Marks the connection as failed, so that its client is rebuilt, and converts `error`.
    fn record_error(&self, error: &kube::Error) -> SourceError {
        self.connection.record_failure();
        error::classify(&self.connection.cluster, &self.name, error)
    }

    /// Marks the connection as failed, and returns the error for a request that took longer than `limit`.
    fn record_timeout(&self, limit: Duration) -> SourceError {
        self.connection.record_failure();
        let reason = format!("no complete response for {} within {limit:?}", self.name);
        error::unreachable(&self.connection.cluster, reason)
    }
}

/// Applies `events` to `cache` until the watch ends, and advances `version`.
async fn apply_events<P: Projection>(
    events: impl Stream<Item = kube::Result<WatchEvent<P::Resource>>>,
    cache: &watch::Sender<Cache<P>>,
    version: &mut String,
) -> kube::Result<()> {
    let mut events = pin!(events);
    while let Some(event) = events.next().await {
        let (object, exists) = match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, true),
            WatchEvent::Deleted(object) => (object, false),
            WatchEvent::Bookmark(bookmark) => {
                *version = bookmark.metadata.resource_version;
                continue;
            }
            WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
        };
        *version = object.resource_version().ok_or_else(|| {
            kube::Error::SerdeError(serde::de::Error::missing_field("resourceVersion"))
        })?;
        let name = object.name_any();
        let new = exists.then(|| P::project(object));
        // Many events, such as Node heartbeats, change no cached field. Do not wake the cache's readers for those.
        cache.send_if_modified(|cache| {
            let Some(Ok(objects)) = cache else {
                return false;
            };
            let old = objects.remove(&name);
            let is_modified = old != new;
            if let Some(new) = new {
                objects.insert(name, new);
            }
            is_modified
        });
    }
    Ok(())
}

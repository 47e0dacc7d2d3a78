//! Queries HAProxy's statistics, servers and certificates.
//!
//! The *active process* is the HAProxy process that accepts new connections. An *old process* is one that a reload has
//! replaced. It keeps serving its remaining clients.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hafleet_statistics::Statistics;

use super::super::backend_traffic::BackendTraffic;
use super::super::old_processes;
use super::super::old_servers::OldServers;
use super::super::traffic::NodeTraffic;
use super::Inspector;
use crate::render;
use crate::render::RenderedBackend;
use crate::runtime::{Command, Info, RuntimeError, RuntimeSocket, ServedCertificate};

/// The timeout for a traffic query. It is short because traffic queries run one at a time, so a slow query delays all
/// other callers.
const TRAFFIC_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The unparsed statistics of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RawStats {
    /// The output of `show stat`, or an empty string if it was not requested.
    pub stat: String,
    /// The output of `show info`, or an empty string if it was not requested.
    pub info: String,
}

impl Inspector {
    /// Returns the client traffic of the active process and all old processes combined.
    ///
    /// After the first call, the agent polls each old process until its last client disconnects. The polling delays the
    /// exit of that process by up to a second.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn traffic(&self) -> Result<NodeTraffic, RuntimeError> {
        let _guard = self.old_stats().lock_for_query().await;
        // `total_traffic` returns `None` if a reload replaces the active process during the query. Retry in that case.
        loop {
            let active_counters = match self.live_process() {
                Some(current) => {
                    let socket =
                        RuntimeSocket::new(&current.socket).with_timeout(TRAFFIC_QUERY_TIMEOUT);
                    Some((current.process, socket.traffic().await))
                }
                None => None,
            };
            let inspector = self.clone();
            // Run this in a separate task, which continues if the caller is cancelled. Cancelling it midway would lose
            // the old processes' counters.
            let sum_task = tokio::spawn(async move {
                let live_process = || inspector.live_process().map(|current| current.process);
                inspector
                    .old_stats()
                    .total_traffic(active_counters, live_process)
                    .await
            });
            if let Ok(Some(result)) = sum_task.await {
                return result;
            }
        }
    }

    /// Returns the traffic that [`Self::traffic`] has found since the previous call, for each backend that had any.
    pub async fn take_backend_traffic(&self) -> BTreeMap<String, BackendTraffic> {
        self.old_stats().take_backend_traffic().await
    }

    /// Returns the number of client connections to the active process, and the time after a reload at which that
    /// process would close them. Returns `None` if it has no such limit, or does not respond.
    pub async fn connections_at_risk(&self) -> Option<(u64, Duration)> {
        let limit = old_processes::hard_stop_after(&self.config_text_or_empty())?;
        Some((self.traffic().await.ok()?.serving_connections(), limit))
    }

    /// Returns all certificates that the active process has loaded, whether or not the fleet manages them. The list is
    /// empty if HAProxy is not running.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn served_certificates(&self) -> Result<Vec<ServedCertificate>, RuntimeError> {
        let query = |socket: RuntimeSocket| async move { socket.served_certificates().await };
        Ok(self.query_active(query).await?.unwrap_or_default())
    }

    /// Returns `(name, is_managed_by_fleet)` for the certificate `file`.
    ///
    /// If `file` is in the fleet's or the node's certificate directory, `name` is the path relative to that directory.
    /// The spec uses this name. For any other file, `name` is the full path.
    pub fn certificate_name(&self, file: &str) -> (String, bool) {
        let relative_to = |dir: &Path| {
            let name = Path::new(file).strip_prefix(dir).ok()?;
            name.to_str().map(str::to_owned)
        };
        match relative_to(self.certificates().dir()) {
            Some(name) => (name, true),
            None => {
                let local_name = relative_to(Path::new(&self.node().certificate_dir));
                (local_name.unwrap_or_else(|| file.to_owned()), false)
            }
        }
    }

    /// Returns the statistics of one backend's servers, or `None` if HAProxy is not running. Unused `server-template`
    /// slots are omitted. `backend_id` is the numeric ID in the `iid` column of `show stat`. `server_id`, from the
    /// `sid` column, selects a single server.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn server_stats(
        &self,
        backend_id: u64,
        server_id: Option<u64>,
    ) -> Result<Option<Statistics>, RuntimeError> {
        // The IDs belong to one process, so the query must not be repeated after a reload.
        let Some(current) = self.live_process() else {
            return Ok(None);
        };
        let rows = RuntimeSocket::new(&current.socket)
            .raw_server_stat(backend_id, server_id)
            .await?;
        Ok(Statistics::parse(&self.for_readers(rows)).ok())
    }

    /// Returns the active process's unparsed statistics, or `None` if HAProxy is not running.
    ///
    /// `mask` selects the rows of `show stat`: 1 for frontends, 2 for backends, 4 for servers and 8 for listeners
    /// (Management Guide, section 9.3). `with_info` adds `show info`.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn raw_stats(
        &self,
        mask: u8,
        with_info: bool,
    ) -> Result<Option<RawStats>, RuntimeError> {
        self.query_active(|socket| async move {
            let mut stats = RawStats::default();
            if mask != 0 {
                stats.stat = self.for_readers(socket.raw_stat(mask).await?);
            }
            if with_info {
                stats.info = socket.query(&Command::from_static("show info")).await?;
            }
            Ok(stats)
        })
        .await
    }

    /// Returns `show info` of the active process, or `None` if HAProxy is not running.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond.
    pub async fn info(&self) -> Result<Option<Info>, RuntimeError> {
        self.query_active(|socket| async move { socket.info().await })
            .await
    }

    /// Removes the unused `server-template` slots from a statistics page, and replaces the states that ejection and
    /// fail-open have set by the results of the health checks.
    fn for_readers(&self, page: String) -> String {
        let page = render::without_empty_slots(page, || self.config_text_or_empty());
        self.shared.health_overrides.lock().correct(page)
    }

    /// Reads the configuration file. Callers need it to tell which servers are `server-template` slots.
    fn config_text_or_empty(&self) -> String {
        self.files()
            .read_config()
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Returns the unparsed stick table headers (`show table`), or an empty string if HAProxy is not running.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn stick_tables(&self) -> Result<String, RuntimeError> {
        let command = &Command::from_static("show table");
        let query = |socket: RuntimeSocket| async move { socket.query(command).await };
        Ok(self.query_active(query).await?.unwrap_or_default())
    }

    /// Enables the collection of statistics for [`Self::old_process_stats`].
    pub fn follow_old_processes(&self) {
        self.shared.old_stats.enable_raw_stats();
    }

    /// Returns the unparsed statistics of old processes, without listener rows. A process that has exited since the
    /// last call appears one last time, with its final counters.
    pub async fn old_process_stats(&self) -> Vec<RawStats> {
        self.shared.old_stats.raw_stats().await
    }

    /// Returns the servers of `backend` that each old process still uses, by PID. A process is omitted if it was
    /// soft-stopped before the first call of [`Self::traffic`], for example by a previous agent.
    pub async fn old_servers(&self, backend: &str) -> BTreeMap<u32, OldServers> {
        let (inspector, backend) = (self.clone(), backend.to_owned());
        // The task continues if the caller is cancelled. Cancelling it midway would close the sessions for good.
        let task = tokio::spawn(async move { inspector.old_stats().servers_of(&backend).await });
        task.await.unwrap_or_default()
    }

    /// Returns the backends that the old process `pid` still serves, or `None` if they are unknown. Not cancel-safe.
    pub async fn old_backends(&self, pid: u32) -> Option<Vec<String>> {
        self.old_stats().busy_backends(pid).await
    }

    /// Returns how many servers of `backend` should be taking requests. Returns `None` if this agent has not applied
    /// such a backend to the active process.
    pub fn expected_servers(&self, backend: &str) -> Option<u64> {
        self.with_applied_backend(backend, RenderedBackend::expected_servers)
    }

    /// Returns the `expected_up` of `backend` in the spec that was last applied.
    pub fn expected_up(&self, backend: &str) -> Option<u32> {
        let applied = self.shared.last_applied.lock();
        let (_, rendered) = applied.as_ref()?;
        rendered.expected_up(backend)
    }

    /// Returns the [last resorts](RenderedBackend::last_resorts) of `backend`. These backup servers have weight 0, but
    /// get requests if no other server is usable. Returns `None` unless the backend has `prefer_own_zone`.
    pub fn last_resorts(&self, backend: &str) -> Option<Vec<Arc<str>>> {
        self.with_applied_backend(backend, RenderedBackend::last_resorts)?
    }

    /// Returns the ejected servers, as pairs of a backend's and a server's name.
    pub fn ejected_servers(&self) -> Vec<(String, String)> {
        self.shared.health_overrides.lock().ejected_servers()
    }

    /// Returns whether a server of `backend` is ejected, or in use although it is down.
    pub fn overrides_health(&self, backend: &str) -> bool {
        self.shared.health_overrides.lock().has_backend(backend)
    }

    /// Returns the backends whose retries or ejection can hide a server's failures from clients, each with whether its
    /// servers get comparable requests.
    pub fn masking_backends(&self) -> BTreeMap<String, bool> {
        let applied = self.shared.last_applied.lock();
        let backends = applied.iter().flat_map(|(_, rendered)| rendered.backends());
        let masking = backends.filter(|backend| {
            backend.resilience.retries.is_some() || backend.resilience.eject_after.is_some()
        });
        masking
            .map(|backend| (backend.name.clone(), !backend.resilience.is_sticky))
            .collect()
    }

    /// Returns the [check lag](render::check_lags) of each backend that was last applied. This parses the configuration.
    pub fn check_lags(&self) -> BTreeMap<String, Duration> {
        let applied = self.shared.last_applied.lock().clone();
        applied.map_or_else(BTreeMap::new, |(_, rendered)| {
            render::check_lags(rendered.body())
        })
    }

    /// Returns the [tunnel timeout](RenderedBackend::tunnel_timeout) of `backend`, or `None` for an unknown backend.
    pub fn tunnel_timeout(&self, backend: &str) -> Option<Duration> {
        self.with_applied_backend(backend, |backend| backend.tunnel_timeout)
    }

    /// Returns whether clients would get errors if `backend` had no servers. Returns `false` for an unknown backend.
    pub fn needs_servers(&self, backend: &str) -> bool {
        let needs = self.with_applied_backend(backend, |backend| backend.needs_servers);
        needs.unwrap_or_default()
    }

    /// Calls `extract` on the last applied configuration of `backend`. Returns `None` if there is no such backend, or
    /// if this agent has not applied a configuration to the active process yet.
    fn with_applied_backend<T>(
        &self,
        backend: &str,
        extract: impl Fn(&RenderedBackend) -> T,
    ) -> Option<T> {
        let active = self.current.borrow().as_ref()?.process;
        let applied = self.shared.last_applied.lock();
        let (_, rendered) = applied.as_ref().filter(|(process, _)| *process == active)?;
        // Callers visit all backends in order, so continuing from the last match avoids quadratic time.
        let (backends, last_index) = (rendered.backends(), &self.shared.last_backend_index);
        let start = last_index.load(Ordering::Relaxed).min(backends.len());
        let mut indexes = (start..backends.len()).chain(0..start);
        let index = indexes.find(|index| backends[*index].name == backend)?;
        last_index.store(index, Ordering::Relaxed);
        Some(extract(&backends[index]))
    }
}

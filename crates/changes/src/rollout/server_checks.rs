//! Finds the backends whose previous servers have stopped, so that a revert does not turn a partial outage into a total one.
//!
//! HAProxy no longer checks those servers, so the leader does. It sends a cleartext `http` check as specified, and
//! reduces any other check to a TCP connection. The change's servers stay only if one of them passes the same check, so
//! a leader that reaches no server still reverts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use hafleet_model::Revision;
use hafleet_model::spec::{Backend, HealthCheck, HealthCheckType, Server};
use hafleet_state::Fleet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::commit::revert::Change;

const TIMEOUT: Duration = Duration::from_secs(2);
/// Together, these limits bound the number of open connections.
const MAX_CHECKED_SERVERS: usize = 32;
const CONCURRENT_BACKENDS: usize = 8;

/// The static servers that a revert would exchange in one backend.
pub(super) struct ServerSwap {
    /// The backend before the change, without the servers that later changes have removed.
    restored: Backend,
    /// The servers that the change added or moved.
    leaving: Vec<Arc<Server>>,
}

impl ServerSwap {
    /// Returns the swaps of a revert of `revision`. There are none if a spec is unreadable, which the revert reports.
    pub(super) fn of_revert(fleet: &Fleet, revision: Revision) -> Vec<Self> {
        let change = Change::load(fleet, revision).ok();
        let specs = change.and_then(|change| change.specs(&fleet.specs));
        let Some(((before, after), current)) = specs.zip(fleet.specs.newest()) else {
            return Vec::new();
        };
        let [after, current] = [&after.spec, &current.spec].map(|spec| {
            let backends = spec.backends.iter();
            BTreeMap::from_iter(backends.map(|backend| (&backend.name, backend)))
        });
        let swaps =
            before.spec.backends.iter().filter_map(|old| {
                Self::between([old, after.get(&old.name)?, current.get(&old.name)?])
            });
        swaps.collect()
    }

    fn between(versions @ [before, _, current]: [&Backend; 3]) -> Option<Self> {
        let address = |server: &Server| (server.address.clone(), server.port);
        let [old, new, now] = versions.map(|backend| {
            BTreeSet::from_iter(backend.servers.iter().map(|server| address(server)))
        });
        let (mut restored, mut leaving) = (before.clone(), current.servers.clone());
        (restored.servers)
            .retain(|server| !new.contains(&address(server)) || now.contains(&address(server)));
        leaving.retain(|server| new.contains(&address(server)) && !old.contains(&address(server)));
        // Discovery has its own safeguards, and a UNIX socket is local to each node.
        let is_checkable = before.sources.is_empty()
            && current.sources.is_empty()
            && !restored.servers.is_empty()
            && (restored.servers.iter()).all(|server| server.socket().is_none());
        (is_checkable && !leaving.is_empty()).then_some(Self { restored, leaving })
    }

    pub(super) fn backend(&self) -> &str {
        &self.restored.name
    }

    pub(super) async fn has_restored_server(&self) -> bool {
        any_passes(&self.restored, &self.restored.servers).await
    }

    async fn would_cause_outage(&self) -> bool {
        !self.has_restored_server().await && any_passes(&self.restored, &self.leaving).await
    }
}

/// Returns the backends in which one of the change's servers passes the check, and no restored server does.
pub(super) async fn stopped_backends(swaps: Vec<ServerSwap>) -> Vec<String> {
    let mut stopped = Vec::new();
    for swaps in swaps.chunks(CONCURRENT_BACKENDS) {
        let results = join_all(swaps.iter().map(ServerSwap::would_cause_outage)).await;
        let failed = swaps
            .iter()
            .zip(results)
            .filter(|(_, is_stopped)| *is_stopped);
        stopped.extend(failed.map(|(swap, _)| swap.backend().to_owned()));
    }
    stopped
}

async fn any_passes(backend: &Backend, servers: &[Arc<Server>]) -> bool {
    let servers = servers.iter().filter(|server| server.weight > 0);
    let mut checks: FuturesUnordered<_> = servers
        .take(MAX_CHECKED_SERVERS)
        .map(|server| tokio::time::timeout(TIMEOUT, passes(backend, server)))
        .collect();
    while let Some(result) = checks.next().await {
        if matches!(result, Ok(Ok(true))) {
            return true;
        }
    }
    false
}

async fn passes(backend: &Backend, server: &Server) -> std::io::Result<bool> {
    let check = backend.health_check.as_ref().filter(|_| server.check);
    let port = check.and_then(|check| check.port).unwrap_or(server.port);
    let mut stream = TcpStream::connect((server.address.as_str(), port)).await?;
    let is_cleartext_http = |check: &&HealthCheck| {
        let uses_tls = (check.tls).unwrap_or(server.tls.is_some() && check.port.is_none());
        let is_wrapped = uses_tls || server.send_proxy || server.send_proxy_v2;
        check.check_type == HealthCheckType::Http && !is_wrapped && backend.proto.is_none()
    };
    let Some(check) = check.filter(is_cleartext_http) else {
        return Ok(true);
    };
    stream.write_all(http_request(check).as_bytes()).await?;
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).await?;
    let start = String::from_utf8_lossy(&start);
    let status = start.split_once(' ').map_or("", |(_, status)| status);
    // All status codes have three digits, so they can be compared as text.
    let mut ranges = check.expected_statuses().split(',');
    Ok(ranges.any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        (first..=last).contains(&status)
    }))
}

/// Returns the request that HAProxy sends for `check`.
fn http_request(check: &HealthCheck) -> String {
    let method = check.method.as_deref().unwrap_or("GET");
    let path = check.path.as_deref().unwrap_or("/");
    let version = match &check.host {
        Some(host) => format!("HTTP/1.1\r\nhost: {host}"),
        None => "HTTP/1.0".to_owned(),
    };
    let headers = check.headers.iter();
    let headers: Vec<_> = headers
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    format!(
        "{method} {path} {version}\r\n{}connection: close\r\n\r\n",
        headers.concat()
    )
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Returns the swap of backend `app`, given its fields and its servers' ports before the change, after it and now.
    fn swap(fields: &str, ports: [&[u16]; 3]) -> Option<ServerSwap> {
        let specs = ports.map(|ports| {
            let servers = Vec::from_iter(ports.iter().map(|port| format!("'127.0.0.1:{port}'")));
            let servers = servers.join(", ");
            let text =
                format!("version: 1\nbackends: [{{name: app, servers: [{servers}], {fields}}}]");
            hafleet_model::spec::load(&text).unwrap().spec
        });
        ServerSwap::between(specs.each_ref().map(|spec| &spec.backends[0]))
    }

    /// Starts a server that responds to `GET /healthz` with `status`, and returns its port.
    async fn start_server(status: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                if stream.read(&mut request).await.is_ok() && request.starts_with(b"GET /healthz ")
                {
                    let response = format!("HTTP/1.0 {status} X\r\n\r\n");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        });
        port
    }

    #[test]
    fn swap_omits_the_effects_of_later_changes() {
        let ports = |ports| {
            let swap = swap("", ports)?;
            let servers = [swap.restored.servers, swap.leaving];
            Some(servers.map(|servers| Vec::from_iter(servers.iter().map(|server| server.port))))
        };
        assert_eq!(
            ports([&[1, 2], &[2, 3], &[2, 3]]),
            Some([vec![1, 2], vec![3]])
        );
        assert_eq!(ports([&[1, 2], &[2, 3], &[3, 4]]), Some([vec![1], vec![3]]));
        // No server of the change would leave, or the backend had none before.
        assert_eq!(ports([&[1, 2], &[2], &[2]]), None);
        assert_eq!(ports([&[1], &[2], &[3]]), None);
        assert_eq!(ports([&[], &[2], &[2]]), None);
    }

    #[tokio::test]
    async fn servers_stay_only_if_they_pass_and_no_restored_server_does() {
        // A socket that is bound, but does not listen, refuses connections.
        let sockets = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        let [stopped, also_stopped] = sockets.each_ref().map(|socket| {
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket.local_addr().unwrap().port()
        });
        let (healthy, new) = (start_server(200).await, start_server(204).await);
        let stopping = start_server(503).await;
        let http = "health_check: {type: http, path: /healthz}";
        let lenient = "health_check: {type: http, path: /healthz, expect_status: '200-299,503'}";
        for (fields, before, after, stays) in [
            (http, vec![stopped], new, true),
            (http, vec![stopping], new, true),
            ("", vec![stopped], new, true),
            (http, vec![stopped, healthy], new, false),
            (lenient, vec![stopping], new, false),
            ("health_check: {type: tcp}", vec![stopping], new, false),
            (http, vec![stopped], also_stopped, false),
        ] {
            let swap = swap(fields, [&before, &[after], &[after]]).unwrap();
            let backends = stopped_backends(vec![swap]).await;
            assert_eq!(backends == ["app"], stays, "{fields} {before:?} {after}");
        }
    }
}

//! A fake Kubernetes API server with paginated lists and watches. It has one namespace, and closes each connection
//! after one response.
//!
//! This file depends only on `tokio` and `serde_json`, so that tests of other crates can include it with `#[path]`.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// The number of items per page. The server ignores the client's `limit`, so that small lists are paginated too.
const PAGE_SIZE: usize = 5;

#[derive(Default)]
pub struct ServerState {
    /// The objects by `(kind, name)`, such as `("services", "web")`.
    objects: BTreeMap<(&'static str, String), Value>,
    /// All changes so far, as `(kind, watch event)`. The event at index `i` has the resource version `i + 1`.
    events: Vec<(&'static str, Value)>,
    /// The number of simulated etcd compactions. Incrementing it ends all watches with status 410 (Gone).
    pub compactions: u32,
    /// An injected failure, as `(text, HTTP status)`. Requests that contain `text` in their URL or headers fail with
    /// that status.
    pub failure: Option<(&'static str, u16)>,
    /// Whether the server simulates a hang: its watches send nothing and do not time out.
    pub is_frozen: bool,
    /// Whether a watch's response headers wait for its first event or its end, as they do behind some proxies.
    pub withholds_headers: bool,
    /// The `timeoutSeconds` of every watch request so far.
    pub watches: Vec<u64>,
    /// The `Authorization` header of the last request.
    pub authorization: Option<String>,
}

/// A running server, which stops accepting connections on drop.
pub struct FakeApi {
    pub state: watch::Sender<ServerState>,
    pub address: SocketAddr,
    server: JoinHandle<()>,
}

impl FakeApi {
    /// Serves on `listener` in the current runtime. The cluster starts with the Service `web`, which has no pods.
    pub fn start(listener: TcpListener) -> Self {
        let address = listener.local_addr().unwrap();
        let state = watch::Sender::new(ServerState::default());
        let shared = state.clone();
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(respond(stream, shared.clone()));
            }
        });
        let api = Self {
            state,
            address,
            server,
        };
        let ports = json!([{"name": "http", "port": 80, "nodePort": 30080}]);
        api.put("services", "web", json!({"spec": {"ports": ports}}));
        api
    }

    /// Returns the text of a kubeconfig for this server, with the credentials in `user`.
    pub fn kubeconfig(&self, user: &Value) -> String {
        let config = json!({
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": format!("http://{}", self.address)}}],
            "users": [{"name": "test", "user": user}],
        });
        config.to_string()
    }

    pub fn put(&self, kind: &'static str, name: &str, mut object: Value) {
        self.state.send_modify(|state| {
            object["metadata"]["name"] = name.into();
            state.record(kind, "MODIFIED", object.clone());
            state.objects.insert((kind, name.to_owned()), object);
        });
    }

    /// Creates or replaces an EndpointSlice of the Service `web`.
    pub fn put_slice(&self, name: &str, port: u16, endpoints: &Value) {
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
            "ports": [{"name": "http", "port": port}], "endpoints": endpoints,
        });
        self.put("endpointslices", name, slice);
    }

    pub fn delete(&self, kind: &'static str, name: &str) {
        self.state.send_modify(|state| {
            let object = state.objects.remove(&(kind, name.to_owned())).unwrap();
            state.record(kind, "DELETED", object);
        });
    }
}

impl Drop for FakeApi {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl ServerState {
    /// Appends a watch event for `object`. `change` is the event type, such as `DELETED`.
    fn record(&mut self, kind: &'static str, change: &str, mut object: Value) {
        object["metadata"]["resourceVersion"] = (self.events.len() + 1).to_string().into();
        self.events
            .push((kind, json!({"type": change, "object": object})));
    }

    /// Returns a page of the objects of `kind`. `token` is the request's `continue` parameter, or `None` for the first
    /// page. A token has the form `<offset>-<resource version of the first page>`.
    fn page(&self, kind: &str, token: Option<&str>) -> Value {
        let latest = self.events.len().to_string();
        let (offset, version) = token
            .and_then(|token| token.split_once('-'))
            .unwrap_or(("0", &latest));
        let offset: usize = offset.parse().unwrap();
        let objects = self.objects.iter().filter(|((other, _), _)| *other == kind);
        let mut objects = objects.map(|(_, object)| object).skip(offset);
        let items: Vec<_> = objects.by_ref().take(PAGE_SIZE).collect();
        let next = objects
            .next()
            .map(|_| format!("{}-{version}", offset + PAGE_SIZE));
        json!({"metadata": {"resourceVersion": version, "continue": next}, "items": items})
    }
}

/// Responds to one request with an injected failure, a page of a list, or a stream of watch events.
async fn respond(stream: TcpStream, state: watch::Sender<ServerState>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let (path, query) = head.split(' ').nth(1).unwrap().split_once('?').unwrap();
    let kind = path.rsplit('/').next().unwrap();
    let params: BTreeMap<_, _> = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .collect();

    state.send_modify(|state| {
        let mut lines = head.lines();
        let header = lines.find_map(|line| line.strip_prefix("authorization: "));
        state.authorization = header.map(str::to_owned);
    });

    let failure = state
        .borrow()
        .failure
        .filter(|(text, _)| head.contains(text));
    if let Some((_, code)) = failure {
        let response = format!("{}{}", response_head(code), status(code));
        return stream.write_all(response.as_bytes()).await;
    }

    if !params.contains_key("watch") {
        let page = state.borrow().page(kind, params.get("continue").copied());
        let response = format!("{}{page}", response_head(200));
        return stream.write_all(response.as_bytes()).await;
    }

    // A watch ends after `timeoutSeconds`, unless the server is frozen.
    let seconds = params["timeoutSeconds"].parse().unwrap();
    state.send_modify(|state| state.watches.push(seconds));
    let end = Instant::now() + Duration::from_secs(seconds);
    let version = params["resourceVersion"].parse().unwrap();
    let may_send_headers = |state: &ServerState| {
        let mut events = state.events.iter().skip(version);
        !state.withholds_headers || events.any(|(other, _)| *other == kind)
    };
    let _ = timeout_at(end, state.subscribe().wait_for(may_send_headers)).await;
    stream.write_all(response_head(200).as_bytes()).await?;
    let (mut reader, mut writer) = stream.into_inner().into_split();
    let events = async {
        let _ = timeout_at(
            end,
            send_events(&mut writer, state.subscribe(), kind, version),
        )
        .await;
        let _ = state.subscribe().wait_for(|state| !state.is_frozen).await;
    };
    let mut sink = tokio::io::sink();
    tokio::select! {
        () = events => {}
        // Reading finishes when the client disconnects.
        _ = tokio::io::copy(&mut reader, &mut sink) => {}
    }
    Ok(())
}

/// Streams the events for `kind` that are newer than `version`. If a compaction occurs during the watch, sends an error
/// event and returns.
async fn send_events(
    writer: &mut tokio::net::tcp::OwnedWriteHalf,
    mut state: watch::Receiver<ServerState>,
    kind: &str,
    mut version: usize,
) -> io::Result<()> {
    let initial_compactions = state.borrow().compactions;
    loop {
        let is_compacted = |state: &ServerState| state.compactions != initial_compactions;
        let has_event_to_send = |state: &ServerState| {
            !state.is_frozen && (state.events.len() > version || is_compacted(state))
        };
        let event = {
            let state = state.wait_for(has_event_to_send).await.unwrap();
            (!is_compacted(&state)).then(|| state.events[version].clone())
        };
        let Some((event_kind, event)) = event else {
            let error = json!({"type": "ERROR", "object": status(410)});
            return writer.write_all(format!("{error}\n").as_bytes()).await;
        };
        version += 1;
        if event_kind == kind {
            writer.write_all(format!("{event}\n").as_bytes()).await?;
        }
    }
}

fn response_head(code: u16) -> String {
    format!("HTTP/1.1 {code} Fake\r\nConnection: close\r\n\r\n")
}

/// Returns the Kubernetes `Status` object that describes a failure.
fn status(code: u16) -> Value {
    json!({"kind": "Status", "status": "Failure", "code": code, "message": "injected failure"})
}

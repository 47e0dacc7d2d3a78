//! A removed server or backend keeps its open connections. If it is added again while it drains, it is reused.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_haproxy::render::DYNAMIC_BACKENDS_SINCE;
use hafleet_model::report::ApplyMethod;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::health::socket;
use crate::web::{read_request, served_by};

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Starts a server that accepts WebSocket upgrades for `/socket` and then echoes. Other requests get `ok`.
async fn spawn_websocket_app() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                if !read_request(&mut stream).await?.starts_with(b"GET /socket") {
                    let response =
                        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
                    return stream.write_all(response).await;
                }
                let response = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
                stream.write_all(response.as_bytes()).await?;
                let (mut reader, mut writer) = stream.split();
                tokio::io::copy(&mut reader, &mut writer).await.map(drop)
            });
        }
    });
    port
}

async fn open_websocket() -> TcpStream {
    let mut stream = TcpStream::connect(web()).await.unwrap();
    let request = "GET /socket HTTP/1.1\r\nHost: chat.com\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(
        read_request(&mut stream)
            .await
            .unwrap()
            .starts_with(b"HTTP/1.1 101")
    );
    stream
}

async fn is_open(websocket: &mut TcpStream) -> bool {
    websocket.write_u8(1).await.is_ok() && websocket.read_u8().await.is_ok()
}

/// Builds a spec with an empty default backend. `chat` holds the fields of an optional backend for `chat.com`.
fn spec(chat: Option<Value>, hard_stop_after: &str) -> String {
    let check = json!({"type": "tcp", "interval": "100ms"});
    let mut routes = vec![json!({"host": "none.com", "backend": "none"})];
    let mut backends = vec![json!({"name": "none", "health_check": check})];
    if let Some(mut chat) = chat {
        (chat["name"], chat["health_check"]) = ("chat".into(), check);
        routes.push(json!({"host": "chat.com", "backend": "chat"}));
        backends.push(chat);
    }
    let spec = json!({
        "version": 1,
        "global": {"hard_stop_after": hard_stop_after},
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "none", "routes": routes}],
        "backends": backends,
    });
    spec.to_string()
}

fn servers(port: u16) -> Value {
    json!([{"name": "a", "address": "127.0.0.1", "port": port}])
}

#[test]
fn draining_server_or_backend_is_readded_without_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let servers = servers(spawn_websocket_app().await);
        let complete = spec(Some(json!({"servers": servers})), "1h");
        let first = apply(&mut proxy, &complete, 1).await;
        // This connection keeps the server draining after its removal.
        let mut websocket = open_websocket().await;

        // The first spec removes the server, and the second removes its whole backend.
        let mut reduced_specs = vec![spec(Some(json!({})), "1h")];
        if proxy.binary().version >= DYNAMIC_BACKENDS_SINCE {
            reduced_specs.push(spec(None, "1h"));
        }
        for reduced in &reduced_specs {
            apply(&mut proxy, reduced, 2).await;
            assert_eq!(served_by(web(), "chat.com", "/").await, "503");

            // Reopen `Proxy`, as a restarted agent would, and add the server again. The draining server must be reused.
            drop(proxy);
            proxy = home.open().await;
            apply(&mut proxy, reduced, 2).await;
            let returned = apply(&mut proxy, &complete, 3).await;
            assert_eq!(returned.pid, first.pid, "{returned:?}");
            assert_eq!(proxy.drift(), Vec::<String>::new());
            assert_eq!(served_by(web(), "chat.com", "/").await, "ok");
            assert_eq!(
                apply(&mut proxy, &complete, 3).await.change,
                ApplyMethod::Nothing
            );
            assert!(is_open(&mut websocket).await);
        }

        // A draining server cannot be reused with different settings, so this change needs a reload.
        apply(&mut proxy, reduced_specs.last().unwrap(), 4).await;
        let mut servers = servers;
        servers[0]["backup"] = true.into();
        let changed = apply(
            &mut proxy,
            &spec(Some(json!({"servers": servers})), "1h"),
            5,
        )
        .await;
        assert_eq!(changed.change, ApplyMethod::Reload, "{changed:?}");
    });
}

/// HAProxy 2.6.12 would delete the server, and use its memory when the request retries.
#[test]
fn server_is_not_deleted_while_a_request_waits_to_retry_it() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        // With `retries`, the retry is a redispatch.
        for (process_number, retries) in [(1, Value::Null), (2, json!({}))] {
            let spec = |servers: Value| {
                let frontend =
                    json!({"name": "web", "binds": [{"port": 8080}], "default_backend": "app"});
                let backend = json!({"name": "app", "retries": retries, "servers": servers});
                json!({"version": 1, "frontends": [frontend], "backends": [backend]}).to_string()
            };
            let closed_port = 1;
            let first = apply(&mut proxy, &spec(servers(closed_port)), 1).await;
            let socket = socket(&home, process_number);
            let attempts = async || {
                let statistics = socket.stat().await.unwrap();
                statistics.server("app", "a")?.number("stot")
            };
            let request = tokio::spawn(served_by(web(), "x", "/"));
            wait_until("the request has tried the server", async || {
                attempts().await > Some(0)
            })
            .await;

            let without_server = spec(json!([]));
            apply(&mut proxy, &without_server, 2).await;
            assert!(
                attempts().await.is_some(),
                "the server is deleted too early"
            );
            wait_until("the server is deleted", async || {
                assert_eq!(apply(&mut proxy, &without_server, 2).await.pid, first.pid);
                attempts().await.is_none()
            })
            .await;
            assert_eq!(request.await.unwrap(), "503");
        }
    });
}

#[test]
fn removed_backend_keeps_its_drain_timeout() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        if proxy.binary().version < DYNAMIC_BACKENDS_SINCE {
            return;
        }
        let servers = servers(spawn_websocket_app().await);
        // `drain_timeout` must decide whether the connection stays open. In each case, `hard_stop_after` would give the
        // opposite result, so the test fails if the agent uses the wrong timeout.
        for (drain_timeout, hard_stop_after, stays_open) in
            [("1h", "100ms", true), ("100ms", "1h", false)]
        {
            let chat = json!({"servers": servers, "drain_timeout": drain_timeout});
            apply(&mut proxy, &spec(Some(chat), hard_stop_after), 1).await;
            let mut websocket = open_websocket().await;
            // Remove the backend. An apply waits 500 ms for connections to close, so a 100 ms timeout expires meanwhile.
            apply(&mut proxy, &spec(None, hard_stop_after), 2).await;

            // A restarted agent must still know the timeout, which is no longer in the spec.
            drop(proxy);
            proxy = home.open().await;
            wait_until("the connection is in the expected state", async || {
                apply(&mut proxy, &spec(None, hard_stop_after), 2).await;
                is_open(&mut websocket).await == stays_open
            })
            .await;
            proxy.stop(Duration::ZERO).await;
        }
    });
}

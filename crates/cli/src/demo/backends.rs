//! The demo's four backend servers, which run inside the CLI process.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::prerequisite_error;
use crate::failure::Failure;

/// The name and last address octet of each server, matching the default spec.
const SERVERS: [(&str, u8); 4] = [("site1", 21), ("site2", 22), ("api1", 23), ("api2", 24)];
const PORT: u16 = 9000;
pub(super) const SLOW_SERVER: &str = "api2";
const SLOW_RESPONSE_TIME: Duration = Duration::from_millis(800);
/// The path that always responds with 401, like a login with a wrong password.
pub(super) const LOGIN_PATH: &str = "/login";
/// The path that always responds with 500.
pub(super) const BROKEN_PATH: &str = "/api/export";

/// Starts the servers, which run until the returned set is dropped.
pub(super) async fn serve() -> Result<JoinSet<()>, Failure> {
    let mut servers = JoinSet::new();
    for (name, last_octet) in SERVERS {
        let address = IpAddr::V4(Ipv4Addr::new(127, 0, 0, last_octet));
        let listener = TcpListener::bind((address, PORT)).await.map_err(|error| {
            prerequisite_error(
                &format!("cannot bind {address}:{PORT} ({error})"),
                "stop the process that listens there",
            )
        })?;
        let router = Router::new()
            .route("/healthz", get(|| async { "ok\n" }))
            .fallback(move |uri| respond(name, uri));
        servers.spawn(async move {
            if let Err(error) = axum::serve(listener, router).await {
                tracing::error!(name, %error, "demo backend server failed");
            }
        });
    }
    Ok(servers)
}

async fn respond(server: &str, uri: Uri) -> (StatusCode, String) {
    if server == SLOW_SERVER {
        tokio::time::sleep(SLOW_RESPONSE_TIME).await;
    }
    let status = match uri.path() {
        LOGIN_PATH => StatusCode::UNAUTHORIZED,
        BROKEN_PATH => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::OK,
    };
    (status, format!("{server} answers {}\n", uri.path()))
}

//! A small HTTP/1.1 server for clients that do not use gRPC. It serves the connections that [`HttpIncoming`] accepts.

use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::Extension;
use axum::middleware::map_response;
use axum::response::Response;
use hafleet_identity::{HttpIncoming, HttpStream};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio_util::sync::CancellationToken;

/// The timeout for reading a request's headers, which also limits the idle time of a connection.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_HEADER_BYTES: usize = 16 * 1024;

/// Serves `router` until `stop` is cancelled. Handlers can extract the client as an `Extension<HttpPeer>`.
pub async fn serve(mut listener: HttpIncoming, router: Router, stop: CancellationToken) {
    let router = router.layer(map_response(close_on_auth_failure));
    loop {
        let stream = tokio::select! {
            stream = listener.next() => stream,
            () = stop.cancelled() => None,
        };
        let Some(stream) = stream else {
            return;
        };
        let router = router.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = serve_connection(stream, router) => {}
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Closes the connection after a 401 or 403 response.
///
/// This slows down credential guessing: each retry needs a new connection, and connections are rate-limited per
/// address. The gRPC port has the same rate limit. It needs no such step, because it rejects an unauthenticated client
/// during the TLS handshake.
async fn close_on_auth_failure(mut response: Response) -> Response {
    if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status()) {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

async fn serve_connection(stream: HttpStream, router: Router) {
    let client = stream.peer().clone();
    let remote = client.remote;
    let service = TowerToHyperService::new(router.layer(Extension(client)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%remote, %error, "HTTP connection failed");
    }
}

/// Returns whether the `Host` header is absent or names loopback. This guards against DNS rebinding, in which a browser
/// sends the attacker's domain as the host.
pub fn is_for_loopback(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else {
        return true;
    };
    let authority = host
        .to_str()
        .ok()
        .and_then(|host| host.parse::<Authority>().ok());
    authority.is_some_and(|authority| {
        let host = authority.host();
        let without_brackets = host.trim_start_matches('[').trim_end_matches(']');
        host == "localhost"
            || without_brackets
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback())
    })
}

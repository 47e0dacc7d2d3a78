//! A small HTTP/1.1 server over connections of [`Visitors`]: for machines that speak no gRPC.

use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::Extension;
use axum::middleware::map_response;
use axum::response::Response;
use hafleet_identity::{VisitorStream, Visitors};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio_util::sync::CancellationToken;

/// How long the head of a request may take, and a connection may be idle.
const HEAD_DEADLINE: Duration = Duration::from_secs(30);
/// The longest head of a request, in bytes.
const MAX_HEAD_LEN: usize = 16 * 1024;

/// Serves `visitors` until `stop`. Handlers find who calls in an `Extension<Visitor>`.
pub async fn serve(mut visitors: Visitors, router: Router, stop: CancellationToken) {
    let router = router.layer(map_response(end_after_refusal));
    loop {
        let stream = tokio::select! {
            stream = visitors.next() => stream,
            () = stop.cancelled() => None,
        };
        let Some(stream) = stream else {
            return;
        };
        let router = router.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = converse(stream, router) => {}
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Ends the connection of whoever was refused. Who tries again needs another, and how many an address may begin is limited, here as at
/// the agents' own port, where such callers get no further than the handshake.
async fn end_after_refusal(mut answer: Response) -> Response {
    if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&answer.status()) {
        let close = HeaderValue::from_static("close");
        answer.headers_mut().insert(header::CONNECTION, close);
    }
    answer
}

/// One connection, to its end.
async fn converse(stream: VisitorStream, router: Router) {
    let visitor = stream.peer().clone();
    let remote = visitor.remote;
    let service = TowerToHyperService::new(router.layer(Extension(visitor)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_DEADLINE)
        .max_buf_size(MAX_HEAD_LEN)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%remote, %error, "HTTP connection failed");
    }
}

/// Whether a request was meant for loopback, by its `Host`: a page whose name somebody made mean 127.0.0.1 says that name.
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
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        host == "localhost"
            || bare
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback())
    })
}

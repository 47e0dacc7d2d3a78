//! Probes HAProxy on a node whose agent is unreachable, before the leader removes the node from DNS. The probe behaves
//! like a Route53 health check.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_dns::checks::HttpCheck;
use hafleet_dns::service::ProbeResult;
use hafleet_identity::ExternalTrust;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

const MAX_STATUS_LINE_LEN: usize = 256;

/// Probes `address` once. Sends the HTTP request `check`, or only connects if `check` is `None`. Cancel-safe.
pub(super) async fn probe(
    address: SocketAddr,
    check: Option<&HttpCheck>,
    time_limit: Duration,
) -> ProbeResult {
    let result = timeout(time_limit, connect_and_check(address, check)).await;
    match result {
        Ok(Some(())) => ProbeResult::Succeeded,
        Ok(None) | Err(_) => ProbeResult::Failed,
    }
}

/// Probes an `http`-mode listener without sending a request. Cancel-safe.
///
/// The kernel also accepts connections for a hung HAProxy. The probe therefore closes its half of the connection, and
/// waits for any reaction, for twice `time_limit`. A running HAProxy rejects the empty request without using a server.
pub(super) async fn probe_http_listener(address: SocketAddr, time_limit: Duration) -> ProbeResult {
    let Ok(Ok(mut stream)) = timeout(time_limit, TcpStream::connect(address)).await else {
        return ProbeResult::Failed;
    };
    let reaction = async {
        stream.shutdown().await?;
        stream.read_u8().await
    };
    match timeout(2 * time_limit, reaction).await {
        Ok(_) => ProbeResult::Succeeded,
        Err(_) => ProbeResult::Failed,
    }
}

async fn connect_and_check(address: SocketAddr, check: Option<&HttpCheck>) -> Option<()> {
    let stream = TcpStream::connect(address).await.ok()?;
    let Some(check) = check else {
        return Some(());
    };
    match check.tls {
        true => {
            let trust = ExternalTrust::insecure().ok()?;
            check_http(trust.connect(stream, &check.host).await.ok()?, check).await
        }
        false => check_http(stream, check).await,
    }
}

/// Sends the request `check`, and returns `Some` if the status is 2xx or 3xx.
async fn check_http(stream: impl AsyncRead + AsyncWrite + Unpin, check: &HttpCheck) -> Option<()> {
    let has_status_line =
        |response: &[u8]| response.contains(&b'\n') || response.len() >= MAX_STATUS_LINE_LEN;
    let line = hafleet_kit::http::get(
        stream,
        &check.host,
        &check.path,
        "User-Agent: hafleet\r\n",
        has_status_line,
    );
    let line = line.await.ok()?;
    let status = line.strip_prefix("HTTP/1.")?.split(' ').nth(1)?;
    let status: u16 = status.trim().parse().ok()?;
    (200..400).contains(&status).then_some(())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const TIME_LIMIT: Duration = Duration::from_secs(5);

    /// Starts a listener that writes `response` to each connection and keeps it open.
    async fn start_server(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut connections = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(response.as_bytes()).await;
                connections.push(stream);
            }
        });
        address
    }

    fn http_check(path: &str) -> HttpCheck {
        HttpCheck {
            host: "www.example.com".to_owned(),
            path: path.to_owned(),
            tls: false,
        }
    }

    #[tokio::test]
    async fn tcp_probe_needs_only_a_connection() {
        let address = start_server("").await;
        assert_eq!(
            probe(address, None, TIME_LIMIT).await,
            ProbeResult::Succeeded
        );
        let short_limit = Duration::from_millis(50);
        let no_response = probe(address, Some(&http_check("/")), short_limit).await;
        assert_eq!(no_response, ProbeResult::Failed);
        let unused_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed_address = unused_listener.local_addr().unwrap();
        drop(unused_listener);
        assert_eq!(
            probe(closed_address, None, TIME_LIMIT).await,
            ProbeResult::Failed
        );
    }

    #[tokio::test]
    async fn http_probe_requires_2xx_or_3xx() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n", ProbeResult::Succeeded),
            ("HTTP/1.0 301 Moved\r\n\r\n", ProbeResult::Succeeded),
            (
                "HTTP/1.1 503 Service Unavailable\r\n\r\n",
                ProbeResult::Failed,
            ),
            ("SSH-2.0-OpenSSH_9.6\r\n", ProbeResult::Failed),
        ] {
            let address = start_server(response).await;
            let result = probe(address, Some(&http_check("/up")), TIME_LIMIT).await;
            assert_eq!(result, expected, "{response}");
        }
    }
}

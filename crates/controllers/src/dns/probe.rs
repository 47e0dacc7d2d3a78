//! The leader's own question to a HAProxy whose agent is silent, without which no such node leaves DNS. It asks as Route53's
//! health checks do.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_dns::checks::Page;
use hafleet_dns::service::Probe;
use hafleet_identity::WebTrust;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The longest status line that is waited for, in bytes.
const STATUS_LINE: usize = 256;

/// Asks once whether HAProxy answers at `address`, with `page` if one is given, and waits no longer than `limit` for all of it.
/// May be dropped at any point.
pub(super) async fn probe(address: SocketAddr, page: Option<&Page>, limit: Duration) -> Probe {
    let answered = timeout(limit, asked(address, page)).await;
    match answered {
        Ok(Some(())) => Probe::Answers,
        Ok(None) | Err(_) => Probe::Fails,
    }
}

async fn asked(address: SocketAddr, page: Option<&Page>) -> Option<()> {
    let stream = TcpStream::connect(address).await.ok()?;
    let Some(page) = page else {
        return Some(());
    };
    match page.tls {
        true => {
            let trust = WebTrust::anybody().ok()?;
            answered(trust.connect(stream, &page.host).await.ok()?, page).await
        }
        false => answered(stream, page).await,
    }
}

/// Whether the page is answered well.
async fn answered(stream: impl AsyncRead + AsyncWrite + Unpin, page: &Page) -> Option<()> {
    let has_status = |response: &[u8]| response.contains(&b'\n') || response.len() >= STATUS_LINE;
    let line = hafleet_kit::http::get(
        stream,
        &page.host,
        &page.path,
        "User-Agent: hafleet\r\n",
        has_status,
    );
    let line = line.await.ok()?;
    let status = line.strip_prefix("HTTP/1.")?.split(' ').nth(1)?;
    let status: u16 = status.trim().parse().ok()?;
    (200..400).contains(&status).then_some(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// A listener that answers each connection with `answer`, and holds on to it.
    async fn listener(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let mut held = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(answer.as_bytes()).await;
                held.push(stream);
            }
        });
        address
    }

    fn page(path: &str) -> Page {
        Page {
            host: "www.example.com".to_owned(),
            path: path.to_owned(),
            tls: false,
        }
    }

    #[tokio::test]
    async fn a_connection_is_enough_without_a_path() {
        let address = listener("").await;
        assert_eq!(probe(address, None, LIMIT).await, Probe::Answers);
        let short = Duration::from_millis(50);
        let silence = probe(address, Some(&page("/")), short).await;
        assert_eq!(silence, Probe::Fails);
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gone = free.local_addr().unwrap();
        drop(free);
        assert_eq!(probe(gone, None, LIMIT).await, Probe::Fails);
    }

    #[tokio::test]
    async fn a_path_has_to_be_answered_well() {
        for (answer, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\n", Probe::Answers),
            ("HTTP/1.0 301 Moved\r\n\r\n", Probe::Answers),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", Probe::Fails),
            ("SSH-2.0-OpenSSH_9.6\r\n", Probe::Fails),
        ] {
            let address = listener(answer).await;
            let found = probe(address, Some(&page("/up")), LIMIT).await;
            assert_eq!(found, expected, "{answer}");
        }
    }
}

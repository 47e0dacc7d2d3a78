//! A minimal HTTP request for health and reachability probes.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Sends a GET request and returns at most 4 KiB of the raw response.
///
/// Each line of `headers` must end with CRLF. Reading stops early once `is_complete` returns true for the bytes
/// received so far.
pub async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
    headers: &str,
    is_complete: fn(&[u8]) -> bool,
) -> io::Result<String> {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let (mut stream, mut response) = (stream.take(4_096), Vec::new());
    while !is_complete(&response) && stream.read_buf(&mut response).await? > 0 {}
    Ok(String::from_utf8_lossy(&response).into_owned())
}

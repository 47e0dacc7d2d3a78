//! Wall-clock time and optional deadlines.

use tokio::time::Instant;

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// Sleeps until `deadline`, or forever if it is `None`. Cancel-safe.
pub async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

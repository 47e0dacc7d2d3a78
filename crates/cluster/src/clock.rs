//! Time sources. The wall clock may be wrong, so it is used only for displayed timestamps and the generation number.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Returns the time of tokio's monotonic clock, which a test can pause to run a whole fleet in virtual time.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

pub(crate) fn elapsed(since: Instant) -> Duration {
    now().saturating_duration_since(since)
}

/// Returns the Unix time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
}

/// A monotonic clock and a wall clock, which a simulation can replace.
#[derive(Clone)]
pub struct Clock {
    monotonic: Arc<dyn Fn() -> Instant + Send + Sync>,
    wall_ms: Arc<dyn Fn() -> i64 + Send + Sync>,
}

impl Clock {
    pub fn system() -> Self {
        Self::new(now, now_ms)
    }

    /// Creates a clock from a monotonic source and a source of Unix time in milliseconds, which may jump.
    pub fn new(
        monotonic: impl Fn() -> Instant + Send + Sync + 'static,
        wall_ms: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Self {
        Self {
            monotonic: Arc::new(monotonic),
            wall_ms: Arc::new(wall_ms),
        }
    }

    pub fn now(&self) -> Instant {
        (self.monotonic)()
    }

    /// Returns the Unix time in milliseconds.
    pub fn now_ms(&self) -> i64 {
        (self.wall_ms)()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

//! A cache for SDK clients that is rebuilt after AWS rejects their credentials.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hafleet_kit::Backoff;
use tokio::sync::Mutex;
use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A lazily loaded value, such as an SDK client, that is reloaded with exponential backoff after a rejection.
///
/// The SDK reads the config and credentials files only when it creates a client, so rotated keys need a new client.
#[derive(Debug)]
pub struct Reloadable<T> {
    loaded: Mutex<Option<Loaded<T>>>,
    is_rejected: AtomicBool,
}

#[derive(Debug)]
struct Loaded<T> {
    value: T,
    earliest_reload: Instant,
    backoff: Backoff,
}

impl<T> Default for Reloadable<T> {
    fn default() -> Self {
        Self {
            loaded: Mutex::new(None),
            is_rejected: AtomicBool::new(false),
        }
    }
}

impl<T: Clone> Reloadable<T> {
    /// Returns the cached value. The first call awaits `load` to obtain the value. A later call awaits `load` only if
    /// AWS has rejected the value and the backoff has passed.
    pub async fn get(&self, load: impl Future<Output = T>) -> T {
        let mut loaded = self.loaded.lock().await;
        let now = Instant::now();
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut delay = Duration::ZERO;
        if let Some(cached) = &*loaded {
            if now < cached.earliest_reload || !self.is_rejected.load(Ordering::Relaxed) {
                return cached.value.clone();
            }
            // The backoff keeps growing while reloads are frequent, and restarts after a long time without a reload.
            if now < cached.earliest_reload + MAX_BACKOFF * 2 {
                backoff = cached.backoff.clone();
            }
            delay = backoff.next_delay();
        }
        let value = Box::pin(load).await;
        self.is_rejected.store(false, Ordering::Relaxed);
        *loaded = Some(Loaded {
            value: value.clone(),
            earliest_reload: now + delay,
            backoff,
        });
        value
    }

    pub fn mark_rejected(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reloads_only_after_a_rejection_and_backs_off() {
        let (cache, start) = (Reloadable::default(), Instant::now());
        let loaded_at = async || cache.get(async { start.elapsed().as_secs() }).await;
        assert_eq!(loaded_at().await, 0);
        tokio::time::advance(Duration::from_secs(1_000)).await;
        assert_eq!(loaded_at().await, 0);

        // Reject the value every second. The cached value is the time at which it was loaded, so `loads` shows that the
        // delay doubles up to 30 s.
        let mut loads = Vec::new();
        for _ in 0..100 {
            cache.mark_rejected();
            loads.push(loaded_at().await - 1_000);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        loads.dedup();
        assert_eq!(loads, [0, 1, 3, 7, 15, 31, 61, 91]);
    }
}

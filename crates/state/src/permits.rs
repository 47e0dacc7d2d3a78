//! Concurrency limits for expensive requests.
//!
//! Only a few requests run concurrently, and at most one per caller, so that no caller can stall the agent or starve
//! other callers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::{Failure, access};
use hafleet_identity::{Caller, Identity};
use hafleet_model::spec::SpecPermission;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for parsing a proposed spec. Parsing the largest valid spec takes a few seconds.
const PARSE_TIMEOUT: Duration = Duration::from_secs(25);
/// The maximum number of queued requests per caller. Each one holds its payload in memory.
const MAX_WAITING: usize = 64;
/// When more callers than this have a semaphore, the semaphores of idle callers are dropped.
const MAX_CALLERS: usize = 1_000;

/// A concurrency limiter for one kind of work. Clones share the permits.
#[derive(Clone)]
pub struct Permits {
    /// A plural noun for the work, used in error messages.
    work: &'static str,
    global: Arc<Semaphore>,
    per_caller: Arc<Mutex<HashMap<Identity, Arc<Semaphore>>>>,
}

/// Permission to run one request. It is released when the last clone is dropped.
#[derive(Clone)]
pub struct Permit {
    _permits: Arc<[OwnedSemaphorePermit; 2]>,
}

/// Runs `parse` on a blocking thread, and gives up after [`PARSE_TIMEOUT`].
///
/// The thread cannot be interrupted. It holds `permit` until it finishes, so a caller cannot pile up threads by
/// retrying or disconnecting.
#[expect(
    clippy::disallowed_methods,
    reason = "a spec is limited in size, and parsing it takes linear time"
)]
pub async fn parse_with_timeout<T: Send + 'static>(
    permit: Option<Permit>,
    parse: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let parsing = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        parse()
    });
    let parsed = timeout(PARSE_TIMEOUT, parsing).await.map_err(|_| {
        Failure::TimedOut(format!(
            "parsing the spec took longer than the limit of {} s, and nothing was changed; make it smaller, or retry when the node is less busy",
            PARSE_TIMEOUT.as_secs()
        ))
    })?;
    parsed.map_err(|error| Failure::Internal(error.to_string()))
}

impl Permits {
    pub fn new(count: usize, work: &'static str) -> Self {
        Self {
            work,
            global: Arc::new(Semaphore::new(count)),
            per_caller: Arc::default(),
        }
    }

    /// # Errors
    /// Returns [`Failure::Busy`] after [`ACQUIRE_TIMEOUT`], or if the caller already has too many queued requests.
    pub async fn acquire(&self, caller: &Identity) -> Result<Permit, Failure> {
        let per_caller = self.semaphore_for(caller);
        let busy = || {
            Failure::Busy(format!(
                "this node is busy with other {}, so the request was not started; try again in a moment",
                self.work
            ))
        };
        // Each queued request holds an `Arc` of the caller's semaphore, so the count approximates the queue's length.
        if Arc::strong_count(&per_caller) > MAX_WAITING {
            return Err(busy());
        }
        let global = Arc::clone(&self.global);
        // Acquire the per-caller permit first, so that a burst from one caller does not fill the global queue.
        let acquire_both = async {
            let per_caller = per_caller.acquire_owned().await.ok()?;
            let global = global.acquire_owned().await.ok()?;
            Some(Permit {
                _permits: Arc::new([per_caller, global]),
            })
        };
        let permit = timeout(ACQUIRE_TIMEOUT, acquire_both).await.ok().flatten();
        permit.ok_or_else(busy)
    }

    /// Waits for a permit to validate a spec. Only callers who may preview but not apply specs need a permit. For an
    /// admin, this returns `None` immediately.
    pub async fn acquire_for_validation(&self, caller: &Caller) -> Result<Option<Permit>, Failure> {
        match access::spec_permission(caller) {
            SpecPermission::Apply => Ok(None),
            SpecPermission::Preview => self.acquire(&caller.identity).await.map(Some),
        }
    }

    fn semaphore_for(&self, caller: &Identity) -> Arc<Semaphore> {
        let mut semaphores = self.per_caller.lock();
        if semaphores.len() > MAX_CALLERS {
            semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        }
        let entry = semaphores.entry(caller.clone());
        Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(1))))
    }
}

#[cfg(test)]
mod tests {
    use hafleet_identity::{Principal, Role, UserName};
    use hafleet_model::FleetName;

    use super::*;

    fn viewer(name: &str) -> Identity {
        Identity {
            fleet: FleetName::new("shop").unwrap(),
            principal: Principal::User {
                name: UserName::new(name).unwrap(),
                role: Role::Viewer,
            },
        }
    }

    #[tokio::test(start_paused = true)]
    async fn acquire_times_out_and_can_be_retried() {
        let permits = Permits::new(1, "checks");
        let first = permits.acquire(&viewer("ada")).await.unwrap();
        let bob = viewer("bob");
        let error = permits.acquire(&bob).await.err().unwrap();
        let message = error.to_string();
        assert!(
            message.contains("other checks") && message.contains("try again"),
            "{message}"
        );
        let (second, ()) = tokio::join!(permits.acquire(&bob), async {
            tokio::time::sleep(ACQUIRE_TIMEOUT / 2).await;
            drop(first);
        });
        assert!(second.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn timed_out_parse_keeps_its_permit() {
        let permits = Permits::new(2, "checks");
        let permit = permits.acquire(&viewer("ada")).await.unwrap();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let parse = parse_with_timeout(Some(permit), move || finished.recv());
        // Advance tokio's paused clock explicitly, because it does not auto-advance while a blocking task runs.
        let (result, ()) = tokio::join!(biased; parse, tokio::time::advance(PARSE_TIMEOUT));
        assert!(result.unwrap_err().to_string().contains("limit of 25 s"));
        assert_eq!(permits.semaphore_for(&viewer("ada")).available_permits(), 0);
        drop(finish);
        assert!(permits.acquire(&viewer("ada")).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn burst_from_one_caller_does_not_delay_others() {
        let permits = Permits::new(2, "checks");
        let (ada, bob) = (viewer("ada"), viewer("bob"));
        let _running = permits.acquire(&ada).await.unwrap();
        let burst: Vec<_> = (0..2 * MAX_WAITING)
            .map(|_| permits.acquire(&ada))
            .collect();
        let burst = futures_util::future::join_all(burst);
        let (burst, bob_served_immediately) = tokio::join!(burst, async {
            tokio::time::sleep(ACQUIRE_TIMEOUT / 2).await;
            let start = tokio::time::Instant::now();
            let permit = permits.acquire(&bob).await;
            permit.is_ok() && start.elapsed().is_zero()
        });
        assert!(bob_served_immediately);
        assert!(burst.iter().all(Result::is_err));
    }
}

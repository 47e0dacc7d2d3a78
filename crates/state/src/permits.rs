//! Turns for what callers have this agent compute. Few run at once, and one of each caller, so that what somebody asks for holds up
//! neither the agent nor the others for long.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::{Failure, access};
use hafleet_identity::{Caller, Identity};
use hafleet_model::spec::Standing;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How long somebody waits for a turn.
const WAIT: Duration = Duration::from_secs(5);
/// The time limit for parsing a proposed spec. The largest valid one takes a few seconds.
const PARSE_DEADLINE: Duration = Duration::from_secs(25);
/// So many calls of one caller may wait: each has in memory what it is about.
const MAX_WAITING: usize = 64;
/// Above so many callers, those who want nothing now are forgotten.
const MAX_CALLERS: usize = 1_000;

/// The turns of one kind of work. Clones are the same.
#[derive(Clone)]
pub struct Permits {
    /// What is done, as a subject in the plural.
    work: &'static str,
    all: Arc<Semaphore>,
    own: Arc<Mutex<HashMap<Identity, Arc<Semaphore>>>>,
}

/// A turn. It is over when the last clone is dropped.
#[derive(Clone)]
pub struct Permit {
    _permits: Arc<[OwnedSemaphorePermit; 2]>,
}

/// Runs `parse` on a blocking thread, and gives up after [`PARSE_DEADLINE`].
///
/// The thread cannot be interrupted. It holds `turn` until it finishes, so a caller cannot pile up threads by retrying or hanging up.
#[expect(
    clippy::disallowed_methods,
    reason = "a spec is limited in size, and parsing it takes linear time"
)]
pub async fn within_deadline<T: Send + 'static>(
    turn: Option<Permit>,
    parse: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let parsing = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        parse()
    });
    let parsed = timeout(PARSE_DEADLINE, parsing).await.map_err(|_| {
        Failure::TimedOut(format!(
            "parsing the spec took longer than the limit of {} s, and nothing was changed; make it smaller, or retry when the node is less busy",
            PARSE_DEADLINE.as_secs()
        ))
    })?;
    parsed.map_err(|error| Failure::Internal(error.to_string()))
}

impl Permits {
    /// `count` at once for `work`.
    pub fn new(count: usize, work: &'static str) -> Self {
        Self {
            work,
            all: Arc::new(Semaphore::new(count)),
            own: Arc::default(),
        }
    }

    /// A turn for `caller`, as soon as there is one.
    ///
    /// # Errors
    /// [`Failure::Busy`] when there is none for some seconds, or too much of the caller's waits already.
    pub async fn take(&self, caller: &Identity) -> Result<Permit, Failure> {
        let own = self.of(caller);
        let busy = || {
            Failure::Busy(format!(
                "this node is busy with other {}, so the request was not started; try again in a moment",
                self.work
            ))
        };
        if Arc::strong_count(&own) > MAX_WAITING {
            return Err(busy());
        }
        let common = Arc::clone(&self.all);
        // One's own first: whoever asks for much at once waits for himself, and does not stand in the way of others.
        let both = async {
            let own = own.acquire_owned().await.ok()?;
            let common = common.acquire_owned().await.ok()?;
            Some(Permit {
                _permits: Arc::new([own, common]),
            })
        };
        let taken = timeout(WAIT, both).await.ok().flatten();
        taken.ok_or_else(busy)
    }

    /// Returns a permit to validate a spec for `caller`. A caller who may apply specs needs none.
    pub async fn for_check(&self, caller: &Caller) -> Result<Option<Permit>, Failure> {
        match access::standing(caller) {
            Standing::MayApply => Ok(None),
            Standing::MayLook => self.take(&caller.identity).await.map(Some),
        }
    }

    fn of(&self, caller: &Identity) -> Arc<Semaphore> {
        let mut own = self.own.lock();
        if own.len() > MAX_CALLERS {
            own.retain(|_, one| Arc::strong_count(one) > 1);
        }
        let one = own.entry(caller.clone());
        Arc::clone(one.or_insert_with(|| Arc::new(Semaphore::new(1))))
    }
}

#[cfg(test)]
mod tests {
    use hafleet_identity::{PersonName, Principal, Role};
    use hafleet_model::FleetName;

    use super::*;

    fn viewer(name: &str) -> Identity {
        Identity {
            fleet: FleetName::new("shop").unwrap(),
            principal: Principal::Person {
                name: PersonName::new(name).unwrap(),
                role: Role::Viewer,
            },
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_gets_no_turn_waits_a_little_and_may_try_again() {
        let turns = Permits::new(1, "checks");
        let first = turns.take(&viewer("ada")).await.unwrap();
        let bob = viewer("bob");
        let refused = turns.take(&bob).await.err().unwrap();
        let words = refused.to_string();
        assert!(
            words.contains("other checks") && words.contains("try again"),
            "{words}"
        );
        let (second, ()) = tokio::join!(turns.take(&bob), async {
            tokio::time::sleep(WAIT / 2).await;
            drop(first);
        });
        assert!(second.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_parse_is_abandoned_but_keeps_its_turn() {
        let turns = Permits::new(2, "checks");
        let turn = turns.take(&viewer("ada")).await.unwrap();
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let parse = within_deadline(Some(turn), move || finished.recv());
        // The paused clock does not advance by itself while a blocking task runs.
        let (result, ()) = tokio::join!(biased; parse, tokio::time::advance(PARSE_DEADLINE));
        assert!(result.unwrap_err().to_string().contains("limit of 25 s"));
        assert_eq!(turns.of(&viewer("ada")).available_permits(), 0);
        drop(finish);
        assert!(turns.take(&viewer("ada")).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn one_who_asks_for_much_at_once_takes_no_turn_of_others() {
        let turns = Permits::new(2, "checks");
        let (ada, bob) = (viewer("ada"), viewer("bob"));
        let _running = turns.take(&ada).await.unwrap();
        let more: Vec<_> = (0..2 * MAX_WAITING).map(|_| turns.take(&ada)).collect();
        let more = futures_util::future::join_all(more);
        let (more, others) = tokio::join!(more, async {
            tokio::time::sleep(WAIT / 2).await;
            let begun = tokio::time::Instant::now();
            let turn = turns.take(&bob).await;
            turn.is_ok() && begun.elapsed().is_zero()
        });
        assert!(others);
        assert!(more.iter().all(Result::is_err));
    }
}

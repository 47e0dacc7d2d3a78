//! A client who asks one load balancer after the other until all refuse.

use std::time::{Duration, Instant};

use crate::deadline::sleep;
use crate::fleet::Fleet;
use crate::request::Fault;

/// How many requests were served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Served {
    /// Before the first refusal.
    pub before_any: u32,
    /// Before all load balancers refused.
    pub before_all: u32,
}

impl Fleet {
    /// Asks all nodes in turn, ten times a second, until each of them answers with status 429, or `most` requests were made.
    ///
    /// # Panics
    /// When a request fails otherwise.
    pub fn ask_until_refused(&self, most: u32) -> Served {
        const PAUSE: Duration = Duration::from_millis(100);
        let (begun, numbers) = (Instant::now(), self.numbers());
        let (mut served, mut first, mut refusals) = (0, None, 0);
        for (asked, number) in (0..most).zip(numbers.iter().cycle()) {
            sleep((begun + PAUSE * asked).saturating_duration_since(Instant::now()));
            match self.ask(*number) {
                Err(Fault::Status(429)) => {
                    first.get_or_insert(served);
                    refusals += 1;
                }
                answer => {
                    answer.expect("response should be valid");
                    served += 1;
                    refusals = 0;
                }
            }
            if refusals == numbers.len() {
                break;
            }
        }
        Served {
            before_any: first.unwrap_or(served),
            before_all: served,
        }
    }
}

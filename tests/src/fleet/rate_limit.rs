//! Measures how many requests a fleet serves before its rate limit takes effect.

use std::time::{Duration, Instant};

use crate::deadline::sleep;
use crate::fleet::Fleet;
use crate::request::RequestError;

const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServedCounts {
    /// Requests served before the first rejection.
    pub before_any: u32,
    /// Requests served before all nodes rejected the client.
    pub before_all: u32,
}

impl Fleet {
    /// Sends `requests` requests, ten per second, to the nodes in round-robin order. Returns how many were served.
    ///
    /// # Panics
    /// Panics if a request fails with anything but status 429.
    pub fn count_served(&self, requests: u32) -> u32 {
        let start = Instant::now();
        let numbers = self.node_numbers();
        let mut served = 0;
        for (sent, number) in (1..=requests).zip(numbers.iter().cycle()) {
            match self.http_get(*number) {
                Ok(_) => served += 1,
                Err(error) => assert_eq!(error, RequestError::Status(429)),
            }
            sleep((start + REQUEST_INTERVAL * sent).saturating_duration_since(Instant::now()));
        }
        served
    }

    /// Sends ten requests per second to the nodes in round-robin order. Stops when every node responds with 429, or
    /// after `max_requests` requests.
    ///
    /// # Panics
    /// Panics if a request fails in any other way.
    pub fn request_until_limited(&self, max_requests: u32) -> ServedCounts {
        let start = Instant::now();
        let numbers = self.node_numbers();
        let mut served = 0;
        let mut before_first_rejection = None;
        let mut consecutive_rejections = 0;
        for (sent, number) in (0..max_requests).zip(numbers.iter().cycle()) {
            sleep((start + REQUEST_INTERVAL * sent).saturating_duration_since(Instant::now()));
            match self.http_get(*number) {
                Err(RequestError::Status(429)) => {
                    before_first_rejection.get_or_insert(served);
                    consecutive_rejections += 1;
                }
                response => {
                    response.expect("request should be served or rate limited");
                    served += 1;
                    consecutive_rejections = 0;
                }
            }
            // The requests rotate over the nodes, so this many rejections in a row include one from every node.
            if consecutive_rejections == numbers.len() {
                break;
            }
        }
        ServedCounts {
            before_any: before_first_rejection.unwrap_or(served),
            before_all: served,
        }
    }
}

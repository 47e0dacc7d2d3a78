//! Live traffic, for `hafleet tail` and `hafleet top clients|paths|hosts`.
//!
//! The agent that receives `WatchTraffic` calls `WatchNodeTraffic` on every node in the caller's name, and merges the
//! streams (`fleet_watch`). Each node authorizes the caller itself, and filters and counts its own requests
//! (`node_watch`).

mod access;
mod fleet_watch;
mod node_watch;
mod ranking;
mod request_queue;
pub mod rpc;
mod top_keys;

use std::time::Duration;

/// The interval at which a stream sends the captured requests that it has queued.
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which a stream sends its counts and status, and rechecks the caller's access.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

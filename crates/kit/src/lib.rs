//! Small machinery that several crates need, once.
//!
//! - [`account`]: the users of this machine.
//! - [`backoff`]: pauses that grow while something fails.
//! - [`rate`]: how often something may happen.
//! - [`steps`]: long pieces of work, and how long their steps take.
//! - [`file`]: files that are written whole or not at all, and where nobody can lead root elsewhere.
//! - [`memory`]: that a program gives back what it does not use.
//! - [`words`]: text for people.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests have directories of their own"
    )
)]

pub mod account;
pub mod backoff;
pub mod file;
pub mod http;
pub mod memory;
mod place;
pub mod rate;
pub mod steps;
pub mod words;

pub use account::Account;
pub use backoff::Backoff;
pub use rate::{Rate, Rates};
pub use steps::{Step, Stopwatch, occupy};
pub use words::{abridged, visible};

//! Live traffic: `hafleet tail` and `hafleet top clients|paths|hosts`.

mod access;
mod failures;
mod tail;
mod top;

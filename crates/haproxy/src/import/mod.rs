//! Converts a haproxy.cfg into a spec, and collects the files that the configuration refers to.

mod files;

pub use files::{Bases, FoundFile, Readers, TakenIn, found_files, renamed};
pub use hafleet_haproxy_config::import::{Import, Kept, import};

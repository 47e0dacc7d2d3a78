//! The blocklist document.

use hafleet_model::{Blocklist, BodyError, DocumentKind};

use super::timed::{Expiring, Timed};
use crate::replicated::Replicated;

pub type BlocksCache = Replicated<Timed<Blocklist>>;

// These methods are not recursive: each calls the inherent `Blocklist` method of the same name.
impl Expiring for Blocklist {
    const KIND: DocumentKind = DocumentKind::Blocks;
    const CONTENTION_MESSAGE: &'static str =
        "the blocklist is being changed concurrently; nothing was written, try again";

    fn parse(body: &str) -> Result<Self, BodyError> {
        Self::parse(body)
    }

    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry()
    }

    fn without_expired(self, now_ms: i64) -> Self {
        self.without_expired(now_ms)
    }
}

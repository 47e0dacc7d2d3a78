//! The blocklist document.

use hafleet_model::{Blocks, BodyError, DocumentKind};

use super::timed::{Expiring, Timed};
use crate::replicated::Replicated;

/// The fleet's blocklist.
pub type BlocksCache = Replicated<Timed<Blocks>>;

impl Expiring for Blocks {
    const KIND: DocumentKind = DocumentKind::Blocks;
    const CONTENDED: &'static str =
        "the blocklist is being changed concurrently; nothing was written, try again";

    fn parse(body: &str) -> Result<Self, BodyError> {
        Self::parse(body)
    }

    fn next_expiry(&self) -> Option<i64> {
        self.next_expiry()
    }

    fn holding(self, now_ms: i64) -> Self {
        self.holding(now_ms)
    }
}

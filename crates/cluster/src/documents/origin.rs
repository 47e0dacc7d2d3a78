//! Of which fleet the documents are. What comes from another one never gets into a history: it is kept as a conflict.

use hafleet_model::{Document, DocumentKind, Header, Origin, Stamp};

use super::{AdoptError, Documents, Outcome};
use crate::history::History;
use crate::store::{Change, ConflictReason, StoreError};

/// Whether both are known, and two fleets.
pub(crate) fn is_another(one: Option<Origin>, other: Option<Origin>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

impl Documents {
    /// The identity of the fleet whose documents these are, once a majority had stored it.
    pub fn origin(&self) -> Option<Origin> {
        *self.origin.lock()
    }

    /// The identity that is written with what is written here: the fleet's, or as long as no majority is known to have stored
    /// that, the one that the newest spec names.
    pub fn named_origin(&self) -> Option<Origin> {
        let spec = self.newest(DocumentKind::Spec);
        self.origin().or_else(|| spec?.header().origin)
    }

    /// From now on these are the documents of the fleet `origin`, or of one that has none.
    ///
    /// # Errors
    /// When that cannot be written down; it is not so then.
    pub fn set_origin(&self, origin: Option<Origin>) -> Result<(), StoreError> {
        self.store.set_origin(origin)?;
        *self.origin.lock() = origin;
        self.changed.notify_one();
        Ok(())
    }

    /// Whether `stamp` is kept as a conflict of another fleet.
    pub fn is_of_others(&self, kind: DocumentKind, stamp: Stamp) -> bool {
        let own = self.named_origin();
        let conflicts = self.conflicts(kind);
        let mut same = conflicts
            .iter()
            .filter(|conflict| conflict.header.stamp == stamp);
        same.any(|conflict| is_another(own, conflict.header.origin))
    }

    /// Whether a revision is of another fleet than this node's. One that does not say of which it is, since an earlier version
    /// wrote it or passed it on, is of another if all that came before it is known and none of that is in the history.
    pub(super) fn is_of_another_fleet(
        &self,
        history: &History,
        header: &Header,
        ancestry: &[Stamp],
    ) -> bool {
        let Some(own) = self.origin() else {
            return false;
        };
        if history.contains(header.stamp) {
            return false;
        }
        if let Some(origin) = header.origin {
            return origin != own;
        }
        let first = ancestry.last().copied().unwrap_or(header.stamp);
        history.head().is_some()
            && first.revision.sequence == 1
            && !ancestry.iter().any(|stamp| history.contains(*stamp))
    }

    /// Keeps a revision of another fleet as a conflict.
    pub(crate) fn keep_of_another_fleet(&self, document: Document) -> Result<Outcome, AdoptError> {
        let (kind, stamp) = (document.kind(), document.stamp());
        let origin = document.header().origin.unwrap_or(Origin::NONE);
        if !kind.is_observed() && !self.is_conflict(kind, stamp) {
            tracing::warn!(%kind, %stamp, %origin, "received a revision from another fleet; keeping it as a conflict");
            let change = Change {
                conflict: Some((document.of_fleet(origin), ConflictReason::Fork)),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
        }
        Ok(Outcome::OtherFleet)
    }

    /// Gives up all documents for those of the fleet `origin`, or of one that has none: they become conflicts, as of another
    /// fleet. What is interrupted is taken up by the next call.
    ///
    /// # Errors
    /// When that cannot be written down.
    pub fn leave_for(&self, origin: Option<Origin>) -> Result<(), StoreError> {
        let own = self.named_origin().unwrap_or(Origin::NONE);
        for kind in DocumentKind::ALL {
            let mut history = self.lock_to_change(kind)?;
            let lost = history.stamps().iter();
            let change = Change {
                lost: lost.map(|stamp| (*stamp, ConflictReason::Fork)).collect(),
                lost_of: Some(own),
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
            *history = History::default();
            self.shelf(kind).newest.send_replace(None);
        }
        self.set_origin(origin)
    }
}

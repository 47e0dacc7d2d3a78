//! How much room the bodies of a document take, and which of them go where it is too much.
//!
//! A body may have megabytes, and a store that keeps a thousand of them is read whole when an agent starts. So there is a limit
//! in bytes beside that in number. What is beyond it loses its body, and stays in history with its header.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::{Digest, Document, DocumentKind, Header, Stamp};

use super::{Change, Documents};
use crate::history::History;
use crate::storage::Storage;
use crate::store::{Conflict, StoreError};

/// How large a revision is, in bytes.
#[derive(Debug, Clone, Default)]
pub(super) struct Size {
    body: usize,
    /// The texts beside its body.
    texts: Vec<(Digest, usize)>,
}

impl Size {
    fn of(document: &Document) -> Self {
        let texts = document.texts().iter();
        Self {
            body: document.body().len(),
            texts: texts.map(|(digest, text)| (digest, text.len())).collect(),
        }
    }

    /// Those of the revisions of `kind` whose bodies `store` has; `headers` are of all.
    pub(super) fn read<'h>(
        store: &dyn Storage,
        kind: DocumentKind,
        headers: impl Iterator<Item = &'h Header>,
    ) -> Result<BTreeMap<Stamp, Self>, StoreError> {
        let bodies = store.body_lengths(kind)?.into_iter();
        let sized = |(stamp, body)| {
            (
                stamp,
                Self {
                    body,
                    texts: Vec::new(),
                },
            )
        };
        let mut sizes: BTreeMap<_, _> = bodies.map(sized).collect();
        let mut headers = headers.filter(|header| !header.kept.is_empty()).peekable();
        if headers.peek().is_none() {
            return Ok(sizes);
        }
        let lengths = store.text_lengths()?;
        for header in headers {
            if let Some(size) = sizes.get_mut(&header.stamp) {
                let kept = header.kept.iter();
                size.texts = kept
                    .filter_map(|digest| Some((*digest, *lengths.get(digest)?)))
                    .collect();
            }
        }
        Ok(sizes)
    }
}

/// Those of `stamps`, the oldest first, whose bodies do not fit into `limit` bytes beside those of all that are newer. The newest
/// always fits. A text beside several bodies counts once, and not at all if the newest has it, which needs it anyway.
fn beyond<'s>(
    stamps: &[Stamp],
    size: impl Fn(Stamp) -> Option<&'s Size>,
    limit: usize,
) -> Vec<Stamp> {
    let mut taken = 0_usize;
    let mut counted = BTreeSet::new();
    let mut beyond = Vec::new();
    for (place, stamp) in stamps.iter().rev().enumerate() {
        let Some(size) = size(*stamp) else {
            continue;
        };
        let new = size.texts.iter();
        let new = new.filter(|(digest, _)| counted.insert(*digest));
        let new: usize = new.map(|(_, length)| length).sum();
        let new = if place > 0 { new } else { 0 };
        taken = taken.saturating_add(size.body).saturating_add(new);
        if place > 0 && taken > limit {
            beyond.push(*stamp);
        }
    }
    beyond
}

impl Documents {
    /// Keeps so many bytes of each document's history, and so many of its conflicts.
    #[must_use]
    pub fn keeping(mut self, bytes: usize) -> Self {
        self.history_bytes = bytes;
        self
    }

    /// Drops what is beyond the limits, which earlier versions did not know, and gives its room back to the machine.
    pub(crate) fn make_room(&self) -> Result<(), StoreError> {
        let mut has_dropped = false;
        for kind in DocumentKind::ALL {
            let history = self.lock_to_change(kind)?;
            let emptied = self.emptied(kind, &history, None);
            let dropped = self.too_many(kind, &self.conflicts(kind));
            if emptied.is_empty() && dropped.is_empty() {
                continue;
            }
            tracing::info!(%kind, bodies = emptied.len(), conflicts = dropped.len(), "evicting old revisions that exceed the size limit");
            has_dropped = true;
            let change = Change {
                emptied,
                dropped,
                ..self.change(kind)
            };
            self.commit(kind, &change)?;
        }
        match has_dropped {
            true => self.store.reclaim(),
            false => Ok(()),
        }
    }

    /// The revisions of `history` whose bodies have to go, where that of `document` comes.
    pub(super) fn emptied(
        &self,
        kind: DocumentKind,
        history: &History,
        document: Option<&Document>,
    ) -> Vec<Stamp> {
        let lengths = self.shelf(kind).lengths.lock();
        let coming = document.map(|document| (document.stamp(), Size::of(document)));
        let size = |stamp: Stamp| match &coming {
            Some((coming, size)) if *coming == stamp => Some(size),
            _ => lengths.get(&stamp),
        };
        beyond(history.stamps(), size, self.history_bytes)
    }

    /// The lowest of `conflicts` that have to go.
    pub(super) fn too_many(&self, kind: DocumentKind, conflicts: &[Conflict]) -> Vec<Stamp> {
        let lengths = self.shelf(kind).lengths.lock();
        let stamps = conflicts.iter().map(|conflict| conflict.header.stamp);
        let stamps: Vec<_> = stamps.collect();
        beyond(&stamps, |stamp| lengths.get(&stamp), self.history_bytes)
    }

    /// Notes how long the bodies are that are there after `change`.
    pub(super) fn note_lengths(&self, kind: DocumentKind, change: &Change) {
        let mut lengths = self.shelf(kind).lengths.lock();
        let come = change.put.iter();
        let come = come.chain(change.conflict.iter().map(|(document, _)| document));
        lengths.extend(come.map(|document| (document.stamp(), Size::of(document))));
        let gone = change.trimmed.iter().chain(&change.emptied);
        for stamp in gone.chain(&change.dropped) {
            lengths.remove(stamp);
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Revision, Term};

    use super::*;

    #[test]
    fn the_oldest_go_and_never_the_newest() {
        let stamp = |sequence| Stamp {
            revision: Revision::new(Term(1), sequence),
            digest: Digest::of(b""),
        };
        let stamps: Vec<_> = (1..=5).map(stamp).collect();
        let size = Size {
            body: 10,
            texts: Vec::new(),
        };
        let ten = |stamp: Stamp| (stamp.revision.sequence != 3).then_some(&size);
        assert_eq!(
            beyond(&stamps, ten, 30),
            [stamp(1)],
            "the third body is already evicted"
        );
        assert_eq!(beyond(&stamps, ten, 40), []);
        assert_eq!(beyond(&stamps, ten, 5), [stamp(4), stamp(2), stamp(1)]);
    }

    #[test]
    fn a_text_counts_once_for_all_that_have_it() {
        let stamp = |sequence| Stamp {
            revision: Revision::new(Term(1), sequence),
            digest: Digest::of(b""),
        };
        let with = |text: &str| Size {
            body: 1,
            texts: vec![(Digest::of(text.as_bytes()), 100)],
        };
        let sizes = [with("old"), with("new"), with("new"), with("new")];
        let stamps: Vec<_> = (0..4).map(stamp).collect();
        let size = |stamp: Stamp| sizes.get(usize::try_from(stamp.revision.sequence).ok()?);
        assert_eq!(beyond(&stamps, size, 103), [stamp(0)]);
        assert_eq!(beyond(&stamps, size, 104), []);
    }
}

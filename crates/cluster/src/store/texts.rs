//! Stores *attachments* (the files that a spec refers to) by digest, so that revisions can share them. The stored
//! format calls the table `texts`.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::{Attachments, Digest, Header};
use redb::{
    ReadableTable as _, TableDefinition, TableError, TableHandle as _, UntypedTableHandle,
    WriteTransaction,
};

use super::documents::{BODIES, CONFLICTS, Conflict, HISTORY, HistoryRecord};
use super::{Store, StoreError, TransactionError};

/// Digest in hexadecimal → content. The table is created on first use, so a store without attachments stays compatible
/// with older releases.
pub(super) const ATTACHMENTS: TableDefinition<'_, &str, &str> = TableDefinition::new("texts");

pub(super) fn is_attachments_table(table: &UntypedTableHandle) -> bool {
    table.name() == ATTACHMENTS.name()
}

impl Store {
    pub(crate) fn attachment(&self, digest: Digest) -> Result<Option<String>, StoreError> {
        self.read(|transaction| match transaction.open_table(ATTACHMENTS) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => {
                let table = table?;
                let text = table.get(digest.to_string().as_str())?;
                Ok(text.map(|text| text.value().to_owned()))
            }
        })
    }

    pub(crate) fn attachment_lengths(&self) -> Result<BTreeMap<Digest, usize>, StoreError> {
        self.read(|transaction| {
            let table = match transaction.open_table(ATTACHMENTS) {
                Err(TableError::TableDoesNotExist(_)) => return Ok(BTreeMap::new()),
                table => table?,
            };
            let mut lengths = BTreeMap::new();
            for entry in table.iter()? {
                let (digest, text) = entry?;
                lengths.insert(digest.value().parse()?, text.value().len());
            }
            Ok(lengths)
        })
    }
}

pub(super) fn put(
    transaction: &WriteTransaction,
    attachments: &Attachments,
    already_stored: &[Digest],
) -> Result<(), TransactionError> {
    let mut unstored = attachments
        .iter()
        .filter(|(digest, _)| !already_stored.contains(digest));
    // Opening the table would create it, so return early if there is nothing to store.
    let Some(first) = unstored.next() else {
        return Ok(());
    };
    let mut table = transaction.open_table(ATTACHMENTS)?;
    for (digest, content) in [first].into_iter().chain(unstored) {
        let digest = digest.to_string();
        // An older revision may have the same attachment. Checking for that is cheaper than writing it again.
        let exists = table.get(digest.as_str())?.is_some();
        if !exists {
            table.insert(digest.as_str(), &**content)?;
        }
    }
    Ok(())
}

/// Deletes the attachments among `candidates` that no revision refers to. Revisions whose body is no longer stored are
/// ignored.
pub(super) fn sweep(
    transaction: &WriteTransaction,
    mut candidates: BTreeSet<Digest>,
) -> Result<(), TransactionError> {
    if candidates.is_empty() {
        return Ok(());
    }
    let bodies = transaction.open_table(BODIES)?;
    // Removes the attachments of `header` from `candidates`, if the revision's body is still stored.
    let mut exclude_referenced = |kind: u8, header: &Header| -> Result<(), TransactionError> {
        let (revision, digest) = (header.id.revision, header.id.digest.to_string());
        let key = (kind, revision.term.0, revision.sequence, digest.as_str());
        let references_candidate = header
            .attachments
            .iter()
            .any(|digest| candidates.contains(digest));
        if references_candidate && bodies.get(key)?.is_some() {
            candidates.retain(|digest| !header.attachments.contains(digest));
        }
        Ok(())
    };
    for entry in transaction.open_table(HISTORY)?.iter()? {
        let (key, record) = entry?;
        if let Some(header) = serde_json::from_str::<HistoryRecord>(record.value())?.header {
            let (kind, ..) = key.value();
            exclude_referenced(kind, &header)?;
        }
    }
    for entry in transaction.open_table(CONFLICTS)?.iter()? {
        let (key, conflict) = entry?;
        let conflict: Conflict = serde_json::from_str(conflict.value())?;
        let (kind, ..) = key.value();
        exclude_referenced(kind, &conflict.header)?;
    }
    let mut table = transaction.open_table(ATTACHMENTS)?;
    for digest in candidates {
        table.remove(digest.to_string().as_str())?;
    }
    Ok(())
}

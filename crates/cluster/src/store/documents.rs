//! The tables that hold each document's history, conflicts and bodies.
//!
//! A revision's metadata (its *header*) is in either the history table or the conflicts table. Its text (the *body*) is
//! in the bodies table. The `texts` module stores the files that a body refers to (*attachments*).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use hafleet_model::{Digest, Document, DocumentKind, FleetId, Header, Revision, RevisionId, Term};
use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{Store, StoreError, TransactionError, texts};

/// The key of a history entry: the document's [`kind_code`], and the revision's term and sequence number.
type HistoryKey = (u8, u64, u64);
/// A [`HistoryKey`] followed by the body's digest in hexadecimal. The digest distinguishes revisions that have the same
/// term and sequence number.
type RevisionIdKey = (u8, u64, u64, &'static str);

/// Revision → JSON of [`HistoryRecord`]. The table is called `line` for compatibility with existing stores.
pub(super) const HISTORY: TableDefinition<'_, HistoryKey, &str> = TableDefinition::new("line");
/// Revision and digest → body, for the history and the conflicts alike.
pub(super) const BODIES: TableDefinition<'_, RevisionIdKey, &str> = TableDefinition::new("bodies");
/// Revision and digest → JSON of [`Conflict`].
pub(super) const CONFLICTS: TableDefinition<'_, RevisionIdKey, &str> =
    TableDefinition::new("conflicts");

/// An entry in a document's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRecord {
    #[serde(rename = "stamp")]
    pub id: RevisionId,
    /// `None` if this node has not fetched the revision, and knows only its ID from a later revision.
    pub header: Option<Header>,
}

/// A stored revision that is not in the history, because a concurrent write superseded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    pub header: Header,
    pub reason: ConflictReason,
    /// The Unix time at which this node detected the conflict.
    pub found_at_ms: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictReason {
    /// The winning revision does not descend from this revision.
    Fork,
    /// The history has a different body under the same revision number.
    Divergent,
}

/// The changes to one document's tables, applied in a single transaction.
#[derive(Debug, Default)]
pub struct StoreChange {
    /// A revision to store in the history. It is either the new latest revision, or an older revision that the history
    /// so far lists only by ID.
    pub put: Option<Document>,
    /// A revision that is stored directly as a conflict.
    pub conflict: Option<(Document, ConflictReason)>,
    /// Ancestors of `put` that this node has not fetched yet. They enter the history with only their IDs.
    pub between: Vec<RevisionId>,
    /// Revisions that move from the history to the conflicts.
    pub lost: Vec<(RevisionId, ConflictReason)>,
    /// The fleet ID to record in the `lost` revisions' headers. Set only when this node abandons its documents to join
    /// another fleet.
    pub lost_fleet_id: Option<FleetId>,
    /// Revisions to delete from the history.
    pub trimmed: Vec<RevisionId>,
    /// Revisions whose bodies are deleted but whose headers remain.
    pub evicted_bodies: Vec<RevisionId>,
    /// Conflicts to delete, together with their bodies.
    pub evicted_conflicts: Vec<RevisionId>,
    /// The maximum number of conflicts to retain. The lowest revisions are deleted first.
    pub conflict_limit: Option<usize>,
    /// The Unix time to record in new conflicts.
    pub now_ms: i64,
}

/// Returns the first component of a document's keys. These numbers are part of the stored format.
fn kind_code(kind: DocumentKind) -> u8 {
    match kind {
        DocumentKind::Spec => 1,
        DocumentKind::Endpoints => 2,
        DocumentKind::Overrides => 3,
        DocumentKind::Secrets => 4,
        DocumentKind::Blocks => 5,
    }
}

fn history_key(kind: DocumentKind, revision: Revision) -> HistoryKey {
    (kind_code(kind), revision.term.0, revision.sequence)
}

fn revision_id_key(
    kind: DocumentKind,
    revision: Revision,
    hex_digest: &str,
) -> (u8, u64, u64, &str) {
    (
        kind_code(kind),
        revision.term.0,
        revision.sequence,
        hex_digest,
    )
}

/// Returns the range that covers every [`RevisionIdKey`] of one document kind. The empty digest sorts first.
fn all_keys_of(kind: DocumentKind) -> Range<RevisionIdKey> {
    let code = kind_code(kind);
    (code, 0, 0, "")..(code + 1, 0, 0, "")
}

impl Store {
    pub(crate) fn history(&self, kind: DocumentKind) -> Result<Vec<HistoryRecord>, StoreError> {
        let first = history_key(kind, Revision::new(Term(0), 0));
        let end = history_key(kind, Revision::new(Term(u64::MAX), u64::MAX));
        self.read(|transaction| {
            let table = transaction.open_table(HISTORY)?;
            let mut records = Vec::new();
            for entry in table.range(first..=end)? {
                let (_key, json) = entry?;
                records.push(serde_json::from_str(json.value())?);
            }
            Ok(records)
        })
    }

    /// Returns the newest revision of `kind` whose body is stored. Returns `None` if there is no such revision, or if
    /// its body is corrupt. Attachments are not loaded. Intended for use before the cluster has started.
    pub fn newest(&self, kind: DocumentKind) -> Result<Option<Document>, StoreError> {
        for record in self.history(kind)?.into_iter().rev() {
            let body = self.body(kind, record.id)?;
            if let Some(header) = record.header
                && let Some(body) = body
            {
                return Ok(Document::new(header, body).ok());
            }
        }
        Ok(None)
    }

    pub(crate) fn body(
        &self,
        kind: DocumentKind,
        revision_id: RevisionId,
    ) -> Result<Option<String>, StoreError> {
        let digest = revision_id.digest.to_string();
        self.read(|transaction| {
            let table = transaction.open_table(BODIES)?;
            let body = table.get(revision_id_key(kind, revision_id.revision, &digest))?;
            Ok(body.map(|body| body.value().to_owned()))
        })
    }

    pub(crate) fn body_lengths(
        &self,
        kind: DocumentKind,
    ) -> Result<BTreeMap<RevisionId, usize>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(BODIES)?;
            let mut lengths = BTreeMap::new();
            for entry in table.range(all_keys_of(kind))? {
                let (key, body) = entry?;
                let (_, term, sequence, digest) = key.value();
                let digest = digest.parse::<Digest>()?;
                let revision = Revision::new(Term(term), sequence);
                lengths.insert(RevisionId { revision, digest }, body.value().len());
            }
            Ok(lengths)
        })
    }

    pub(crate) fn conflicts(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError> {
        self.read(|transaction| read_conflicts(kind, &transaction.open_table(CONFLICTS)?))
    }

    /// Deletes the bodies that match `should_erase`, but always keeps the body of `newest`. Returns the number of
    /// deleted bodies. Their bytes remain in the database file until [`Store::rewrite`].
    pub(crate) fn erase_bodies(
        &self,
        kind: DocumentKind,
        newest: RevisionId,
        should_erase: fn(&str) -> bool,
    ) -> Result<usize, StoreError> {
        let digest = newest.digest.to_string();
        let newest_key = revision_id_key(kind, newest.revision, &digest);
        let matching = self.read(|transaction| {
            let table = transaction.open_table(BODIES)?;
            let mut matching = Vec::new();
            for entry in table.range(all_keys_of(kind))? {
                let (key, body) = entry?;
                if key.value() != newest_key && should_erase(body.value()) {
                    let (code, term, sequence, digest) = key.value();
                    matching.push((code, term, sequence, digest.to_owned()));
                }
            }
            Ok(matching)
        })?;
        if !matching.is_empty() {
            self.write(|transaction, _| {
                let mut table = transaction.open_table(BODIES)?;
                for (code, term, sequence, digest) in &matching {
                    table.remove((*code, *term, *sequence, digest.as_str()))?;
                }
                Ok(())
            })?;
        }
        Ok(matching.len())
    }

    pub(crate) fn apply(&self, kind: DocumentKind, change: &StoreChange) -> Result<(), StoreError> {
        self.write(|transaction, _| {
            let mut tables = Tables::open(transaction, kind)?;
            // The newest revision's attachments are already stored, so `texts::put` below can skip them.
            let stored_attachments = tables.newest_attachments()?;
            // Move the `lost` revisions out of the history first, because new revisions may have the same history keys.
            for (revision_id, reason) in &change.lost {
                tables.move_to_conflicts(*revision_id, *reason, change)?;
            }
            for revision_id in &change.between {
                tables.put_id_only(*revision_id)?;
            }
            if let Some(document) = &change.put {
                tables.put(document)?;
            }
            if let Some((document, reason)) = &change.conflict {
                tables.put_conflict(document.header(), *reason, change.now_ms)?;
                tables.put_body(document)?;
            }
            tables.enforce_retention(change)?;
            let mut released_attachments = std::mem::take(&mut tables.released_attachments);
            // `texts::sweep` opens these tables again, and redb allows only one handle per table.
            drop(tables);
            // Store new attachments, and delete those that no stored body references any more.
            let conflict_document = change.conflict.iter().map(|(document, _)| document);
            for document in change.put.iter().chain(conflict_document) {
                texts::put(transaction, document.attachments(), &stored_attachments)?;
                released_attachments
                    .retain(|digest| !document.header().attachments.contains(digest));
            }
            texts::sweep(transaction, released_attachments)
        })
    }
}

fn read_conflicts(
    kind: DocumentKind,
    table: &impl ReadableTable<RevisionIdKey, &'static str>,
) -> Result<Vec<Conflict>, TransactionError> {
    let mut conflicts = Vec::new();
    for entry in table.range(all_keys_of(kind))? {
        let (_key, json) = entry?;
        conflicts.push(serde_json::from_str(json.value())?);
    }
    Ok(conflicts)
}

/// The open tables of a write transaction, used for one document kind.
struct Tables<'t> {
    kind: DocumentKind,
    history: Table<'t, HistoryKey, &'static str>,
    bodies: Table<'t, RevisionIdKey, &'static str>,
    conflicts: Table<'t, RevisionIdKey, &'static str>,
    /// The files attached to deleted bodies, which may now be unreferenced.
    released_attachments: BTreeSet<Digest>,
}

impl<'t> Tables<'t> {
    fn open(
        transaction: &'t WriteTransaction,
        kind: DocumentKind,
    ) -> Result<Self, TransactionError> {
        Ok(Self {
            kind,
            history: transaction.open_table(HISTORY)?,
            bodies: transaction.open_table(BODIES)?,
            conflicts: transaction.open_table(CONFLICTS)?,
            released_attachments: BTreeSet::new(),
        })
    }

    /// Deletes the revisions, bodies and conflicts that `change` lists as over the retention limits.
    fn enforce_retention(&mut self, change: &StoreChange) -> Result<(), TransactionError> {
        for revision_id in &change.trimmed {
            self.remove_revision(*revision_id)?;
        }
        for revision_id in &change.evicted_bodies {
            self.evict_body(*revision_id)?;
        }
        for revision_id in &change.evicted_conflicts {
            self.remove_conflict(*revision_id)?;
        }
        if let Some(limit) = change.conflict_limit {
            self.trim_conflicts(limit)?;
        }
        Ok(())
    }

    fn newest_attachments(&self) -> Result<Vec<Digest>, TransactionError> {
        let code = kind_code(self.kind);
        let mut history = self.history.range((code, 0, 0)..(code + 1, 0, 0))?;
        let Some(newest) = history.next_back() else {
            return Ok(Vec::new());
        };
        let (_key, json) = newest?;
        let newest: HistoryRecord = serde_json::from_str(json.value())?;
        Ok(newest
            .header
            .map(|header| header.attachments)
            .unwrap_or_default())
    }

    /// Marks the attached files of a deleted body for garbage collection.
    fn release_attachments(&mut self, header: Option<&Header>) {
        self.released_attachments
            .extend(header.iter().flat_map(|header| &header.attachments));
    }

    /// Stores a revision in the history, and removes it from the conflicts if it was one.
    fn put(&mut self, document: &Document) -> Result<(), TransactionError> {
        let revision_id = document.revision_id();
        self.put_record(&HistoryRecord {
            id: revision_id,
            header: Some(document.header().clone()),
        })?;
        self.put_body(document)?;
        self.take_conflict(revision_id).map(drop)
    }

    fn read_record(&self, revision: Revision) -> Result<Option<HistoryRecord>, TransactionError> {
        let record = self.history.get(history_key(self.kind, revision))?;
        let record = record.map(|record| serde_json::from_str(record.value()));
        Ok(record.transpose()?)
    }

    /// Removes a conflict from the conflicts table and returns it. Its body stays in the bodies table.
    fn take_conflict(
        &mut self,
        revision_id: RevisionId,
    ) -> Result<Option<Conflict>, TransactionError> {
        let digest = revision_id.digest.to_string();
        let key = revision_id_key(self.kind, revision_id.revision, &digest);
        let conflict = self.conflicts.remove(key)?;
        let conflict = conflict.map(|conflict| serde_json::from_str(conflict.value()));
        Ok(conflict.transpose()?)
    }

    /// Adds a revision to the history when the caller has only its ID.
    ///
    /// The entry normally has no header, but a header that is already stored is reused. A header is already stored if
    /// the revision was a conflict, or if an earlier write of the revision reported an error but reached the disk.
    fn put_id_only(&mut self, revision_id: RevisionId) -> Result<(), TransactionError> {
        let conflict_header = self
            .take_conflict(revision_id)?
            .map(|conflict| conflict.header);
        let existing = self.read_record(revision_id.revision)?;
        let existing = existing.filter(|record| record.id == revision_id);
        self.put_record(&HistoryRecord {
            id: revision_id,
            header: conflict_header.or_else(|| existing.and_then(|record| record.header)),
        })
    }

    fn put_record(&mut self, record: &HistoryRecord) -> Result<(), TransactionError> {
        let json = serde_json::to_string(record)?;
        self.history
            .insert(history_key(self.kind, record.id.revision), json.as_str())?;
        Ok(())
    }

    fn put_body(&mut self, document: &Document) -> Result<(), TransactionError> {
        let RevisionId { revision, digest } = document.revision_id();
        let digest = digest.to_string();
        let key = revision_id_key(self.kind, revision, &digest);
        self.bodies.insert(key, document.body())?;
        Ok(())
    }

    fn put_conflict(
        &mut self,
        header: &Header,
        reason: ConflictReason,
        now_ms: i64,
    ) -> Result<(), TransactionError> {
        let conflict = Conflict {
            header: header.clone(),
            reason,
            found_at_ms: now_ms,
        };
        let digest = header.id.digest.to_string();
        let key = revision_id_key(self.kind, header.id.revision, &digest);
        let json = serde_json::to_string(&conflict)?;
        self.conflicts.insert(key, json.as_str())?;
        Ok(())
    }

    /// Moves a revision from the history to the conflicts. An entry that has only an ID is just deleted.
    fn move_to_conflicts(
        &mut self,
        revision_id: RevisionId,
        reason: ConflictReason,
        change: &StoreChange,
    ) -> Result<(), TransactionError> {
        let existing = self.read_record(revision_id.revision)?;
        // Do nothing if the history no longer has this revision. An earlier attempt at the same change may have
        // reported an error but reached the disk.
        let Some(record) = existing.filter(|record| record.id == revision_id) else {
            return Ok(());
        };
        self.history
            .remove(history_key(self.kind, revision_id.revision))?;
        match record.header {
            Some(mut header) => {
                header.fleet_id = change.lost_fleet_id.or(header.fleet_id);
                self.put_conflict(&header, reason, change.now_ms)
            }
            None => Ok(()),
        }
    }

    fn trim_conflicts(&mut self, limit: usize) -> Result<(), TransactionError> {
        let conflicts = read_conflicts(self.kind, &self.conflicts)?;
        let excess = conflicts.len().saturating_sub(limit);
        for conflict in conflicts.into_iter().take(excess) {
            self.remove_conflict(conflict.header.id)?;
        }
        Ok(())
    }

    fn remove_conflict(&mut self, revision_id: RevisionId) -> Result<(), TransactionError> {
        let Some(conflict) = self.take_conflict(revision_id)? else {
            return Ok(());
        };
        self.release_attachments(Some(&conflict.header));
        self.delete_body_row(revision_id)
    }

    fn delete_body_row(&mut self, revision_id: RevisionId) -> Result<(), TransactionError> {
        let digest = revision_id.digest.to_string();
        let key = revision_id_key(self.kind, revision_id.revision, &digest);
        self.bodies.remove(key)?;
        Ok(())
    }

    /// Deletes the body of a revision in the history and releases its attachments, but keeps its header.
    fn evict_body(&mut self, revision_id: RevisionId) -> Result<(), TransactionError> {
        let record = self.read_record(revision_id.revision)?;
        self.release_attachments(record.and_then(|record| record.header).as_ref());
        self.delete_body_row(revision_id)
    }

    /// Deletes a revision from the history, together with its body.
    fn remove_revision(&mut self, revision_id: RevisionId) -> Result<(), TransactionError> {
        self.evict_body(revision_id)?;
        self.history
            .remove(history_key(self.kind, revision_id.revision))?;
        Ok(())
    }
}

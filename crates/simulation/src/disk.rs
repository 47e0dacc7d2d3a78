//! Simulated disks with power failures.
//!
//! Completed writes are durable. The write that a power failure interrupts may or may not take effect, and all calls
//! fail until power is restored. [`MemoryStorage`] is a fast, direct implementation of [`Storage`]. [`BlockDevice`] is
//! a backend for the real redb store that can lose unsynced writes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hafleet_cluster::machines::{Change, HistoryRecord, KnownMember, Promises, Storage};
use hafleet_cluster::{Conflict, ConflictReason, StoreError};
use hafleet_model::{Document, DocumentKind, Header, NodeId, Origin, Stamp, Term};
use parking_lot::{Mutex, MutexGuard};
use redb::StorageBackend;

use crate::flaw::Lie;
use crate::rng::Rng;

/// The faults that are armed on a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Trouble {
    /// The write during which the power fails, counting the next write as 1.
    pub power_fails_in: Option<u64>,
    /// Whether the interrupted write takes effect.
    pub is_last_kept: bool,
    /// Whether writes fail for lack of space.
    pub is_full: bool,
}

/// The stored revisions of one document.
#[derive(Debug, Clone, Default)]
struct Shelf {
    history: BTreeMap<(u64, u64), HistoryRecord>,
    conflicts: BTreeMap<Stamp, Conflict>,
    bodies: BTreeMap<Stamp, String>,
}

#[derive(Debug, Clone, Default)]
struct Content {
    owner: Option<NodeId>,
    generation: u64,
    term: Term,
    promised: Option<(Term, NodeId)>,
    is_established: bool,
    origin: Option<Origin>,
    members: BTreeMap<String, KnownMember>,
    shelves: BTreeMap<DocumentKind, Shelf>,
}

#[derive(Debug, Default)]
struct State {
    content: Content,
    lie: Option<Unsynced>,
    trouble: Trouble,
    is_dead: bool,
}

/// The state of a disk that acknowledges writes before they are durable.
#[derive(Debug)]
struct Unsynced {
    lie: Lie,
    /// The content as of the last sync.
    synced: Content,
    /// The number of writes since the bug was injected.
    writes: u64,
}

/// A disk with a [`DurabilityBug`] syncs only once per this many writes.
const SYNC_EVERY: u64 = 4;

/// One node's in-memory storage, which survives restarts of the node.
#[derive(Debug, Default)]
pub struct MemoryStorage {
    state: Mutex<State>,
}

impl Clone for MemoryStorage {
    /// Copies the content, but not the injected faults.
    fn clone(&self) -> Self {
        let state = State {
            content: self.state.lock().content.clone(),
            ..State::default()
        };
        Self {
            state: Mutex::new(state),
        }
    }
}

impl MemoryStorage {
    /// Returns the whole content as a string, for comparing and hashing disks.
    pub fn content(&self) -> String {
        format!("{:?}", self.state.lock().content)
    }

    pub fn set_trouble(&self, faults: Trouble) {
        self.state.lock().trouble = faults;
    }

    pub fn is_dead(&self) -> bool {
        self.state.lock().is_dead
    }

    /// Restores power and clears the armed faults.
    pub fn revive(&self) {
        let mut state = self.state.lock();
        state.is_dead = false;
        state.trouble = Trouble::default();
    }

    /// Makes the disk lose acknowledged writes as `bug` describes.
    pub fn set_lie(&self, bug: Lie) {
        let mut state = self.state.lock();
        state.lie = Some(Unsynced {
            lie: bug,
            synced: state.content.clone(),
            writes: 0,
        });
    }

    /// Discards the unsynced data if a [`DurabilityBug`] was injected.
    pub fn lose_power(&self) {
        let state = &mut *self.state.lock();
        let Some(Unsynced { lie: bug, synced, .. }) = &state.lie else {
            return;
        };
        match bug {
            Lie::Terms => state.content.term = synced.term,
            Lie::Revisions => state.content.shelves.clone_from(&synced.shelves),
            Lie::Generations => state.content.generation = 0,
            Lie::Conflicts => {}
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Content) -> T) -> Result<T, StoreError> {
        let state = self.state.lock();
        match state.is_dead {
            true => Err(failed("power failure")),
            false => Ok(read(&state.content)),
        }
    }

    fn write<T>(&self, write: impl FnOnce(&mut Content) -> T) -> Result<T, StoreError> {
        let mut state = self.state.lock();
        if state.is_dead {
            return Err(failed("power failure"));
        }
        if state.trouble.is_full {
            return Err(failed("no space left on device"));
        }
        if let Some(remaining) = &mut state.trouble.power_fails_in {
            *remaining = remaining.saturating_sub(1);
            if *remaining == 0 {
                state.is_dead = true;
                if state.trouble.is_last_kept {
                    write(&mut state.content);
                }
                return Err(failed("power failure"));
            }
        }
        state.sync_sometimes();
        Ok(write(&mut state.content))
    }
}

impl State {
    fn sync_sometimes(&mut self) {
        if let Some(faulty_sync) = &mut self.lie {
            faulty_sync.writes += 1;
            if faulty_sync.writes % SYNC_EVERY == 0 {
                faulty_sync.synced = self.content.clone();
            }
        }
    }
}

fn failed(reason: &str) -> StoreError {
    StoreError::Transaction {
        path: "memory".into(),
        reason: reason.into(),
    }
}

impl Shelf {
    fn apply(&mut self, change: &Change) {
        for (revision_id, reason) in &change.lost {
            let is_lost = |record: &HistoryRecord| record.stamp == *revision_id;
            if !self.history.get(&key(*revision_id)).is_some_and(is_lost) {
                continue;
            }
            let record = self.history.remove(&key(*revision_id));
            if let Some(mut header) = record.and_then(|record| record.header) {
                header.origin = change.lost_of.or(header.origin);
                self.conflict(header, *reason, change.now_ms);
            }
        }
        for revision_id in &change.between {
            let conflict = self.conflicts.remove(revision_id);
            let existing = self.history.get(&key(*revision_id));
            let existing = existing.filter(|record| record.stamp == *revision_id);
            let existing_header = existing.and_then(|record| record.header.clone());
            let header = conflict.map(|conflict| conflict.header);
            self.insert(*revision_id, header.or(existing_header));
        }
        if let Some(document) = &change.put {
            self.conflicts.remove(&document.stamp());
            self.insert(document.stamp(), Some(document.header().clone()));
            self.body(document);
        }
        if let Some((document, reason)) = &change.conflict {
            self.conflict(document.header().clone(), *reason, change.now_ms);
            self.body(document);
        }
        for revision_id in &change.trimmed {
            self.history.remove(&key(*revision_id));
            self.bodies.remove(revision_id);
        }
        for revision_id in &change.emptied {
            self.bodies.remove(revision_id);
        }
        for revision_id in &change.dropped {
            if self.conflicts.remove(revision_id).is_some() {
                self.bodies.remove(revision_id);
            }
        }
        while change
            .conflict_limit
            .is_some_and(|limit| self.conflicts.len() > limit)
        {
            if let Some((revision_id, _)) = self.conflicts.pop_first() {
                self.bodies.remove(&revision_id);
            }
        }
    }

    fn insert(&mut self, revision_id: Stamp, header: Option<Header>) {
        self.history
            .insert(key(revision_id), HistoryRecord { stamp: revision_id, header });
    }

    fn body(&mut self, document: &Document) {
        self.bodies
            .insert(document.stamp(), document.body().to_owned());
    }

    fn conflict(&mut self, header: Header, reason: ConflictReason, found_at_ms: i64) {
        let conflict = Conflict {
            reason,
            found_at_ms,
            header,
        };
        self.conflicts.insert(conflict.header.stamp, conflict);
    }
}

fn key(revision_id: Stamp) -> (u64, u64) {
    (revision_id.revision.term.0, revision_id.revision.sequence)
}

impl Storage for MemoryStorage {
    fn name(&self) -> String {
        "memory".to_owned()
    }

    fn begin_generation(&self, node: &NodeId, now_ms: i64) -> Result<u64, StoreError> {
        let owner = self.read(|state| state.owner.clone())?;
        if let Some(owner) = owner.filter(|owner| owner != node) {
            return Err(StoreError::OtherNode {
                path: "memory".into(),
                found: owner.to_string(),
                expected: node.clone(),
            });
        }
        self.write(|state| {
            state.owner = Some(node.clone());
            let now = u64::try_from(now_ms).unwrap_or_default();
            state.generation = state.generation.saturating_add(1).max(now);
            state.generation
        })
    }

    fn raise_generation(&self, generation: u64) -> Result<(), StoreError> {
        self.write(|state| state.generation = state.generation.max(generation))
    }

    fn is_established(&self) -> Result<bool, StoreError> {
        self.read(|state| state.is_established)
    }

    fn establish(&self) -> Result<(), StoreError> {
        self.write(|state| state.is_established = true)
    }

    fn origin(&self) -> Result<Option<Origin>, StoreError> {
        self.read(|state| state.origin)
    }

    fn set_origin(&self, origin: Option<Origin>) -> Result<(), StoreError> {
        self.write(|state| state.origin = origin)
    }

    fn highest_term(&self) -> Result<Term, StoreError> {
        self.read(|state| state.term)
    }

    fn raise_term(&self, term: Term) -> Result<Term, StoreError> {
        let highest = self.highest_term()?;
        if highest >= term {
            return Ok(highest);
        }
        self.write(|state| {
            state.term = state.term.max(term);
            state.term
        })
    }

    fn promise(&self, term: Term, leader: &NodeId) -> Result<Term, StoreError> {
        let check = |state: &Content| {
            let promises = Promises {
                highest: state.term,
                last: state.promised.clone(),
            };
            promises.answer(term, leader)
        };
        if let Some(outcome) = self.read(check)? {
            return Ok(outcome);
        }
        self.write(|state| {
            state.term = term;
            state.promised = Some((term, leader.clone()));
            term
        })
    }

    fn history(&self, kind: DocumentKind) -> Result<Vec<HistoryRecord>, StoreError> {
        self.read(|state| {
            let tables = state.shelves.get(&kind);
            tables.map_or_else(Vec::new, |tables| tables.history.values().cloned().collect())
        })
    }

    fn body(&self, kind: DocumentKind, revision_id: Stamp) -> Result<Option<String>, StoreError> {
        self.read(|state| state.shelves.get(&kind)?.bodies.get(&revision_id).cloned())
    }

    fn body_lengths(&self, kind: DocumentKind) -> Result<BTreeMap<Stamp, usize>, StoreError> {
        self.read(|state| {
            let bodies = state.shelves.get(&kind).map(|tables| &tables.bodies);
            let bodies = bodies.into_iter().flatten();
            bodies.map(|(revision_id, body)| (*revision_id, body.len())).collect()
        })
    }

    fn conflicts(&self, kind: DocumentKind) -> Result<Vec<Conflict>, StoreError> {
        self.read(|state| {
            let tables = state.shelves.get(&kind);
            tables.map_or_else(Vec::new, |tables| {
                tables.conflicts.values().cloned().collect()
            })
        })
    }

    fn change(&self, kind: DocumentKind, change: &Change) -> Result<(), StoreError> {
        let bug = self.state.lock().lie.as_ref().map(|faulty_sync| faulty_sync.lie);
        self.write(|state| {
            let tables = state.shelves.entry(kind).or_default();
            tables.apply(change);
            if bug == Some(Lie::Conflicts) {
                tables.conflicts.clear();
            }
        })
    }

    fn members(&self) -> Result<Vec<KnownMember>, StoreError> {
        self.read(|state| state.members.values().cloned().collect())
    }

    fn remember_members(&self, updated: &[KnownMember], removed: &[String]) -> Result<(), StoreError> {
        self.write(|state| {
            for member in updated {
                let id = member.report.id.to_string();
                state.members.insert(id, member.clone());
            }
            for id in removed {
                state.members.remove(id);
            }
        })
    }
}

/// An in-memory block device. After a power failure, each unsynced write is independently kept, lost, or torn in half.
#[derive(Debug, Default)]
pub struct Blocks {
    bytes: Mutex<Bytes>,
    is_dead: AtomicBool,
}

#[derive(Debug, Default)]
struct Bytes {
    synced: Vec<u8>,
    /// The content that reads return, including unsynced writes.
    now: Vec<u8>,
    writes: Vec<Write>,
    trouble: Trouble,
}

#[derive(Debug)]
enum Write {
    Bytes(u64, Vec<u8>),
    Length(u64),
}

impl Blocks {
    /// Arms `faults`. On this device, `power_fails_in` counts syncs rather than writes.
    pub fn set_trouble(&self, faults: Trouble) {
        self.bytes.lock().trouble = faults;
    }

    pub fn is_dead(&self) -> bool {
        self.is_dead.load(Ordering::SeqCst)
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.lock().now.is_empty()
    }

    pub fn clear(&self) {
        let mut state = self.bytes.lock();
        state.synced.clear();
        state.now.clear();
        state.writes.clear();
    }

    /// Restores power and uses `rng` to decide which unsynced writes reached the disk.
    pub fn revive(&self, rng: &mut Rng) {
        let mut state = self.bytes.lock();
        let mut durable = std::mem::take(&mut state.synced);
        for write in std::mem::take(&mut state.writes) {
            match write {
                Write::Bytes(offset, data) if rng.happens(50) => {
                    let end = match rng.happens(10) {
                        true => data.len() / 2,
                        false => data.len(),
                    };
                    put(&mut durable, offset, data.get(..end).unwrap_or_default());
                }
                Write::Length(length) => durable.resize(size(length), 0),
                Write::Bytes(..) => {}
            }
        }
        state.now.clone_from(&durable);
        state.synced = durable;
        state.trouble = Trouble::default();
        self.is_dead.store(false, Ordering::SeqCst);
    }

    fn alive(&self) -> Result<MutexGuard<'_, Bytes>, io::Error> {
        match self.is_dead() {
            true => Err(io::Error::other("power failure")),
            false => Ok(self.bytes.lock()),
        }
    }
}

fn size(length: u64) -> usize {
    usize::try_from(length).unwrap_or_default()
}

fn put(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = size(offset);
    if bytes.len() < start + data.len() {
        bytes.resize(start + data.len(), 0);
    }
    if let Some(target) = bytes.get_mut(start..start + data.len()) {
        target.copy_from_slice(data);
    }
}

/// The redb backend for one open database on a [`BlockDevice`].
#[derive(Debug, Clone)]
pub struct Opened(pub Arc<Blocks>);

impl StorageBackend for Opened {
    fn len(&self) -> Result<u64, io::Error> {
        Ok(self.0.alive()?.now.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
        let state = self.0.alive()?;
        let start = size(offset);
        let data = state.now.get(start..start + out.len());
        let data = data.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(data);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), io::Error> {
        let mut state = self.0.alive()?;
        state.now.resize(size(len), 0);
        state.writes.push(Write::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), io::Error> {
        let mut state = self.0.alive()?;
        if state.trouble.is_full {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        if let Some(remaining) = &mut state.trouble.power_fails_in {
            *remaining = remaining.saturating_sub(1);
            if *remaining == 0 {
                if state.trouble.is_last_kept {
                    settle(&mut state);
                }
                self.0.is_dead.store(true, Ordering::SeqCst);
                return Err(io::Error::other("power failure"));
            }
        }
        settle(&mut state);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
        let mut state = self.0.alive()?;
        put(&mut state.now, offset, data);
        state.writes.push(Write::Bytes(offset, data.to_vec()));
        Ok(())
    }
}

fn settle(state: &mut Bytes) {
    for write in std::mem::take(&mut state.writes) {
        match write {
            Write::Bytes(offset, data) => put(&mut state.synced, offset, &data),
            Write::Length(length) => state.synced.resize(size(length), 0),
        }
    }
}

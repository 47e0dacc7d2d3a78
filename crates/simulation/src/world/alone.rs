//! A node that ran as a single-node fleet before joining, and still has that fleet's documents.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_cluster::machines::{Clock, Documents, Storage};
use hafleet_cluster::{HISTORY_LIMIT, StoreError};
use hafleet_model::{Digest, Document, DocumentKind, Header, Origin, Revision, Stamp, Term};

use super::{Step, World};

/// The last term of the single-node fleet. It is higher than any term that the main fleet reaches before the node
/// joins.
const TERM: Term = Term(20);
const REVISIONS: u64 = 3;

impl World<'_> {
    /// Writes the other fleet's documents to the disk of the last node.
    pub(super) fn try_last_alone(&mut self) -> Step {
        let last = self.plan.nodes - 1;
        let machine = &self.machines[last];
        let clock = machine.clock(self.begun, &self.now);
        let entropy = u128::from(self.rng.draw()) << 64;
        let revisions = machine
            .open()
            .and_then(|storage| write_alone(storage, clock, Origin::drawn(1, entropy)));
        let revisions = revisions
            .map_err(|error| self.broken(("store", format!("cannot prepare the foreign documents of n{last}: {error}"))))?;
        self.witness.has_strangers(last, revisions);
        Ok(())
    }
}

fn write_alone(
    storage: Arc<dyn Storage>,
    clock: Clock,
    origin: Origin,
) -> Result<BTreeSet<Stamp>, StoreError> {
    storage.raise_term(TERM)?;
    storage.establish()?;
    let documents = Documents::load(storage, clock, HISTORY_LIMIT, Arc::default())?;
    let mut revisions = BTreeSet::new();
    for kind in [DocumentKind::Spec, DocumentKind::Endpoints] {
        for sequence in 1..=REVISIONS {
            let appended = documents.append(kind, |parent| {
                let document = document(kind, sequence, parent, origin);
                document.ok_or_else(|| StoreError::Damaged {
                    path: "memory".into(),
                    reason: "digest mismatch".to_owned(),
                })
            });
            revisions.insert(appended?.stamp());
        }
    }
    documents.set_origin(Some(origin))?;
    Ok(revisions)
}

fn document(
    kind: DocumentKind,
    sequence: u64,
    parent: Option<Stamp>,
    origin: Origin,
) -> Option<Document> {
    let body = format!("tried alone, {sequence}");
    let header = Header {
        kind,
        stamp: Stamp {
            revision: Revision::new(TERM, sequence),
            digest: Digest::of(body.as_bytes()),
        },
        parent,
        author: "somebody".to_owned(),
        comment: String::new(),
        written_at_ms: 0,
        origin: Some(origin),
        kept: Vec::new(),
    };
    Document::new(header, body).ok()
}

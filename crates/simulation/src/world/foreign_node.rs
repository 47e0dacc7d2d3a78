//! A node that ran as a single-node fleet, the *foreign* fleet, before it joined the main fleet. It still has the
//! foreign fleet's documents. They have a higher term, but must not replace the main fleet's documents (invariant I14).

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_cluster::machines::{Clock, Documents, Establishment, Storage};
use hafleet_cluster::{HISTORY_LIMIT, StoreError};
use hafleet_model::{Digest, Document, DocumentKind, FleetId, Header, Revision, RevisionId, Term};

use super::{StepResult, World};

/// The last term of the foreign fleet. It is higher than any term that the main fleet reaches before the node joins.
const FOREIGN_TERM: Term = Term(20);
const FOREIGN_REVISIONS: u64 = 3;

impl World<'_> {
    /// Writes the foreign fleet's documents to the last node's disk, before that node first starts.
    pub(super) fn prepare_foreign_node(&mut self) -> StepResult {
        let foreign_node = self.plan.nodes - 1;
        let machine = &self.machines[foreign_node];
        let clock = machine.clock(self.started_at, &self.now);
        let entropy = u128::from(self.rng.next_u64()) << 64;
        let revisions = machine.open_storage().and_then(|storage| {
            let fleet_size = 1;
            write_foreign_documents(storage, clock, FleetId::generate(fleet_size, entropy))
        });
        let revisions = revisions.map_err(|error| {
            self.violation((
                "store",
                format!("cannot prepare the foreign documents of n{foreign_node}: {error}"),
            ))
        })?;
        self.checker
            .record_foreign_revisions(foreign_node, revisions);
        Ok(())
    }
}

fn write_foreign_documents(
    storage: Arc<dyn Storage>,
    clock: Clock,
    fleet_id: FleetId,
) -> Result<BTreeSet<RevisionId>, StoreError> {
    storage.raise_term(FOREIGN_TERM)?;
    // Mark the node as an established member of the foreign fleet. Otherwise it would start as a brand-new node.
    storage.set_establishment(Establishment::Confirmed)?;
    let documents = Documents::load(storage, clock, HISTORY_LIMIT, Arc::default())?;
    let mut revisions = BTreeSet::new();
    for kind in [DocumentKind::Spec, DocumentKind::Endpoints] {
        for sequence in 1..=FOREIGN_REVISIONS {
            let appended = documents.append(kind, |parent| {
                let document = document(kind, sequence, parent, fleet_id);
                document.ok_or_else(|| StoreError::Damaged {
                    path: "memory".into(),
                    reason: "digest mismatch".to_owned(),
                })
            });
            revisions.insert(appended?.revision_id());
        }
    }
    documents.set_fleet_id(Some(fleet_id))?;
    Ok(revisions)
}

fn document(
    kind: DocumentKind,
    sequence: u64,
    parent: Option<RevisionId>,
    fleet_id: FleetId,
) -> Option<Document> {
    let body = format!("foreign revision {sequence}");
    let header = Header {
        kind,
        id: RevisionId {
            revision: Revision::new(FOREIGN_TERM, sequence),
            digest: Digest::of(body.as_bytes()),
        },
        parent,
        author: "another fleet".to_owned(),
        comment: String::new(),
        written_at_ms: 0,
        fleet_id: Some(fleet_id),
        attachments: Vec::new(),
    };
    Document::new(header, body).ok()
}

//! Simulates a revoked node that repeatedly pushes a very high revision to a joining node. The joining node must not
//! accept the revision (I11).

use std::sync::Arc;

use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, RevisionId, Term};

use super::{Event, StepResult, World};
use crate::packet::Request;
use crate::plan::{MAX_NODES, Millis};

/// The revoked node's index. No member of a simulated fleet has this index.
const REVOKED_NODE: usize = MAX_NODES;
const PUSH_INTERVAL: Millis = 70;
const PUSH_DURATION: Millis = 20_000;
const BODY: &str = "spec pushed by a revoked node";

/// Returns the ID of the pushed revision. Its high term would make it the newest on any node that accepted it.
pub(crate) fn pushed_revision_id() -> RevisionId {
    RevisionId {
        revision: Revision::new(Term(40), 1),
        digest: Digest::of(BODY.as_bytes()),
    }
}

impl World<'_> {
    /// Pushes the revision to the joining node. Once that node has the revocation list, the TLS handshake fails and the
    /// push is not delivered.
    pub(super) fn push_from_revoked_node(&mut self) -> StepResult {
        let Some(joins_at) = self.plan.late_join_at else {
            return Ok(());
        };
        let node = self.plan.nodes - 1;
        if self.now() < joins_at + PUSH_DURATION {
            self.schedule_after(PUSH_INTERVAL, Event::RevokedNodePush);
        }

        let machine = &self.machines[node];
        let process = machine.process.as_ref();
        let accepts_connection = process.is_some_and(|process| !process.has_revocation_list);
        if !accepts_connection || machine.stalled_until > self.now() {
            return Ok(());
        }

        let header = Header {
            kind: DocumentKind::Spec,
            id: pushed_revision_id(),
            parent: None,
            author: "revoked node".to_owned(),
            comment: String::new(),
            written_at_ms: 0,
            fleet_id: None,
            attachments: Vec::new(),
        };
        let Ok(document) = Document::new(header, BODY) else {
            return Ok(());
        };
        let request = Request::Push {
            term: pushed_revision_id().revision.term,
            fleet_id: None,
            store_id: None,
            document: Arc::new(document),
            ancestry: Vec::new(),
        };
        // The reply is discarded, so the call ID does not matter.
        let call_id = 0;
        self.step(node, |process| {
            process.on_request(REVOKED_NODE, call_id, request);
        })
    }
}

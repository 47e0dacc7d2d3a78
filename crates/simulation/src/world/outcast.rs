//! A revoked node that repeatedly pushes a very high revision to a joining node (I11).

use std::sync::Arc;

use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, Stamp, Term};

use super::{Event, Step, World};
use crate::packet::Request;
use crate::plan::{MAX_NODES, Millis};

/// The revoked node's index, which is outside every fleet.
const OUTCAST: usize = MAX_NODES;
const PAUSE: Millis = 70;
const ENDURANCE: Millis = 20_000;
const BODY: &str = "what somebody wants whom the fleet has thrown out";

/// Returns the ID of the revision that the revoked node pushes.
pub(crate) fn stamp() -> Stamp {
    Stamp {
        revision: Revision::new(Term(40), 1),
        digest: Digest::of(BODY.as_bytes()),
    }
}

impl World<'_> {
    /// Pushes the revision to the joining node. A node that has the revocation list rejects the TLS handshake instead.
    pub(super) fn intrude(&mut self) -> Step {
        let Some(joins_at) = self.plan.newcomer else {
            return Ok(());
        };
        let node = self.plan.nodes - 1;
        if self.now() < joins_at + ENDURANCE {
            self.after(PAUSE, Event::Intrude);
        }
        let machine = &self.machines[node];
        let process = machine.run.as_ref();
        let accepts_connection = process.is_some_and(|process| !process.knows_outcast);
        if !accepts_connection || machine.stalled_until > self.now() {
            return Ok(());
        }
        let header = Header {
            kind: DocumentKind::Spec,
            stamp: stamp(),
            parent: None,
            author: "nobody of the fleet".to_owned(),
            comment: String::new(),
            written_at_ms: 0,
            origin: None,
            kept: Vec::new(),
        };
        let Ok(document) = Document::new(header, BODY) else {
            return Ok(());
        };
        let request = Request::Store {
            term: stamp().revision.term,
            origin: None,
            document: Arc::new(document),
            ancestry: Vec::new(),
        };
        self.step(node, |process| process.answer(OUTCAST, 0, request))
    }
}

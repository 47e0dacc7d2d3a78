//! Fetches missing data from peers. A *repair* fetches a revision from a *holder*, which is a peer that has it. A
//! *conflict sync* lists one peer's conflicts, and fetches the conflicts that this node lacks.
//!
//! `kind_index` is a document's position in [`KINDS`].

use std::sync::Arc;

use hafleet_cluster::machines::repair::RevisionFetch;
use hafleet_cluster::machines::{GatherError, RepairError, gather, repair};

use super::{Effect, FETCH_TIMEOUT, KINDS, NodeProcess, PendingCall, unexpected_response};
use crate::packet::{Reply, Request, Response};

impl NodeProcess {
    /// Starts the repairs and the conflict sync that are due. Each document has at most one repair in progress.
    pub(super) fn catch_up(&mut self) {
        for kind_index in 0..KINDS.len() {
            if self.fetches[kind_index].is_none() {
                let now = self.config.clock.now();
                let view = Arc::clone(&self.view);
                let next = self.repairs[kind_index].next(&view, &self.documents, now);
                if let repair::RepairAction::Fetch(fetch) = next
                    && !self.skips_fetch(&fetch)
                {
                    self.fetches[kind_index] = Some(fetch);
                    self.fetch_from_next_holder(kind_index);
                }
            }
        }
        self.start_conflict_sync();
    }

    /// Returns whether a *flaw* suppresses `fetch`. A flaw is a bug that is injected to test the invariant checks.
    fn skips_fetch(&self, fetch: &RevisionFetch) -> bool {
        let injector = self.config.injector;
        // A *gap* is a revision that this node knows only by ID. Only a flaw needs the gaps, so look them up lazily.
        let history_gaps = || self.documents.missing(fetch.kind()).unwrap_or_default();
        let has_flaw = injector.0.is_some();
        has_flaw && injector.skips_repair(history_gaps().contains(&fetch.revision_id()))
    }

    pub(super) fn fetch_from_next_holder(&mut self, kind_index: usize) {
        let Some(mut fetch) = self.fetches[kind_index].take() else {
            return;
        };
        match fetch.next_holder(|holder| self.linked_peer(holder)) {
            Some(to) => {
                let request = Request::Fetch {
                    kind: fetch.kind(),
                    revision_id: Some(fetch.revision_id()),
                };
                self.fetches[kind_index] = Some(fetch);
                self.call_peer(
                    to,
                    request,
                    FETCH_TIMEOUT,
                    PendingCall::Repair { kind_index },
                );
            }
            None => {
                let is_fetched = false;
                self.finish_fetch(kind_index, fetch, is_fetched);
            }
        }
    }

    pub(super) fn finish_fetch(
        &mut self,
        kind_index: usize,
        fetch: RevisionFetch,
        is_fetched: bool,
    ) {
        let now = self.config.clock.now();
        self.repairs[kind_index].on_fetch_finished(fetch, is_fetched, now);
        if is_fetched {
            self.effects.push(Effect::Refresh);
        }
    }

    /// Stores the fetched revision in `reply`. `Effect::Refresh` then starts any work that has become due.
    pub(super) fn adopt_reply(&mut self, reply: Reply) -> Result<(), RepairError> {
        match reply? {
            Response::Document(document, ancestry) => {
                let (kind, revision_id) = (document.kind(), document.revision_id());
                let ancestry = self.config.injector.ancestry(&ancestry);
                repair::adopt_fetched(&self.documents, *document, ancestry)?;
                self.log(|| format!("fetched {kind} {revision_id}"));
                self.effects.push(Effect::DocumentsChanged);
                self.effects.push(Effect::Refresh);
                Ok(())
            }
            _ => Err(unexpected_response().into()),
        }
    }

    fn start_conflict_sync(&mut self) {
        let now = self.config.clock.now();
        while self.conflict_sync.is_none() {
            let view = Arc::clone(&self.view);
            let gather::GatherAction::Sync(sync) =
                self.gather_state.next(&view, &self.documents, now)
            else {
                return;
            };
            match self.linked_peer(sync.peer()) {
                Some(to) => {
                    let request = Request::Conflicts { kind: sync.kind() };
                    self.conflict_sync = Some(sync);
                    self.call_peer(to, request, FETCH_TIMEOUT, PendingCall::ListConflicts);
                }
                None => {
                    self.gather_state
                        .on_sync_finished(sync, Err(GatherError::NotConnected), now);
                }
            }
        }
    }

    /// Handles the peer's list of conflicts, or one fetched conflict. Then requests the next conflict, if any.
    pub(super) fn on_conflict_sync_reply(&mut self, reply: Reply) {
        let Some(mut sync) = self.conflict_sync.take() else {
            return;
        };
        let result = match reply {
            Ok(Response::Conflicts(revision_ids)) => {
                sync.on_listed(revision_ids);
                Ok(())
            }
            Ok(Response::Document(document, _)) => {
                self.effects.push(Effect::DocumentsChanged);
                self.effects.push(Effect::Refresh);
                sync.on_fetched(&self.documents, Ok(*document))
            }
            Ok(_) => Err(unexpected_response().into()),
            Err(error) => sync.on_fetched(&self.documents, Err(error)),
        };

        let next = result.map(|()| sync.next_revision(&self.documents));
        let now = self.config.clock.now();
        match (next, self.linked_peer(sync.peer())) {
            (Ok(Some(revision_id)), Some(to)) => {
                let request = Request::Fetch {
                    kind: sync.kind(),
                    revision_id: Some(revision_id),
                };
                self.conflict_sync = Some(sync);
                self.call_peer(to, request, FETCH_TIMEOUT, PendingCall::FetchConflict);
            }
            (Ok(Some(_)), None) => {
                let result = Err(GatherError::NotConnected);
                self.gather_state.on_sync_finished(sync, result, now);
            }
            (Ok(None), _) => self.gather_state.on_sync_finished(sync, Ok(()), now),
            (Err(error), _) => self.gather_state.on_sync_finished(sync, Err(error), now),
        }
    }
}

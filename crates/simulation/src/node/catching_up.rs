//! Fetches missing revisions and conflicts from peers.

use std::sync::Arc;

use hafleet_cluster::machines::repair::Fetch;
use hafleet_cluster::machines::{GatherError, RepairError, gather, repair};

use super::{Effect, FETCH_DEADLINE, KINDS, Purpose, Run, nonsense};
use crate::packet::{Answer, Reply, Request};

impl Run {
    /// Starts the repairs and conflict syncs that are due.
    pub(super) fn pump(&mut self) {
        for index in 0..KINDS.len() {
            if self.fetches[index].is_none() {
                let now = self.setting.clock.now();
                let view = Arc::clone(&self.view);
                let next = self.courses[index].next(&view, &self.documents, now);
                if let repair::Next::Fetch(fetch) = next
                    && !self.leaves_out(&fetch)
                {
                    self.fetches[index] = Some(fetch);
                    self.fetch_on(index);
                }
            }
        }
        self.gather_on();
    }

    /// Returns whether an injected flaw suppresses `fetch`.
    fn leaves_out(&self, fetch: &Fetch) -> bool {
        let injector = self.setting.keeping;
        let missing = || self.documents.missing(fetch.kind()).unwrap_or_default();
        injector.0.is_some() && injector.leaves_out(missing().contains(&fetch.stamp()))
    }

    pub(super) fn fetch_on(&mut self, index: usize) {
        let Some(mut fetch) = self.fetches[index].take() else {
            return;
        };
        match fetch.next_holder(|holder| self.way(holder)) {
            Some(to) => {
                let request = Request::Fetch {
                    kind: fetch.kind(),
                    stamp: Some(fetch.stamp()),
                };
                self.fetches[index] = Some(fetch);
                self.ask(to, request, FETCH_DEADLINE, Purpose::Repair(index));
            }
            None => self.end_fetch(index, fetch, false),
        }
    }

    pub(super) fn end_fetch(&mut self, index: usize, fetch: Fetch, is_fetched: bool) {
        let now = self.setting.clock.now();
        self.courses[index].ended(fetch, is_fetched, now);
        if is_fetched {
            self.effects.push(Effect::Look);
        }
    }

    pub(super) fn take_in(&mut self, reply: Reply) -> Result<(), RepairError> {
        match reply? {
            Answer::Document(document, ancestry) => {
                let (kind, revision_id) = (document.kind(), document.stamp());
                let ancestry = self.setting.keeping.ancestry(&ancestry);
                repair::take_in(&self.documents, *document, ancestry)?;
                self.note(|| format!("fetched {kind} {revision_id}"));
                self.effects.push(Effect::Changed);
                self.effects.push(Effect::Look);
                Ok(())
            }
            _ => Err(nonsense().into()),
        }
    }

    fn gather_on(&mut self) {
        let now = self.setting.clock.now();
        while self.visit.is_none() {
            let view = Arc::clone(&self.view);
            let gather::Next::Visit(sync) = self.gathering.next(&view, &self.documents, now)
            else {
                return;
            };
            match self.way(sync.from()) {
                Some(to) => {
                    let request = Request::Conflicts { kind: sync.kind() };
                    self.visit = Some(sync);
                    self.ask(to, request, FETCH_DEADLINE, Purpose::List);
                }
                None => self
                    .gathering
                    .ended(sync, Err(GatherError::NotConnected), now),
            }
        }
    }

    pub(super) fn visit_answered(&mut self, reply: Reply) {
        let Some(mut sync) = self.visit.take() else {
            return;
        };
        let result = match reply {
            Ok(Answer::Conflicts(revision_ids)) => {
                sync.listed(revision_ids);
                Ok(())
            }
            Ok(Answer::Document(document, _)) => {
                self.effects.push(Effect::Changed);
                self.effects.push(Effect::Look);
                sync.fetched(&self.documents, Ok(*document))
            }
            Ok(_) => Err(nonsense().into()),
            Err(error) => sync.fetched(&self.documents, Err(error)),
        };
        let next = result.map(|()| sync.next_stamp(&self.documents));
        let now = self.setting.clock.now();
        match (next, self.way(sync.from())) {
            (Ok(Some(revision_id)), Some(to)) => {
                let request = Request::Fetch {
                    kind: sync.kind(),
                    stamp: Some(revision_id),
                };
                self.visit = Some(sync);
                self.ask(to, request, FETCH_DEADLINE, Purpose::Gather);
            }
            (Ok(Some(_)), None) => {
                let result = Err(GatherError::NotConnected);
                self.gathering.ended(sync, result, now);
            }
            (Ok(None), _) => self.gathering.ended(sync, Ok(()), now),
            (Err(error), _) => self.gathering.ended(sync, Err(error), now),
        }
    }
}

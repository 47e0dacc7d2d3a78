//! Changes the members and the voters, as the leader's members task and its removal RPCs would.

use hafleet_cluster::machines::write::{Mandate, with_stored_voters};
use hafleet_cluster::machines::{QUORUM_DOCUMENTS, VoterStep};
use hafleet_cluster::{Expect, LinkState, WriteRequest};
use hafleet_model::overrides::{Provenance, Removal, RemovalReason};
use hafleet_model::{DocumentKind, NodeId, Overrides};

use super::{KINDS, NodeProcess, WriteMode};
use crate::plan::Millis;

/// The ID of all writes that this module starts.
pub(crate) const MEMBERS_WRITE_ID: u64 = u64::MAX;
/// The minimum time between two of the leader's own changes.
const CHANGE_INTERVAL: Millis = 200;

impl NodeProcess {
    pub(super) fn change_members(&mut self, now: Millis) {
        if !self.is_leader()
            || now < self.next_change_at
            || self.is_writing(DocumentKind::Overrides)
        {
            return;
        }
        let view = with_stored_voters(&self.view, &self.documents);
        match self
            .config
            .injector
            .voter_step(self.voter_task.next(&view), &view)
        {
            VoterStep::Wait => return self.readmit(),
            VoterStep::Read(mandate) => self.read_documents(mandate),
            VoterStep::Write(change) => {
                self.log(|| change.comment());
                let mode = if change.force {
                    WriteMode::Forced
                } else {
                    WriteMode::Normal
                };
                self.edit_overrides(mode, |overrides| overrides.voters = change.to);
            }
        }
        self.next_change_at = now + CHANGE_INTERVAL;
    }

    fn read_documents(&mut self, mandate: Mandate) {
        let kinds = KINDS
            .into_iter()
            .filter(|kind| QUORUM_DOCUMENTS.contains(kind));
        let unread: Vec<_> = kinds.filter(|kind| !self.has_prepared(*kind)).collect();
        if unread.is_empty() {
            self.voter_task.on_read(&self.documents, mandate);
        }
        for kind in unread {
            self.begin_request(MEMBERS_WRITE_ID, WriteRequest::read_barrier(kind));
        }
    }

    fn readmit(&mut self) {
        let overrides = self.overrides();
        let returned = overrides.removed.iter().find(|(id, removal)| {
            self.view.member(id).is_some_and(|member| {
                let is_responding = removal.reason != RemovalReason::Left
                    && member.link == Some(LinkState::Connected);
                member.liveness.is_live()
                    && (is_responding || member.report.generation != removal.generation)
            })
        });
        if let Some((id, _)) = returned
            && self.view.has_quorum()
            && self.commit_overrides()
        {
            self.edit_overrides(WriteMode::Normal, |overrides| {
                drop(overrides.removed.remove(id));
            });
        }
    }

    /// Removes a dead node, or lets a live one leave.
    pub(crate) fn remove_member(&mut self, id: &NodeId) {
        let view = with_stored_voters(&self.view, &self.documents);
        let Some(member) = view
            .member(id)
            .filter(|member| member.is_counted && !member.is_self)
        else {
            return;
        };
        let removal = Removal {
            generation: member.report.generation,
            reason: match member.liveness.is_live() {
                true => RemovalReason::Left,
                false => RemovalReason::Forgotten,
            },
            provenance: Provenance::new("a client", "", 0, None),
        };
        if view.without(&[id.clone()].into()).has_quorum() && self.commit_overrides() {
            self.edit_overrides(WriteMode::Normal, |overrides| {
                overrides.remove(id.clone(), removal);
            });
        }
    }

    pub(crate) fn remove_lost_voters(&mut self) {
        let view = with_stored_voters(&self.view, &self.documents);
        if self.is_leader() && !view.has_quorum() {
            self.edit_overrides(WriteMode::Forced, |overrides| {
                for id in view.lost_seats() {
                    overrides.voters.evict(id);
                }
            });
        }
    }

    /// Returns whether this run of the agent was asked to leave, and no longer votes.
    pub(crate) fn has_departed(&mut self) -> bool {
        let overrides = self.overrides();
        overrides.removed.get(&self.id).is_some_and(|removal| {
            (removal.reason, removal.generation) == (RemovalReason::Left, self.generation)
                && !overrides.voters.names(&self.id)
        })
    }

    /// Returns whether the overrides are committed. If not, writes them again.
    fn commit_overrides(&mut self) -> bool {
        let head = self.documents.newest(DocumentKind::Overrides);
        let is_committed = head.is_none_or(|head| self.is_committed(head.revision_id()));
        if !is_committed {
            self.edit_overrides(WriteMode::Normal, |_| {});
        }
        is_committed
    }

    fn edit_overrides(&mut self, mode: WriteMode, edit: impl FnOnce(&mut Overrides)) {
        let kind = DocumentKind::Overrides;
        let stored = self.documents.newest(kind);
        let parsed = stored
            .as_ref()
            .and_then(|stored| Overrides::parse(stored.body()).ok());
        let mut overrides = parsed.unwrap_or_default();
        edit(&mut overrides);
        let expect = Expect::unchanged(stored.as_deref());
        self.begin_conditional_write(MEMBERS_WRITE_ID, kind, expect, overrides.body(), mode);
    }
}

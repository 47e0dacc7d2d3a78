//! The rules of one write, without the wire: what to ask of whom, what the answers mean, when it is committed.
//!
//! Each step says what to do next; what comes of it goes into the method that the step names. Before the first write of
//! a term the leader hears from a majority what the newest revision is, and makes them promise not to store for another
//! leader of that term, or of an earlier one.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_model::{Document, DocumentKind, Header, NodeId, Origin, Revision, Stamp, Term, Texts};

use super::{Expect, Holding, WriteError, WriteRequest, Written};
use crate::absent::Absent;
use crate::documents::Documents;
use crate::exchange::client::{AskError, PushOutcome};
use crate::leadership::Role;
use crate::limits::{MAX_BODY_LEN, MAX_COMMENT_LEN, MAX_TEXTS};
use crate::repair::RepairError;
use crate::store::StoreError;
use crate::terms::is_far_above;
use crate::view::View;

/// How many stamps of ancestry a push carries at first. A peer that was away for longer asks for more.
const SHORT_ANCESTRY: usize = 16;

/// What to do next for a write.
#[derive(Debug)]
pub enum Step {
    /// Ask those peers for their heads and their promise for [`Write::term`]; then [`Write::heard`].
    AskHeads {
        /// All who seem to be live.
        peers: Vec<NodeId>,
    },
    /// Fetch the newest revision that this peer holds and take it in; then [`Write::fetched`].
    Fetch {
        /// Who holds the newest of all.
        from: NodeId,
    },
    /// [`Write::append`], then hand what it gives to all live peers, each with a [`Push`]; then [`Write::pushed`].
    Append,
    /// Nothing was written.
    Refuse {
        /// Why.
        error: WriteError,
        /// A later term that has to be noted: once it is known here, this node claims above it, and peers store what it
        /// writes again.
        learned: Option<Term>,
    },
}

/// What a peer holds, if it answered.
pub type Answer = Result<Vec<(DocumentKind, Stamp)>, AskError>;

/// One write under way. Writes of one document are one at a time.
#[derive(Debug)]
pub struct Write {
    me: NodeId,
    request: WriteRequest,
    term: Term,
    goes_on_alone: bool,
    /// The fleet as it was when heads were asked for.
    view: Arc<View>,
    now_ms: i64,
}

impl Write {
    /// Begins a write on the node `me`, at `now_ms` (milliseconds since 1970). `ready` is the term for which the
    /// document was made ready by an earlier write.
    ///
    /// # Errors
    /// When the request is too large, this node does not lead, or too few nodes are live.
    pub fn begin(
        me: &NodeId,
        request: WriteRequest,
        view: &Arc<View>,
        ready: Option<Term>,
        now_ms: i64,
    ) -> Result<(Self, Step), WriteError> {
        check_size(&request)?;
        let term = leading(view)?;
        let goes_on_alone = request.force || request.kind.is_observed();
        if !goes_on_alone && !view.has_majority() {
            return Err(no_majority(view, now_ms));
        }
        let step = if ready == Some(term) {
            Step::Append
        } else {
            Step::AskHeads {
                peers: live_peers(view),
            }
        };
        let write = Self {
            me: me.clone(),
            request,
            term,
            goes_on_alone,
            view: Arc::clone(view),
            now_ms,
        };
        Ok((write, step))
    }

    /// The term in which it is written.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Which document is written.
    pub fn kind(&self) -> DocumentKind {
        self.request.kind
    }

    /// What the peers that could be asked answered. What they hold of another fleet than the own `documents` is left out.
    pub fn heard(&self, documents: &Documents, answers: &[(NodeId, Answer)]) -> Step {
        let own = documents.newest(self.kind()).map(|newest| newest.stamp());
        let later = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().err().and_then(later_term))
            // Who names one that cannot be true has not answered.
            .filter(|later| !is_far_above(*later, self.term));
        if let Some(later) = later.max() {
            return Step::Refuse {
                error: WriteError::Overtaken,
                learned: Some(later),
            };
        }
        let answered = answers.iter().filter(|(_, answer)| answer.is_ok());
        let answered: Vec<_> = answered.map(|(id, _)| id).chain([&self.me]).collect();
        if !self.view.is_majority(answered.iter().copied()) && !self.goes_on_alone {
            return refuse(self.unanswered(answered.len(), answers));
        }
        let origin = documents.named_origin();
        let is_of_others = |id: &NodeId| {
            let holder = self.view.member(id);
            holder.is_some_and(|holder| self.view.is_foreign(origin, holder))
        };
        let ours = answers.iter().filter(|(id, _)| !is_of_others(id));
        let heads = ours.flat_map(|(id, answer)| {
            let heads = answer.as_ref().map(Vec::as_slice).unwrap_or_default();
            heads
                .iter()
                .filter(|(kind, stamp)| {
                    *kind == self.kind()
                        && !is_far_above(stamp.revision.term, self.term)
                        && !documents.is_of_others(*kind, *stamp)
                })
                .map(move |(_, stamp)| (*stamp, id))
        });
        match heads.max() {
            Some((highest, holder)) if own.is_none_or(|own| own < highest) => Step::Fetch {
                from: holder.clone(),
            },
            _ => Step::Append,
        }
    }

    /// What became of fetching the newest revision.
    pub fn fetched(&self, result: Result<(), RepairError>) -> Step {
        match result {
            Ok(()) => Step::Append,
            Err(RepairError::Store(error)) => refuse(WriteError::Store(error)),
            Err(error) => {
                tracing::warn!(kind = %self.kind(), %error, "failed to fetch the newest revision before writing");
                refuse(WriteError::Overtaken)
            }
        }
    }

    /// Writes the successor of this node's newest revision. `still_leads` says whether it leads in that term, and is
    /// asked under the document's lock: what was prepared may have been overtaken since. `lot` is drawn at random, for the identity that the fleet
    /// gets if it has none and may get one by this write.
    ///
    /// # Errors
    /// When it has been, when something else is there than was expected, or when the store fails.
    pub fn append(
        &self,
        documents: &Documents,
        lot: u128,
        still_leads: impl FnOnce(Term) -> bool,
    ) -> Result<Arc<Document>, WriteError> {
        let origin = documents.named_origin();
        let origin = origin.or_else(|| {
            self.may_draw_origin()
                .then(|| Origin::drawn(self.view.known_count(), lot))
        });
        let append = || {
            documents.append(self.kind(), |newest| {
                if !still_leads(self.term)
                    || newest.is_some_and(|newest| newest.revision.term > self.term)
                {
                    return Err(WriteError::Overtaken);
                }
                self.successor(newest, origin)
            })
        };
        // This node may have promised another leader already, and not have looked around since.
        match documents.promised((&self.me, self.term), append)? {
            Ok(appended) => appended,
            Err(later) => {
                // It then claims above that, if it is still to lead.
                documents.raise_term(later)?;
                Err(WriteError::Overtaken)
            }
        }
    }

    /// Specs alone give a fleet its identity: whoever writes the next one has heard of it by the same majority.
    fn may_draw_origin(&self) -> bool {
        let is_spec = self.kind() == DocumentKind::Spec;
        is_spec && !self.request.force && self.view.may_draw_origin()
    }

    /// What follows `newest`, if the writer expected that.
    fn successor(
        &self,
        newest: Option<Stamp>,
        origin: Option<Origin>,
    ) -> Result<Document, WriteError> {
        let request = &self.request;
        let found = newest.map(|newest| newest.revision);
        let is_expected = match request.expect {
            Expect::Any => true,
            Expect::Absent => found.is_none(),
            Expect::Revision(revision) => found == Some(revision),
        };
        if !is_expected {
            return Err(WriteError::Unexpected {
                kind: request.kind,
                expected: request.expect,
                found,
            });
        }
        let sequence = found.map_or(0, |found| found.sequence).saturating_add(1);
        let revision = Revision::new(self.term, sequence);
        let document = Document::of(Arc::clone(&request.body), |digest| Header {
            kind: request.kind,
            stamp: Stamp { revision, digest },
            parent: newest,
            author: request.author.clone(),
            comment: request.comment.clone(),
            written_at_ms: self.now_ms,
            origin,
            kept: request.texts.iter().map(|(digest, _)| digest).collect(),
        });
        Ok(document.with(&request.texts))
    }

    /// The end: `stored` are the peers of `view` that have stored `document`.
    pub fn pushed(&self, document: &Document, view: &View, stored: Vec<NodeId>) -> Written {
        let mut stored_by = stored;
        stored_by.push(self.me.clone());
        stored_by.sort();
        Written {
            header: document.header().clone(),
            committed: view.is_majority(&stored_by),
            known_members: view.known_count(),
            stored_by,
        }
    }

    /// Takes the identity that a spec names for the fleet's, once a majority has stored it.
    ///
    /// # Errors
    /// When that cannot be written down. The next write of a spec tries again.
    pub fn settle_origin(
        &self,
        documents: &Documents,
        written: &Written,
    ) -> Result<(), StoreError> {
        let Header { kind, origin, .. } = written.header;
        let is_settled = written.committed && kind == DocumentKind::Spec && !self.request.force;
        match origin.filter(|_| is_settled && documents.origin().is_none()) {
            Some(origin) => {
                tracing::info!(%origin, "a quorum has stored the fleet identity");
                documents.set_origin(Some(origin))
            }
            None => Ok(()),
        }
    }

    /// Too few answered, though enough seemed to be live.
    fn unanswered(&self, answered: usize, answers: &[(NodeId, Answer)]) -> WriteError {
        let mut missing = self.view.absent(self.now_ms);
        for id in live_peers(&self.view) {
            let answer = answers.iter().find(|(answering, _)| *answering == id);
            let reason = match answer {
                Some((_, Ok(_))) => continue,
                Some((_, Err(error))) => error.to_string(),
                None => "not connected".to_owned(),
            };
            missing.push(Absent {
                name: id.to_string(),
                reason,
                unseen_for: None,
            });
        }
        WriteError::NoMajority {
            live: answered,
            known: self.view.known_count(),
            missing,
        }
    }
}

/// Handing one revision to one peer: first with the last stamps of its ancestry, and with all of them if it says that it
/// needs more.
#[derive(Debug, Clone)]
pub struct Push {
    ancestry: Arc<[Stamp]>,
    is_whole: bool,
}

/// What an answer to a push means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pushed {
    /// The peer has stored the revision.
    Stored,
    /// Send it again, with what [`Push::ancestry`] gives now.
    Again,
    /// It has not stored it, as far as is known.
    NotStored {
        /// A later term that it knows, to be noted.
        learned: Option<Term>,
    },
}

impl Push {
    /// The push of a revision with that ancestry, newest first.
    pub fn new(ancestry: Arc<[Stamp]>) -> Self {
        let is_whole = ancestry.len() <= SHORT_ANCESTRY;
        Self { ancestry, is_whole }
    }

    /// What to send along.
    pub fn ancestry(&self) -> &[Stamp] {
        match self.is_whole {
            true => &self.ancestry,
            false => self.ancestry.get(..SHORT_ANCESTRY).unwrap_or_default(),
        }
    }

    /// The peer's answer.
    pub fn answered(&mut self, answer: &Result<PushOutcome, AskError>) -> Pushed {
        match answer {
            Ok(PushOutcome::Stored) => Pushed::Stored,
            Ok(PushOutcome::NeedsAncestry) if !self.is_whole => {
                self.is_whole = true;
                Pushed::Again
            }
            Ok(PushOutcome::NeedsAncestry | PushOutcome::Refused) => {
                Pushed::NotStored { learned: None }
            }
            Err(error) => Pushed::NotStored {
                learned: later_term(error),
            },
        }
    }
}

/// What is known of a revision that `acknowledged` have stored for the leader that wrote it, and that `newest` say is their
/// newest.
pub fn holding(view: &View, acknowledged: &BTreeSet<NodeId>, newest: &BTreeSet<NodeId>) -> Holding {
    Holding {
        nodes: acknowledged.union(newest).cloned().collect(),
        known: view.known_count(),
        is_committed: view.is_majority(acknowledged) || view.is_everyone(newest),
    }
}

/// The peers that seem to be live.
pub fn live_peers(view: &View) -> Vec<NodeId> {
    let peers = view.live_peers();
    peers.map(|member| member.report.id.clone()).collect()
}

fn refuse(error: WriteError) -> Step {
    Step::Refuse {
        error,
        learned: None,
    }
}

fn no_majority(view: &View, now_ms: i64) -> WriteError {
    let (live, known) = view.quorum_counts();
    WriteError::NoMajority {
        live,
        known,
        missing: view.absent(now_ms),
    }
}

fn leading(view: &View) -> Result<Term, WriteError> {
    let reason = match &view.leadership.role {
        Role::Leader(term) => return Ok(*term),
        Role::Follower(id, term) => format!("{id} is the leader of term {term}"),
        Role::Settling { reason } => (*reason).to_owned(),
        Role::Unfit { reason } => format!("there is no leader, and this node is ineligible: {reason}"),
    };
    let leader = view.leader().map(|(id, address)| (id.clone(), address));
    Err(WriteError::NotLeader { leader, reason })
}

fn later_term(error: &AskError) -> Option<Term> {
    match error {
        AskError::LaterTerm(term) => Some(*term),
        _ => None,
    }
}

fn check_size(request: &WriteRequest) -> Result<(), WriteError> {
    let parts = [
        ("body", request.body.len(), MAX_BODY_LEN),
        ("author", request.author.len(), MAX_COMMENT_LEN),
        ("comment", request.comment.len(), MAX_COMMENT_LEN),
        ("total content of the attached files", request.texts.bytes(), Texts::MAX_BYTES),
    ];
    let files = request.texts.iter().count();
    if files > MAX_TEXTS {
        return Err(WriteError::TooManyTexts(files));
    }
    match parts.into_iter().find(|(_, len, limit)| len > limit) {
        Some((what, len, limit)) => Err(WriteError::TooLarge { what, len, limit }),
        None => Ok(()),
    }
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;

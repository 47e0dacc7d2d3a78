//! Brings a new leader's documents up to date before the leader handles requests.
//!
//! The election ignores what each node has stored, so the winner may have missed revisions, for example during a
//! restart. Each write also fetches missed revisions, but too late. By then, the request handler has already read the
//! outdated document, and may have wrongly concluded that there is nothing to change.
//!
//! A peer's *heads* are the IDs of its newest revision of each document.

use futures_util::stream::StreamExt as _;
use hafleet_model::{DocumentKind, NodeId, Term};
use tokio::time::Instant;

use super::rules::{HeadsResponse, holder_of_newer_head, live_peers};
use super::writer::{RETRY_DELAY, Writer};
use crate::exchange::client::PeerCallError;
use crate::leadership::Role;
use crate::view::View;

/// The progress of catching up in one term.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CatchUp {
    term: Term,
    /// If a request is cancelled while it catches up, the next request continues with this same deadline.
    deadline: Instant,
    is_finished: bool,
}

impl Writer {
    /// See [`Cluster::catch_up`](crate::Cluster::catch_up).
    pub(crate) async fn catch_up(&self) {
        let mut progress = self.catch_up.lock().await;
        let view = self.view();
        let term = match view.leadership.role {
            Role::Leader(term) if view.has_quorum() => term,
            _ => return,
        };

        // The leader catches up once per term. Discard the progress of an earlier term.
        progress.take_if(|progress| progress.term != term);
        let progress = progress.get_or_insert_with(|| CatchUp {
            term,
            deadline: Instant::now() + self.push_timeout,
            is_finished: false,
        });
        if progress.is_finished {
            return;
        }

        let fetch = self.fetch_missed_revisions(&view, term);
        if tokio::time::timeout_at(progress.deadline, fetch)
            .await
            .is_err()
        {
            tracing::warn!(%term, "timed out fetching the newest revisions from a quorum");
        }
        progress.is_finished = true;
    }

    async fn fetch_missed_revisions(&self, view: &View, term: Term) {
        let responses = self.heads_of_quorum(view, term).await;
        for kind in DocumentKind::ALL {
            let Some(holder) = holder_of_newer_head(view, term, kind, &self.documents, &responses)
            else {
                continue;
            };
            // A starting node accepts no revision until it has the revocation lists (invariant I11).
            self.documents
                .revocation_check()
                .wait_until_finished()
                .await;
            if let Err(error) = self.fetch(holder, kind).await {
                tracing::warn!(%kind, %error, "failed to fetch the newest revision as the new leader");
            }
        }
    }

    /// Returns the peers' heads as soon as the responders and this node form a quorum. That is enough, because every
    /// committed revision is on at least one node of any quorum.
    ///
    /// If too few peers respond, retries as long as a live peer fails with `Unavailable`. If no peer fails that way,
    /// returns the incomplete responses.
    async fn heads_of_quorum(&self, view: &View, term: Term) -> Vec<(NodeId, HeadsResponse)> {
        loop {
            let mut requests = self.request_heads(view, &live_peers(&self.view()), term);
            let mut responses = Vec::new();
            let mut should_retry = false;
            while let Some((id, response)) = requests.next().await {
                should_retry |= matches!(response, Err(PeerCallError::Unavailable(_)));
                if response.is_ok() {
                    responses.push((id, response));
                }
                let responders = responses.iter().map(|(id, _)| id);
                if view.forms_quorum(responders.chain([&self.local_id])) {
                    return responses;
                }
            }
            if !should_retry {
                return responses;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

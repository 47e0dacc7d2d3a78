//! The latest response and error of each discovery source, such as a DNS name or an etcd prefix.

use std::collections::BTreeMap;

use hafleet_model::NodeId;
use hafleet_model::endpoints::Service;
use tokio::time::Instant;

use crate::guard::SourceProgress;
use crate::query::Query;
use crate::response::{DiscoveredServer, SourceError, SourceResponse};
use crate::source::SourceUpdate;

#[derive(Debug, Clone, Default)]
pub(crate) struct SourceStates {
    /// The sources that the leader runs. These are all sources except the Docker sources.
    pub(crate) by_query: BTreeMap<Query, SourceState>,
    /// The Docker source of each node. Every node queries its local Docker daemon and sends the result to the leader.
    pub(crate) containers: BTreeMap<NodeId, SourceState>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SourceState {
    /// The number of responses and errors recorded so far.
    pub(crate) count: u64,
    /// The latest response and its time. Later errors do not clear it.
    pub(crate) response: Option<(Instant, SourceResponse)>,
    /// The time since which the source has been failing, and its latest error. A response clears this field.
    pub(crate) error: Option<(Instant, SourceError)>,
    /// The most recent difference between consecutive responses.
    pub(crate) change: Option<Change>,
}

/// The number of servers and services that differ between two responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    pub at: Instant,
    pub added: usize,
    pub removed: usize,
    /// The number of entries that are in both responses, but with different attributes.
    pub modified: usize,
}

impl SourceState {
    pub(crate) fn record(&mut self, update: SourceUpdate) {
        self.count += 1;
        match update.result {
            Ok(response) => {
                self.error = None;
                let previous = self.response.take().map(|(_, response)| response);
                let change = diff(&previous.unwrap_or_default(), &response, update.at);
                self.change = change.or(self.change);
                self.response = Some((update.at, response));
            }
            Err(error) => {
                let since = self.error.as_ref().map_or(update.at, |(since, _)| *since);
                self.error = Some((since, error));
            }
        }
    }

    pub(crate) fn response(&self) -> Option<&SourceResponse> {
        self.response.as_ref().map(|(_, response)| response)
    }
}

fn diff(before: &SourceResponse, after: &SourceResponse, at: Instant) -> Option<Change> {
    let (old, new) = (items_by_key(before), items_by_key(after));
    let added = new.keys().filter(|key| !old.contains_key(*key)).count();
    let removed = old.keys().filter(|key| !new.contains_key(*key)).count();
    let modified = new
        .iter()
        .filter(|(key, item)| old.get(*key).is_some_and(|old_item| old_item != *item));
    let change = Change {
        at,
        added,
        removed,
        modified: modified.count(),
    };
    (change.added + change.removed + change.modified > 0).then_some(change)
}

#[derive(PartialEq)]
enum Item<'a> {
    Server(&'a DiscoveredServer),
    Service(&'a Service),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ItemKey<'a> {
    Server(&'a str),
    Service(&'a str),
}

fn items_by_key(response: &SourceResponse) -> BTreeMap<ItemKey<'_>, Item<'_>> {
    let servers = response.servers.iter();
    let servers = servers.map(|server| (ItemKey::Server(server.id.as_str()), Item::Server(server)));
    let mut items: BTreeMap<_, _> = servers.collect();
    let services = response.services.iter();
    items.extend(services.map(|service| {
        (
            ItemKey::Service(service.name.as_str()),
            Item::Service(service),
        )
    }));
    items
}

impl SourceStates {
    /// Returns the latest response to `query`, even if the source has failed since.
    pub(crate) fn response(&self, query: &Query) -> Option<&SourceResponse> {
        self.by_query.get(query)?.response()
    }

    /// Returns the progress of a source. The Docker sources of all nodes count as one, which fails only if they all do.
    pub(crate) fn progress(&self, query: &Query) -> SourceProgress {
        if *query == Query::Docker {
            let working = self
                .containers
                .values()
                .filter(|state| state.error.is_none());
            return SourceProgress {
                count: working.clone().map(|state| state.count).sum(),
                has_failed: working.count() == 0,
            };
        }
        let state = self.by_query.get(query);
        state.map_or_else(SourceProgress::default, |state| SourceProgress {
            count: state.count,
            has_failed: state.error.is_some(),
        })
    }
}

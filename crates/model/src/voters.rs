//! The list of voters, which the overrides replicate. `hafleet_cluster::voters` has the rules for changing it.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::NodeId;

/// Distinguishes a node's store from the earlier and later stores of that name. It is the generation that assigned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoreId(pub u64);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for StoreId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

/// The voters by name. A *seat* belongs to one store, so a node that loses its disk loses its vote.
pub type Seats = BTreeMap<NodeId, StoreId>;

/// A set of nodes of which a quorum needs a majority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Electorate {
    /// Each node infers the voters from the members that it knows, as in 0.5.0 and before a fleet's first spec.
    #[default]
    Inferred,
    Listed(Seats),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Voters {
    /// Increases with each change.
    pub version: u64,
    pub current: Electorate,
    /// Set during a change. A quorum then needs a majority of both electorates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Electorate>,
}

impl Voters {
    /// Returns whether there is no list, nor a change to one.
    pub fn is_inferred(&self) -> bool {
        self.lists().next().is_none()
    }

    pub fn electorates(&self) -> impl Iterator<Item = &Electorate> {
        std::iter::once(&self.current).chain(&self.next)
    }

    pub fn lists(&self) -> impl Iterator<Item = &Seats> {
        self.electorates()
            .filter_map(|electorate| match electorate {
                Electorate::Inferred => None,
                Electorate::Listed(seats) => Some(seats),
            })
    }

    /// Returns whether a list names `node`, with any store.
    pub fn names(&self, node: &NodeId) -> bool {
        self.lists().any(|seats| seats.contains_key(node))
    }

    /// Returns the next version, which starts a change to `next`.
    #[must_use]
    pub fn changing_to(&self, next: Electorate) -> Self {
        Self {
            version: self.version.saturating_add(1),
            current: self.current.clone(),
            next: Some(next),
        }
    }

    /// Returns the next version, which ends the change in progress.
    pub fn finished(&self) -> Option<Self> {
        Some(Self {
            version: self.version.saturating_add(1),
            current: self.next.clone()?,
            next: None,
        })
    }

    /// Returns the next version, in which `edit` has changed each list directly. Unlike a change through
    /// [`Self::next`], that can lose committed revisions, unless the caller knows that the affected stores are gone.
    #[must_use]
    pub fn forced(&self, edit: impl Fn(&mut Seats)) -> Self {
        let mut voters = self.clone();
        for electorate in std::iter::once(&mut voters.current).chain(&mut voters.next) {
            if let Electorate::Listed(seats) = electorate {
                edit(seats);
            }
        }
        voters.version = self.version.saturating_add(1);
        voters
    }

    /// Takes the seat of `node` without a quorum; see [`Self::forced`]. Returns whether the node had a seat.
    pub fn evict(&mut self, node: &NodeId) -> bool {
        let is_named = self.names(node);
        if is_named {
            *self = self.forced(|seats| seats.retain(|id, _| id != node));
        }
        is_named
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Overrides;

    #[test]
    fn stored_form_is_stable_and_absent_without_a_list() {
        let body = r#"{"version":1,"nodes":{},"servers":{},"voters":{"version":3,"current":"inferred","next":{"listed":{"lb1":7}}}}"#;
        let mut overrides = Overrides::parse(body).unwrap();
        assert!(overrides.voters.names(&NodeId::new("lb1").unwrap()));
        assert_eq!(overrides.body(), body);

        overrides.voters.next = None;
        assert!(!overrides.body().contains("voters"));
    }
}

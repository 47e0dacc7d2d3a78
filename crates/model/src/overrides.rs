//! The overrides document: what operators did by hand, on top of the spec and of what sources say.
//!
//! Its body is JSON with a version: `{"version":1,"nodes":{"lb-1":{"drain":true,…}},"servers":{"app/s1":{"state":"maint",…}}}`.
//! An override may expire. Whoever reads the document leaves out what has expired; the leader removes it in time.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use hafleet_haproxy_text::is_name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::TextError;
use crate::document::{BodyError, DocumentKind, read_body, write_body};
use crate::name::NodeId;
use crate::revision::{Digest, Stamp};
use crate::rollout::{Promotion, Rollout, TakenBack};

crate::serde_as_text!(ServerPath);

/// The most overrides that a fleet may have.
pub const MAX_OVERRIDES: usize = 10_000;

/// How many removed nodes and dismissed conflicts are kept, each: the oldest give way. A node that was removed so long ago
/// and comes back is a new one.
pub const MAX_KEPT: usize = 1_000;

/// The keys of the current rollout, and of the last ones that were promoted and rolled back.
const PROMOTION: &str = "promotion";
const ROLLOUT: &str = "rollout";
const TRIED: &str = "tried";

/// Which server of which backend, written `BACKEND/SERVER` as HAProxy's Runtime API does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerPath {
    /// The backend's name.
    pub backend: String,
    /// The server's name.
    pub server: String,
}

impl FromStr for ServerPath {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        match text.split_once('/') {
            Some((backend, server)) if is_name(backend) && is_name(server) => Ok(Self {
                backend: backend.to_owned(),
                server: server.to_owned(),
            }),
            _ => Err(TextError::new(
                text,
                "is not a server: use BACKEND/SERVER, such as app/i-0123",
            )),
        }
    }
}

impl fmt::Display for ServerPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.backend, self.server)
    }
}

/// What may be asked of a server by hand (HAProxy's Management Guide, section 9.3, `set server … state`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AdminState {
    /// Serves.
    #[default]
    Ready,
    /// Finishes what it has; nothing new but what sticks to it.
    Drain,
    /// Finishes what it has; nothing new, and it is not checked.
    Maint,
}

impl AdminState {
    /// HAProxy's word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Drain => "drain",
            Self::Maint => "maint",
        }
    }
}

/// Who did it, why, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// As their certificate names them.
    pub author: String,
    /// In their words; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// In milliseconds since 1970, by the clock of the leader that wrote the document.
    pub since_ms: i64,
    /// When it is over, likewise; never if absent. What is left counts from the moment at which a node has stored the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<i64>,
}

impl Provenance {
    /// Whether it still holds at `now_ms`.
    pub fn holds(&self, now_ms: i64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }
}

/// What was done to a node: it is drained, which takes it out of DNS while its HAProxy goes on serving.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    /// Who, why, how long.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// What was done to a server, on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerOverride {
    /// Another state than the one it would have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<AdminState>,
    /// Another weight, 0 to 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Who, why, how long.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// Why the fleet goes on without a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemovalReason {
    /// It left.
    Left,
    /// Somebody said that it will not return.
    Forgotten,
    /// Its instance of EC2 is terminated.
    Terminated,
    /// It was dead for longer than the dead are kept.
    Expired,
}

impl RemovalReason {
    /// The word for it in status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Left => "left",
            Self::Forgotten => "forgotten",
            Self::Terminated => "terminated",
            Self::Expired => "expired",
        }
    }
}

/// A node without which the fleet goes on: it does not count when a majority is asked for, until it comes back and the
/// leader takes it in again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The last run of it that was known. One that left is taken in again when it has begun another.
    pub generation: u64,
    /// Why.
    pub reason: RemovalReason,
    /// Who, and since when.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// A revision that lost in a conflict and about which nothing more is to be done. It stays where it is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dismissal {
    /// Of which document.
    pub kind: DocumentKind,
    /// Which revision.
    pub stamp: Stamp,
    /// Who said so, and why.
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// All that was done by hand, and who is no longer in the fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overrides {
    /// Drained nodes.
    pub nodes: BTreeMap<NodeId, NodeDrain>,
    /// Servers.
    pub servers: BTreeMap<ServerPath, ServerOverride>,
    /// Nodes without which the fleet goes on.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub removed: BTreeMap<NodeId, Removal>,
    /// Conflicts about which nothing more is to be done.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dismissed: Vec<Dismissal>,
    /// The nodes that run a candidate in place of the spec. One that cannot be read counts as none.
    #[serde(skip)]
    pub rollout: Option<Arc<Rollout>>,
    /// The last candidate that was taken back.
    #[serde(skip)]
    pub tried: Option<TakenBack>,
    /// The last rollout that completed.
    #[serde(skip)]
    pub promotion: Option<Promotion>,
    /// What a later version has in the document, as it stands there.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

/// Takes the value of `key` out of `others`, if it can be read.
fn take<T: DeserializeOwned>(others: &mut BTreeMap<String, Value>, key: &str) -> Option<T> {
    let value = T::deserialize(others.get(key)?).ok()?;
    others.remove(key);
    Some(value)
}

impl Overrides {
    /// The version of the form that is written.
    pub const VERSION: u32 = 1;

    /// Reads a document's body.
    ///
    /// # Errors
    /// When it is not JSON of the known version and form, or has too much in it.
    pub fn parse(body: &str) -> Result<Self, BodyError> {
        let mut overrides: Self = read_body(DocumentKind::Overrides, Self::VERSION, body)?;
        overrides.others.remove("version");
        overrides.rollout = take(&mut overrides.others, ROLLOUT);
        overrides.tried = take(&mut overrides.others, TRIED);
        overrides.promotion = take(&mut overrides.others, PROMOTION);
        overrides.check_count().map(|()| overrides)
    }

    /// Whether there are no more than [`MAX_OVERRIDES`].
    ///
    /// # Errors
    /// How many there are.
    pub fn check_count(&self) -> Result<(), BodyError> {
        let found =
            self.nodes.len() + self.servers.len() + self.removed.len() + self.dismissed.len();
        match found {
            0..=MAX_OVERRIDES => Ok(()),
            _ => Err(BodyError::TooMany {
                kind: DocumentKind::Overrides,
                found,
                most: MAX_OVERRIDES,
            }),
        }
    }

    /// The document's body: the same overrides give the same bytes.
    pub fn body(&self) -> String {
        let mut written = self.clone();
        let rollout = self.rollout.as_ref().map(serde_json::to_value);
        let tried = self.tried.as_ref().map(serde_json::to_value);
        let promotion = self.promotion.as_ref().map(serde_json::to_value);
        for (key, value) in [(ROLLOUT, rollout), (TRIED, tried), (PROMOTION, promotion)] {
            if let Some(Ok(value)) = value {
                written.others.insert(key.to_owned(), value);
            }
        }
        write_body(Self::VERSION, &written)
    }

    /// The fleet goes on without `node`. What was done to it by hand goes with it.
    pub fn remove(&mut self, node: NodeId, removal: Removal) {
        self.nodes.remove(&node);
        self.removed.insert(node, removal);
        while self.removed.len() > MAX_KEPT {
            let oldest = self.removed.iter();
            let oldest = oldest.min_by_key(|(_, removal)| removal.provenance.since_ms);
            let Some(oldest) = oldest.map(|(node, _)| node.clone()) else {
                return;
            };
            self.removed.remove(&oldest);
        }
    }

    /// Nothing more is to be done about a conflict.
    pub fn dismiss(&mut self, dismissal: Dismissal) {
        self.dismissed.push(dismissal);
        let excess = self.dismissed.len().saturating_sub(MAX_KEPT);
        self.dismissed.drain(..excess);
    }

    /// The dismissal of the revision `stamp`, if it was dismissed.
    pub fn dismissal(&self, kind: DocumentKind, stamp: Stamp) -> Option<&Dismissal> {
        let mut dismissed = self.dismissed.iter();
        dismissed.find(|dismissal| dismissal.kind == kind && dismissal.stamp == stamp)
    }

    /// All nodes run the spec again, for `reason`, since `now_ms`.
    pub fn take_back(&mut self, reason: String, now_ms: i64) {
        // What has become the spec is no longer tried.
        let rollout = self.rollout.clone();
        let rollout = rollout.filter(|rollout| rollout.promoted().is_none());
        self.drop_rollout();
        if let Some(rollout) = rollout {
            self.tried = Some(TakenBack {
                spec: rollout.given,
                nodes: rollout.nodes.clone(),
                at_ms: now_ms,
                reason,
                does_harm: false,
                is_aborted: false,
                provenance: rollout.provenance.clone(),
            });
        }
    }

    /// Leaves out what says that nodes run a candidate, also where only a later version can read it.
    pub fn drop_rollout(&mut self) {
        self.rollout = None;
        self.others.remove(ROLLOUT);
    }

    /// The candidate that nodes run beside the spec with the digest `spec`.
    pub fn rollout_beside(&self, spec: Digest) -> Option<&Arc<Rollout>> {
        let rollout = self.rollout.as_ref();
        rollout.filter(|rollout| rollout.change_of(spec).is_some())
    }

    /// Those that still hold at `now_ms`.
    pub fn holding(mut self, now_ms: i64) -> Self {
        self.rollout
            .take_if(|rollout| !rollout.provenance.holds(now_ms));
        self.nodes.retain(|_, drain| drain.provenance.holds(now_ms));
        self.servers
            .retain(|_, server| server.provenance.holds(now_ms));
        self
    }

    /// The same by a clock that is ahead by `ms`: what ends by itself has as much time left there.
    pub fn by_clock_ahead(mut self, ms: i64) -> Self {
        let nodes = self.nodes.values_mut().map(|drain| &mut drain.provenance);
        let servers = self.servers.values_mut();
        let servers = servers.map(|server| &mut server.provenance);
        let rollout = self.rollout.as_mut().map(Arc::make_mut);
        let rollout = rollout.map(|rollout| &mut rollout.provenance);
        for provenance in nodes.chain(servers).chain(rollout) {
            if let Some(until_ms) = &mut provenance.until_ms {
                *until_ms = until_ms.saturating_add(ms);
                provenance.since_ms = provenance.since_ms.saturating_add(ms);
            }
        }
        self
    }

    /// When the next of them is over, in milliseconds since 1970.
    pub fn next_expiry(&self) -> Option<i64> {
        let nodes = self.nodes.values().map(|drain| &drain.provenance);
        let servers = self.servers.values().map(|server| &server.provenance);
        let rollout = self.rollout.iter().map(|rollout| &rollout.provenance);
        nodes
            .chain(servers)
            .chain(rollout)
            .filter_map(|provenance| provenance.until_ms)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provenance(until_ms: Option<i64>) -> Provenance {
        Provenance {
            author: "ada".into(),
            comment: String::new(),
            since_ms: 1,
            until_ms,
        }
    }

    fn overrides() -> Overrides {
        let drain = NodeDrain {
            provenance: provenance(Some(10)),
        };
        let server = ServerOverride {
            state: Some(AdminState::Maint),
            weight: None,
            provenance: provenance(None),
        };
        Overrides {
            nodes: [(NodeId::new("lb-1").unwrap(), drain)].into(),
            servers: [("app/s1".parse().unwrap(), server)].into(),
            ..Overrides::default()
        }
    }

    #[test]
    fn the_removed_and_the_dismissed_are_kept_and_the_oldest_give_way() {
        let stamp = |sequence| Stamp {
            revision: crate::Revision::new(crate::Term(1), sequence),
            digest: crate::Digest::of(b"x"),
        };
        let mut overrides = overrides();
        for number in 0..=MAX_KEPT {
            let mut provenance = provenance(None);
            provenance.since_ms = i64::try_from(number).unwrap();
            let removal = Removal {
                generation: 7,
                reason: RemovalReason::Left,
                provenance: provenance.clone(),
            };
            overrides.remove(NodeId::new(format!("gone-{number}")).unwrap(), removal);
            overrides.dismiss(Dismissal {
                kind: DocumentKind::Spec,
                stamp: stamp(u64::try_from(number).unwrap()),
                provenance,
            });
        }
        assert_eq!(
            (overrides.removed.len(), overrides.dismissed.len()),
            (MAX_KEPT, MAX_KEPT)
        );
        assert!(
            !overrides
                .removed
                .contains_key(&NodeId::new("gone-0").unwrap())
        );
        assert!(overrides.dismissal(DocumentKind::Spec, stamp(0)).is_none());
        assert!(overrides.dismissal(DocumentKind::Spec, stamp(1)).is_some());
        assert!(
            overrides
                .dismissal(DocumentKind::Secrets, stamp(1))
                .is_none()
        );
        assert_eq!(Overrides::parse(&overrides.body()), Ok(overrides.clone()));
        assert_eq!(
            overrides.clone().holding(i64::MAX).removed,
            overrides.removed
        );
    }

    #[test]
    fn a_drain_ends_with_the_removal_of_its_node() {
        let mut overrides = overrides();
        let removal = Removal {
            generation: 1,
            reason: RemovalReason::Forgotten,
            provenance: provenance(None),
        };
        overrides.remove(NodeId::new("lb-1").unwrap(), removal);
        assert!(overrides.nodes.is_empty());
    }

    #[test]
    fn what_is_written_reads_back() {
        let body = overrides().body();
        assert!(
            body.contains(r#""servers":{"app/s1":{"state":"maint""#),
            "{body}"
        );
        assert_eq!(Overrides::parse(&body), Ok(overrides()));
    }

    #[test]
    fn what_has_expired_does_not_hold() {
        assert_eq!(overrides().next_expiry(), Some(10));
        assert_eq!(overrides().holding(9), overrides());
        assert!(overrides().holding(10).nodes.is_empty());
        assert_eq!(overrides().holding(10).servers.len(), 1);
    }

    #[test]
    fn by_another_clock_as_much_time_is_left() {
        let later = overrides().by_clock_ahead(5);
        let drain = &later.nodes[&NodeId::new("lb-1").unwrap()].provenance;
        assert_eq!((drain.since_ms, drain.until_ms), (6, Some(15)));
        // What does not end by itself stays as it was written.
        assert_eq!(later.servers, overrides().servers);
    }

    #[test]
    fn what_a_later_version_has_is_kept() {
        let rollout = r#""rollout":{"waves":[1,2]}"#;
        let body = format!(r#"{{"version":1,"dreams":{{"of":[1,null]}},{rollout}}}"#);
        let mut overrides = Overrides::parse(&body).unwrap();
        assert_eq!(overrides.rollout, None);
        overrides.nodes = self::overrides().nodes;
        let written = overrides.body();
        assert!(written.contains(r#""dreams":{"of":[1,null]}"#), "{written}");
        assert!(written.contains(rollout), "{written}");
        overrides.take_back("it is over".into(), 9);
        assert!(!overrides.body().contains("rollout"));
    }

    #[test]
    fn what_was_taken_back_is_remembered_with_its_reason() {
        let change = crate::rollout::Change::between("a", "b");
        let rollout = Rollout {
            given: change.makes,
            changes: vec![change.clone()],
            nodes: [NodeId::new("lb-1").unwrap()].into(),
            plan: None,
            provenance: provenance(Some(10)),
        };
        let mut overrides = Overrides {
            rollout: Some(Arc::new(rollout)),
            ..Overrides::default()
        };
        assert_eq!(Overrides::parse(&overrides.body()), Ok(overrides.clone()));
        assert_eq!(overrides.next_expiry(), Some(10));
        assert!(overrides.rollout_beside(change.of).is_some());
        assert!(overrides.rollout_beside(change.makes).is_none());
        assert_eq!(overrides.clone().holding(10).rollout, None);
        overrides.take_back("it is over".into(), 9);
        let tried = overrides.tried.as_ref().unwrap();
        assert_eq!((tried.spec, tried.at_ms), (change.makes, 9));
        assert_eq!(Overrides::parse(&overrides.body()), Ok(overrides));
    }

    #[test]
    fn bodies_and_paths_that_are_none_are_refused() {
        for body in [
            "",
            r#"{"version":9}"#,
            r#"{"version":1,"servers":{"app":{}}}"#,
        ] {
            assert!(Overrides::parse(body).is_err(), "{body}");
        }
        for path in ["", "app", "app/", "/s", "a/b/c", "a b/c", "a/b;c"] {
            assert!(path.parse::<ServerPath>().is_err(), "{path}");
        }
    }
}

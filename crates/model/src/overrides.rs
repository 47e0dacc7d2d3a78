//! The overrides document: operational state that takes precedence over the spec and discovery.
//!
//! The body is versioned JSON:
//! `{"version":1,"nodes":{"lb-1":{"drain":true,…}},"servers":{"app/s1":{"state":"maint",…}}}`. Readers ignore expired
//! overrides, and the leader eventually deletes them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_haproxy_text::is_name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ParseValueError;
use crate::document::{BodyError, DocumentKind, parse_body, serialize_body};
use crate::name::NodeId;
use crate::revision::{Digest, RevisionId};
use crate::rollout::{Promotion, RollbackRecord, Rollout};
use crate::voters::Voters;
use crate::watch::Watches;

pub use crate::maintenance::{Maintenance, MaintenancePlan, MaintenanceRules, MaintenanceTarget};

crate::serde_as_text!(ServerPath);

pub const MAX_OVERRIDES: usize = 10_000;

/// The maximum number of entries in each of `Overrides::removed` and `Overrides::dismissed`. The oldest entries are
/// evicted first. If a removed node returns after its entry was evicted, it counts as a new node.
pub const MAX_RETAINED: usize = 1_000;

// The JSON keys of `Overrides::promotion`, `Overrides::rollout`, `Overrides::rollback` and `Overrides::watches`.
const PROMOTION_KEY: &str = "promotion";
const ROLLOUT_KEY: &str = "rollout";
const ROLLBACK_KEY: &str = "tried";
const WATCHES_KEY: &str = "watches";

/// A server's qualified name, written as `BACKEND/SERVER` like in HAProxy's Runtime API.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerPath {
    pub backend: String,
    pub server: String,
}

impl FromStr for ServerPath {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        match text.split_once('/') {
            Some((backend, server)) if is_name(backend) && is_name(server) => Ok(Self {
                backend: backend.to_owned(),
                server: server.to_owned(),
            }),
            _ => Err(ParseValueError::new(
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

/// A server's administrative state (HAProxy's Management Guide, section 9.3, `set server … state`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AdminState {
    #[default]
    Ready,
    /// Finishes existing connections, and accepts no new ones except for sticky sessions.
    Drain,
    /// Finishes existing connections, accepts no new ones, and is not health-checked.
    Maint,
}

impl AdminState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Drain => "drain",
            Self::Maint => "maint",
        }
    }
}

/// The author, comment and lifetime of an override or a blocklist entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The caller, as named in their certificate.
    pub author: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The creation time, in Unix milliseconds by the clock of the leader that wrote the document.
    pub since_ms: i64,
    /// The expiry time by the leader's clock, or `None` for no expiry. Clocks may differ, so each node converts this
    /// time to its own clock. The node counts down the remaining duration from the moment when it stored the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<i64>,
}

impl Provenance {
    /// Describes an action at `now_ms` that expires after `ttl`.
    pub fn new(author: &str, comment: &str, now_ms: i64, ttl: Option<Duration>) -> Self {
        let expiry_ms = |ttl: Duration| {
            now_ms.saturating_add(i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX))
        };
        Self {
            author: author.to_owned(),
            comment: comment.to_owned(),
            since_ms: now_ms,
            until_ms: ttl.map(expiry_ms),
        }
    }

    pub fn is_active(&self, now_ms: i64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }
}

/// A node drain, which withdraws the node from DNS while its HAProxy keeps serving.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// A fleet-wide override of one server's state or weight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerOverride {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<AdminState>,
    /// The weight that replaces the server's own, 0 to 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    #[serde(flatten)]
    pub provenance: Provenance,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemovalReason {
    /// The node left gracefully.
    Left,
    /// An operator removed the node.
    Forgotten,
    /// The node's EC2 instance was terminated.
    Terminated,
    /// The node was down for longer than the retention period.
    Expired,
}

impl RemovalReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Left => "left",
            Self::Forgotten => "forgotten",
            Self::Terminated => "terminated",
            Self::Expired => "expired",
        }
    }
}

/// The record of a removed node. The leader takes the node's vote, and readmits the node if it returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The node's last known generation. A node that left is readmitted once it starts a newer generation.
    pub generation: u64,
    pub reason: RemovalReason,
    #[serde(flatten)]
    pub provenance: Provenance,
}

/// A conflict that a user has dismissed, so that `hafleet status` omits it. The losing revision remains in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dismissal {
    pub kind: DocumentKind,
    /// The ID of the losing revision.
    #[serde(rename = "stamp")]
    pub id: RevisionId,
    #[serde(flatten)]
    pub provenance: Provenance,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overrides {
    /// The drained nodes.
    pub nodes: BTreeMap<NodeId, NodeDrain>,
    pub servers: BTreeMap<ServerPath, ServerOverride>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub maintenance: BTreeMap<MaintenanceTarget, Maintenance>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub removed: BTreeMap<NodeId, Removal>,
    #[serde(skip_serializing_if = "Voters::is_inferred")]
    pub voters: Voters,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dismissed: Vec<Dismissal>,
    /// Set when the fleet is restored from a backup. While on hold, the fleet must not manage its DNS records, floating
    /// IPs and ACME certificates, because the original fleet may still be using them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<Provenance>,
    /// The current rollout.
    ///
    /// serde skips this field and the next three, and [`Self::parse`] parses each of them separately. A value
    /// from a newer agent may be unparsable. It then stays in `others`, and the rest of the document remains valid.
    #[serde(skip)]
    pub rollout: Option<Arc<Rollout>>,
    /// The record of the last rollout that was rolled back. Its JSON key is `tried`.
    #[serde(skip)]
    pub rollback: Option<RollbackRecord>,
    /// The record of the last rollout that completed.
    #[serde(skip)]
    pub promotion: Option<Promotion>,
    /// The changes that the leader is watching, and the latest outcomes.
    #[serde(skip)]
    pub watches: Watches,
    /// Fields that a newer agent wrote, preserved verbatim.
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

/// Removes and returns the value of `key`. A value that cannot be deserialized is left in place.
fn take_field<T: DeserializeOwned>(fields: &mut BTreeMap<String, Value>, key: &str) -> Option<T> {
    let value = T::deserialize(fields.get(key)?).ok()?;
    fields.remove(key);
    Some(value)
}

impl Overrides {
    pub const VERSION: u32 = 1;

    /// Parses a document body.
    ///
    /// # Errors
    /// Fails if the body is malformed, has an unsupported version, or has too many entries.
    pub fn parse(body: &str) -> Result<Self, BodyError> {
        let mut overrides: Self = parse_body(DocumentKind::Overrides, Self::VERSION, body)?;
        // `#[serde(flatten)]` also put the version in `others`. Remove it, or `serialize_body` would write it twice.
        overrides.others.remove("version");
        overrides.rollout = take_field(&mut overrides.others, ROLLOUT_KEY);
        overrides.rollback = take_field(&mut overrides.others, ROLLBACK_KEY);
        overrides.promotion = take_field(&mut overrides.others, PROMOTION_KEY);
        overrides.watches = take_field(&mut overrides.others, WATCHES_KEY).unwrap_or_default();
        overrides.check_count()?;
        Ok(overrides)
    }

    /// Checks the number of entries.
    ///
    /// # Errors
    /// Fails if there are more than [`MAX_OVERRIDES`].
    pub fn check_count(&self) -> Result<(), BodyError> {
        let count =
            self.nodes.len() + self.servers.len() + self.removed.len() + self.dismissed.len();
        match count {
            0..=MAX_OVERRIDES => Ok(()),
            _ => Err(BodyError::TooMany {
                kind: DocumentKind::Overrides,
                found: count,
                limit: MAX_OVERRIDES,
            }),
        }
    }

    /// Serializes the document body deterministically.
    pub fn body(&self) -> String {
        // The fields that serde skips are written through `others`.
        let mut stored = self.clone();
        let rollout = self.rollout.as_ref().map(serde_json::to_value);
        let rollback = self.rollback.as_ref().map(serde_json::to_value);
        let promotion = self.promotion.as_ref().map(serde_json::to_value);
        let watches = (!self.watches.is_empty()).then(|| serde_json::to_value(&self.watches));
        for (key, value) in [
            (ROLLOUT_KEY, rollout),
            (ROLLBACK_KEY, rollback),
            (PROMOTION_KEY, promotion),
            (WATCHES_KEY, watches),
        ] {
            if let Some(Ok(value)) = value {
                stored.others.insert(key.to_owned(), value);
            }
        }
        serialize_body(Self::VERSION, &stored)
    }

    /// Records the removal of `node`, and clears its drain.
    pub fn remove(&mut self, node: NodeId, removal: Removal) {
        self.nodes.remove(&node);
        self.removed.insert(node, removal);
        while self.removed.len() > MAX_RETAINED {
            let oldest = self
                .removed
                .iter()
                .min_by_key(|(_, removal)| removal.provenance.since_ms);
            let Some(oldest) = oldest.map(|(node, _)| node.clone()) else {
                return;
            };
            self.removed.remove(&oldest);
        }
    }

    pub fn dismiss(&mut self, dismissal: Dismissal) {
        self.dismissed.push(dismissal);
        let excess = self.dismissed.len().saturating_sub(MAX_RETAINED);
        self.dismissed.drain(..excess);
    }

    /// Returns the dismissal of the conflict whose losing revision is `id`.
    pub fn dismissal(&self, kind: DocumentKind, id: RevisionId) -> Option<&Dismissal> {
        let mut dismissed = self.dismissed.iter();
        dismissed.find(|dismissal| dismissal.kind == kind && dismissal.id == id)
    }

    /// Ends the current rollout and records the rollback. The canaries then return to the committed spec. In the new
    /// record, `is_regression` and `is_aborted` are `false`. The caller must set them if they apply.
    pub fn roll_back(&mut self, reason: String, now_ms: i64) {
        // A promoted candidate is already the spec, so there is no rollback to record.
        let current = self.rollout.clone();
        let unpromoted = current.filter(|rollout| rollout.promoted().is_none());
        self.drop_rollout();
        if let Some(rollout) = unpromoted {
            self.rollback = Some(RollbackRecord {
                spec: rollout.submitted_digest,
                nodes: rollout.nodes.clone(),
                at_ms: now_ms,
                reason,
                is_regression: false,
                is_aborted: false,
                provenance: rollout.provenance.clone(),
            });
        }
    }

    /// Removes the current rollout, including an unparsable rollout in `others`.
    pub fn drop_rollout(&mut self) {
        self.rollout = None;
        self.others.remove(ROLLOUT_KEY);
    }

    /// Returns the current rollout if its candidate is based on the spec text with the digest `spec_digest`.
    pub fn rollout_for(&self, spec_digest: Digest) -> Option<&Arc<Rollout>> {
        let rollout = self.rollout.as_ref();
        rollout.filter(|rollout| rollout.patch_for(spec_digest).is_some())
    }

    /// Drops the rollout, node drains, server overrides and maintenance that have expired at `now_ms`.
    pub fn without_expired(mut self, now_ms: i64) -> Self {
        self.rollout
            .take_if(|rollout| !rollout.provenance.is_active(now_ms));
        self.nodes
            .retain(|_, drain| drain.provenance.is_active(now_ms));
        self.servers
            .retain(|_, server| server.provenance.is_active(now_ms));
        self.maintenance
            .retain(|_, maintenance| maintenance.provenance.is_active(now_ms));
        self
    }

    /// Adds `offset_ms` to the timestamps of the entries that have an expiry, to convert them to another clock.
    pub fn with_clock_offset(mut self, offset_ms: i64) -> Self {
        let nodes = self.nodes.values_mut().map(|drain| &mut drain.provenance);
        let servers = self.servers.values_mut();
        let servers = servers.map(|server| &mut server.provenance);
        let rollout = self.rollout.as_mut().map(Arc::make_mut);
        let rollout = rollout.map(|rollout| &mut rollout.provenance);
        let watches = self.watches.active.iter_mut();
        let watches = watches.map(|watch| &mut watch.provenance);
        let maintenance = self
            .maintenance
            .values_mut()
            .map(|entry| &mut entry.provenance);
        for provenance in nodes
            .chain(servers)
            .chain(maintenance)
            .chain(rollout)
            .chain(watches)
        {
            if let Some(until_ms) = &mut provenance.until_ms {
                *until_ms = until_ms.saturating_add(offset_ms);
                provenance.since_ms = provenance.since_ms.saturating_add(offset_ms);
            }
        }
        self
    }

    /// Returns the earliest expiry, in Unix milliseconds.
    pub fn next_expiry(&self) -> Option<i64> {
        let nodes = self.nodes.values().map(|drain| &drain.provenance);
        let servers = self.servers.values().map(|server| &server.provenance);
        let rollout = self.rollout.iter().map(|rollout| &rollout.provenance);
        let maintenance = self.maintenance.values().map(|entry| &entry.provenance);
        nodes
            .chain(servers)
            .chain(maintenance)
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

    /// Returns a drain of lb-1 that expires at 10 ms, and an override of app/s1 that never expires.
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
    fn oldest_removals_and_dismissals_are_evicted() {
        let revision_id = |sequence| RevisionId {
            revision: crate::Revision::new(crate::Term(1), sequence),
            digest: crate::Digest::of(b"x"),
        };
        let mut overrides = overrides();
        for number in 0..=MAX_RETAINED {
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
                id: revision_id(u64::try_from(number).unwrap()),
                provenance,
            });
        }
        assert_eq!(
            (overrides.removed.len(), overrides.dismissed.len()),
            (MAX_RETAINED, MAX_RETAINED)
        );
        assert!(
            !overrides
                .removed
                .contains_key(&NodeId::new("gone-0").unwrap())
        );
        assert!(
            overrides
                .dismissal(DocumentKind::Spec, revision_id(0))
                .is_none()
        );
        assert!(
            overrides
                .dismissal(DocumentKind::Spec, revision_id(1))
                .is_some()
        );
        assert!(
            overrides
                .dismissal(DocumentKind::Secrets, revision_id(1))
                .is_none()
        );
        // The records round-trip, and removals never expire.
        assert_eq!(Overrides::parse(&overrides.body()), Ok(overrides.clone()));
        assert_eq!(
            overrides.clone().without_expired(i64::MAX).removed,
            overrides.removed
        );
    }

    #[test]
    fn removing_node_clears_its_drain() {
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
    fn body_round_trips() {
        let body = overrides().body();
        assert!(
            body.contains(r#""servers":{"app/s1":{"state":"maint""#),
            "{body}"
        );
        assert_eq!(Overrides::parse(&body), Ok(overrides()));
    }

    #[test]
    fn expired_overrides_are_removed() {
        assert_eq!(overrides().next_expiry(), Some(10));
        assert_eq!(overrides().without_expired(9), overrides());
        assert!(overrides().without_expired(10).nodes.is_empty());
        assert_eq!(overrides().without_expired(10).servers.len(), 1);
    }

    #[test]
    fn clock_offset_preserves_remaining_time() {
        let shifted = overrides().with_clock_offset(5);
        let drain = &shifted.nodes[&NodeId::new("lb-1").unwrap()].provenance;
        assert_eq!((drain.since_ms, drain.until_ms), (6, Some(15)));
        // An override without an expiry is unchanged.
        assert_eq!(shifted.servers, overrides().servers);
    }

    #[test]
    fn unknown_fields_are_preserved() {
        // A rollout in a format that this version cannot parse.
        let rollout = r#""rollout":{"waves":[1,2]}"#;
        let body = format!(r#"{{"version":1,"future":{{"of":[1,null]}},{rollout}}}"#);
        let mut overrides = Overrides::parse(&body).unwrap();
        assert_eq!(overrides.rollout, None);
        // Both `future` and the unparsable rollout survive an unrelated change.
        overrides.nodes = self::overrides().nodes;
        let rewritten = overrides.body();
        assert!(
            rewritten.contains(r#""future":{"of":[1,null]}"#),
            "{rewritten}"
        );
        assert!(rewritten.contains(rollout), "{rewritten}");
        // A rollback removes even a rollout that could not be parsed.
        overrides.roll_back("the rollout was aborted".into(), 9);
        assert!(!overrides.body().contains("rollout"));
    }

    #[test]
    fn rollout_round_trips_expires_and_leaves_a_rollback_record() {
        let patch = crate::rollout::SpecPatch::between("a", "b");
        let rollout = Rollout {
            submitted_digest: patch.result,
            patches: vec![patch.clone()],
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
        assert!(overrides.rollout_for(patch.base).is_some());
        assert!(overrides.rollout_for(patch.result).is_none());
        assert_eq!(overrides.clone().without_expired(10).rollout, None);
        overrides.roll_back("the rollout was aborted".into(), 9);
        let rollback = overrides.rollback.as_ref().unwrap();
        assert_eq!((rollback.spec, rollback.at_ms), (patch.result, 9));
        assert_eq!(Overrides::parse(&overrides.body()), Ok(overrides));
    }

    #[test]
    fn invalid_bodies_and_server_paths_are_rejected() {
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

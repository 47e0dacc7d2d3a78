//! What a node says of itself, and what others may rely on it for.
//!
//! A report is small (gossip carries it, each field under a key of its own) and is a statement of one node about
//! itself only. Nothing a report says can replace a document: bodies are fetched and their digests verified.

mod capability;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::TextError;
use crate::document::DocumentKind;
use crate::ending::{SOON, near_end};
use crate::name::NodeId;
use crate::origin::Origin;
use crate::revision::{Digest, Revision, Stamp, Term};
use crate::spec::NodeAddress;

crate::serde_as_text!(InstanceName);

pub use capability::Capability;
pub use traffic::{Answers, BackendPace, ChangeReport, TrafficAlarm, Unanswered};

/// The facts that one node publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Which node.
    pub id: NodeId,
    /// Grows at each start of the agent.
    pub generation: u64,
    /// Where its gRPC port is.
    pub address: SocketAddr,
    /// Where clients reach its HAProxy.
    pub data_address: IpAddr,
    /// Its addresses that may be published in DNS, as its agent was told.
    #[serde(default)]
    pub addresses: BTreeMap<NodeAddress, IpAddr>,
    /// Its share of clients where names in DNS spread them by weight, 0 to 255.
    #[serde(default = "NodeReport::default_weight")]
    pub weight: u8,
    /// Its availability zone, if it was told one.
    pub zone: Option<String>,
    /// The agent's version.
    pub version: String,
    /// It runs no HAProxy: it counts when a majority is asked for and may lead, and is never in service.
    #[serde(default)]
    pub is_witness: bool,
    /// The EC2 instance that it runs on, if it knows.
    #[serde(default)]
    pub instance: Option<InstanceName>,
    /// The public key to which what only nodes may read is sealed for it; none of a version that knows of none.
    #[serde(default)]
    pub sealing_key: Option<String>,
    /// Why it cannot lead; none when it can.
    pub unfit: Option<String>,
    /// Whether it can access each resource that the leader cannot, by a digest of the resource. Absent before 0.4.0.
    #[serde(default)]
    pub access: Option<BTreeMap<String, bool>>,
    /// It is looking around, since it has just started or was stalled, and would not replace a leader that is gone.
    #[serde(default)]
    pub is_settling: bool,
    /// It is new: neither has it found most of its seeds, nor has an established leader counted it in a majority. It does
    /// not lead while another node can.
    #[serde(default)]
    pub is_new: bool,
    /// The identity of the fleet whose documents it holds, once a majority had stored that.
    #[serde(default)]
    pub origin: Option<Origin>,
    /// Whether its agent is of a version that knows of identities of fleets.
    #[serde(default)]
    pub knows_origins: bool,
    /// Whether its agent is of a version that knows issuers of whole fleets.
    #[serde(default)]
    pub knows_issuers: bool,
    /// Whether its agent is of a version that knows files of specs.
    #[serde(default)]
    pub knows_files: bool,
    /// The capabilities of its agent that were added since 0.3.0.
    #[serde(default)]
    pub capabilities: BTreeSet<Capability>,
    /// The term in which it claims to lead.
    pub claim: Option<Term>,
    /// The newest revision of each document that it has stored.
    pub held: BTreeMap<DocumentKind, Stamp>,
    /// What it last tried to bring its HAProxy to, and how that went.
    pub apply: ApplyState,
    /// The configuration that it runs in place of the fleet's, if it was told to. It has applied no spec then.
    #[serde(default)]
    pub own_configuration: Option<OwnConfiguration>,
    /// The candidate that it runs, or is to run, in place of the spec. It has a configuration of its own then, for agents that
    /// do not know this.
    #[serde(default)]
    pub tries: Option<Tries>,
    /// Whether its agent is of a version that can run candidates.
    #[serde(default)]
    pub knows_rollouts: bool,
    /// How far it is with what discovery found.
    pub endpoints: EndpointsState,
    /// Its HAProxy.
    pub data_plane: DataPlane,
    /// Backends of which not every server is up, as its HAProxy sees them.
    #[serde(default)]
    pub backends: TroubledBackends,
    /// What is wrong with the certificates that its HAProxy shows.
    #[serde(default)]
    pub served: TroubledCertificates,
    /// What becomes of requests to its HAProxy; none from agents that do not say.
    #[serde(default)]
    pub answers: Option<Answers>,
    /// How well its HAProxy reaches servers, where that is to be compared.
    #[serde(default)]
    pub paces: Vec<BackendPace>,
    /// Its analysis of the revision that HAProxy runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub analysis: Option<ChangeReport>,
    /// The certificate that its agent shows; none from agents that do not say.
    #[serde(default)]
    pub certificate: Option<CertificateState>,
    /// The numbers of the lists of revoked certificates that it holds, by authority.
    #[serde(default)]
    pub revocations: BTreeMap<String, u64>,
    /// A digest over all of its lists of each authority. Agents that say only the numbers have the newest of each alone.
    #[serde(default)]
    pub revocation_digests: BTreeMap<String, Digest>,
    /// A digest of its record of admitted users and nodes; absent while that is empty, and before 0.4.0.
    #[serde(default)]
    pub admissions: Option<Digest>,
    /// Where it takes requests of new nodes, if it does.
    #[serde(default)]
    pub join_address: Option<SocketAddr>,
    /// All ports at which its agent listens; none from agents that do not say.
    #[serde(default)]
    pub ports: Option<BTreeSet<u16>>,
    /// The addresses of its machine, but for link-local ones and those on loopback.
    #[serde(default)]
    pub machine: BTreeSet<IpAddr>,
    /// The addresses that move and that it can have; those that it has, with since when and why.
    #[serde(default)]
    pub moving: BTreeMap<IpAddr, Option<Had>>,
    /// Where the Elastic IPs of the spec are, as a leader has read last.
    #[serde(default)]
    pub elastic_ips: BTreeMap<Ipv4Addr, Placed>,
    /// How far its clock is from the leader's; none where they agree, or nobody has compared them.
    #[serde(default)]
    pub clock: Option<ClockOffset>,
    /// Why its figures do not reach a receiver of StatsD; none when they do, or none is named.
    #[serde(default)]
    pub unsent_figures: Option<String>,
    /// Why its traces do not reach their collector; none when they do, or none is named.
    #[serde(default)]
    pub unsent_traces: Option<String>,
    /// What is wrong with its machine, or with what it does as the leader, as it has found out itself, in words.
    #[serde(default)]
    pub troubles: BTreeMap<MachineTrouble, String>,
}

/// Something that a node needs of its machine, and does not have; or, where it leads, that the spec wants and it cannot do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineTrouble {
    /// Nothing can be written down.
    Disk,
    /// The address at which it is known is the machine's no more.
    Address,
    /// Live nodes do not answer it, while others reach them.
    Path,
    /// Another program has a port on which the agent is to listen beside its own.
    Port,
    /// Another machine wants to run as the same node.
    Twin,
    /// Nothing there moves addresses to it.
    Keepalived,
    /// Names that the spec publishes are not in DNS.
    Unpublished,
    /// Names in DNS are not as the spec wants them, or not all nodes are there.
    Names,
    /// Sources of servers do not answer.
    Sources,
    /// Removals of servers wait for somebody's word.
    Held,
    /// Servers are refused for their addresses.
    Refused,
    /// Servers are on loopback without a person's word.
    Loopback,
    /// The spec orders certificates, and there are none.
    Uncertified,
    /// Certificates that the spec orders get old, and cannot be renewed.
    Unrenewed,
    /// Elastic IPs of the spec are at no node in service.
    Stranded,
    /// Elastic IPs would not find a new node, or not all of them.
    Immovable,
    /// Requests do not take the ways that the spec's tests want.
    Ways,
    /// Users whom the agent's file lets change things are none of the machine's.
    Users,
    /// Keys of certificates are uploaded without TLS.
    Clear,
    /// Tokens of those that read its figures are not taken.
    Tokens,
    /// A list of blocked clients has lost so much that the one before it stays.
    Lists,
    /// Lists of blocked clients have lines that are no networks.
    Lines,
    /// Of a kind that a later version knows.
    #[serde(other)]
    Other,
}

impl MachineTrouble {
    /// Whether it is about what the spec wants of the fleet, and not about the node's machine.
    pub fn is_of_spec(self) -> bool {
        matches!(
            self,
            Self::Unpublished
                | Self::Names
                | Self::Sources
                | Self::Held
                | Self::Refused
                | Self::Loopback
                | Self::Uncertified
                | Self::Unrenewed
                | Self::Stranded
                | Self::Immovable
                | Self::Ways
        )
    }
}

/// That a node has an address that moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Had {
    /// Since when, in milliseconds since 1970 by the node's clock.
    pub since_ms: i64,
    /// Why it got there, in words; empty where nobody knows.
    pub cause: String,
}

/// Where an Elastic IP is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// The node that has it; none while no node of the fleet does.
    pub node: Option<NodeId>,
    /// Since when, in milliseconds since 1970 by the leader's clock; or since when a leader knows of it.
    pub since_ms: i64,
    /// Why it moved there, in words; empty where nobody knows.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

/// How far the wall clock of a node is from the leader's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffset {
    /// The leader.
    pub leader: NodeId,
    /// How far the node's clock is ahead of it, in seconds; negative when it is behind.
    pub ahead_s: i64,
}

impl ClockOffset {
    /// From so many seconds on it is worth a word. Clocks that a time server keeps are within a tenth of a second; agents compare
    /// them to the second, and a busy one answers a second or two late. Who refuses others by their clocks does so from five
    /// minutes on (AWS's signatures, TSIG): until then there is time to mend it.
    const NOTABLE_S: u64 = 5;

    /// Whether a difference of `ahead_s` seconds is worth a word.
    pub fn is_notable(ahead_s: i64) -> bool {
        ahead_s.unsigned_abs() >= Self::NOTABLE_S
    }

    /// That of a node which is `ahead_s` seconds ahead of `leader`, if that is worth a word.
    pub fn notable(leader: NodeId, ahead_s: i64) -> Option<Self> {
        Self::is_notable(ahead_s).then_some(Self { leader, ahead_s })
    }
}

/// A configuration that one node alone has, in place of the fleet's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnConfiguration {
    /// Who gave it to the node.
    pub author: String,
    /// How it came, such as from which address; may be empty.
    pub comment: String,
    /// When, in milliseconds since 1970 by the node's clock.
    pub since_ms: i64,
    /// Why HAProxy does not run it; none when it does, or is about to.
    pub error: Option<String>,
}

/// A candidate on one node ([`crate::rollout`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tries {
    /// The digest of its text.
    pub spec: Digest,
    /// Whether HAProxy runs it.
    pub runs: bool,
}

/// The certificate that an agent shows to others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateState {
    /// Its serial number in hexadecimal.
    pub serial: String,
    /// Valid from, in milliseconds since 1970.
    pub not_before_ms: i64,
    /// Valid until, in milliseconds since 1970.
    pub not_after_ms: i64,
    /// What is wrong with it, or with the files that should take its place.
    pub error: Option<String>,
}

impl CertificateState {
    /// Whether it ends soon ([`near_end`]).
    pub fn is_ending(&self, now_ms: i64) -> bool {
        let span = |from: i64| {
            let span = self.not_after_ms.saturating_sub(from);
            Duration::from_millis(u64::try_from(span).unwrap_or_default())
        };
        span(now_ms) < near_end(span(self.not_before_ms), SOON)
    }
}

impl NodeReport {
    /// The number of entries of `access` that fit into one gossip value.
    pub const MAX_ACCESS: usize = 32;

    /// The weight of a node that was told none.
    pub fn default_weight() -> u8 {
        100
    }
}

/// An instance of EC2 and where it is, written `REGION/ID`, such as `eu-west-1/i-0123456789abcdef0`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceName {
    /// Its region.
    pub region: String,
    /// Its id.
    pub id: String,
}

impl InstanceName {
    /// Whether `text` has the form of an instance's id (EC2 API Reference, Instance, `instanceId`).
    pub fn is_id(text: &str) -> bool {
        text.strip_prefix("i-").is_some_and(|digits| {
            matches!(digits.len(), 8 | 17) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
    }
}

impl std::str::FromStr for InstanceName {
    type Err = TextError;

    fn from_str(text: &str) -> Result<Self, TextError> {
        let is_region = |region: &str| {
            (1..=40).contains(&region.len())
                && region
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        match text.split_once('/') {
            Some((region, id)) if is_region(region) && Self::is_id(id) => Ok(Self {
                region: region.to_owned(),
                id: id.to_owned(),
            }),
            _ => Err(TextError::new(
                text,
                "names no instance: REGION/ID does, such as eu-west-1/i-0123456789abcdef0",
            )),
        }
    }
}

impl std::fmt::Display for InstanceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.region, self.id)
    }
}

/// How far a node is with the spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum ApplyState {
    /// It has no spec yet.
    #[default]
    Waiting,
    /// It is bringing HAProxy to this revision.
    Applying {
        /// The revision under way.
        revision: Revision,
    },
    /// HAProxy runs this revision.
    Applied {
        /// The revision that runs.
        revision: Revision,
        /// What it took.
        change: Change,
    },
    /// HAProxy could not be brought to this revision and runs what it ran before (a NACK).
    Failed {
        /// The revision that failed.
        revision: Revision,
        /// The reason, in one line and under 1 kB.
        error: String,
        /// The revision that still runs, if any.
        running: Option<Revision>,
    },
}

impl ApplyState {
    /// The revision that HAProxy runs, as far as the node knows.
    pub fn running(&self) -> Option<Revision> {
        match self {
            Self::Applied { revision, .. } => Some(*revision),
            Self::Failed { running, .. } => *running,
            Self::Waiting | Self::Applying { .. } => None,
        }
    }
}

/// How far a node is with the endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointsState {
    /// The revision whose servers HAProxy has; none when it has none, or nobody knows.
    pub applied: Option<Revision>,
    /// Why it does not have the newest; none when it does, or is about to.
    pub error: Option<String>,
}

/// What it takes to bring HAProxy from what it runs to what it should run, from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// It runs that already.
    #[default]
    Nothing,
    /// Commands over the Runtime API.
    Runtime,
    /// A new process that takes over from the old one.
    Reload,
    /// HAProxy does not run and is started.
    Start,
}

impl Change {
    /// The word for it in status and plans.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Runtime => "runtime",
            Self::Reload => "reload",
            Self::Start => "start",
        }
    }
}

/// A node's HAProxy as its agent sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlane {
    /// Whether it serves.
    pub health: DataPlaneHealth,
    /// The process that listens.
    pub pid: Option<u32>,
    /// Its version, such as 2.6.12.
    pub version: Option<String>,
    /// Old processes that are finishing their connections.
    pub old_processes: u32,
    /// How the next reload would hand over, and why that way.
    pub handover: String,
    /// Why the process that should serve does not, though it runs.
    #[serde(default)]
    pub standstill: Option<Standstill>,
    /// The version of the program that is installed, where the process runs another.
    #[serde(default)]
    pub installed: Option<String>,
    /// That it ends again and again.
    #[serde(default)]
    pub ends: Option<RepeatedEnds>,
}

/// Why a process that runs does not serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standstill {
    /// A signal has stopped it (SIGSTOP). Another has it go on.
    Stopped,
    /// It answers nothing.
    Silent,
    /// It answers, and does not listen where it should; or what a later version knows.
    #[serde(other)]
    Other,
}

/// HAProxy has ended several times, though nobody had told it to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedEnds {
    /// How often.
    pub count: u32,
    /// When it did first, in milliseconds since 1970 by the node's clock.
    pub since_ms: i64,
    /// How it ended last, such as `signal: 11 (SIGSEGV)`; empty where nobody knows.
    pub how: String,
}

/// The backends of one HAProxy of which not every server is up. Gossip carries it, so it is cut to a few.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroubledBackends {
    /// The worst, first those without a server.
    pub worst: Vec<BackendTrouble>,
    /// How many more there are.
    pub more: u32,
}

/// A backend of which not every server is up, as one HAProxy sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendTrouble {
    /// Its name.
    pub backend: String,
    /// No server takes requests: clients get errors.
    pub is_down: bool,
    /// Servers that take requests, backups too while they are needed.
    pub up: u32,
    /// Servers that should: all but those in maintenance or draining.
    pub wanted: u32,
    /// Some that are DOWN, by name.
    pub down: Vec<String>,
    /// HAProxy's words for the last check of the first of them; empty when there are none.
    pub cause: String,
    /// Since when, in milliseconds since 1970 by the node's clock.
    pub since_ms: i64,
}

impl BackendTrouble {
    /// How many servers are named.
    pub const NAMED: usize = 4;
}

/// Whether a node's HAProxy serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPlaneHealth {
    /// Nobody has asked it to.
    #[default]
    Idle,
    /// It answers on its runtime socket, and its sockets listen.
    Up,
    /// It should serve and does not.
    Down,
}

impl DataPlaneHealth {
    /// The word for it in status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Up => "up",
            Self::Down => "down",
        }
    }
}

/// What a configuration may depend on besides the spec: the facts of the node it is rendered for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeContext {
    /// The fleet's name.
    pub fleet: String,
    /// The node's id.
    pub id: NodeId,
    /// Where clients reach its HAProxy: what a bind on `node` listens on.
    pub address: IpAddr,
    /// Its availability zone, if it was told one.
    pub zone: Option<String>,
    /// The directory in which the node keeps the certificates that binds name.
    pub certificate_dir: String,
}

/// Certificates that have ended or end soon, and names without one. Gossip carries it, so it is cut to a few.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TroubledCertificates {
    /// Those that have ended or end soon, the first to end first.
    pub ending: Vec<EndingCertificate>,
    /// Frontends to which clients come for names that none of their certificates has.
    pub nameless: Vec<NamelessFrontend>,
}

impl TroubledCertificates {
    /// Leaves out one of them; whether there was any.
    pub fn leave_out_one(&mut self) -> bool {
        self.nameless.pop().is_some() || self.ending.pop().is_some()
    }
}

/// A certificate that has ended or ends soon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndingCertificate {
    /// What binds call it, or its file.
    pub name: String,
    /// Whether the fleet keeps it; else it is a file of the node's.
    pub is_fleets: bool,
    /// Whether the spec has the fleet renew it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_renewed: bool,
    /// Valid until, in milliseconds since 1970.
    pub not_after_ms: i64,
}

/// A frontend that has routes for names without a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamelessFrontend {
    /// Its name.
    pub frontend: String,
    /// Some of those names, as its routes have them.
    pub hosts: Vec<String>,
}

impl NamelessFrontend {
    /// How many names are told.
    pub const NAMED: usize = 4;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_ending_in_its_last_three_weeks_or_the_last_quarter_of_a_short_life() {
        const DAY: i64 = 24 * 3_600_000;
        let lasting = |days: i64| CertificateState {
            serial: "01".into(),
            not_before_ms: 0,
            not_after_ms: days * DAY,
            error: None,
        };
        assert!(!lasting(365).is_ending(344 * DAY));
        assert!(lasting(365).is_ending(344 * DAY + 1));
        // It is renewed on day 20.
        assert!(!lasting(30).is_ending(22 * DAY));
        assert!(lasting(30).is_ending(23 * DAY));
        assert!(!lasting(8).is_ending(6 * DAY));
        assert!(lasting(8).is_ending(6 * DAY + 1));
        assert!(lasting(9).is_ending(i64::MAX));
    }
}

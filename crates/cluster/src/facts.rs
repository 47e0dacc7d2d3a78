//! A node's report as gossip carries it: one small value under each key.
//!
//! The one place where what others say of themselves is parsed. A value that cannot be understood spoils the whole
//! report, which is then as good as absent; unknown keys are let pass, for later versions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hafleet_model::report::{
    ApplyState, CertificateState, ChangeReport, DataPlane, EndpointsState, Had, MachineTrouble,
    NodeReport, OwnConfiguration, Placed, RepeatedEnds, TroubledBackends, TroubledCertificates,
};
use hafleet_model::{Digest, DocumentKind, NodeId, Stamp, Term};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest value, in bytes. A larger one could keep a node's other keys from ever being sent.
pub(crate) const MAX_VALUE_LEN: usize = 1024;
/// No term can be higher: one that is, is made up, and would leave no room for the next.
pub(crate) const MAX_TERM: Term = Term(1 << 53);
/// The longest text inside a value.
const MAX_TEXT_LEN: usize = 480;
/// The longest words for one trouble of a machine.
const MAX_TROUBLE_LEN: usize = 240;
/// What one trouble takes besides its words: its name and quotes, and what JSON makes of odd characters.
const TROUBLE_FRAME: usize = 40;

const DATA_ADDRESS: &str = "data_address";
const ADDRESSES: &str = "addresses";
const WEIGHT: &str = "weight";
const ZONE: &str = "zone";
const VERSION: &str = "version";
const WITNESS: &str = "witness";
const INSTANCE: &str = "instance";
const SEALING_KEY: &str = "sealing_key";
const UNFIT: &str = "unfit";
const ACCESS: &str = "access";
const SETTLING: &str = "settling";
const NEW: &str = "new";
const ORIGIN: &str = "origin";
const CLAIM: &str = "claim";
const APPLY: &str = "apply";
const OWN_CONFIGURATION: &str = "own_configuration";
const TRIES: &str = "tries";
const ENDPOINTS: &str = "endpoints";
const DATA_PLANE: &str = "data_plane";
const BACKENDS: &str = "backends";
const SERVED: &str = "served";
const ANSWERS: &str = "answers";
const PACES: &str = "paces";
const ANALYSIS: &str = "analysis";
const CERTIFICATE: &str = "certificate";
const REVOCATIONS: &str = "revocations";
const REVOCATION_DIGESTS: &str = "revocation_digests";
const ADMISSIONS: &str = "admissions";
const CAPABILITIES: &str = "capabilities";
const JOIN: &str = "join";
const PORTS: &str = "ports";
const MACHINE: &str = "machine";
const MOVING: &str = "moving";
const ELASTIC_IPS: &str = "elastic_ips";
const ISSUERS: &str = "issuers";
const FILES: &str = "files";
const CLOCK: &str = "clock";
const UNSENT_FIGURES: &str = "unsent_figures";
const UNSENT_TRACES: &str = "unsent_traces";
const TROUBLES: &str = "troubles";
const HELD: &str = "held.";
const LOST: &str = "lost.";
const LEFT: &str = "left";
const GONE: &str = "gone";
const COUNTED: &str = "counted";
const SUCCESSOR: &str = "successor";

/// The keys of which everyone is to hear at once: they decide who leads and who is counted on.
const URGENT: [&str; 5] = [CLAIM, UNFIT, LEFT, GONE, SUCCESSOR];
/// How many nodes are named as gone at once.
pub(crate) const MAX_GONE: usize = 8;
/// How many new nodes are told at once that they were counted.
pub(crate) const MAX_COUNTED: usize = 8;
/// At more ports no agent listens.
const MAX_PORTS: usize = 16;
/// How many addresses of a machine are told: of IPv6, so many have room in a value.
const MAX_MACHINE: usize = 20;

/// What a node says, beyond its report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// Its report.
    pub report: Arc<NodeReport>,
    /// It has said goodbye.
    pub has_left: bool,
    /// Of each kind of which it keeps conflicts: a digest over which they are.
    pub lost: BTreeMap<DocumentKind, Digest>,
    /// The runs of nodes that have just stopped answering it, by their generation. Nobody believes that: it is a reason to
    /// go and see.
    pub gone: BTreeMap<NodeId, u64>,
    /// New nodes that this one, as an established leader, has counted in a majority: they are established with that.
    pub counted: BTreeSet<NodeId>,
    /// Who is to lead in place of this node, which is about to stop.
    pub successor: Option<NodeId>,
}

/// Gossip that is no report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FactsError {
    #[error("{0}")]
    BadNode(#[from] hafleet_model::NameError),
    #[error("{key} is missing")]
    Missing { key: &'static str },
    #[error("invalid {key}: {reason}")]
    BadValue { key: String, reason: String },
}

/// A report that says nothing but who and where.
pub fn blank_report(id: NodeId, generation: u64, address: SocketAddr) -> NodeReport {
    NodeReport {
        id,
        generation,
        address,
        data_address: address.ip(),
        addresses: BTreeMap::new(),
        weight: NodeReport::default_weight(),
        zone: None,
        version: String::new(),
        is_witness: false,
        instance: None,
        sealing_key: None,
        unfit: None,
        access: None,
        is_settling: false,
        is_new: false,
        origin: None,
        knows_origins: false,
        knows_issuers: false,
        knows_files: false,
        claim: None,
        held: BTreeMap::new(),
        apply: ApplyState::default(),
        own_configuration: None,
        tries: None,
        knows_rollouts: false,
        endpoints: EndpointsState::default(),
        data_plane: DataPlane::default(),
        backends: TroubledBackends::default(),
        served: TroubledCertificates::default(),
        answers: None,
        paces: Vec::new(),
        analysis: None,
        certificate: None,
        revocations: BTreeMap::new(),
        revocation_digests: BTreeMap::new(),
        admissions: None,
        capabilities: BTreeSet::new(),
        join_address: None,
        ports: None,
        machine: BTreeSet::new(),
        moving: BTreeMap::new(),
        elastic_ips: BTreeMap::new(),
        clock: None,
        unsent_figures: None,
        unsent_traces: None,
        troubles: BTreeMap::new(),
    }
}

/// The keys and values of `facts`. What is absent has an empty value, so that no key is ever deleted: gossip's deletion
/// needs a grace period and a reset of peers that missed it. Texts that are too long are cut.
pub(crate) fn to_gossip(facts: &Facts) -> BTreeMap<String, String> {
    let report = &facts.report;
    let certificate = report.certificate.as_ref().map(cut_certificate);
    let own_configuration = report.own_configuration.as_ref().map(cut_own);
    let served = fitting(&report.served, TroubledCertificates::leave_out_one);
    let paces = fitting(&report.paces, |paces| paces.pop().is_some());
    let given = [
        (DATA_ADDRESS, report.data_address.to_string()),
        (ADDRESSES, json(&report.addresses)),
        (WEIGHT, report.weight.to_string()),
        (VERSION, cut(&report.version)),
        (CERTIFICATE, json(&certificate)),
        (REVOCATIONS, json(&report.revocations)),
        (REVOCATION_DIGESTS, json(&report.revocation_digests)),
        (CLOCK, json(&report.clock)),
        (MACHINE, json(&few(&report.machine))),
        (MOVING, fitting(&report.moving, leave_out_cause)),
        (ELASTIC_IPS, fitting(&report.elastic_ips, leave_out_placed)),
        (APPLY, json(&cut_apply(&report.apply))),
        (OWN_CONFIGURATION, json(&own_configuration)),
        (ENDPOINTS, json(&cut_endpoints(&report.endpoints))),
        (DATA_PLANE, json(&cut_data_plane(&report.data_plane))),
        (BACKENDS, backends_text(&report.backends)),
        (SERVED, served),
        (TROUBLES, troubles_text(&report.troubles)),
        (PACES, paces),
        (CAPABILITIES, json(&report.capabilities)),
    ];
    let optional = [
        (ZONE, report.zone.as_deref().map(cut)),
        (WITNESS, report.is_witness.then(|| "yes".to_owned())),
        (INSTANCE, report.instance.as_ref().map(ToString::to_string)),
        (SEALING_KEY, report.sealing_key.as_deref().map(cut)),
        (UNFIT, report.unfit.as_deref().map(cut)),
        (UNSENT_FIGURES, report.unsent_figures.as_deref().map(cut)),
        (UNSENT_TRACES, report.unsent_traces.as_deref().map(cut)),
        (SETTLING, report.is_settling.then(|| "yes".to_owned())),
        (NEW, report.is_new.then(|| "yes".to_owned())),
        (ISSUERS, report.knows_issuers.then(|| "yes".to_owned())),
        (FILES, report.knows_files.then(|| "yes".to_owned())),
        (CLAIM, report.claim.map(|term| term.to_string())),
        (
            ADMISSIONS,
            report.admissions.map(|digest| digest.to_string()),
        ),
        (JOIN, report.join_address.map(|address| address.to_string())),
        (LEFT, facts.has_left.then(|| "yes".to_owned())),
        (GONE, Some(gone_text(&facts.gone))),
        (COUNTED, Some(counted_text(&facts.counted))),
        (SUCCESSOR, facts.successor.as_ref().map(ToString::to_string)),
    ];
    let optional = optional.map(|(key, value)| (key, value.unwrap_or_default()));
    let values = given.into_iter().chain(optional);
    let mut values: BTreeMap<_, _> = values.map(|(key, value)| (key.to_owned(), value)).collect();
    if report.knows_origins {
        let origin = report.origin.map(|origin| origin.to_string());
        values.insert(ORIGIN.to_owned(), origin.unwrap_or_default());
    }
    if report.knows_rollouts {
        values.insert(TRIES.to_owned(), json(&report.tries));
    }
    if let Some(access) = &report.access {
        values.insert(ACCESS.to_owned(), json(access));
    }
    if let Some(ports) = &report.ports {
        values.insert(PORTS.to_owned(), json(ports));
    }
    if let Some(answers) = &report.answers {
        let text = fitting(answers, |answers| {
            (answers.failing.pop().or_else(|| answers.unanswered.pop())).is_some()
        });
        values.insert(ANSWERS.to_owned(), text);
    }
    if let Some(analysis) = &report.analysis {
        values.insert(ANALYSIS.to_owned(), fitting(analysis, shorten_analysis));
    }
    for (kind, stamp) in &report.held {
        values.insert(format!("{HELD}{kind}"), json(stamp));
    }
    for kind in DocumentKind::ALL {
        let digest = facts.lost.get(&kind).map(ToString::to_string);
        values.insert(format!("{LOST}{kind}"), digest.unwrap_or_default());
    }
    values
}

/// Reads what a node says of itself. Who it is and where is gossip's own knowledge, and comes apart.
pub(crate) fn from_gossip<'a>(
    id: &str,
    generation: u64,
    address: SocketAddr,
    values: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<Facts, FactsError> {
    let mut report = blank_report(NodeId::new(id)?, generation, address);
    let mut data_address = None;
    let mut has_left = false;
    let mut lost = BTreeMap::new();
    let mut gone = BTreeMap::new();
    let mut counted = BTreeSet::new();
    let mut successor = None;
    for (key, value) in values {
        match key {
            DATA_ADDRESS => data_address = Some(parse::<IpAddr>(key, value)?),
            ADDRESSES => report.addresses = from_json(key, value)?,
            WEIGHT => report.weight = parse(key, value)?,
            ZONE => report.zone = optional_text(key, value)?,
            VERSION => report.version = text(key, value)?,
            WITNESS => report.is_witness = !value.is_empty(),
            INSTANCE => report.instance = optional(key, value)?,
            SETTLING => report.is_settling = !value.is_empty(),
            NEW => report.is_new = !value.is_empty(),
            ISSUERS => report.knows_issuers = !value.is_empty(),
            FILES => report.knows_files = !value.is_empty(),
            ORIGIN => {
                report.knows_origins = true;
                report.origin = optional(key, value)?;
            }
            SEALING_KEY => report.sealing_key = optional_text(key, value)?,
            UNFIT => report.unfit = optional_text(key, value)?,
            ACCESS => report.access = Some(from_json(key, value)?),
            UNSENT_FIGURES => report.unsent_figures = optional_text(key, value)?,
            UNSENT_TRACES => report.unsent_traces = optional_text(key, value)?,
            CLAIM => report.claim = present(value).map(term).transpose()?,
            APPLY => report.apply = from_json(key, value)?,
            OWN_CONFIGURATION => report.own_configuration = from_json(key, value)?,
            TRIES => {
                report.knows_rollouts = true;
                report.tries = from_json(key, value)?;
            }
            ENDPOINTS => report.endpoints = from_json(key, value)?,
            DATA_PLANE => report.data_plane = from_json(key, value)?,
            BACKENDS => report.backends = from_json(key, value)?,
            SERVED => report.served = from_json(key, value)?,
            ANSWERS => report.answers = Some(from_json(key, value)?),
            ANALYSIS => report.analysis = Some(from_json(key, value)?),
            PACES => report.paces = from_json(key, value)?,
            TROUBLES => report.troubles = from_json(key, value)?,
            CERTIFICATE => report.certificate = from_json(key, value)?,
            REVOCATIONS => report.revocations = from_json(key, value)?,
            REVOCATION_DIGESTS => report.revocation_digests = from_json(key, value)?,
            ADMISSIONS => report.admissions = optional(key, value)?,
            CAPABILITIES => report.capabilities = from_json(key, value)?,
            JOIN => report.join_address = optional(key, value)?,
            PORTS => {
                let ports: BTreeSet<u16> = from_json(key, value)?;
                report.ports = Some(ports.into_iter().take(MAX_PORTS).collect());
            }
            MOVING => report.moving = from_json(key, value)?,
            ELASTIC_IPS => report.elastic_ips = from_json(key, value)?,
            MACHINE => report.machine = few(&from_json(key, value)?),
            CLOCK => report.clock = from_json(key, value)?,
            LEFT => has_left = !value.is_empty(),
            GONE => gone = self::gone(value)?,
            COUNTED => counted = self::counted(value)?,
            SUCCESSOR => successor = optional(key, value)?,
            _ => {
                if let Some(kind) = kind_after(HELD, key) {
                    report.held.insert(kind, held(key, value)?);
                } else if let (Some(kind), Some(digest)) = (kind_after(LOST, key), present(value)) {
                    lost.insert(kind, parse(key, digest)?);
                }
            }
        }
    }
    report.data_address = data_address.ok_or(FactsError::Missing { key: DATA_ADDRESS })?;
    Ok(Facts {
        report: Arc::new(report),
        has_left,
        lost,
        gone,
        counted,
        successor,
    })
}

/// Whether everyone is to hear at once of the change from `before` to `after`.
pub(crate) fn is_urgent(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> bool {
    URGENT.iter().any(|key| before.get(*key) != after.get(*key))
}

/// As many of the backends as one value has room for.
fn backends_text(backends: &TroubledBackends) -> String {
    fitting(backends, |told| {
        let is_shorter = told.worst.pop().is_some();
        told.more = told.more.saturating_add(u32::from(is_shorter));
        is_shorter
    })
}

/// `value` as a text that has room, after as many times `shorten` as that takes.
fn fitting<T: Clone + Serialize>(value: &T, shorten: impl Fn(&mut T) -> bool) -> String {
    let mut told = value.clone();
    loop {
        let text = json(&told);
        if text.len() <= MAX_VALUE_LEN || !shorten(&mut told) {
            return text;
        }
    }
}

/// Drops the last alarm, or else the end of the longest text. The first alarm stays, because it may fail the change.
fn shorten_analysis(analysis: &mut ChangeReport) -> bool {
    if analysis.alarms.len() > 1 {
        return analysis.alarms.pop().is_some();
    }
    let reasons = analysis.conclusion.iter_mut().map(|one| &mut one.reason);
    let texts = (analysis.alarms.iter_mut())
        .flat_map(|alarm| alarm.names.iter_mut().chain([&mut alarm.description]));
    let longest = reasons.chain(texts).max_by_key(|text| text.len());
    longest.is_some_and(|text| text.pop().is_some())
}

/// Leaves out why a node has an address; whether it was said of any.
fn leave_out_cause(moving: &mut BTreeMap<IpAddr, Option<Had>>) -> bool {
    let mut had = moving.values_mut().flatten();
    let longest = had.by_ref().max_by_key(|had| had.cause.len());
    longest.is_some_and(|had| !std::mem::take(&mut had.cause).is_empty())
}

/// Leaves out why one is where it is; or where that is said of none any more, one of them.
fn leave_out_placed(elastic_ips: &mut BTreeMap<Ipv4Addr, Placed>) -> bool {
    let longest = elastic_ips
        .values_mut()
        .max_by_key(|placed| placed.cause.len());
    let is_shorter = longest.is_some_and(|placed| !std::mem::take(&mut placed.cause).is_empty());
    is_shorter || elastic_ips.pop_last().is_some()
}

/// As many addresses as are told.
fn few(addresses: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    addresses.iter().copied().take(MAX_MACHINE).collect()
}

fn troubles_text(troubles: &BTreeMap<MachineTrouble, String>) -> String {
    // All of them share the room of a value.
    let room = MAX_VALUE_LEN / troubles.len().max(1);
    let limit = room.saturating_sub(TROUBLE_FRAME).min(MAX_TROUBLE_LEN);
    let short = |words: &String| cut_to(words, limit);
    let told = troubles.iter().map(|(kind, words)| (kind, short(words)));
    json(&told.collect::<BTreeMap<_, _>>())
}

fn gone_text(gone: &BTreeMap<NodeId, u64>) -> String {
    let runs = gone.iter().take(MAX_GONE);
    let runs: Vec<_> = runs.map(|(id, run)| format!("{id}/{run}")).collect();
    runs.join(",")
}

fn gone(value: &str) -> Result<BTreeMap<NodeId, u64>, FactsError> {
    let runs = value.split(',').filter(|run| !run.is_empty());
    let mut gone = BTreeMap::new();
    for run in runs.take(MAX_GONE) {
        let (id, run) = run
            .split_once('/')
            .ok_or_else(|| bad(GONE, "a generation is missing"))?;
        gone.insert(NodeId::new(id)?, parse(GONE, run)?);
    }
    Ok(gone)
}

fn counted_text(counted: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = counted
        .iter()
        .take(MAX_COUNTED)
        .map(NodeId::as_str)
        .collect();
    ids.join(",")
}

fn counted(value: &str) -> Result<BTreeSet<NodeId>, FactsError> {
    let ids = value.split(',').filter(|id| !id.is_empty());
    let ids = ids.take(MAX_COUNTED).map(NodeId::new);
    Ok(ids.collect::<Result<_, _>>()?)
}

/// The kind that a key names after `prefix`.
fn kind_after(prefix: &str, key: &str) -> Option<DocumentKind> {
    key.strip_prefix(prefix)?.parse().ok()
}

fn present(value: &str) -> Option<&str> {
    Some(value).filter(|value| !value.is_empty())
}

fn optional<T: std::str::FromStr>(key: &str, value: &str) -> Result<Option<T>, FactsError>
where
    T::Err: std::fmt::Display,
{
    present(value).map(|value| parse(key, value)).transpose()
}

fn optional_text(key: &str, value: &str) -> Result<Option<String>, FactsError> {
    present(value).map(|value| text(key, value)).transpose()
}

fn held(key: &str, value: &str) -> Result<Stamp, FactsError> {
    let stamp: Stamp = from_json(key, value)?;
    if stamp.revision.term > MAX_TERM {
        return Err(bad(key, "the term is out of range"));
    }
    Ok(stamp)
}

fn term(value: &str) -> Result<Term, FactsError> {
    let term = Term(parse::<u64>(CLAIM, value)?);
    if term > MAX_TERM {
        Err(bad(CLAIM, "the term is out of range"))
    } else {
        Ok(term)
    }
}

fn text(key: &str, value: &str) -> Result<String, FactsError> {
    if value.len() > MAX_VALUE_LEN {
        Err(bad(key, "too long"))
    } else {
        Ok(value.to_owned())
    }
}

fn parse<T: std::str::FromStr>(key: &str, value: &str) -> Result<T, FactsError>
where
    T::Err: std::fmt::Display,
{
    value
        .parse()
        .map_err(|error: T::Err| bad(key, &error.to_string()))
}

fn from_json<T: DeserializeOwned>(key: &str, value: &str) -> Result<T, FactsError> {
    serde_json::from_str(value).map_err(|error| bad(key, &error.to_string()))
}

fn bad(key: &str, reason: &str) -> FactsError {
    FactsError::BadValue {
        key: key.chars().take(64).collect(),
        reason: reason.to_owned(),
    }
}

/// JSON of a type that always has one.
fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// Cuts a text, at a boundary of characters, so that it stays short even when every character is escaped.
pub(crate) fn cut(text: &str) -> String {
    cut_to(text, MAX_TEXT_LEN)
}

fn cut_to(text: &str, limit: usize) -> String {
    let mut end = 0;
    let mut written = 0;
    for (start, character) in text.char_indices() {
        written += character.escape_default().count().max(character.len_utf8());
        if written > limit {
            break;
        }
        end = start + character.len_utf8();
    }
    text.get(..end).unwrap_or_default().to_owned()
}

fn cut_apply(apply: &ApplyState) -> ApplyState {
    match apply {
        ApplyState::Failed {
            revision,
            error,
            running,
        } => ApplyState::Failed {
            revision: *revision,
            error: cut(error),
            running: *running,
        },
        other => other.clone(),
    }
}

/// Three texts share the room of a value.
fn cut_own(own: &OwnConfiguration) -> OwnConfiguration {
    OwnConfiguration {
        author: cut_to(&own.author, MAX_TEXT_LEN / 4),
        comment: cut_to(&own.comment, MAX_TEXT_LEN / 4),
        since_ms: own.since_ms,
        error: own.error.as_deref().map(cut),
    }
}

fn cut_endpoints(endpoints: &EndpointsState) -> EndpointsState {
    EndpointsState {
        applied: endpoints.applied,
        error: endpoints.error.as_deref().map(cut),
    }
}

fn cut_certificate(certificate: &CertificateState) -> CertificateState {
    CertificateState {
        error: certificate.error.as_deref().map(cut),
        ..certificate.clone()
    }
}

/// Three short words share the room of a value with a text.
fn cut_data_plane(data_plane: &DataPlane) -> DataPlane {
    let word = |word: &String| cut_to(word, 40);
    DataPlane {
        handover: cut(&data_plane.handover),
        version: data_plane.version.as_ref().map(word),
        installed: data_plane.installed.as_ref().map(word),
        ends: data_plane.ends.as_ref().map(|ends| RepeatedEnds {
            how: word(&ends.how),
            ..ends.clone()
        }),
        ..data_plane.clone()
    }
}

#[cfg(test)]
#[path = "facts_tests.rs"]
mod tests;

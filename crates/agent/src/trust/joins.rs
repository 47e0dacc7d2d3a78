//! New nodes that obtain their certificates here, by a token, on a port of its own ([`super::join_listener`]).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use hafleet_api::audit::Recorder as _;
use hafleet_api::join::v1 as wire;
use hafleet_api::v1::audit_record::Outcome;
use hafleet_api::{Failure, v1};
use hafleet_cluster::Cluster;
use hafleet_identity::authority::CERTIFICATE_VALIDITY;
use hafleet_identity::{
    AuthorityError, Caller, Credentials, Holder, IssueRequest, Issuer, JoinToken, Joiner,
    Principal, Source, certificate,
};
use hafleet_kit::Rates;
use hafleet_model::{Digest, FleetName, NodeId, with_causes};
use jiff::Timestamp;
use tonic::{Request, Response, Status};

use super::admissions::Admissions;
use super::issuer::Issuers;
use super::join_listener::Door;
use super::tokens::{KeptToken, TokenRefusal, Tokens};
use crate::audit::AuditLog;
use crate::config::Config;

/// How long a token is good unless it is said.
const DEFAULT_LASTING: Duration = Duration::from_secs(15 * 60);
/// The longest that a token may be good.
const MAX_LASTING: Duration = Duration::from_secs(24 * 3600);
/// The most addresses of one node.
const MAX_ADDRESSES: usize = 16;
/// How many tokens that are not good are looked at in a minute, from one address.
const WRONG_PER_MINUTE: NonZeroU32 = const { NonZeroU32::new(10).unwrap() };

/// This node's part in certifying others.
pub(crate) struct Issuing {
    pub(crate) issuers: Issuers,
    pub(crate) tokens: Tokens,
    pub(crate) admissions: Admissions,
    pub(crate) door: Door,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) cluster: Cluster,
    pub(crate) audit: AuditLog,
}

/// Reads an issuer of a single node, certificate and key, and sees whether one of our authorities stands behind it.
///
/// # Errors
/// In words, when it cannot be used.
pub(crate) fn issuer(
    fleet: &FleetName,
    [certificate, key]: [&Path; 2],
    credentials: &Credentials,
) -> Result<Issuer, String> {
    let issuer = Issuer::load(fleet, certificate, key)
        .map_err(|error| format!("issuer: {}", with_causes(&error)))?;
    if !credentials.vouch_for_issuer(&issuer) {
        let file = certificate.display();
        return Err(format!(
            "issuer.certificate: {file} is not signed by a root CA in this agent's ca.pem; create \
             an intermediate CA with `hafleet pki intermediate`"
        ));
    }
    Ok(issuer)
}

impl Issuing {
    fn config(&self) -> &Config {
        &self.issuers.config
    }

    /// The file with the tokens of an agent that keeps its state in `data_dir`.
    pub(crate) fn tokens_in(data_dir: &Path) -> PathBuf {
        data_dir.join("join-tokens.json")
    }

    /// The issuer by which this node certifies others: the fleet's, or else its own. Read anew each time, so that it can be replaced
    /// like any certificate.
    ///
    /// # Errors
    /// In words, when there is none.
    pub(crate) fn issuer(&self) -> Result<Issuer, String> {
        match (self.issuers.newest(), self.config().issuer.own()) {
            (Some(issuer), _) => Ok(issuer),
            (None, Some(own)) => issuer(&self.config().fleet, own, &self.credentials),
            (None, None) => Err(format!("node {} has no intermediate CA", self.config().node_id)),
        }
    }

    /// Whether somebody may come who wants to join: to an issuer of this node at any time.
    pub(crate) fn expects_somebody(&self) -> bool {
        self.config().issuer.own().is_some() || self.tokens.has_good(Timestamp::now())
    }

    /// Makes a token, and sees that its holder can ask.
    pub(crate) async fn create(
        &self,
        request: &v1::CreateJoinTokenRequest,
        author: &Caller,
    ) -> Result<v1::CreateJoinTokenResponse, Failure> {
        let certificate = certificate::facts(&author.certificate)
            .map_err(|error| Failure::Internal(error.to_string()))?;
        let now = Timestamp::now();
        let node = node_of(&request.node_id)?;
        let addresses = addresses_of(&request.addresses)?;
        let expires_at = expiry(request.lasting.as_ref(), now)?;
        let authority = self.credentials.authority_digest();
        let authority = authority.ok_or_else(|| {
            Failure::Internal("this node's certificate is not signed by a trusted root CA".to_owned())
        })?;
        let secret = JoinToken::make_secret();
        let (id, secret) = secret.map_err(|error| Failure::Internal(error.to_string()))?;
        let kept = KeptToken {
            id: id.clone(),
            secret: Digest::of(secret.expose().as_bytes()),
            node: node.clone(),
            addresses,
            expires_at_ms: expires_at.as_millisecond(),
            author: author.identity.principal.to_string(),
            author_serial: certificate.serial.to_string(),
            author_held_since_ms: certificate.held_since.as_millisecond(),
            used_by: None,
            revoked_up_to_ms: self.revoked_up_to_ms(),
        };
        let info = self.info(&kept);
        let added = self.tokens.add(kept, now);
        added
            .map_err(|error| Failure::Internal(format!("cannot store the token: {error}")))?;
        if let Err(reason) = self.door.open().await {
            self.remove(&id)?;
            return Err(Failure::Internal(reason));
        }
        let token = JoinToken {
            id,
            secret,
            fleet: self.config().fleet.clone(),
            node,
            authority,
            issuer: self.config().issuer_address(),
            expires_at,
        };
        Ok(v1::CreateJoinTokenResponse {
            token: token.to_text().expose().to_owned(),
            info: Some(info),
        })
    }

    /// The tokens of this issuer.
    pub(crate) fn list(&self) -> Vec<v1::JoinTokenInfo> {
        let kept = self.tokens.list(Timestamp::now());
        kept.iter().map(|token| self.info(token)).collect()
    }

    /// Takes a token back. Whether it was here.
    pub(crate) fn remove(&self, id: &str) -> Result<bool, Failure> {
        let removed = self.tokens.remove(id, Timestamp::now());
        removed
            .map_err(|error| Failure::Internal(format!("cannot remove the token: {error}")))
    }

    /// Certifies a new key for `caller`, with the names that it has, and notes that.
    pub(crate) fn renew(&self, caller: &Caller, request: &[u8]) -> Result<String, Failure> {
        let renewed = self.renewed(caller, request);
        let (outcome, message) = match &renewed {
            Ok(_) => (Outcome::Done, String::new()),
            Err(failure @ (Failure::NotRenewable { .. } | Failure::TemporaryCertificate(_))) => {
                (Outcome::Denied, failure.to_string())
            }
            Err(failure) => (Outcome::Failed, failure.to_string()),
        };
        self.audit.record(dated(v1::AuditRecord {
            caller: caller.identity.principal.to_string(),
            address: caller.remote.to_string(),
            method: "RenewCertificate".to_owned(),
            outcome: outcome.into(),
            message,
            serial: renewed.as_deref().map(serial_of).unwrap_or_default(),
            ..v1::AuditRecord::default()
        }));
        renewed
    }

    /// Whoever has stolen a key cannot have certificates made for later with it, but in the last third of its life.
    fn renewed(&self, caller: &Caller, request: &[u8]) -> Result<String, Failure> {
        let facts = certificate::facts(&caller.certificate)
            .map_err(|error| Failure::Internal(error.to_string()))?;
        if facts.is_temporary {
            return Err(Failure::TemporaryCertificate("cannot be renewed"));
        }
        let from = facts.renewable_from();
        if Timestamp::now() < from {
            return Err(Failure::NotRenewable { from });
        }
        let valid_for = match &caller.identity.principal {
            Principal::Node(_) => self.config().issuer.valid_for(),
            Principal::Person { .. } => facts.lifetime().min(CERTIFICATE_VALIDITY),
        };
        let wanted = IssueRequest::like(&facts, valid_for)
            .map_err(|error| Failure::Internal(error.to_string()))?;
        let wanted = IssueRequest {
            held_since: Some(facts.held_since),
            ..wanted
        };
        let certified = self
            .certify(request, &wanted)
            .map_err(|error| match error {
                CertifyError::BadRequest(problem) => Failure::invalid("request", problem),
                CertifyError::Issuer(reason) => Failure::Internal(reason),
            })?;
        tracing::info!(holder = %caller.identity.principal, "renewed a certificate");
        Ok(certified)
    }

    fn info(&self, token: &KeptToken) -> v1::JoinTokenInfo {
        let name =
            |node: &Option<NodeId>| node.as_ref().map(ToString::to_string).unwrap_or_default();
        v1::JoinTokenInfo {
            id: token.id.clone(),
            node_id: name(&token.node),
            expires_at: Some(hafleet_api::convert::timestamp(token.expires_at_ms)),
            author: token.author.clone(),
            issuer: self.config().node_id.to_string(),
            addresses: token.addresses.iter().map(ToString::to_string).collect(),
            used_by: name(&token.used_by),
            cancelled: token.used_by.is_none()
                && token.is_cancelled(&self.credentials.revocations()),
        }
    }

    fn certify(&self, request: &[u8], wanted: &IssueRequest) -> Result<String, CertifyError> {
        let issuer = self.issuer().map_err(CertifyError::Issuer)?;
        let certified = issuer.certify(request, wanted, SystemTime::now());
        certified.map_err(|error| match error {
            AuthorityError::BadRequest { reason } => CertifyError::BadRequest(reason),
            error => CertifyError::Issuer(with_causes(&error)),
        })
    }

    /// Does what `request` asks, if its token is good. The node that it is for, and the certificate.
    fn join(
        &self,
        request: &wire::JoinRequest,
        remote: IpAddr,
    ) -> Result<(NodeId, String), JoinRefusal> {
        let now = Timestamp::now();
        if request.fleet != self.config().fleet.as_str() {
            return Err(JoinRefusal::OtherFleet(self.config().fleet.clone()));
        }
        let named =
            node_of(&request.node_id).map_err(|error| JoinRefusal::Bad(error.to_string()))?;
        let (id, secret) = (&request.token_id, &request.secret);
        let token = self.tokens.check(id, secret, named.as_ref(), now)?;
        let revocations = self.credentials.revocations();
        if token.is_cancelled(&revocations) {
            return Err(TokenRefusal::Cancelled.into());
        }
        let node = self.name_for(&token, named)?;
        let revoked_before = revocations.revoked_before(&Holder::Node(node.clone()));
        if revoked_before.is_some_and(|at| at.as_millisecond() > token.revoked_up_to_ms) {
            return Err(TokenRefusal::Revoked(node).into());
        }
        let addresses = granted(&token, &request.addresses, remote)?;
        let wanted = IssueRequest {
            valid_for: self.config().issuer.valid_for(),
            revoked_before,
            ..IssueRequest::node(node.clone(), addresses)
        };
        let certified = self.certify(&request.request, &wanted)?;
        if let Some(creator) = token.creator() {
            self.record(&certified, &creator)
                .map_err(JoinRefusal::Failed)?;
        }
        // Only now: a request that could not be granted does not use the token up.
        match self.tokens.spend(id, secret, &node, now) {
            Ok(Ok(())) => Ok((node, certified)),
            Ok(Err(refusal)) => Err(refusal.into()),
            Err(error) => Err(JoinRefusal::Failed(format!(
                "cannot record that the token was used: {error}"
            ))),
        }
    }

    /// Records a new certificate. It must not be handed out if this fails.
    pub(crate) fn record(&self, certificate_pem: &str, admitted_by: &Holder) -> Result<(), String> {
        let facts = certificate::describe(certificate_pem).map_err(|error| error.to_string())?;
        self.admissions
            .record(&facts, admitted_by, &self.cluster)
            .map_err(|error| format!("cannot record the certificate: {error}"))
    }

    fn name_for(&self, token: &KeptToken, named: Option<NodeId>) -> Result<NodeId, JoinRefusal> {
        if let Some(meant) = &token.node {
            return Ok(meant.clone());
        }
        let node = named.ok_or_else(|| {
            JoinRefusal::Bad("the token does not name a node; specify one with --node".to_owned())
        })?;
        let is_known = self.cluster.view().borrow().member(&node).is_some();
        if is_known || self.tokens.has_named(&node) {
            return Err(JoinRefusal::NameTaken(node));
        }
        Ok(node)
    }

    /// See [`KeptToken::revoked_up_to_ms`].
    fn revoked_up_to_ms(&self) -> i64 {
        let latest = self.credentials.revocations().latest_moment();
        latest.map_or(0, Timestamp::as_millisecond)
    }

    fn record_join(&self, request: &wire::JoinRequest, remote: SocketAddr, ended: &Ended) {
        let cut = |text: &str| text.chars().take(80).collect::<String>();
        let (outcome, subject, message) = match ended {
            Ok((node, _)) => (Outcome::Done, node.to_string(), String::new()),
            Err(refusal) => (Outcome::Denied, cut(&request.node_id), refusal.to_string()),
        };
        let certificate = ended.as_ref().map(|(_, certificate)| certificate.as_str());
        let record = dated(v1::AuditRecord {
            caller: format!("token {}", cut(&request.token_id)),
            address: remote.to_string(),
            method: "Join".to_owned(),
            subject,
            outcome: outcome.into(),
            message,
            serial: certificate.map(serial_of).unwrap_or_default(),
            ..v1::AuditRecord::default()
        });
        match ended {
            Ok(_) => self.audit.record(record),
            Err(_) => self.audit.record_stranger(remote.ip(), record),
        }
    }
}

/// `record` of something that has just ended.
fn dated(record: v1::AuditRecord) -> v1::AuditRecord {
    let now = Timestamp::now().as_millisecond();
    v1::AuditRecord {
        at: Some(hafleet_api::convert::timestamp(now)),
        ..record
    }
}

/// The serial number of a certificate that was just made.
fn serial_of(pem: &str) -> String {
    let facts = certificate::describe(pem);
    facts
        .map(|facts| facts.serial.to_string())
        .unwrap_or_default()
}

type Ended = Result<(NodeId, String), JoinRefusal>;

enum CertifyError {
    BadRequest(String),
    Issuer(String),
}

/// Why a node may not join.
#[derive(Debug, thiserror::Error)]
enum JoinRefusal {
    #[error(transparent)]
    Token(#[from] TokenRefusal),
    #[error("this node belongs to fleet {0}, but the token is for another fleet")]
    OtherFleet(FleetName),
    #[error("node {0} already exists; to replace it, create a token that names it")]
    NameTaken(NodeId),
    #[error(
        "the token does not grant the address {0}, and the request came from a different address; \
         create a token with `hafleet pki token create --address {0}`"
    )]
    AddressNotGranted(IpAddr),
    #[error(
        "too many invalid tokens from {0} (the limit is {WRONG_PER_MINUTE} per minute); wait a few \
         seconds and retry with a valid token"
    )]
    TooMany(IpAddr),
    #[error("{0}")]
    Bad(String),
    #[error("{0}")]
    Failed(String),
}

impl From<CertifyError> for JoinRefusal {
    fn from(error: CertifyError) -> Self {
        match error {
            CertifyError::BadRequest(reason) => Self::Bad(reason),
            CertifyError::Issuer(reason) => Self::Failed(reason),
        }
    }
}

impl From<&JoinRefusal> for Status {
    fn from(refusal: &JoinRefusal) -> Self {
        let words = refusal.to_string();
        match refusal {
            JoinRefusal::Bad(_) => Self::invalid_argument(words),
            JoinRefusal::Failed(_) => Self::internal(words),
            JoinRefusal::TooMany(_) => Self::resource_exhausted(words),
            _ => Self::permission_denied(words),
        }
    }
}

/// The addresses that a node's certificate shall grant: those of the token, or that from which it asks.
fn granted(
    token: &KeptToken,
    asked: &[String],
    remote: IpAddr,
) -> Result<Vec<IpAddr>, JoinRefusal> {
    let asked = addresses_of(asked).map_err(|error| JoinRefusal::Bad(error.to_string()))?;
    let granted = if token.addresses.is_empty() {
        vec![remote]
    } else {
        token.addresses.clone()
    };
    match asked.iter().find(|address| !granted.contains(address)) {
        Some(other) => Err(JoinRefusal::AddressNotGranted(*other)),
        None => Ok(granted),
    }
}

fn node_of(text: &str) -> Result<Option<NodeId>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }
    NodeId::new(text)
        .map(Some)
        .map_err(|error| Failure::invalid("node_id", error.to_string()))
}

fn addresses_of(texts: &[String]) -> Result<Vec<IpAddr>, Failure> {
    let bad = |problem: String| Failure::invalid("addresses", problem);
    if texts.len() > MAX_ADDRESSES {
        let found = texts.len();
        return Err(bad(format!(
            "{found} addresses exceed the limit of {MAX_ADDRESSES}"
        )));
    }
    let read = |text: &String| {
        text.parse::<IpAddr>()
            .map_err(|_| bad(format!("{text:?} is not an IP address")))
    };
    let read: Result<BTreeSet<_>, _> = texts.iter().map(read).collect();
    Ok(read?.into_iter().collect())
}

fn expiry(lasting: Option<&pbjson_types::Duration>, now: Timestamp) -> Result<Timestamp, Failure> {
    let seconds = lasting.map_or(DEFAULT_LASTING.as_secs().cast_signed(), |lasting| {
        lasting.seconds
    });
    let longest = MAX_LASTING.as_secs().cast_signed();
    if !(1..=longest).contains(&seconds) {
        return Err(Failure::invalid(
            "lasting",
            format!("{seconds} s is outside the allowed range of 1 s to 24 h"),
        ));
    }
    let until = now.as_second().saturating_add(seconds);
    Timestamp::from_second(until).map_err(|error| Failure::Internal(error.to_string()))
}

/// The service of the port.
pub(crate) struct JoinService {
    issuing: Arc<Issuing>,
    /// Tokens that were not good.
    wrong: Rates<Source>,
}

impl JoinService {
    pub(crate) fn new(issuing: Arc<Issuing>) -> Self {
        Self {
            issuing,
            wrong: Rates::per_minute(WRONG_PER_MINUTE),
        }
    }

    /// Answers `request`, and notes it; but of an address from which too many tokens came that were not good, no token
    /// is looked at, and nothing is noted: it could fill the audit log.
    fn answer(&self, request: &wire::JoinRequest, remote: SocketAddr) -> Ended {
        let address = remote.ip().to_canonical();
        let source = Source::from(address);
        if !self.wrong.would_allow(&source, Instant::now()) {
            return Err(JoinRefusal::TooMany(address));
        }
        let ended = self.issuing.join(request, address);
        let is_wrong = matches!(ended, Err(JoinRefusal::Token(_)));
        if is_wrong
            && self.wrong.allow(source, Instant::now())
            && !self.wrong.would_allow(&source, Instant::now())
        {
            tracing::warn!(%address, "too many invalid join tokens; rejecting requests from this address for a few seconds");
        }
        self.issuing.record_join(request, remote, &ended);
        ended
    }
}

#[tonic::async_trait]
impl wire::join_server::Join for JoinService {
    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let joiner = request.extensions().get::<Joiner>().copied();
        let remote = joiner
            .ok_or_else(|| Status::internal("the request's source address is unknown"))?
            .remote;
        let request = request.into_inner();
        match self.answer(&request, remote) {
            Ok((node, certificate_pem)) => {
                tracing::info!(%node, %remote, "issued a certificate to a joining node");
                let credentials = &self.issuing.credentials;
                let revocations = credentials.revocations();
                let revocations = request.with_revocations.then(|| revocations.to_pem());
                Ok(Response::new(wire::JoinResponse {
                    certificate_pem,
                    authorities_pem: credentials.authorities_pem(),
                    revocations_pem: revocations.unwrap_or_default(),
                }))
            }
            Err(refusal) => Err((&refusal).into()),
        }
    }
}

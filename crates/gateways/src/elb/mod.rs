//! The Elastic Load Balancing API for Classic Load Balancers (version 2012-06-01).
//!
//! A request is authenticated (`signature`), parsed (`form`), dispatched by its action, and answered in XML
//! (`response`). The other modules implement the API:
//!
//! - `describe` and `health` implement the read-only actions.
//! - `change`, `instances`, `attributes` and `listener_policies` implement the other actions, which edit the spec's
//!   `load_balancers`.
//! - `iam` implements the IAM actions with which clients upload server certificates.
//! - `policies` and `security` define AWS's policy types and TLS policies.
//! - `access_log` writes access logs in the AWS format.
//!
//! Requests are authorized by the same table as gRPC calls ([`hafleet_api::access`]), and changes are recorded in the
//! spec history and the audit log.

mod access_log;
mod attributes;
mod change;
mod describe;
mod form;
mod health;
mod iam;
mod instances;
mod listener_policies;
mod policies;
mod response;
mod security;
mod settings;
mod signature;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, Request, State};
use hafleet_api::gate::{AuditContext, Gate};
use hafleet_api::{Failure, access, v1};
use hafleet_haproxy::elb::instances::AddressContext;
use hafleet_identity::{Caller, HttpIncoming, HttpPeer, certificate};
use hafleet_model::endpoints::Endpoint;
use hafleet_model::secrets::{AccessKey, Confidential};
use hafleet_model::spec::{LoadBalancer, LoadedSpec};
use hafleet_model::{Endpoints, Revision, Spec};
use hafleet_query::GatheredResults;
use http::Response;
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio_util::sync::CancellationToken;

pub use access_log::AccessLogs;
use form::Form;
pub use health::stats_request;
use response::{ElbError, ElbResponse};
pub use settings::Settings;
use signature::RequestSignature;

const MAX_BODY_LEN: usize = 1024 * 1024;
/// The maximum number of attempts to write a change. A change is retried if it conflicts with a concurrent write.
const MAX_ATTEMPTS: u32 = 20;
const VERSION: &str = "2012-06-01";
/// Length at which an audit record truncates the action name and the resource name.
const MAX_AUDIT_TEXT_CHARS: usize = 80;

/// The operations that the agent provides to the ELB API server.
#[async_trait]
pub trait Elb: Send + Sync + 'static {
    /// Returns the access key `id`, with which clients sign their requests.
    fn access_key(&self, id: &str) -> Option<AccessKey>;

    /// Returns the current spec, endpoints and certificate names.
    ///
    /// # Errors
    /// Fails if this node cannot read the latest spec.
    fn snapshot(&self) -> Result<FleetSnapshot, Failure>;

    /// Resolves the hostnames in `balancers`, and returns the data needed to validate instance addresses: the agents'
    /// own addresses, and the IP address of every hostname resolved so far.
    async fn address_context(&self, balancers: &[LoadBalancer]) -> AddressContext;

    /// Applies `edits` to revision `base` of the spec on behalf of the caller, and waits until this node has the new
    /// revision. Returns `false`, without writing, if another write replaced `base` first.
    ///
    /// # Errors
    /// Fails if the edits could not be written for any other reason.
    async fn edit(
        &self,
        edits: Vec<v1::SpecEdit>,
        base: Option<Revision>,
        comment: String,
    ) -> Result<bool, Failure>;

    /// Waits until this node has the fleet's newest spec and secrets. Call this before a response that depends only on
    /// the snapshot, which may be outdated. `commit` also commits what an earlier attempt stored without a quorum.
    ///
    /// # Errors
    /// Fails if there is no quorum, or if this node stays behind.
    async fn catch_up(&self, commit: bool) -> Result<(), Failure>;

    /// Stores a certificate and its private key, both in `pem`, in the fleet.
    ///
    /// # Errors
    /// Fails if the certificate is rejected or cannot be stored.
    async fn put_certificate(&self, name: &str, pem: String) -> Result<(), Failure>;

    /// # Errors
    /// Fails if the certificate is in use or the change cannot be stored.
    async fn remove_certificate(&self, name: &str) -> Result<(), Failure>;

    /// Returns the named certificate with its chain and private key, as PEM.
    fn certificate(&self, name: &str) -> Option<Confidential>;

    /// Returns whether `instance` is or was registered with `balancer`, according to this node's spec history.
    fn was_registered(&self, balancer: &str, instance: &str) -> bool;

    /// Queries EC2 for the state of each instance, such as `running`. Instances unknown to EC2 are omitted. Returns
    /// `None` if EC2 does not respond.
    async fn instance_states(&self, ids: &BTreeSet<String>) -> Option<BTreeMap<String, String>>;

    /// Queries all nodes for the server statistics of `backends`. [`stats_request`] builds the query.
    async fn server_stats(&self, backends: BTreeSet<String>) -> GatheredResults;
}

/// The fleet's state at one moment. Each action reads from a snapshot.
#[derive(Debug, Clone)]
pub struct FleetSnapshot {
    /// The spec's revision, or `None` if the fleet has no spec yet.
    pub revision: Option<Revision>,
    pub loaded: Arc<LoadedSpec>,
    pub endpoints: Arc<Endpoints>,
    pub certificates: BTreeSet<String>,
    /// The address to report as a load balancer's `DNSName` if the spec publishes no DNS record for it.
    pub address: String,
}

impl FleetSnapshot {
    fn spec(&self) -> &Spec {
        &self.loaded.spec
    }

    fn has_server(&self, name: &str) -> bool {
        let mut static_servers = self
            .spec()
            .backends
            .iter()
            .flat_map(|backend| &backend.servers);
        let mut discovered = self.endpoints.backends.values().flatten();
        static_servers.any(|server| server.name == name)
            || discovered.any(|server| server.name == name)
    }

    fn dns_name(&self, balancer: &LoadBalancer) -> String {
        let name = balancer.dns_name(self.spec());
        name.unwrap_or_else(|| self.address.clone())
    }

    /// Returns the discovered endpoints of `balancer`. Each listener has its own backend, so an instance appears once
    /// per listener.
    fn discovered(&self, balancer: &LoadBalancer) -> impl Iterator<Item = &Endpoint> {
        let listeners = balancer.listeners.iter();
        let backends = listeners.map(|listener| balancer.backend_name(listener.port));
        let backends = backends.collect::<Vec<_>>().into_iter();
        backends.flat_map(|backend| self.endpoints.for_backend(&backend))
    }

    /// Returns the instances in the Auto Scaling group of `balancer`, including deregistered ones.
    fn group_instances(&self, balancer: &LoadBalancer) -> BTreeSet<String> {
        let group = balancer.auto_scaling_group.as_ref();
        // An endpoint's `source` describes the query that found it, and names the group as ` asg=NAME`.
        let Some(group_filter) = group.map(|group| format!(" asg={group}")) else {
            return BTreeSet::new();
        };
        let endpoints = self.discovered(balancer);
        let endpoints = endpoints.filter(|endpoint| has_field(&endpoint.source, &group_filter));
        endpoints.map(|endpoint| endpoint.name.clone()).collect()
    }

    /// Returns the IDs of the instances registered with `balancer`, without duplicates. Instances come from the spec
    /// and from the Auto Scaling group. Deregistered instances are omitted.
    fn instances(&self, balancer: &LoadBalancer) -> Vec<String> {
        let group = self.group_instances(balancer);
        let is_excluded = |id: &String| balancer.except_instances.contains(id);
        let ids = balancer.instances.iter().cloned().chain(group);
        let mut unique = BTreeSet::new();
        ids.filter(|id| !is_excluded(id) && unique.insert(id.clone()))
            .collect()
    }
}

/// Returns whether `field` is one of the ` KEY=VALUE` fields in `source`. The whole value must match, and a value can
/// contain spaces. For example, ` asg=web` matches neither ` asg=web2` nor ` asg=web old`.
fn has_field(source: &str, field: &str) -> bool {
    source.split_once(field).is_some_and(|(_, rest)| {
        let mut words = rest.split(' ');
        words.next() == Some("") && words.next().is_none_or(|word| word.contains('='))
    })
}

struct ApiState {
    agent: Arc<dyn Elb>,
    gate: Gate,
    body_timeout: Duration,
    /// Serializes changes made through this node, so that they do not conflict with each other.
    write_lock: tokio::sync::Mutex<()>,
}

impl fmt::Debug for ApiState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiState").finish_non_exhaustive()
    }
}

/// Serves the ELB API until `stop` is cancelled. `body_timeout` limits the time to receive a request body.
pub async fn serve(
    incoming: HttpIncoming,
    agent: Arc<dyn Elb>,
    gate: Gate,
    body_timeout: Duration,
    stop: CancellationToken,
) {
    let state = Arc::new(ApiState {
        agent,
        gate,
        body_timeout,
        write_lock: tokio::sync::Mutex::default(),
    });
    let router = Router::new().fallback(handle).with_state(state);
    hafleet_api::http::serve(incoming, router, stop).await;
}

async fn handle(
    State(state): State<Arc<ApiState>>,
    Extension(peer): Extension<HttpPeer>,
    request: Request,
) -> Response<Body> {
    let result = state.handle(&peer, request).await;
    result.map_or_else(ElbError::into_http, ElbResponse::into_http)
}

/// Returns the action and the name of its load balancer or certificate, for the audit log and the spec history.
fn audit_subject(action: &str, form: &Form) -> String {
    let target_name = form
        .text("LoadBalancerName")
        .or_else(|| form.text("LoadBalancerNames.member.1"))
        .or_else(|| form.text("ServerCertificateName"));
    let parts = [action, target_name.unwrap_or_default()];
    let truncated = parts.map(|text| text.chars().take(MAX_AUDIT_TEXT_CHARS).collect::<String>());
    truncated.join(" ").trim().to_owned()
}

impl ApiState {
    /// Authenticates, authorizes and runs one ELB or IAM action.
    async fn handle(&self, peer: &HttpPeer, request: Request) -> Result<ElbResponse, ElbError> {
        let (head, body) = request.into_parts();
        let body = self.read_body(body).await?;
        let caller = self.authenticate(peer, &head, &body)?;
        let form = Form::parse(head.uri.query().unwrap_or_default(), &body)?;
        let action = form.required_text("Action")?.to_owned();
        let version = form.text("Version").unwrap_or(VERSION);
        let is_iam = version == iam::VERSION;
        if version != VERSION && !is_iam {
            return Err(ElbError::new(
                400,
                "InvalidAction",
                format!(
                    "only the Classic Load Balancer API (version {VERSION}) is supported, but the request is for \
                     version {version}: use the elb client, not elbv2"
                ),
            ));
        }
        let read_prefixes = ["Describe", "Get", "List"];
        let is_read_only = read_prefixes
            .iter()
            .any(|prefix| action.starts_with(prefix));
        let access_method = match is_read_only {
            true => access::ELB_DESCRIBE,
            false => access::ELB_CHANGE,
        };
        self.gate.authorize(&caller, access_method)?;
        let audit = AuditContext::default();
        audit.set_subject(audit_subject(&action, &form));
        let attempt = || async {
            if is_iam {
                iam::handle(&*self.agent, &action, &form).await
            } else if is_read_only {
                self.describe(&action, &form).await
            } else {
                self.change(&action, &form).await
            }
        };
        let dispatch = async {
            match attempt().await {
                Err(error) if error.is_about_existence() => {
                    self.agent.catch_up(!is_read_only).await?;
                    attempt().await
                }
                result => result,
            }
        };
        let result = self
            .gate
            .run_audited(caller, access_method, &audit, dispatch)
            .await?;
        Ok(ElbResponse {
            namespace: match is_iam {
                true => iam::NAMESPACE,
                false => response::NAMESPACE,
            },
            action,
            result,
        })
    }

    async fn read_body(&self, body: Body) -> Result<Bytes, ElbError> {
        let read = axum::body::to_bytes(body, MAX_BODY_LEN);
        match tokio::time::timeout(self.body_timeout, read).await {
            Ok(Ok(bytes)) => Ok(bytes),
            _ => Err(ElbError::invalid(
                "the request body is too large, or was not received in time",
            )),
        }
    }

    /// Verifies the request's signature and returns the user who owns the access key.
    fn authenticate(
        &self,
        peer: &HttpPeer,
        head: &http::request::Parts,
        body: &[u8],
    ) -> Result<Caller, ElbError> {
        let signature = RequestSignature::parse(head)?;
        let reject = |error: ElbError| {
            self.gate
                .record_rejection(peer.remote, head.uri.path(), &error.message);
            error
        };
        let key = self.agent.access_key(&signature.access_key_id);
        let key = key.ok_or_else(|| reject(ElbError::unknown_key(&signature.access_key_id)))?;
        signature
            .verify(key.secret.expose(), head, body, Timestamp::now())
            .map_err(reject)?;
        // An access key stores the certificate of the user who owns it. The key works only while that certificate is
        // valid.
        let credentials = self.gate.credentials();
        let verified = credentials.verify_token_owner(&key.certificate);
        let (identity, certificate) = verified.map_err(|problem| {
            let id = &signature.access_key_id;
            reject(match has_expired(&key.certificate) {
                true => ElbError::expired_key(id),
                false => ElbError::new(
                    403,
                    "AccessDenied",
                    format!(
                        "the user certificate of access key {id} is no longer valid: {problem}"
                    ),
                ),
            })
        })?;
        Ok(Caller::delegated(identity, certificate, peer.remote))
    }

    async fn describe(&self, action: &str, form: &Form) -> Result<serde_json::Value, ElbError> {
        let snapshot = self.agent.snapshot()?;
        if action == "DescribeInstanceHealth" {
            return health::describe(&*self.agent, form, &snapshot).await;
        }
        describe::describe(action, form, &snapshot)
    }

    /// Applies `action` to the latest spec, retrying after a conflicting write.
    async fn change(&self, action: &str, form: &Form) -> Result<serde_json::Value, ElbError> {
        // Query EC2 before taking the lock, so that a slow response does not delay other changes.
        if action == "RegisterInstancesWithLoadBalancer" {
            instances::check_exist_in_ec2(&*self.agent, &self.agent.snapshot()?, form).await?;
        }
        let _guard = self.write_lock.lock().await;
        let mut attempts_left = MAX_ATTEMPTS;
        let mut has_caught_up = false;
        loop {
            let snapshot = self.agent.snapshot()?;
            let mut balancers = snapshot.spec().load_balancers.clone();
            let result = change::apply_action(action, form, &snapshot, &mut balancers)?;
            let edits = change::edits(&snapshot.spec().load_balancers, &balancers);
            if edits.is_empty() {
                if std::mem::replace(&mut has_caught_up, true) {
                    return Ok(result);
                }
                let commit = true;
                self.agent.catch_up(commit).await?;
                continue;
            }
            let changed = change::changed(&snapshot.spec().load_balancers, balancers);
            change::validate(&changed)?;
            let addresses = self.agent.address_context(&changed).await;
            instances::check_addresses(&snapshot, &addresses, changed)?;
            let comment = audit_subject(action, form);
            let is_written = self.agent.edit(edits, snapshot.revision, comment).await?;
            if is_written {
                return Ok(result);
            }
            attempts_left -= 1;
            if attempts_left == 0 {
                let message =
                    "the spec is being changed concurrently; nothing was written, try again";
                return Err(ElbError::new(400, "Throttling", message));
            }
        }
    }
}

fn has_expired(pem: &str) -> bool {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
    let details = certificate.and_then(|certificate| certificate::parse_der(&certificate).ok());
    details.is_some_and(|details| details.not_after <= Timestamp::now())
}

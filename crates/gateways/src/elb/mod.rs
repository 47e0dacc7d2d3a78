//! Elastic Load Balancing's API for Classic Load Balancers (version 2012-06-01), for programs that were written for it.
//!
//! - `signature`: who has signed a request (Signature Version 4).
//! - `iam`: certificates, which clients give to another service of AWS before they use them.
//! - `form`: parameters as AWS's query protocol writes them. `answer`: answers and errors in XML.
//! - `describe`, `health`: what changes nothing. `change`, with `instances`, `attributes` and `listener_policies`: all else, as a
//!   change of the spec's load balancers.
//! - `policies`, `security`: what AWS has for policies.
//! - `access_log`: access logs in the format of AWS. [`hafleet_haproxy::elb`] expands load balancers into frontends and backends.
//!
//! What a caller may is decided by the same table as for all other calls ([`hafleet_api::access`]), and what they change is
//! in history and audit log as every change is.

mod access_log;
mod answer;
mod attributes;
mod change;
mod describe;
mod form;
mod health;
mod iam;
mod instances;
mod listener_policies;
mod policies;
mod security;
mod settings;
mod signature;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use hafleet_api::gate::{Gate, Note};
use hafleet_api::{Failure, access, v1};
use hafleet_haproxy::elb::places::Known as Places;
use hafleet_identity::{Caller, Visitor, Visitors, certificate};
use hafleet_model::endpoints::Endpoint;
use hafleet_model::secrets::{AccessKey, Confidential};
use hafleet_model::spec::{LoadBalancer, LoadedSpec};
use hafleet_model::{Endpoints, Revision, Spec};
use hafleet_query::Asked;
use http::Response;
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio_util::sync::CancellationToken;

pub use access_log::AccessLogs;
use answer::{Answer, Fault};
use form::Form;
pub use health::wanted;
pub use settings::Settings;
use signature::Signed;

/// The longest body of a request, in bytes.
const MAX_BODY_LEN: usize = 1024 * 1024;
/// How often a change is made anew because another write came between.
const ATTEMPTS: u32 = 20;
/// The version of the API that is spoken here.
const VERSION: &str = "2012-06-01";

/// What the listener needs of an agent.
#[async_trait]
pub trait Elb: Send + Sync + 'static {
    /// The access key of that id.
    fn key(&self, id: &str) -> Option<AccessKey>;

    /// What is known of the fleet now.
    ///
    /// # Errors
    /// When this node cannot read the newest spec.
    fn known(&self) -> Result<Known, Failure>;

    /// What is known of places, those of the host names in `balancers` too.
    async fn places(&self, balancers: &[LoadBalancer]) -> Places;

    /// Makes `edits` to the spec's revision `base`, in the name of whoever asks and with a comment for the history, and returns when this node has the
    /// new one.
    /// False means that another write came between, and nothing was written.
    ///
    /// # Errors
    /// Why nothing was written.
    async fn edit(
        &self,
        edits: Vec<v1::SpecEdit>,
        base: Option<Revision>,
        comment: String,
    ) -> Result<bool, Failure>;

    /// Gives the fleet a certificate with its key, as PEM.
    ///
    /// # Errors
    /// Why it has it not.
    async fn put_certificate(&self, name: &str, pem: String) -> Result<(), Failure>;

    /// Takes a certificate out of the fleet.
    ///
    /// # Errors
    /// Why it has it still.
    async fn remove_certificate(&self, name: &str) -> Result<(), Failure>;

    /// The fleet's certificate of that name, with its chain and key as PEM.
    fn certificate(&self, name: &str) -> Option<Confidential>;

    /// Whether a load balancer had that instance at any time that this node remembers.
    fn was_registered(&self, balancer: &str, instance: &str) -> bool;

    /// What EC2 says now of the states of instances, in its words. One that it does not know is not among them. None where it does not
    /// answer.
    async fn instance_states(&self, ids: &BTreeSet<String>) -> Option<BTreeMap<String, String>>;

    /// What all load balancers say of the servers of these backends, as [`wanted`].
    async fn servers(&self, backends: BTreeSet<String>) -> Asked;
}

/// What answers are made of.
#[derive(Debug, Clone)]
pub struct Known {
    /// The spec's revision; none where there is none.
    pub revision: Option<Revision>,
    /// What it says.
    pub loaded: Arc<LoadedSpec>,
    /// What discovery found.
    pub endpoints: Arc<Endpoints>,
    /// The names of the fleet's certificates.
    pub certificates: BTreeSet<String>,
    /// Where clients reach a load balancer that has no name in DNS.
    pub address: String,
    /// Live agents of versions that would refuse a spec in which a load balancer leaves something out.
    pub outdated: Vec<String>,
}

impl Known {
    fn spec(&self) -> &Spec {
        &self.loaded.spec
    }

    /// Whether a backend or a source has a server of that name.
    fn has_server(&self, name: &str) -> bool {
        let mut own = self
            .spec()
            .backends
            .iter()
            .flat_map(|backend| &backend.servers);
        let mut found = self.endpoints.backends.values().flatten();
        own.any(|server| server.name == name) || found.any(|server| server.name == name)
    }

    fn dns_name(&self, balancer: &LoadBalancer) -> String {
        let name = balancer.dns_name(self.spec());
        name.unwrap_or_else(|| self.address.clone())
    }

    /// What discovery found for `balancer`, once for each of its listeners.
    fn found(&self, balancer: &LoadBalancer) -> impl Iterator<Item = &Endpoint> {
        let listeners = balancer.listeners.iter();
        let backends = listeners.map(|listener| balancer.backend(listener.port));
        let backends = backends.collect::<Vec<_>>().into_iter();
        backends.flat_map(|backend| self.endpoints.of(&backend))
    }

    /// The instances that `balancer` has by its Auto Scaling group, those that were taken out too.
    fn of_group(&self, balancer: &LoadBalancer) -> BTreeSet<String> {
        let group = balancer.auto_scaling_group.as_ref();
        let Some(source) = group.map(|group| format!(" asg={group}")) else {
            return BTreeSet::new();
        };
        let found = self.found(balancer);
        let found = found.filter(|endpoint| endpoint.source.contains(&source));
        found.map(|endpoint| endpoint.name.clone()).collect()
    }

    /// The instances that are registered with `balancer`.
    fn instances(&self, balancer: &LoadBalancer) -> Vec<String> {
        let group = self.of_group(balancer);
        let is_out = |id: &String| balancer.except_instances.contains(id);
        let all = balancer.instances.iter().cloned().chain(group);
        let mut seen = BTreeSet::new();
        all.filter(|id| !is_out(id) && seen.insert(id.clone()))
            .collect()
    }
}

struct Shared {
    agent: Arc<dyn Elb>,
    gate: Gate,
    body_deadline: Duration,
    /// Changes by way of this node are one at a time, so that none has to be made anew for another.
    turn: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// Serves `visitors` until `stop`. A body may take `body_deadline` to arrive.
pub async fn serve(
    visitors: Visitors,
    agent: Arc<dyn Elb>,
    gate: Gate,
    body_deadline: Duration,
    stop: CancellationToken,
) {
    let shared = Arc::new(Shared {
        agent,
        gate,
        body_deadline,
        turn: tokio::sync::Mutex::default(),
    });
    let router = Router::new().fallback(answer).with_state(shared);
    hafleet_api::http::serve(visitors, router, stop).await;
}

async fn answer(
    State(shared): State<Arc<Shared>>,
    Extension(visitor): Extension<Visitor>,
    request: Request,
) -> Response<Body> {
    let answered = shared.answer(&visitor, request).await;
    answered.map_or_else(Fault::response, Answer::response)
}

/// What is done to which load balancer.
fn subject(action: &str, form: &Form) -> String {
    let balancer = form
        .text("LoadBalancerName")
        .or_else(|| form.text("LoadBalancerNames.member.1"))
        .or_else(|| form.text("ServerCertificateName"));
    let parts = [action, balancer.unwrap_or_default()];
    let shown = parts.map(|text| text.chars().take(80).collect::<String>());
    shown.join(" ").trim().to_owned()
}

impl Shared {
    async fn answer(&self, visitor: &Visitor, request: Request) -> Result<Answer, Fault> {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(body, MAX_BODY_LEN);
        let body = tokio::time::timeout(self.body_deadline, body).await;
        let body = body
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| Fault::invalid("the body is too long, or did not arrive in time"))?;
        let caller = self.caller(visitor, &head, &body)?;
        let form = Form::read(head.uri.query().unwrap_or_default(), &body)?;
        let action = form.required("Action")?.to_owned();
        let version = form.text("Version").unwrap_or(VERSION);
        let is_iam = version == iam::VERSION;
        if version != VERSION && !is_iam {
            return Err(Fault::new(
                400,
                "InvalidAction",
                format!(
                    "Classic Load Balancers (version {VERSION}) are managed here, and the request is for version {version}: use the client for elb, not for elbv2"
                ),
            ));
        }
        let reading = ["Describe", "Get", "List"];
        let is_reading = reading.iter().any(|word| action.starts_with(word));
        let method = match is_reading {
            true => access::ELB_DESCRIBE,
            false => access::ELB_CHANGE,
        };
        self.gate.admit_to(&caller, method)?;
        let note = Note::default();
        note.about(subject(&action, &form));
        let done = async {
            Ok(match is_reading {
                _ if is_iam => iam::answer(&*self.agent, &action, &form).await,
                true => self.describe(&action, &form).await,
                false => self.change(&action, &form).await,
            })
        };
        let result = self.gate.note(caller, method, &note, done).await??;
        Ok(Answer {
            namespace: match is_iam {
                true => iam::NAMESPACE,
                false => answer::NAMESPACE,
            },
            action,
            result,
        })
    }

    /// In whose name the request is signed.
    fn caller(
        &self,
        visitor: &Visitor,
        head: &http::request::Parts,
        body: &[u8],
    ) -> Result<Caller, Fault> {
        let signed = Signed::read(head)?;
        let refused = |fault: Fault| {
            self.gate
                .turned_away(visitor.remote, head.uri.path(), &fault.message);
            fault
        };
        let key = self.agent.key(&signed.access_key_id);
        let key = key.ok_or_else(|| refused(Fault::unknown_key(&signed.access_key_id)))?;
        signed
            .verify(key.secret.expose(), head, body, Timestamp::now())
            .map_err(refused)?;
        let credentials = self.gate.credentials();
        let vouched = credentials.vouch_for_holder(&key.certificate);
        let (identity, certificate) = vouched.map_err(|problem| {
            let id = &signed.access_key_id;
            refused(match has_ended(&key.certificate) {
                true => Fault::expired_key(id),
                false => Fault::new(
                    403,
                    "AccessDenied",
                    format!("the person of access key {id} counts no more: {problem}"),
                ),
            })
        })?;
        Ok(Caller::vouched(identity, certificate, visitor.remote))
    }

    async fn describe(&self, action: &str, form: &Form) -> Result<serde_json::Value, Fault> {
        let known = self.agent.known()?;
        if action == "DescribeInstanceHealth" {
            return health::describe(&*self.agent, form, &known).await;
        }
        describe::describe(action, form, &known)
    }

    /// Makes a change to the newest spec, anew where another one came between.
    async fn change(&self, action: &str, form: &Form) -> Result<serde_json::Value, Fault> {
        if action == "RegisterInstancesWithLoadBalancer" {
            instances::expect_known(&*self.agent, &self.agent.known()?, form).await?;
        }
        let _turn = self.turn.lock().await;
        let mut attempts = ATTEMPTS;
        loop {
            attempts -= 1;
            let known = self.agent.known()?;
            let mut balancers = known.spec().load_balancers.clone();
            let result = change::change(action, form, &known, &mut balancers)?;
            let edits = change::edits(&known.spec().load_balancers, &balancers);
            if edits.is_empty() {
                return Ok(result);
            }
            change::expect_valid(&known.spec().load_balancers, &balancers)?;
            change::expect_understood(&known, &balancers)?;
            let places = self.agent.places(&balancers).await;
            instances::expect_places(&known, &places, balancers)?;
            let comment = subject(action, form);
            if self.agent.edit(edits, known.revision, comment).await? {
                return Ok(result);
            }
            if attempts == 0 {
                let message =
                    "others change the spec at the same time; nothing was written, try again";
                return Err(Fault::new(400, "Throttling", message));
            }
        }
    }
}

/// Whether the first certificate in `pem` counts no longer because its time is over.
fn has_ended(pem: &str) -> bool {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
    let facts = certificate.and_then(|certificate| certificate::facts(&certificate).ok());
    facts.is_some_and(|facts| facts.not_after <= Timestamp::now())
}

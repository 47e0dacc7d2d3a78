//! What programs written for Elastic Load Balancing ask, answered out of the fleet's spec ([`hafleet_gateways::elb`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_api::query::Terms;
use hafleet_api::{Failure, Gate, v1};
use hafleet_aws::{AskEc2, ConnectEc2, Ec2Settings};
use hafleet_gateways::elb::{Elb, Known, Settings, wanted};
use hafleet_haproxy::elb::places::Known as Places;
use hafleet_identity::{ConnectionLimits, Visitors};
use hafleet_model::secrets::{AccessKey, CertificateName, Confidential};
use hafleet_model::spec::{LoadBalancer, load};
use hafleet_model::{DocumentKind, Revision, Spec, with_causes};
use hafleet_query::Asked;
use tokio_util::sync::CancellationToken;

use crate::api::edits::EMPTY;
use crate::api::limits::RequestLimits;
use crate::api::query::AgentQuestions;
use crate::daemon::ports::Port;
use hafleet_kit::occupy;

/// How long this node may take to have what the leader has written.
const FOLLOWING: Duration = Duration::from_secs(5);

/// How long EC2 may take to say how instances stand.
const EC2_TIMEOUT: Duration = Duration::from_secs(5);
/// How many earlier specs are read to find an instance that was registered once. Those that do not name it cost little.
const EARLIER: usize = 100;

/// Serves the listener until `stop`.
pub(crate) async fn serve(
    listening: Option<(Settings, Port)>,
    questions: AgentQuestions,
    ec2: ConnectEc2,
    gate: Gate,
    (connections, requests): (ConnectionLimits, RequestLimits),
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((config, port)) = listening else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;
    let tls = config.has_tls().then_some(&questions.credentials);
    let visitors = Visitors::listen(listener, tls.map(Arc::as_ref), connections, None);
    let visitors = visitors.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %config.listen, tls = config.has_tls(), "listening for clients of ELB");
    let ec2 = ec2(Ec2Settings {
        lifecycle: false,
        ..Ec2Settings::default()
    });
    let agent = Arc::new(AgentElb { questions, ec2 });
    let deadline = requests.message_deadline;
    hafleet_gateways::elb::serve(visitors, agent, gate, deadline, stop).await;
    Ok(())
}

struct AgentElb {
    questions: AgentQuestions,
    ec2: Arc<dyn AskEc2>,
}

#[async_trait]
impl Elb for AgentElb {
    fn key(&self, id: &str) -> Option<AccessKey> {
        let id = CertificateName::new(id).ok()?;
        let certificates = &self.questions.api.documents.certificates;
        certificates.secrets().ok()?.access_keys().get(&id).cloned()
    }

    fn known(&self) -> Result<Known, Failure> {
        let api = &self.questions.api;
        let document = api.documents.specs.document();
        let loaded = match &document {
            Some(document) => api.documents.specs.read(document),
            None => load(EMPTY).map(Arc::new),
        };
        let secrets = api.documents.certificates.secrets();
        let secrets = secrets.map_err(|error| Failure::Internal(with_causes(&error)))?;
        let node = api.documents.inspector.node();
        let view = Arc::clone(&api.cluster.view().borrow());
        let live = view.live();
        // Agents know both since the same version.
        let outdated = live.filter(|member| !member.report.knows_issuers);
        Ok(Known {
            revision: document.map(|document| document.revision()),
            loaded: loaded.map_err(Failure::InvalidSpec)?,
            endpoints: api.documents.endpoints.newest().found.endpoints,
            certificates: secrets.iter().map(|(name, _)| name.to_string()).collect(),
            address: node.address.to_string(),
            outdated: outdated
                .map(|member| member.report.id.to_string())
                .collect(),
        })
    }

    async fn places(&self, balancers: &[LoadBalancer]) -> Places {
        let places = &self.questions.api.documents.places;
        let spec = self.questions.api.documents.specs.newest();
        let spec = spec.map(|loaded| loaded.spec.clone()).unwrap_or_default();
        let spec = Spec {
            load_balancers: balancers.to_vec(),
            ..spec
        };
        places.look_up(&spec).await;
        places.known()
    }

    async fn edit(
        &self,
        edits: Vec<v1::SpecEdit>,
        base: Option<Revision>,
        comment: String,
    ) -> Result<bool, Failure> {
        let request = v1::EditSpecRequest {
            edits,
            expected_revision: base.map_or_else(String::new, |base| base.to_string()),
            comment,
            // Its callers know no tests, and cannot mend them.
            without_tests: true,
            ..v1::EditSpecRequest::default()
        };
        let (newest, is_written) = match self.questions.api.client().edit_spec(request).await {
            Ok(written) => {
                let revision = written.into_inner().revision.unwrap_or_default();
                (revision.revision.parse().ok(), true)
            }
            Err(status) => match hafleet_api::failure::newest_revision(&status) {
                Some(newest) => (Some(newest), false),
                None => return Err(Failure::Answered(Box::new(status))),
            },
        };
        if let Some(newest) = newest {
            self.follow(DocumentKind::Spec, newest).await;
        }
        Ok(is_written)
    }

    async fn put_certificate(&self, name: &str, pem: String) -> Result<(), Failure> {
        let request = v1::PutCertificateRequest {
            name: name.to_owned(),
            pem,
            ..v1::PutCertificateRequest::default()
        };
        let written = self.questions.api.client().put_certificate(request).await;
        self.settled(written).await
    }

    async fn remove_certificate(&self, name: &str) -> Result<(), Failure> {
        let request = v1::RemoveCertificateRequest {
            name: name.to_owned(),
            ..v1::RemoveCertificateRequest::default()
        };
        let written = self
            .questions
            .api
            .client()
            .remove_certificate(request)
            .await;
        self.settled(written).await
    }

    fn certificate(&self, name: &str) -> Option<Confidential> {
        let name = CertificateName::new(name).ok()?;
        let secrets = self.questions.api.documents.certificates.secrets();
        secrets.ok()?.get(&name).cloned()
    }

    fn was_registered(&self, balancer: &str, instance: &str) -> bool {
        let cluster = &self.questions.api.cluster;
        let kind = DocumentKind::Spec;
        let had = |spec: &Spec| {
            let mut balancers = spec.load_balancers.iter();
            balancers.any(|one| {
                let mut instances = one.instances.iter().chain(&one.except_instances);
                one.name == balancer && instances.any(|id| id == instance)
            })
        };
        occupy(|| {
            let headers = cluster.history(kind).unwrap_or_default().into_iter();
            let earlier = headers.filter_map(|header| {
                let document = cluster.revision(kind, header.stamp.revision).ok()??;
                Some(document).filter(|document| document.body().contains(instance))
            });
            let mut specs = earlier.take(EARLIER);
            specs.any(|document| load(document.body()).is_ok_and(|loaded| had(&loaded.spec)))
        })
    }

    async fn instance_states(&self, ids: &BTreeSet<String>) -> Option<BTreeMap<String, String>> {
        let asked = tokio::time::timeout(EC2_TIMEOUT, self.ec2.states(None, ids)).await;
        match asked {
            Ok(Ok(states)) => Some(states),
            Ok(Err(error)) => {
                tracing::warn!(
                    error = with_causes(&error),
                    "EC2 does not say how instances stand"
                );
                None
            }
            Err(_) => {
                tracing::warn!("EC2 is slow to say how instances stand");
                None
            }
        }
    }

    async fn servers(&self, backends: BTreeSet<String>) -> Asked {
        self.questions
            .ask(&wanted(backends), Terms::default())
            .await
    }
}

impl AgentElb {
    /// Waits until this node has the certificates as they were `written`.
    async fn settled(
        &self,
        written: Result<tonic::Response<v1::WriteCertificateResponse>, tonic::Status>,
    ) -> Result<(), Failure> {
        let written = written.map_err(|status| Failure::Answered(Box::new(status)))?;
        let revision = written.into_inner().revision.unwrap_or_default().revision;
        if let Ok(revision) = revision.parse() {
            self.follow(DocumentKind::Secrets, revision).await;
        }
        Ok(())
    }

    /// Waits until this node has `revision` of a document, so that whoever wrote it here reads it here.
    async fn follow(&self, kind: DocumentKind, revision: Revision) {
        let mut newest = self.questions.api.cluster.document(kind);
        let there = newest.wait_for(|document| {
            let document = document.as_ref();
            document.is_some_and(|document| document.revision() >= revision)
        });
        // Where it does not come in time, the answer is right all the same.
        let _ = tokio::time::timeout(FOLLOWING, there).await;
    }
}

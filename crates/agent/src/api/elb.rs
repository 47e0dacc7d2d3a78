//! Connects this agent to [`hafleet_gateways::elb`], the gateway that emulates the AWS Elastic Load Balancing API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hafleet_api::query::{QueryHandler as _, QueryOptions};
use hafleet_api::{Failure, Gate, WriteResponse as _, v1};
use hafleet_aws::{Ec2Api, Ec2Factory, Ec2Settings};
use hafleet_changes::EMPTY_SPEC;
use hafleet_gateways::elb::{Elb, FleetSnapshot, Settings, stats_request};
use hafleet_haproxy::elb::instances::AddressContext;
use hafleet_identity::HttpIncoming;
use hafleet_kit::block_in_place;
use hafleet_model::secrets::{AccessKey, CertificateName, Confidential};
use hafleet_model::spec::{LoadBalancer, load};
use hafleet_model::{DocumentKind, Revision, Spec, with_causes};
use hafleet_query::GatheredResults;
use tokio_util::sync::CancellationToken;

use super::AdminApi;
use crate::config::LimitsConfig;
use crate::ports::Port;

/// How long a write waits for the leader's new revision to reach this node.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const EC2_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of earlier specs that `was_registered` parses.
const MAX_EARLIER_SPECS: usize = 100;

/// Serves the ELB listener until `stop` is cancelled. If no listener is configured, just waits for `stop`, because
/// the agent exits when a task returns early.
pub(crate) async fn serve(
    configured_listener: Option<(Settings, Port)>,
    api: AdminApi,
    ec2_factory: Ec2Factory,
    gate: Gate,
    limits: LimitsConfig,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some((settings, port)) = configured_listener else {
        stop.cancelled().await;
        return Ok(());
    };
    let listener = port.listen().await;
    let tls = settings.has_tls().then_some(&api.credentials);
    // Callers authenticate with access keys, so their local Unix user is not looked up.
    let uid_lookup = None;
    let incoming = HttpIncoming::listen(
        listener,
        tls.map(Arc::as_ref),
        limits.connections(),
        uid_lookup,
    );
    let incoming = incoming.map_err(|error| with_causes(&error))?;
    tracing::info!(address = %settings.listen, tls = settings.has_tls(), "listening for ELB API requests");
    let ec2 = ec2_factory(Ec2Settings {
        // The gateway does not need the Auto Scaling and Spot states of instances.
        lifecycle: false,
        ..Ec2Settings::default()
    });
    let adapter = Arc::new(ElbAdapter { api, ec2 });
    let deadline = limits.requests().message_deadline;
    hafleet_gateways::elb::serve(incoming, adapter, gate, deadline, stop).await;
    Ok(())
}

/// The gateway's access to this agent and to EC2.
struct ElbAdapter {
    api: AdminApi,
    ec2: Arc<dyn Ec2Api>,
}

#[async_trait]
impl Elb for ElbAdapter {
    fn access_key(&self, id: &str) -> Option<AccessKey> {
        // The secrets document uses `CertificateName` for the names of all its entries, including access key IDs.
        let id = CertificateName::new(id).ok()?;
        self.api
            .fleet
            .secrets
            .decrypt_newest()
            .ok()?
            .access_keys()
            .get(&id)
            .cloned()
    }

    fn snapshot(&self) -> Result<FleetSnapshot, Failure> {
        let api = &self.api;
        let document = api.fleet.specs.document();
        let loaded = match &document {
            Some(document) => api.fleet.specs.read(document),
            None => load(EMPTY_SPEC).map(Arc::new),
        };
        let secrets = api.fleet.secrets.decrypt_newest().map_err(Failure::from)?;
        let node = api.local.renderer.inspector.node();

        Ok(FleetSnapshot {
            revision: document.map(|document| document.revision()),
            loaded: loaded.map_err(Failure::InvalidSpec)?,
            endpoints: api.fleet.endpoints.newest().readable.endpoints,
            certificates: secrets.iter().map(|(name, _)| name.to_string()).collect(),
            address: node.address.to_string(),
        })
    }

    async fn address_context(&self, balancers: &[LoadBalancer]) -> AddressContext {
        let resolver = &self.api.local.renderer.resolver;
        let newest = self.api.fleet.specs.newest();
        let current_spec = newest.map(|loaded| loaded.spec.clone()).unwrap_or_default();
        let spec_with_balancers = Spec {
            load_balancers: balancers.to_vec(),
            ..current_spec
        };
        resolver.resolve_new(&spec_with_balancers).await;
        resolver.known()
    }

    /// Applies `edits` to the spec. Returns `false`, and writes nothing, if the spec has changed since revision `base`.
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
            // Skip the routing tests, because an ELB client does not know about them and could not fix a failure.
            without_tests: true,
            ..v1::EditSpecRequest::default()
        };
        let (newest_revision, is_written) = match self.api.client().edit_spec(request).await {
            Ok(written) => {
                written.get_ref().require_commit()?;
                let revision = written.into_inner().revision.unwrap_or_default();
                (revision.revision.parse().ok(), true)
            }
            Err(status) => match hafleet_api::failure::current_revision(&status) {
                // The spec has changed since `base`. Wait below for the newer revision, so that a retry can use it.
                Some(newest_revision) => (Some(newest_revision), false),
                None => return Err(Failure::Remote(Box::new(status))),
            },
        };
        if let Some(newest_revision) = newest_revision {
            self.wait_for_revision(DocumentKind::Spec, newest_revision)
                .await;
        }
        Ok(is_written)
    }

    async fn catch_up(&self, commit: bool) -> Result<(), Failure> {
        let request = v1::ConfirmRevisionsRequest { commit };
        let response = self.api.client().confirm_revisions(request).await;
        let response = response.map_err(|status| Failure::Remote(Box::new(status)))?;
        let newest = response.into_inner();
        for (kind, revision) in [
            (DocumentKind::Spec, newest.spec),
            (DocumentKind::Secrets, newest.secrets),
        ] {
            if let Ok(revision) = revision.parse()
                && !self.wait_for_revision(kind, revision).await
            {
                let reason = format!("this node has not stored revision {revision} of the {kind}");
                return Err(Failure::NoLeader { reason });
            }
        }
        Ok(())
    }

    async fn put_certificate(&self, name: &str, pem: String) -> Result<(), Failure> {
        let request = v1::PutCertificateRequest {
            name: name.to_owned(),
            pem,
            ..v1::PutCertificateRequest::default()
        };
        let written = self.api.client().put_certificate(request).await;
        self.wait_for_secrets(written).await
    }

    async fn remove_certificate(&self, name: &str) -> Result<(), Failure> {
        let request = v1::RemoveCertificateRequest {
            name: name.to_owned(),
            ..v1::RemoveCertificateRequest::default()
        };
        let written = self.api.client().remove_certificate(request).await;
        self.wait_for_secrets(written).await
    }

    fn certificate(&self, name: &str) -> Option<Confidential> {
        let name = CertificateName::new(name).ok()?;
        let secrets = self.api.fleet.secrets.decrypt_newest();
        secrets.ok()?.get(&name).cloned()
    }

    /// Searches the spec history for a revision in which `balancer` lists `instance`.
    fn was_registered(&self, balancer: &str, instance: &str) -> bool {
        let cluster = &self.api.fleet.cluster;
        let kind = DocumentKind::Spec;
        block_in_place(|| {
            let history = cluster.history(kind).unwrap_or_default().into_iter();
            let specs_mentioning_instance = history.filter_map(|header| {
                let document = cluster.revision(kind, header.id.revision).ok()??;
                Some(document).filter(|document| document.body().contains(instance))
            });
            let mut specs = specs_mentioning_instance.take(MAX_EARLIER_SPECS);
            specs.any(|document| {
                load(document.body())
                    .is_ok_and(|loaded| lists_instance(&loaded.spec, balancer, instance))
            })
        })
    }

    async fn instance_states(&self, ids: &BTreeSet<String>) -> Option<BTreeMap<String, String>> {
        let response = tokio::time::timeout(EC2_TIMEOUT, self.ec2.states(None, ids)).await;
        match response {
            Ok(Ok(states)) => Some(states),
            Ok(Err(error)) => {
                tracing::warn!(
                    error = with_causes(&error),
                    "cannot query instance states from EC2"
                );
                None
            }
            Err(_) => {
                tracing::warn!("timed out querying instance states from EC2");
                None
            }
        }
    }

    async fn server_stats(&self, backends: BTreeSet<String>) -> GatheredResults {
        self.api
            .queries
            .gather(&stats_request(backends), QueryOptions::default())
            .await
    }
}

/// Returns whether `instance` is in the `instances` or `except_instances` of `balancer`. The `except_instances` are
/// members of an Auto Scaling group that have been deregistered.
fn lists_instance(spec: &Spec, balancer: &str, instance: &str) -> bool {
    spec.load_balancers.iter().any(|load_balancer| {
        let mut instances = load_balancer
            .instances
            .iter()
            .chain(&load_balancer.except_instances);
        load_balancer.name == balancer && instances.any(|id| id == instance)
    })
}

impl ElbAdapter {
    /// Waits until the certificate change in `response` has been replicated to this node.
    async fn wait_for_secrets(
        &self,
        response: Result<tonic::Response<v1::WriteCertificateResponse>, tonic::Status>,
    ) -> Result<(), Failure> {
        let response = response.map_err(|status| Failure::Remote(Box::new(status)))?;
        response.get_ref().require_commit()?;
        let revision = response.into_inner().revision.unwrap_or_default().revision;
        if let Ok(revision) = revision.parse() {
            self.wait_for_revision(DocumentKind::Secrets, revision)
                .await;
        }
        Ok(())
    }

    /// Waits until this node has `revision` of a document, so that clients can read their own writes here. Returns
    /// whether the revision arrived in time. A committed write succeeds either way.
    async fn wait_for_revision(&self, kind: DocumentKind, revision: Revision) -> bool {
        let mut documents = self.api.fleet.cluster.document(kind);
        let replicated = documents.wait_for(|document| {
            let document = document.as_ref();
            document.is_some_and(|document| document.revision() >= revision)
        });
        let result = tokio::time::timeout(REPLICATION_TIMEOUT, replicated).await;
        matches!(result, Ok(Ok(_)))
    }
}

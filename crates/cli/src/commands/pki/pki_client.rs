//! A client for the RPCs that manage the fleet's certificate revocation lists (CRLs) and intermediate CA.

use std::time::Duration;

use hafleet_api::{WriteResponse as _, v1};
use hafleet_identity::certificate::Serial;
use hafleet_identity::revocation::CaId;
use hafleet_identity::{Holder, IssuedCertificate, UserName};
use hafleet_model::{NodeId, Revision};
use tokio::time::Instant;
use tonic::Code;

use super::admissions::{self, RevocationReport};
use super::sessions::EndedSessions;
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::note;

/// The time to wait for all nodes to fetch a new CRL after gossip announces it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct PkiClient {
    client: Client,
    /// The sessions that the CRLs published through this client have ended.
    pub(super) ended_sessions: EndedSessions,
}

impl PkiClient {
    pub(super) async fn connect(target: &Target) -> Result<Self, Failure> {
        let client = Client::connect(target).await?;
        Ok(Self {
            client,
            ended_sessions: EndedSessions::default(),
        })
    }

    /// Connects again, with the caller's current certificate.
    pub(super) async fn reconnect(&mut self, target: &Target) -> Result<(), Failure> {
        self.client = Client::connect(target).await?;
        Ok(())
    }

    /// Fetches the active CRLs of the CA `ca_id` from the agent, in DER format. The latest CRL comes first.
    pub(super) async fn fetch_crls(&mut self, ca_id: &CaId) -> Result<Vec<Vec<u8>>, Failure> {
        let ca_id = ca_id.to_string();
        let request = self
            .client
            .request(v1::GetRevocationsRequest { authority: ca_id });
        match self.client.admin.get_revocations(request).await {
            Ok(response) => {
                let v1::GetRevocationsResponse { list, others } = response.into_inner();
                Ok([vec![list], others].concat())
            }
            Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
            Err(status) => Err(status.into()),
        }
    }

    pub(super) async fn publish(
        &mut self,
        list: Vec<u8>,
    ) -> Result<v1::PublishRevocationsResponse, Failure> {
        let request = self.client.request(v1::PublishRevocationsRequest { list });
        let published = into_message(self.client.admin.publish_revocations(request).await)?;
        self.ended_sessions.add(&published);
        Ok(published)
    }

    /// Returns whether an agent has recorded a certificate for `holder`. If `holder` is a node or a node's intermediate
    /// CA, it is also enough that the node is a member of the fleet.
    pub(super) async fn knows(&mut self, holder: &Holder) -> Result<bool, Failure> {
        let path = holder.to_path();
        let listing = self.admissions().await;
        let has_session = |name: &UserName| {
            let mut sessions = listing.sessions.iter();
            sessions.any(|session| session.user == name.as_str())
        };
        let is_signed_in = matches!(holder, Holder::User(name) if has_session(name));
        let mut admissions = listing.admissions.iter();
        if is_signed_in || admissions.any(|admission| admission.holder == path) {
            return Ok(true);
        }
        let (Holder::Node(node) | Holder::IntermediateCa(node)) = holder else {
            return Ok(false);
        };
        let nodes = self.nodes().await?;
        Ok(nodes.iter().any(|known| known.id == node.as_str()))
    }

    /// Returns the agents' records of issued certificates, or only the reason why they are `missing`.
    pub(super) async fn admissions(&mut self) -> v1::ListAdmissionsResponse {
        let record = admissions::fetch_admissions(&mut self.client).await;
        record.unwrap_or_else(|failure| v1::ListAdmissionsResponse {
            missing: vec![failure.to_string()],
            ..v1::ListAdmissionsResponse::default()
        })
    }

    /// Returns the serial numbers of the recorded user certificates, and of the current certificates of the nodes and
    /// the intermediate CA. Omits those that cannot be fetched.
    pub(super) async fn known_serials(&mut self) -> Vec<Serial> {
        let request = self.client.request(v1::ListAdmissionsRequest {
            user_certificates: true,
        });
        let listing = into_message(self.client.admin.list_admissions(request).await);
        let record = listing.ok().and_then(|listing| listing.user_certificates);
        let users = record.unwrap_or_default().certificates.into_iter();
        let status = self.status().await.unwrap_or_default();
        let nodes = status.nodes.into_iter().filter_map(|node| node.certificate);
        let serials = users
            .map(|certificate| certificate.serial)
            .chain(nodes.map(|certificate| certificate.serial))
            .chain([status.issuer]);
        serials.filter_map(|serial| serial.parse().ok()).collect()
    }

    /// Cancels the unused join tokens that `users` created. Returns a report of those tokens, and of the users and
    /// nodes that `users` admitted to the fleet. Call this after revoking `users`.
    pub(super) async fn cancel_tokens_and_report(
        &mut self,
        users: &[UserName],
    ) -> RevocationReport {
        let mut report = RevocationReport::cancel_tokens_and_collect(&mut self.client, users).await;
        // `hafleet pki revoke` checks the names before it signs a CRL with the root CA.
        report.mark_known(users);
        report
    }

    /// Returns whether `node` advertises an address for join requests. A node does so if it has its own intermediate
    /// CA, but also while it stores a valid join token.
    pub(super) async fn accepts_joins(&mut self, node: &NodeId) -> Result<bool, Failure> {
        let nodes = self.nodes().await?;
        let mut nodes = nodes.iter().filter(|entry| entry.id == node.as_str());
        Ok(nodes.any(|entry| !entry.join_address.is_empty()))
    }

    pub(super) async fn confirm_propagation(
        &mut self,
        published: &v1::PublishRevocationsResponse,
    ) -> Result<(), Failure> {
        confirm_propagation(&mut self.client, published).await
    }

    pub(super) async fn status(&mut self) -> Result<v1::FleetStatus, Failure> {
        let request = self.client.request(v1::GetStatusRequest {});
        into_message(self.client.admin.get_status(request).await)
    }

    /// Stores an intermediate CA in the fleet. `replace` allows it to overwrite the current one.
    pub(super) async fn put_intermediate(
        &mut self,
        intermediate: &IssuedCertificate,
        replace: bool,
    ) -> Result<(), Failure> {
        let request = self.client.request(v1::PutIssuerRequest {
            certificate_pem: intermediate.certificate_pem.clone(),
            key_pem: intermediate.key_pem.clone(),
            replace,
            comment: String::new(),
        });
        let response = into_message(self.client.admin.put_issuer(request).await)?;
        Ok(response.require_commit()?)
    }

    /// Fails unless a quorum has stored the secrets, and they contain an intermediate CA.
    pub(super) async fn confirm_intermediate(&mut self) -> Result<(), Failure> {
        let request = self
            .client
            .request(v1::ConfirmRevisionsRequest { commit: true });
        let confirmed = into_message(self.client.admin.confirm_revisions(request).await)?;
        let confirmed = confirmed.secrets.parse::<Revision>().ok();
        // The status shows the contacted node's copy, which may still be on a fork that lost.
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        while confirmed.is_some() && Instant::now() < deadline {
            let request = self.client.request(v1::ListCertificatesRequest {});
            let local = into_message(self.client.admin.list_certificates(request).await)?.revision;
            let local = local.and_then(|info| info.revision.parse::<Revision>().ok());
            if local >= confirmed && !self.status().await?.issuer.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let message =
            "the leader has not confirmed this node's intermediate CA; run the command again";
        Err(Failure::new(Exit::Unreachable, message))
    }

    async fn nodes(&mut self) -> Result<Vec<v1::NodeStatus>, Failure> {
        Ok(self.status().await?.nodes)
    }
}

/// Waits for the `published` CRL to reach the live nodes, and warns about the nodes that lack it. With an empty
/// `published`, for a revocation that is about to be sent, warns only about the unreachable nodes.
pub(super) async fn confirm_propagation(
    client: &mut Client,
    published: &v1::PublishRevocationsResponse,
) -> Result<(), Failure> {
    let is_dead = |node: &v1::NodeStatus| node.liveness() == v1::node_status::Liveness::Dead;
    let lacks_crl = |node: &v1::NodeStatus| {
        let number = node.revocations.get(&published.authority);
        number.copied().unwrap_or_default() < published.number
            || (is_dead(node) && !published.unchanged)
    };
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    let pending = loop {
        let request = client.request(v1::GetStatusRequest {});
        let mut nodes = into_message(client.admin.get_status(request).await)?.nodes;
        nodes.retain(lacks_crl);
        if nodes.iter().all(is_dead) || Instant::now() >= deadline {
            break nodes;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if !pending.is_empty() {
        let ids: Vec<_> = pending.into_iter().map(|node| node.id).collect();
        note(&format!(
            "warning: the revocation has not reached {}; a node still accepts these certificates until it receives \
             the revocation. `hafleet status --output json` shows each node's CRL number",
            ids.join(", ")
        ));
    }
    Ok(())
}

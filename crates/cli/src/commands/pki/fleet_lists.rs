//! The lists of revoked certificates that a fleet has.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_identity::revocation::AuthorityId;
use hafleet_identity::{Holder, Issued, PersonName};
use hafleet_model::NodeId;
use tokio::time::Instant;
use tonic::Code;

use super::admissions::{self, RevocationReport};
use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::Target;

/// How long the other nodes are waited for to have a list: they fetch it when gossip tells them.
const SPREADING: Duration = Duration::from_secs(5);
/// Between two looks at whether they have.
const LOOK: Duration = Duration::from_millis(250);

/// The fleet, by way of one agent.
pub(super) struct FleetLists {
    client: Client,
}

impl FleetLists {
    pub(super) async fn connect(target: &Target) -> Result<Self, Failure> {
        let client = Client::connect(target).await?;
        Ok(Self { client })
    }

    /// The lists of `authority` that count where we ask, in DER.
    pub(super) async fn of(&mut self, authority: &AuthorityId) -> Result<Vec<Vec<u8>>, Failure> {
        let authority = authority.to_string();
        let request = self.client.request(v1::GetRevocationsRequest { authority });
        match self.client.admin.get_revocations(request).await {
            Ok(answer) => {
                let v1::GetRevocationsResponse { list, others } = answer.into_inner();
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
        answer(self.client.admin.publish_revocations(request).await)
    }

    /// Returns whether `holder` is a member of the fleet, or is in its record of admissions.
    pub(super) async fn knows(&mut self, holder: &Holder) -> Result<bool, Failure> {
        let path = holder.to_path();
        let admissions = self.admissions().await;
        if admissions.iter().any(|admission| admission.holder == path) {
            return Ok(true);
        }
        let (Holder::Node(node) | Holder::Issuer(node)) = holder else {
            return Ok(false);
        };
        let nodes = self.nodes().await?;
        Ok(nodes.iter().any(|known| known.id == node.as_str()))
    }

    /// Returns the fleet's record of admissions, which is empty if the agent has none.
    pub(super) async fn admissions(&mut self) -> Vec<v1::Admission> {
        let record = admissions::fetch(&mut self.client).await;
        record.unwrap_or_default().admissions
    }

    /// See [`RevocationReport::collect`].
    pub(super) async fn report(&mut self, users: &[PersonName]) -> RevocationReport {
        RevocationReport::collect(&mut self.client, users).await
    }

    /// Whether `node` has an issuer, as far as the fleet knows.
    pub(super) async fn has_issuer(&mut self, node: &NodeId) -> Result<bool, Failure> {
        let nodes = self.nodes().await?;
        let mut nodes = nodes.iter().filter(|known| known.id == node.as_str());
        Ok(nodes.any(|known| !known.join_address.is_empty()))
    }

    /// The live nodes that do not have list `number` of `authority`, after they had some time to fetch it.
    pub(super) async fn without(
        &mut self,
        authority: &str,
        number: u64,
    ) -> Result<Vec<String>, Failure> {
        let deadline = Instant::now() + SPREADING;
        loop {
            let nodes = self.nodes().await?;
            let live = nodes
                .iter()
                .filter(|node| node.liveness() != v1::node_status::Liveness::Dead);
            let without = live.filter(|node| {
                let has = node.revocations.get(authority);
                has.is_none_or(|has| *has < number)
            });
            let without: Vec<_> = without.map(|node| node.id.clone()).collect();
            if without.is_empty() || Instant::now() >= deadline {
                return Ok(without);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// The fleet as the asked agent sees it.
    pub(super) async fn status(&mut self) -> Result<v1::FleetStatus, Failure> {
        let request = self.client.request(v1::GetStatusRequest {});
        answer(self.client.admin.get_status(request).await)
    }

    /// Gives the fleet an issuer.
    pub(super) async fn put_issuer(
        &mut self,
        issuer: &Issued,
        replace: bool,
    ) -> Result<v1::WriteCertificateResponse, Failure> {
        let request = self.client.request(v1::PutIssuerRequest {
            certificate_pem: issuer.certificate_pem.clone(),
            key_pem: issuer.key_pem.clone(),
            replace,
            comment: String::new(),
        });
        answer(self.client.admin.put_issuer(request).await)
    }

    async fn nodes(&mut self) -> Result<Vec<v1::NodeStatus>, Failure> {
        Ok(self.status().await?.nodes)
    }
}

//! Peer RPCs for the fleet's PKI: revocation lists, join tokens and certificate renewal.

use hafleet_api::{Failure, WriteResponse as _, v1};
use hafleet_cluster::Cluster;
use hafleet_identity::IntermediateCa;
use hafleet_model::NodeId;
use tonic::Code;

use super::{Peer, default_request, status_message};

impl Peer {
    /// Fetches the peer's revocation lists for the CA `authority`. The result is empty if the peer has none.
    pub async fn revocations(mut self, authority: &str) -> Result<Vec<Vec<u8>>, String> {
        let authority = authority.to_owned();
        let message = v1::GetRevocationsRequest { authority };
        let response = self.admin.get_revocations(default_request(message)).await;
        match response.map(tonic::Response::into_inner) {
            // `list` is the latest CRL. `others` are earlier CRLs with revocations that the latest CRL lacks.
            Ok(response) => Ok([vec![response.list], response.others].concat()),
            Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
            Err(status) => Err(status_message(&status)),
        }
    }

    /// Fetches the *admissions* of `node`: its records of the certificates that the fleet has issued.
    pub async fn admissions(
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<Vec<v1::Admission>, String> {
        let request = v1::FetchAdmissionsRequest::default();
        let response = Self::fetch_admissions(cluster, node, request).await?;
        Ok(response.admissions)
    }

    /// Fetches the record of user certificates that `node` has stored.
    pub async fn user_certificates(
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<v1::UserCertificateRecord, String> {
        let request = v1::FetchAdmissionsRequest {
            user_certificates: true,
            ..v1::FetchAdmissionsRequest::default()
        };
        let response = Self::fetch_admissions(cluster, node, request).await?;
        let record = response.user_certificates;
        record.ok_or_else(|| format!("{node}: the response has no record of sessions"))
    }

    /// Fetches the certificates of the users who own the lb-agent tokens of `node`.
    pub async fn token_owners(
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<Vec<v1::UserCertificate>, String> {
        let request = v1::FetchAdmissionsRequest {
            token_owners: true,
            ..v1::FetchAdmissionsRequest::default()
        };
        let response = Self::fetch_admissions(cluster, node, request).await?;
        Ok(response.token_owners)
    }

    async fn fetch_admissions(
        cluster: &Cluster,
        node: &NodeId,
        request: v1::FetchAdmissionsRequest,
    ) -> Result<v1::ListAdmissionsResponse, String> {
        let mut peer = Self::for_node(cluster, node)?;
        // Only nodes may call this method. Do not use `default_request`, which would send it on behalf of the user.
        let response = peer.admin.fetch_admissions(request).await;
        peer.unpack(response)
    }

    pub async fn create_token(
        mut self,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Failure> {
        let response = self.admin.create_join_token(default_request(request)).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| Failure::Remote(Box::new(status)))
    }

    pub async fn tokens(mut self) -> Result<Vec<v1::JoinTokenInfo>, String> {
        let message = v1::ListJoinTokensRequest {
            this_node_only: true,
        };
        let response = self.admin.list_join_tokens(default_request(message)).await;
        self.unpack(response).map(|list| list.tokens)
    }

    /// Removes a join token from the peer. Returns whether the token existed.
    pub async fn remove_token(mut self, id: &str) -> Result<bool, Failure> {
        let message = v1::RemoveJoinTokenRequest {
            id: id.to_owned(),
            this_node_only: true,
        };
        match self.admin.remove_join_token(default_request(message)).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(Failure::Remote(Box::new(status))),
        }
    }

    /// Asks the peer to store the fleet's intermediate CA (the *issuer*). The peer must be the leader.
    pub async fn put_issuer(mut self, intermediate_ca: &IntermediateCa) -> Result<(), String> {
        let intermediate_ca = intermediate_ca.to_pem();
        let request = v1::PutIssuerRequest {
            certificate_pem: intermediate_ca.certificate_pem,
            key_pem: intermediate_ca.key_pem,
            ..v1::PutIssuerRequest::default()
        };
        let response = self.admin.put_issuer(default_request(request)).await;
        let response = response.map_err(|status| status_message(&status))?;
        response
            .get_ref()
            .require_commit()
            .map_err(|error| error.to_string())
    }

    /// Sends a certificate signing request for this node's new key to the peer, and returns the PEM certificate.
    pub async fn renew(mut self, request: Vec<u8>) -> Result<String, String> {
        let message = v1::RenewCertificateRequest { request };
        let response = self.admin.renew_certificate(default_request(message)).await;
        response
            .map(|response| response.into_inner().certificate_pem)
            .map_err(|status| status_message(&status))
    }
}

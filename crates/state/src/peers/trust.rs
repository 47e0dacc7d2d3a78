//! What other nodes are asked about certificates: lists of revoked ones, tokens, renewal.

use hafleet_api::{Failure, v1};
use hafleet_cluster::Cluster;
use hafleet_identity::Issuer;
use hafleet_model::NodeId;
use tonic::Code;

use super::{Peer, question, words};

impl Peer {
    /// The other node's lists of `authority`; none when it has none.
    pub async fn revocations(mut self, authority: &str) -> Result<Vec<Vec<u8>>, String> {
        let authority = authority.to_owned();
        let message = v1::GetRevocationsRequest { authority };
        let answer = self.admin.get_revocations(question(message)).await;
        match answer.map(tonic::Response::into_inner) {
            Ok(answer) => Ok([vec![answer.list], answer.others].concat()),
            Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
            Err(status) => Err(words(&status)),
        }
    }

    /// Fetches the record of admissions from `node`.
    pub async fn admissions(
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<Vec<v1::Admission>, String> {
        let mut peer = Self::named(cluster, node)?;
        // Not in the name of the user whose call this serves: only nodes may call this method.
        let request = v1::FetchAdmissionsRequest {};
        match peer.admin.fetch_admissions(request).await {
            Err(status) if status.code() == Code::Unimplemented => Err(format!(
                "{node}: agents before 0.4.0 do not record the certificates that they issue"
            )),
            response => peer.said(response).map(|list| list.admissions),
        }
    }

    /// Has the other node make a join token.
    pub async fn create_token(
        mut self,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Failure> {
        let answer = self.admin.create_join_token(question(request)).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| Failure::Answered(Box::new(status)))
    }

    /// The join tokens of the other node.
    pub async fn tokens(mut self) -> Result<Vec<v1::JoinTokenInfo>, String> {
        let message = v1::ListJoinTokensRequest {
            this_node_only: true,
        };
        let answer = self.admin.list_join_tokens(question(message)).await;
        self.said(answer).map(|list| list.tokens)
    }

    /// Has the other node take a join token back. Whether it had it.
    pub async fn remove_token(mut self, id: &str) -> Result<bool, Failure> {
        let message = v1::RemoveJoinTokenRequest {
            id: id.to_owned(),
            this_node_only: true,
        };
        match self.admin.remove_join_token(question(message)).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(Failure::Answered(Box::new(status))),
        }
    }

    /// Has the other node, which leads, store `issuer` as the fleet's.
    pub async fn put_issuer(mut self, issuer: &Issuer) -> Result<(), String> {
        let issuer = issuer.to_pem();
        let request = v1::PutIssuerRequest {
            certificate_pem: issuer.certificate_pem,
            key_pem: issuer.key_pem,
            ..v1::PutIssuerRequest::default()
        };
        let answer = self.admin.put_issuer(question(request)).await;
        answer.map(drop).map_err(|status| words(&status))
    }

    /// Has the other node's issuer certify a new key for this node.
    pub async fn renew(mut self, request: Vec<u8>) -> Result<String, String> {
        let message = v1::RenewCertificateRequest { request };
        let answer = self.admin.renew_certificate(question(message)).await;
        answer
            .map(|answer| answer.into_inner().certificate_pem)
            .map_err(|status| words(&status))
    }
}

//! Calls about lists of revoked certificates, join tokens of the nodes that have an issuer, and renewal.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use hafleet_api::call::{Answer, Intent, author, caller, note};
use hafleet_api::{Failure, v1};
use hafleet_controllers::certificates::writer::CertificateWriter;
use hafleet_identity::certificate::{self, CertificateFacts};
use hafleet_identity::{Caller, Issuer, RevokeRequest};
use hafleet_model::{NodeId, with_causes};
use hafleet_state::{Fleet, Peer};
use tonic::{Request, Response, Status};

use super::joins::Issuing;
use super::revocations::{RevocationStore, TakeError};

/// The handles of the RPCs about identities.
#[derive(Clone)]
pub(crate) struct TrustApi {
    pub(crate) fleet: Fleet,
    pub(crate) revocations: RevocationStore,
    pub(crate) issuing: Arc<Issuing>,
    pub(crate) certificates: CertificateWriter,
}

/// Takes a list of revoked certificates for the whole fleet.
pub(crate) async fn publish_revocations(
    trust: &TrustApi,
    request: Request<v1::PublishRevocationsRequest>,
) -> Answer<v1::PublishRevocationsResponse> {
    let published = taken(trust, &request.get_ref().list).await?;
    let v1::PublishRevocationsResponse {
        authority, number, ..
    } = &published;
    note(&request).about(format!("list {number} of {authority}"));
    Ok(Response::new(published))
}

/// Takes a list, and waits a moment for the others to have it: what is written next, such as a new key, has to be safe from those
/// whom the list names.
pub(crate) async fn taken(
    trust: &TrustApi,
    list: &[u8],
) -> Result<v1::PublishRevocationsResponse, Failure> {
    let taken = trust.revocations.take(list);
    let (list, is_newer) = taken.map_err(|error| match error {
        TakeError::Bad(error) => Failure::invalid("list", error.to_string()),
        error @ TakeError::Unkept { .. } => Failure::Internal(error.to_string()),
    })?;
    trust.revocations.tell(&trust.fleet.cluster);
    trust
        .revocations
        .wait_for_others(&trust.fleet.cluster)
        .await;
    Ok(v1::PublishRevocationsResponse {
        authority: list.authority().to_string(),
        number: list.number(),
        revoked: u32::try_from(list.revoked().len()).unwrap_or(u32::MAX),
        unchanged: !is_newer,
    })
}

/// The lists of an authority that this node holds, in DER, the newest first.
pub(crate) async fn get_revocations(
    trust: &TrustApi,
    request: Request<v1::GetRevocationsRequest>,
) -> Answer<v1::GetRevocationsResponse> {
    let authority = &request.get_ref().authority;
    let mut lists = trust.revocations.lists(authority).into_iter();
    let list = lists.next().ok_or_else(|| {
        let authority = authority.chars().take(40).collect();
        Failure::UnknownRevocations(authority)
    })?;
    Ok(Response::new(v1::GetRevocationsResponse {
        list,
        others: lists.collect(),
    }))
}

/// Makes a token here, or has a node do it that has an issuer.
pub(crate) async fn create_token(
    trust: &TrustApi,
    request: Request<v1::CreateJoinTokenRequest>,
) -> Answer<v1::CreateJoinTokenResponse> {
    let (note, author) = (note(&request), caller(&request)?.clone());
    if trust.confirm_caller(&author).await?.is_temporary {
        // A node's key gives lasting admin access.
        return Err(Failure::TemporaryCertificate("cannot create join tokens").into());
    }
    let request = request.into_inner();
    let node = match request.node_id.as_str() {
        "" => "any new node".to_owned(),
        node => node.to_owned(),
    };
    note.about(node.as_str());
    let is_meant = request.issuer.is_empty() || request.issuer == trust.fleet.node.as_str();
    let created = match is_meant && trust.issuing.issuer().is_ok() {
        true => trust.issuing.create(&request, &author).await?,
        false => trust.create_token_elsewhere(request).await?,
    };
    if let Some(info) = &created.info {
        note.about(format!("{} for {node}", info.id));
    }
    Ok(Response::new(created))
}

/// The join tokens of all nodes or of this one.
pub(crate) async fn list_tokens(
    trust: &TrustApi,
    request: Request<v1::ListJoinTokensRequest>,
) -> Answer<v1::ListJoinTokensResponse> {
    let mut listed = v1::ListJoinTokensResponse {
        tokens: trust.issuing.list(),
        missing: Vec::new(),
    };
    if !request.get_ref().this_node_only {
        let ask = |node: NodeId| async move {
            match Peer::to(&trust.fleet.cluster, &node) {
                Ok(peer) => peer.tokens().await,
                Err(error) => Err(format!("{node}: {error}")),
            }
        };
        listed.missing = trust.fleet.ask_others(ask, &mut listed.tokens).await;
    }
    Ok(Response::new(listed))
}

/// Takes a join token back, on all nodes or on this one.
pub(crate) async fn remove_token(
    trust: &TrustApi,
    request: Request<v1::RemoveJoinTokenRequest>,
) -> Answer<v1::RemoveJoinTokenResponse> {
    let note = note(&request);
    let v1::RemoveJoinTokenRequest { id, this_node_only } = request.into_inner();
    note.about(id.as_str());
    let removed_by = |issuer: &NodeId| {
        Ok(Response::new(v1::RemoveJoinTokenResponse {
            issuer: issuer.to_string(),
        }))
    };
    if trust.issuing.remove(&id)? {
        return removed_by(&trust.fleet.node);
    }
    let others = if this_node_only {
        Vec::new()
    } else {
        trust.fleet.others()
    };
    for issuer in others {
        if Peer::to(&trust.fleet.cluster, &issuer)?
            .remove_token(&id)
            .await?
        {
            return removed_by(&issuer);
        }
    }
    Err(Failure::UnknownToken(id).into())
}

/// Gives the fleet an issuer, where this node leads. Only a person replaces one that is good.
pub(crate) async fn put_issuer(
    trust: &TrustApi,
    request: Request<v1::PutIssuerRequest>,
) -> Answer<v1::WriteCertificateResponse> {
    let (note, author) = (note(&request), author(&request)?);
    let is_node = caller(&request)?.identity.node_id().is_some();
    let request = request.into_inner();
    let pem = [&*request.certificate_pem, &request.key_pem];
    let files = ["certificate_pem", "key_pem"].map(Path::new);
    let issuer = Issuer::from_pem(&trust.fleet.name, pem, files);
    let issuer = issuer.map_err(|error| Failure::invalid("certificate_pem", error.to_string()))?;
    note.about(issuer.facts().serial.to_string());
    let intent = Intent::new(author, request.comment, false);
    let credentials = trust.revocations.credentials();
    let replace = request.replace && !is_node;
    let people = credentials.lists_by_issuers();
    let put = trust
        .certificates
        .put_issuer(&issuer, credentials, replace, &intent);
    let written = put.await?;
    if !people.is_empty() && !written.is_unchanged {
        // Who was revoked by the old issuer stays so.
        let earlier = people.iter().map(AsRef::as_ref);
        let list = issuer.revoke(earlier, &RevokeRequest::default(), SystemTime::now());
        let list = list.map_err(|error| Failure::Internal(with_causes(&error)))?;
        credentials.know_issuer(issuer);
        taken(trust, list.as_bytes()).await?;
    }
    Ok(written.answer(&note))
}

/// Certifies a new key for whoever calls, with the names that they have.
pub(crate) async fn renew(
    trust: &TrustApi,
    request: Request<v1::RenewCertificateRequest>,
) -> Answer<v1::RenewCertificateResponse> {
    let caller = caller(&request)?.clone();
    if let Some(node) = &caller.via {
        // It could keep the key.
        let words = format!("the request was relayed by node {node}; renewal requires a direct connection to an agent");
        return Err(Status::permission_denied(words));
    }
    trust.confirm_caller(&caller).await?;
    trust.issuing.issuer().map_err(Failure::NoIssuer)?;
    Ok(Response::new(v1::RenewCertificateResponse {
        certificate_pem: trust.issuing.renew(&caller, &request.get_ref().request)?,
        revocations_pem: trust.revocations.credentials().revocations().to_pem(),
    }))
}

impl TrustApi {
    /// Checks the certificate of `caller` again before a call that grants lasting access, and returns its facts.
    ///
    /// An agent accepts connections as soon as it starts, and may have missed revocations while it was down. This waits until it has
    /// fetched them from the peers that answer.
    pub(crate) async fn confirm_caller(&self, caller: &Caller) -> Result<CertificateFacts, Status> {
        // The first node of a new fleet has no peers to wait for.
        if self.fleet.specs.document().is_some() {
            self.fleet.cluster.revocation_check().over().await;
        }
        let facts = certificate::facts(&caller.certificate);
        let facts = facts.map_err(|error| Failure::Internal(error.to_string()))?;
        match (self.revocations.credentials().revocations()).is_revoked(&facts.revocable()) {
            true => Err(Status::permission_denied(
                "your certificate has been revoked",
            )),
            false => Ok(facts),
        }
    }

    async fn create_token_elsewhere(
        &self,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Failure> {
        let mut issuers = self.issuers();
        if !request.issuer.is_empty() {
            issuers.retain(|node| node.as_str() == request.issuer);
        }
        let Some(issuer) = issuers.first() else {
            return Err(Failure::NoIssuer(match request.issuer.as_str() {
                "" => "no live node has an intermediate CA".to_owned(),
                named => format!("node {named} is not live or has no intermediate CA"),
            }));
        };
        let request = v1::CreateJoinTokenRequest {
            issuer: issuer.to_string(),
            ..request
        };
        let peer = Peer::to(&self.fleet.cluster, issuer)?;
        peer.create_token(request).await
    }

    /// The other live nodes that have an issuer of their own, or a token that is good.
    fn issuers(&self) -> Vec<NodeId> {
        let view = self.fleet.cluster.view();
        let view = view.borrow();
        let live = view.live_peers();
        let issuers = live.filter(|member| member.report.join_address.is_some());
        issuers.map(|member| member.report.id.clone()).collect()
    }
}

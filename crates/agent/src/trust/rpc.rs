//! RPC handlers for certificate revocation lists (CRLs), join tokens, the intermediate CA and renewal.
//!
//! The API uses `issuer` in two senses. A join token's `issuer` field is the node that stores the token. In the RPC
//! name `PutIssuer`, it means the intermediate CA. A CRL's `authority` field is the CA that signed the CRL.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::join_all;
use hafleet_api::call::{RpcResult, WriteIntent, audit_context, author, caller};
use hafleet_api::{Failure, v1};
use hafleet_controllers::certificates::writer::CertificateWriter;
use hafleet_identity::certificate::{self, CertificateDetails};
use hafleet_identity::{Caller, IntermediateCa, RevokeRequest};
use hafleet_model::{NodeId, with_causes};
use hafleet_state::{Fleet, Peer};
use jiff::Timestamp;
use tonic::{Request, Response, Status};

use super::access::AccessCheck;
use super::joins::Enrollment;
use super::revocations::{AddCrlError, RevocationStore};
use super::user_certificates::seconds;

const MAX_AUTHORITY_CHARS_IN_ERROR: usize = 40;

#[derive(Clone)]
pub(crate) struct TrustApi {
    pub(crate) fleet: Fleet,
    pub(crate) revocations: RevocationStore,
    pub(crate) enrollment: Arc<Enrollment>,
    pub(crate) certificates: CertificateWriter,
}

pub(crate) async fn publish_revocations(
    trust: &TrustApi,
    request: Request<v1::PublishRevocationsRequest>,
) -> RpcResult<v1::PublishRevocationsResponse> {
    let published = publish_and_count_sessions(trust, &request.get_ref().list).await?;
    let v1::PublishRevocationsResponse {
        authority, number, ..
    } = &published;
    audit_context(&request).set_subject(format!("list {number} of {authority}"));
    Ok(Response::new(published))
}

/// Publishes the CRL `list`, and counts the sessions that it ends. The count comes last, so that a slow peer cannot delay
/// the revocation.
pub(crate) async fn publish_and_count_sessions(
    trust: &TrustApi,
    list: &[u8],
) -> Result<v1::PublishRevocationsResponse, Failure> {
    let before = AccessCheck::new(trust.revocations.credentials());
    let published = publish_crl(trust, list).await?;
    let after = AccessCheck {
        now: before.now,
        ..AccessCheck::new(trust.revocations.credentials())
    };
    let (certificates, missing) = trust.collect_user_certificates().await;
    let ended = certificates
        .iter()
        .filter(|entry| before.is_active_session(entry) && !after.is_active_session(entry));
    Ok(v1::PublishRevocationsResponse {
        ended_sessions: Some(u32::try_from(ended.count()).unwrap_or(u32::MAX)),
        missing_sessions: missing.into_iter().collect(),
        ..published
    })
}

/// Adds the CRL `list` (DER or PEM), and waits briefly for the peers to receive it.
///
/// The wait matters because the caller may store a new private key right after this call. A revoked node could fetch
/// that key from a peer that does not have the CRL yet.
pub(crate) async fn publish_crl(
    trust: &TrustApi,
    list: &[u8],
) -> Result<v1::PublishRevocationsResponse, Failure> {
    let result = trust.revocations.add(list);
    let (crl, was_applied) = result.map_err(|error| match error {
        AddCrlError::Invalid(error) => Failure::invalid("list", error.to_string()),
        error @ AddCrlError::Write { .. } => Failure::Internal(error.to_string()),
    })?;
    trust.revocations.announce(&trust.fleet.cluster);
    trust
        .revocations
        .wait_for_propagation(&trust.fleet.cluster)
        .await;
    Ok(v1::PublishRevocationsResponse {
        authority: crl.signer().to_string(),
        number: crl.number(),
        revoked: u32::try_from(crl.revoked().len()).unwrap_or(u32::MAX),
        unchanged: !was_applied,
        ..v1::PublishRevocationsResponse::default()
    })
}

/// Returns the DER-encoded CRLs that this node has from the requested CA. The response has the newest CRL in `list`,
/// and the rest in `others`.
pub(crate) async fn get_revocations(
    trust: &TrustApi,
    request: Request<v1::GetRevocationsRequest>,
) -> RpcResult<v1::GetRevocationsResponse> {
    let authority = &request.get_ref().authority;
    let mut lists = trust.revocations.lists(authority).into_iter();
    let list = lists.next().ok_or_else(|| {
        let authority = authority
            .chars()
            .take(MAX_AUTHORITY_CHARS_IN_ERROR)
            .collect();
        Failure::UnknownRevocations(authority)
    })?;
    Ok(Response::new(v1::GetRevocationsResponse {
        list,
        others: lists.collect(),
    }))
}

/// Creates a join token on this node, or forwards the request to a node that has an intermediate CA.
pub(crate) async fn create_token(
    trust: &TrustApi,
    request: Request<v1::CreateJoinTokenRequest>,
) -> RpcResult<v1::CreateJoinTokenResponse> {
    let audit = audit_context(&request);
    let creator = caller(&request)?.clone();
    let creator_certificate = trust.confirm_caller(&creator).await?;
    if creator_certificate.is_temporary {
        // A join token would let this caller obtain a node certificate, and so turn temporary access into permanent
        // admin access.
        return Err(Failure::TemporaryCertificate("cannot create join tokens").into());
    }
    let request = request.into_inner();
    let node = match request.node_id.as_str() {
        "" => "any new node".to_owned(),
        node => node.to_owned(),
    };
    audit.set_subject(node.as_str());

    let may_create_here = request.issuer.is_empty() || request.issuer == trust.fleet.node.as_str();
    let created = match may_create_here && trust.enrollment.signing_ca().is_ok() {
        true => trust.enrollment.create_token(&request, &creator).await?,
        false => trust.create_token_on_peer(request).await?,
    };
    if let Some(info) = &created.info {
        audit.set_subject(format!("{} for {node}", info.id));
    }
    Ok(Response::new(created))
}

pub(crate) async fn list_tokens(
    trust: &TrustApi,
    request: Request<v1::ListJoinTokensRequest>,
) -> RpcResult<v1::ListJoinTokensResponse> {
    let mut response = v1::ListJoinTokensResponse {
        tokens: trust.enrollment.list_tokens(),
        missing: Vec::new(),
    };
    if !request.get_ref().this_node_only {
        let fetch_tokens = |node: NodeId| async move {
            match Peer::new(&trust.fleet.cluster, &node) {
                Ok(peer) => peer.tokens().await,
                Err(error) => Err(format!("{node}: {error}")),
            }
        };
        response.missing = trust
            .fleet
            .query_peers(fetch_tokens, &mut response.tokens)
            .await;
    }
    Ok(Response::new(response))
}

/// Removes a join token from the node that stores it. With `this_node_only`, peers are not tried.
pub(crate) async fn remove_token(
    trust: &TrustApi,
    request: Request<v1::RemoveJoinTokenRequest>,
) -> RpcResult<v1::RemoveJoinTokenResponse> {
    let audit = audit_context(&request);
    let v1::RemoveJoinTokenRequest { id, this_node_only } = request.into_inner();
    audit.set_subject(id.as_str());
    let removed_by = |issuer: &NodeId| {
        Ok(Response::new(v1::RemoveJoinTokenResponse {
            issuer: issuer.to_string(),
        }))
    };
    if trust.enrollment.remove_token(&id)? {
        return removed_by(&trust.fleet.node);
    }
    if this_node_only {
        return Err(Failure::UnknownToken(id).into());
    }
    for issuer in trust.fleet.live_peers() {
        let was_removed = Peer::new(&trust.fleet.cluster, &issuer)?
            .remove_token(&id)
            .await?;
        if was_removed {
            return removed_by(&issuer);
        }
    }
    Err(Failure::UnknownToken(id).into())
}

/// Stores the fleet's intermediate CA. Runs on the leader. Only a user, not a node, may replace a CA that is still
/// valid.
pub(crate) async fn put_issuer(
    trust: &TrustApi,
    request: Request<v1::PutIssuerRequest>,
) -> RpcResult<v1::WriteCertificateResponse> {
    let audit = audit_context(&request);
    let author = author(&request)?;
    let is_node = caller(&request)?.identity.node_id().is_some();
    let request = request.into_inner();
    let pem = [&*request.certificate_pem, &request.key_pem];
    // In error messages, the request's field names stand in for file names.
    let source_names = ["certificate_pem", "key_pem"].map(Path::new);
    let ca = IntermediateCa::from_pem(&trust.fleet.name, pem, source_names);
    let ca = ca.map_err(|error| Failure::invalid("certificate_pem", error.to_string()))?;
    audit.set_subject(ca.details().serial.to_string());

    let force = false;
    let intent = WriteIntent::new(author, request.comment, force);
    let credentials = trust.revocations.credentials();
    let replace = request.replace && !is_node;
    let old_ca_crls = credentials.intermediate_ca_crls();
    let put = trust
        .certificates
        .put_intermediate_ca(&ca, credentials, replace, &intent);
    let written = put.await?;

    // The write may only have committed the existing CA.
    let secrets = trust.fleet.secrets.decrypt_newest();
    let is_ignored =
        secrets.is_ok_and(|secrets| secrets.intermediate_ca() != Some(&ca.to_secret()));
    if !old_ca_crls.is_empty() && !written.is_unchanged && !is_ignored {
        // Copy the old CA's revocations into a CRL of the new CA, so that revoked users stay revoked.
        let previous_crls = old_ca_crls.iter().map(AsRef::as_ref);
        let list = ca.revoke(previous_crls, &RevokeRequest::default(), SystemTime::now());
        let list = list.map_err(|error| Failure::Internal(with_causes(&error)))?;
        credentials.set_intermediate_ca(ca);
        publish_crl(trust, list.as_bytes()).await?;
    }
    Ok(written.into_response(&audit))
}

/// Issues a certificate for the caller's new key, with the same names as the current certificate.
pub(crate) async fn renew(
    trust: &TrustApi,
    request: Request<v1::RenewCertificateRequest>,
) -> RpcResult<v1::RenewCertificateResponse> {
    let caller = caller(&request)?.clone();
    if let Some(node) = &caller.via {
        // Reject relayed requests, because the relaying node could replace the caller's key with its own.
        let message = format!(
            "the request was relayed by node {node}; renewal requires a direct connection to an agent"
        );
        return Err(Status::permission_denied(message));
    }
    trust.confirm_caller(&caller).await?;
    // Check for a CA first, because `Enrollment::renew` reports a missing CA only as an internal error.
    trust
        .enrollment
        .signing_ca()
        .map_err(Failure::NoIntermediateCa)?;
    let csr = &request.get_ref().request;
    Ok(Response::new(v1::RenewCertificateResponse {
        certificate_pem: trust.enrollment.renew(&caller, csr)?,
        revocations_pem: trust.revocations.credentials().revocations().to_pem(),
    }))
}

impl TrustApi {
    /// Verifies that the certificate of `caller` is not revoked, and returns the certificate's details. Calls that
    /// grant long-term access use this extra check.
    ///
    /// The agent may have missed revocations while it was down, so it first waits for the CRLs of reachable peers.
    pub(crate) async fn confirm_caller(
        &self,
        caller: &Caller,
    ) -> Result<CertificateDetails, Status> {
        // Skip the wait if there is no spec yet. This may be the first node of a new fleet, with no peers to wait for.
        if self.fleet.specs.document().is_some() {
            self.fleet
                .cluster
                .revocation_check()
                .wait_until_finished()
                .await;
        }
        let details = certificate::parse_der(&caller.certificate);
        let details = details.map_err(|error| Failure::Internal(error.to_string()))?;
        let revocations = self.revocations.credentials().revocations();
        match revocations.is_revoked(&details.revocation_key()) {
            true => Err(Status::permission_denied(
                "your certificate has been revoked",
            )),
            false => Ok(details),
        }
    }

    /// Returns the user certificates that the live nodes know, and the reasons why others may exist.
    pub(crate) async fn collect_user_certificates(
        &self,
    ) -> (Vec<v1::UserCertificate>, BTreeSet<String>) {
        let store = &self.enrollment.user_certificates;
        let live_peers = BTreeSet::from_iter(self.fleet.live_peers());
        let fetches = live_peers
            .iter()
            .map(|node| store.fetch_and_merge(&self.fleet.cluster, node));
        let failures = join_all(fetches).await.into_iter().filter_map(Result::err);
        let mut missing: BTreeSet<_> = failures.collect();

        // Dead nodes were not queried. Report them as missing too, unless they no longer count towards the quorum.
        let view = self.fleet.view();
        let unreachable = view.members.iter().filter(|member| {
            member.is_counted && !member.is_self && !live_peers.contains(&member.report.id)
        });
        missing.extend(unreachable.map(|member| format!("{}: unreachable", member.report.id)));

        let record = store.snapshot();
        if record.incomplete_until.is_some() {
            let until = Timestamp::from_second(seconds(record.incomplete_until));
            missing.insert(format!(
                "sessions may be unrecorded until {}, because the record overflowed, or a node started without one",
                until.unwrap_or(Timestamp::MAX)
            ));
        }
        (record.certificates, missing)
    }

    /// Forwards `request` to the peer `request.issuer`. If that field is empty, uses the first peer that accepts joins.
    async fn create_token_on_peer(
        &self,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Failure> {
        let mut eligible_peers = self.peers_accepting_joins();
        if !request.issuer.is_empty() {
            eligible_peers.retain(|node| node.as_str() == request.issuer);
        }
        let Some(issuer) = eligible_peers.first() else {
            return Err(Failure::NoIntermediateCa(match request.issuer.as_str() {
                "" => "no live node has an intermediate CA".to_owned(),
                requested => format!("node {requested} is not live or has no intermediate CA"),
            }));
        };
        let request = v1::CreateJoinTokenRequest {
            issuer: issuer.to_string(),
            ..request
        };
        let peer = Peer::new(&self.fleet.cluster, issuer)?;
        peer.create_token(request).await
    }

    /// Returns the live peers that accept joins. A peer accepts joins if its `agent.toml` configures an intermediate
    /// CA, or if it stores a valid join token.
    fn peers_accepting_joins(&self) -> Vec<NodeId> {
        let view = self.fleet.cluster.view();
        let view = view.borrow();
        let live = view.live_peers();
        let accepting = live.filter(|member| member.report.join_address.is_some());
        accepting.map(|member| member.report.id.clone()).collect()
    }
}

//! RPC handlers that issue and revoke user certificates with the fleet's intermediate CA. Other handlers list
//! *admissions*, which are the records of issued certificates. In the released RPC names, "person" means a user.

use std::time::{Duration, SystemTime};

use futures_util::future::{join_all, join3};
use hafleet_api::call::{RpcResult, audit_context, caller, required};
use hafleet_api::convert::timestamp_at;
use hafleet_api::{Failure, v1};
use hafleet_identity::root_ca::CERTIFICATE_VALIDITY;
use hafleet_identity::{
    Holder, IntermediateCa, IssueRequest, Principal, RevokeRequest, Role, UserName,
    wait_for_next_cutoff,
};
use hafleet_kit::block_in_place;
use hafleet_model::{NodeId, with_causes};
use hafleet_state::Peer;
use jiff::Timestamp;
use tonic::{Request, Response};

use super::access::AccessCheck;
use super::admissions::FETCH_TIMEOUT;
use super::rpc::{TrustApi, publish_and_count_sessions};
use super::user_certificates::{seconds, to_message};

/// Issues a user certificate. In `CertifyPersonRequest`, the field `request` is the CSR, and `lasting` is the TTL.
pub(crate) async fn certify(
    trust: &TrustApi,
    request: Request<v1::CertifyPersonRequest>,
) -> RpcResult<v1::CertifyPersonResponse> {
    let audit = audit_context(&request);
    let caller = caller(&request)?.clone();
    let request = request.into_inner();
    let name: UserName = required("name", &request.name)?;
    let role: Role = required("role", &request.role)?;
    let principal = Principal::User { name, role };
    audit.set_subject(principal.to_string());

    // A caller with a node certificate may call only the agent of that same node. Such a caller gains no new access,
    // because it has the node's key and therefore is already root on this machine.
    let calling_node = caller.identity.node_id();
    if calling_node.is_some_and(|node| *node != trust.fleet.node) {
        let denied = Failure::Denied {
            caller: caller.identity.principal.to_string(),
            method: "CertifyPerson",
            needed: Role::Admin.as_str(),
        };
        return Err(denied.into());
    }

    let ttl = match request.lasting {
        Some(requested) => Duration::try_from(requested)
            .map_err(|_| Failure::invalid("lasting", "must not be negative"))?,
        None => CERTIFICATE_VALIDITY,
    };
    let caller_certificate = trust.confirm_caller(&caller).await?;
    let ttl = ttl.min(CERTIFICATE_VALIDITY);

    // A caller with a temporary certificate must not extend their access by issuing a certificate that lasts longer.
    let would_outlive_caller =
        || !request.temporary || Timestamp::now() + ttl > caller_certificate.not_after;
    if caller_certificate.is_temporary && would_outlive_caller() {
        let reason = "can issue only certificates with an earlier --expires-in";
        return Err(Failure::TemporaryCertificate(reason).into());
    }

    let credentials = trust.revocations.credentials();
    let revocations = credentials.revocations();
    let issue_request = IssueRequest {
        is_temporary: request.temporary,
        valid_for: ttl,
        revoked_before: revocations.revoked_before(&Holder::from(&principal)),
        ..IssueRequest::new(principal)
    };
    let ca = trust.require_intermediate_ca().await?;
    let result = ca.sign_csr(&request.request, &issue_request, SystemTime::now());
    let certificate_pem =
        result.map_err(|error| Failure::invalid("request", with_causes(&error)))?;
    let admitted_by = Holder::from(&caller.identity.principal);
    let recorded = trust
        .enrollment
        .record_admission(&certificate_pem, &admitted_by);
    recorded.map_err(Failure::Internal)?;
    let certificates = &trust.enrollment.user_certificates;
    certificates.record_issued(&certificate_pem);
    Ok(Response::new(v1::CertifyPersonResponse {
        certificate_pem,
        authorities_pem: credentials.root_cas_pem(),
        revocations_pem: revocations.to_pem(),
    }))
}

/// Revokes all certificates of a user. The other agents fetch the new certificate revocation list (CRL).
pub(crate) async fn revoke(
    trust: &TrustApi,
    request: Request<v1::RevokePersonRequest>,
) -> RpcResult<v1::PublishRevocationsResponse> {
    let audit = audit_context(&request);
    let name: UserName = required("name", &request.get_ref().name)?;
    audit.set_subject(name.to_string());
    trust.confirm_caller(caller(&request)?).await?;
    let ca = trust.require_intermediate_ca().await?;
    let credentials = trust.revocations.credentials();
    let holder = Holder::User(name);
    let previous_cutoff = credentials.revocations().revoked_before(&holder);
    let cutoff = wait_for_next_cutoff(previous_cutoff).await;
    let previous_crls = credentials.intermediate_ca_crls();
    let revoke_request = RevokeRequest {
        serials: Vec::new(),
        holders: vec![holder],
    };
    let previous_crls = previous_crls.iter().map(AsRef::as_ref);
    let crl = ca.revoke(previous_crls, &revoke_request, cutoff);
    let crl = crl.map_err(|error| Failure::Internal(with_causes(&error)))?;

    // Make this node trust the CA that signed the CRL. The certificate renewal loop may not have done so yet.
    credentials.set_intermediate_ca(ca);
    let published = publish_and_count_sessions(trust, crl.as_bytes()).await?;
    Ok(Response::new(published))
}

/// Lists the admissions and sessions that the reachable nodes know, and the reasons why others may exist.
pub(crate) async fn list_admissions(
    trust: &TrustApi,
    request: Request<v1::ListAdmissionsRequest>,
) -> RpcResult<v1::ListAdmissionsResponse> {
    let admission_store = &trust.enrollment.admissions;
    let live_peers = trust.fleet.live_peers();
    let fetches = live_peers
        .iter()
        .map(|node| admission_store.fetch_and_merge(&trust.fleet.cluster, node));
    let (results, (certificates, mut missing), (mut owners, owner_errors)) = join3(
        join_all(fetches),
        trust.collect_user_certificates(),
        trust.collect_token_owners(),
    )
    .await;
    missing.extend(results.into_iter().filter_map(Result::err));
    missing.extend(owner_errors);

    let check = AccessCheck::new(trust.revocations.credentials());
    let ca = trust.enrollment.ca_provider.current();
    let ca_replaced_at = ca.and_then(|ca| check.replacement_time(ca.details()));
    owners.extend_from_slice(&certificates);
    let admissions = check.annotate(admission_store.list(), &owners, ca_replaced_at);
    let record = || trust.enrollment.user_certificates.snapshot();
    let mut sessions = certificates;
    sessions.retain(|certificate| check.is_active_session(certificate));
    sessions.sort_by_cached_key(|session| (session.user.clone(), seconds(session.issued_at)));
    Ok(Response::new(v1::ListAdmissionsResponse {
        admissions,
        missing: missing.into_iter().collect(),
        sessions,
        lists_sessions: true,
        user_certificates: request.get_ref().user_certificates.then(record),
        token_owners: Vec::new(),
    }))
}

/// Returns one of this node's records to a peer.
pub(crate) async fn fetch_admissions(
    trust: &TrustApi,
    request: Request<v1::FetchAdmissionsRequest>,
) -> RpcResult<v1::ListAdmissionsResponse> {
    let enrollment = &trust.enrollment;
    let mut response = v1::ListAdmissionsResponse::default();
    let request = request.get_ref();
    if request.user_certificates {
        response.user_certificates = Some(enrollment.user_certificates.snapshot());
    } else if request.token_owners {
        response.token_owners = trust.lb_agent_token_owners();
    } else {
        response.admissions = enrollment.admissions.list();
    }
    Ok(Response::new(response))
}

impl TrustApi {
    /// Returns the certificates of the ELB access keys and of the live nodes' lb-agent tokens, and the reasons why others
    /// may exist. These certificates are not recorded, because they stop giving access when their token is removed.
    async fn collect_token_owners(&self) -> (Vec<v1::UserCertificate>, Vec<String>) {
        let fetch = |node: NodeId| async move {
            let fetch = Peer::token_owners(&self.fleet.cluster, &node);
            let response = tokio::time::timeout(FETCH_TIMEOUT, fetch).await;
            response.map_err(|_| format!("{node}: timed out"))?
        };
        let mut owners = self.lb_agent_token_owners();
        let mut errors = self.fleet.query_peers(fetch, &mut owners).await;
        match self.fleet.secrets.decrypt_newest() {
            Ok(secrets) => {
                let keys = secrets.access_keys().values();
                owners.extend(keys.filter_map(|key| self.token_owner(&key.certificate)));
            }
            Err(error) => errors.push(format!("access keys: {error}")),
        }
        (owners, errors)
    }

    fn lb_agent_token_owners(&self) -> Vec<v1::UserCertificate> {
        let Some(settings) = &self.enrollment.ca_provider.config.lb_agent else {
            return Vec::new();
        };
        let certificates = block_in_place(|| settings.read_owner_certificates());
        let owners = certificates.iter().filter_map(|pem| self.token_owner(pem));
        owners.collect()
    }

    /// Describes the certificate of a token or access key, with the end of the token's access as its expiry.
    fn token_owner(&self, pem: &str) -> Option<v1::UserCertificate> {
        let credentials = self.revocations.credentials();
        let mut entry = to_message(credentials.user_certificate(pem)?);
        // A token outlives its certificate, unless the certificate is temporary.
        if !entry.temporary && credentials.verify_token_owner(pem).is_ok() {
            entry.expires_at = Some(timestamp_at(Timestamp::MAX));
        }
        Some(entry)
    }

    async fn require_intermediate_ca(&self) -> Result<IntermediateCa, Failure> {
        let ca = self.enrollment.ca_provider.wait_for_current().await;
        ca.ok_or_else(|| Failure::NoIntermediateCa("the fleet has no intermediate CA".to_owned()))
    }
}

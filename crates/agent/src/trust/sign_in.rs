//! Single sign-on: exchanges OpenID Connect ID tokens for temporary user certificates. The service runs on the *join
//! port*, the listener for callers that have no certificate yet.
//!
//! A sign-in needs neither a leader nor a quorum, because it writes only this node's audit log and record of user
//! certificates. It reads this node's copy of the committed spec, and never the candidate of a rollout.
//!
//! Here, an *issuer* is the URL of an identity provider, and *claims* are the fields of its tokens. A request with
//! `explain` is a dry run: it reports the claims and the resulting permissions or denial, but issues no certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_api::audit::Recorder as _;
use hafleet_api::join::v1 as wire;
use hafleet_api::v1::{self, audit_record::Outcome};
use hafleet_identity::oidc::{IdToken, IdTokenError, KeyCache, KeySet, KeySource, excerpt};
use hafleet_identity::{CaError, Holder, IssueRequest, Principal, SignInGrant, UserName};
use hafleet_model::spec::{Claims, SignInDenial, SignInPermissions, SignInProvider};
use hafleet_model::{DocumentKind, Spec, with_causes};
use hafleet_state::SpecCache;
use jiff::Timestamp;
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status};

use super::joins::{Enrollment, remote_address, serial_of, timestamped};

/// The delay before each rejection. A connection handles one request at a time, so the delay slows a flood of invalid
/// tokens. A rate limit per IP address would instead lock out valid callers behind the same NAT gateway.
const REJECTION_DELAY: Duration = Duration::from_millis(200);
/// The claims that identify a GitHub Actions run, a GitLab job and a Kubernetes pod, respectively.
const RUN_CLAIMS: [&str; 3] = ["run_id", "job_id", "/kubernetes.io/pod/name"];

#[derive(Debug, thiserror::Error)]
enum SignInError {
    #[error("the spec has no sign-in provider {0}; choose another --provider")]
    UnknownProvider(String),
    #[error(transparent)]
    Token(#[from] IdTokenError),
    #[error(transparent)]
    Denied(#[from] SignInDenial),
    #[error("user {0} was revoked after this token was issued; sign in again with a new token")]
    Revoked(UserName),
    #[error(
        "this node has no intermediate CA; use another node, or ask an admin to run `hafleet pki intermediate`"
    )]
    NoIntermediateCa,
    #[error("{0}")]
    InvalidRequest(String),
    #[error("{0}")]
    Internal(String),
}

impl SignInError {
    fn code(&self) -> Code {
        match self {
            Self::UnknownProvider(_) => Code::NotFound,
            Self::Token(IdTokenError::KeysUnavailable { .. }) | Self::NoIntermediateCa => {
                Code::Unavailable
            }
            Self::Token(_) | Self::Revoked(_) => Code::Unauthenticated,
            Self::Denied(_) => Code::PermissionDenied,
            Self::InvalidRequest(_) => Code::InvalidArgument,
            Self::Internal(_) => Code::Internal,
        }
    }
}

pub(crate) struct SignInService {
    enrollment: Arc<Enrollment>,
    specs: SpecCache,
    /// The newest spec, reduced to the `sign_in` section and the files that this section refers to. Unauthenticated
    /// requests read this copy, so that they never contend for the lock in `specs`.
    settings: Mutex<Arc<Spec>>,
    keys: KeyCache,
}

impl SignInService {
    pub(crate) fn new(enrollment: Arc<Enrollment>, specs: SpecCache) -> Self {
        Self {
            enrollment,
            specs,
            settings: Mutex::default(),
            keys: KeyCache::default(),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !self.settings().sign_in.is_empty()
    }

    fn settings(&self) -> Arc<Spec> {
        Arc::clone(&self.settings.lock())
    }

    /// Updates the settings after each spec change, until the cluster stops. An unreadable spec disables sign-in.
    pub(crate) async fn follow_spec(&self) {
        let mut revisions = self.enrollment.cluster.document(DocumentKind::Spec);
        loop {
            let settings = self
                .specs
                .newest()
                .map_or_else(Spec::default, |newest| Spec {
                    sign_in: newest.spec.sign_in.clone(),
                    files: newest.spec.sign_in_files(),
                    ..Spec::default()
                });
            let providers = settings.sign_in.iter();
            let sources: Vec<_> = providers
                .map(|provider| key_source(&settings, provider))
                .collect();
            self.keys.retain(&sources);
            *self.settings.lock() = Arc::new(settings);
            self.enrollment.listener.wake();
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    /// Handles `request`. Fills in `details` for the audit log at each step, so that a failed request has details too.
    async fn handle(
        &self,
        request: &wire::SignInRequest,
        details: &mut Vec<String>,
    ) -> Result<wire::SignInResponse, SignInError> {
        let settings = self.settings();
        let mut providers = settings.sign_in.iter().enumerate();
        let (index, provider) = providers
            .find(|(_, provider)| provider.name == request.provider)
            .ok_or_else(|| SignInError::UnknownProvider(excerpt(&request.provider)))?;
        details.push(format!(
            "provider {}, issuer {}",
            provider.name, provider.issuer
        ));

        let (claims, issued_at) = self.verify(&settings, provider, request).await?;
        details.extend(
            claims
                .text("sub")
                .map(|subject| format!("subject {}", excerpt(&subject))),
        );
        let mut response = wire::SignInResponse {
            claims_json: claims.0.to_string(),
            ..wire::SignInResponse::default()
        };
        let permissions = match provider.permissions(&claims) {
            Err(denial) if request.explain => {
                response.denial = denial.to_string();
                return Ok(response);
            }
            permissions => permissions?,
        };
        let rules = permissions.rules.iter();
        response.rules = rules
            .map(|rule| format!("sign_in[{index}].rules[{rule}]"))
            .collect();
        details.extend(response.rules.iter().map(|rule| format!("rule {rule}")));
        let run = RUN_CLAIMS.iter().find_map(|claim| claims.text(claim));
        details.extend(run.map(|run| format!("run {}", excerpt(&run))));

        let certificate_params = self.certificate_params(provider, &permissions, issued_at)?;
        response.user = permissions.user;
        response.role = permissions.role.as_str().to_owned();
        response.teams = permissions.teams.into_iter().collect();
        match request.explain {
            true => Ok(response),
            false => self.with_certificate(response, &request.csr, &certificate_params),
        }
    }

    /// Verifies the request's token, and returns its claims and issue time.
    ///
    /// The provider's public keys are normally fetched from the issuer. If `provider.keys` names a file that is
    /// attached to the spec, the keys are read from that file instead.
    async fn verify(
        &self,
        settings: &Spec,
        provider: &SignInProvider,
        request: &wire::SignInRequest,
    ) -> Result<(Claims, Timestamp), IdTokenError> {
        let token = IdToken::parse(&request.token, provider)?;
        let verify = |keys: &KeySet| token.verify(keys, &request.csr, Timestamp::now());
        if provider.keys.is_none() {
            let source = key_source(settings, provider);
            return self.keys.verify(&provider.name, source, verify).await;
        }
        let json = settings.file_text(provider.keys.as_deref());
        let keys = KeySet::parse(json.unwrap_or_default().as_bytes());
        verify(&keys.map_err(|error| IdTokenError::KeysUnavailable {
            provider: provider.name.clone(),
            reason: error.to_string(),
        })?)
    }

    /// Returns the parameters of the new certificate. Fails if the user was revoked after the token's `issued_at` time.
    fn certificate_params(
        &self,
        provider: &SignInProvider,
        permissions: &SignInPermissions,
        issued_at: Timestamp,
    ) -> Result<IssueRequest, SignInError> {
        let name = UserName::new(&permissions.user);
        let name = name.map_err(|error| SignInError::Internal(error.to_string()))?;
        let revocations = self.enrollment.credentials.revocations();
        let revoked_before = revocations.revoked_before(&Holder::User(name.clone()));
        // Both times have a resolution of one second. If they are equal, the token may predate the revocation.
        if revoked_before.is_some_and(|cutoff| issued_at <= cutoff) {
            return Err(SignInError::Revoked(name));
        }
        let role = permissions.role.into();
        Ok(IssueRequest {
            valid_for: provider.certificate_lifetime(),
            revoked_before,
            sign_in: Some(SignInGrant {
                provider: provider.name.clone(),
                teams: permissions.teams.iter().cloned().collect(),
            }),
            ..IssueRequest::new(Principal::User { name, role })
        })
    }

    /// Issues the certificate, and adds it to `response` with everything that the caller needs to use it.
    fn with_certificate(
        &self,
        response: wire::SignInResponse,
        csr: &[u8],
        certificate_params: &IssueRequest,
    ) -> Result<wire::SignInResponse, SignInError> {
        let Enrollment {
            ca_provider,
            credentials,
            cluster,
            user_certificates,
            ..
        } = &*self.enrollment;
        let ca = ca_provider.current().ok_or(SignInError::NoIntermediateCa)?;
        let certificate_pem = ca.sign_csr(csr, certificate_params, SystemTime::now());
        let certificate_pem = certificate_pem.map_err(|error| match error {
            CaError::BadRequest { .. } => SignInError::InvalidRequest(error.to_string()),
            error => SignInError::Internal(with_causes(&error)),
        })?;
        user_certificates.record_issued(&certificate_pem);
        let view = cluster.view();
        let view = view.borrow();
        // List this node's address first.
        let nodes = view
            .live()
            .filter(|member| member.is_self)
            .chain(view.live_peers());
        Ok(wire::SignInResponse {
            certificate_pem,
            root_cas_pem: credentials.root_cas_pem(),
            revocations_pem: credentials.revocations().to_pem(),
            agent_addresses: nodes
                .map(|member| member.report.address.to_string())
                .collect(),
            ..response
        })
    }
}

fn key_source(settings: &Spec, provider: &SignInProvider) -> KeySource {
    KeySource {
        issuer: provider.issuer.clone(),
        ca_pem: settings.file_text(provider.ca.as_deref()),
    }
}

fn provider_message(settings: &Spec, provider: &SignInProvider) -> wire::Provider {
    let ca_pem = settings.file_text(provider.ca.as_deref());
    wire::Provider {
        name: provider.name.clone(),
        issuer: provider.issuer.clone(),
        client_id: provider.client_id.clone().unwrap_or_default(),
        audience: provider.audience.clone().unwrap_or_default(),
        scopes: provider.requested_scopes(),
        device: provider.device,
        ca_pem: ca_pem.unwrap_or_default().to_string(),
        public_client_secret: provider.public_client_secret.clone().unwrap_or_default(),
        redirect_uri: provider.effective_redirect_uri().to_owned(),
        prompt: provider.prompt.clone(),
        acr_values: provider.acr_values.clone(),
        max_age_seconds: provider.max_age.map(|age| age.duration().as_secs()),
    }
}

fn audit_record(
    remote: SocketAddr,
    details: &[String],
    result: &Result<wire::SignInResponse, SignInError>,
) -> v1::AuditRecord {
    let mut record = timestamped(v1::AuditRecord {
        caller: "unauthenticated".to_owned(),
        address: remote.to_string(),
        method: "SignIn".to_owned(),
        subject: details.join(", "),
        ..v1::AuditRecord::default()
    });
    match result {
        Ok(response) => {
            record.set_outcome(Outcome::Done);
            record.caller = format!("{} ({})", response.user, response.role);
            record.serial = serial_of(&response.certificate_pem);
        }
        Err(error) => {
            record.set_outcome(Outcome::Denied);
            record.message = error.to_string();
        }
    }
    record
}

#[tonic::async_trait]
impl wire::sign_in_server::SignIn for SignInService {
    async fn list_providers(
        &self,
        _: Request<wire::ListProvidersRequest>,
    ) -> Result<Response<wire::ListProvidersResponse>, Status> {
        let settings = self.settings();
        let providers = settings.sign_in.iter();
        Ok(Response::new(wire::ListProvidersResponse {
            fleet: self.enrollment.ca_provider.config.fleet.to_string(),
            providers: providers
                .map(|provider| provider_message(&settings, provider))
                .collect(),
        }))
    }

    async fn sign_in(
        &self,
        request: Request<wire::SignInRequest>,
    ) -> Result<Response<wire::SignInResponse>, Status> {
        let remote = remote_address(&request)?;
        let request = request.into_inner();
        let mut details = Vec::new();
        let result = self.handle(&request, &mut details).await;
        let audit = &self.enrollment.audit;
        let record = audit_record(remote, &details, &result);
        match &result {
            Ok(_) if request.explain => {}
            Ok(_) => audit.record(record),
            // The audit log rate-limits only unauthenticated records, so record every failure as unauthenticated. This
            // includes failures with a valid token, because anyone can get a token from a public provider like GitHub.
            Err(_) => {
                audit.record_unauthenticated(remote.ip(), record);
                tokio::time::sleep(REJECTION_DELAY).await;
            }
        }
        let result = result.map_err(|error| Status::new(error.code(), error.to_string()));
        result.map(Response::new)
    }
}

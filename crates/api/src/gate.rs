//! The tower layer that identifies the caller, authorizes the call and writes the audit log.
//!
//! The layer wraps all services, so no handler can forget the check. Methods that are missing from the
//! [`crate::access`] table are rejected for every caller.
//!
//! A node may forward a user's call by attaching the user's certificate. The call is then attributed to that user, with
//! the role in the certificate. On its own behalf, a node may do little more than gossip.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hafleet_identity::{Caller, Credentials, Principal};
use hafleet_model::{DocumentKind, Revision};
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tower::{Layer, Service};

use crate::Failure;
use crate::access::{self, Method};
use crate::audit::{MAX_SUBJECT_LEN, Outcome, PendingRecord, Recorder};
use crate::delegation::{self, CALLER_ADDRESS, ON_BEHALF_OF_BIN};

/// The authorization and audit layer for a tonic server.
#[derive(Clone)]
pub struct Gate {
    credentials: Arc<Credentials>,
    recorder: Arc<dyn Recorder>,
}

impl Gate {
    pub fn new(credentials: Arc<Credentials>, recorder: Arc<dyn Recorder>) -> Self {
        Self {
            credentials,
            recorder,
        }
    }

    /// Returns the effective caller: the TLS peer, or the user on whose behalf a node forwards the call.
    fn effective_caller(&self, peer: Caller, headers: &HeaderMap) -> Result<Caller, Status> {
        // A forwarded call carries the user's certificate in the `ON_BEHALF_OF_BIN` header. Only a node may forward
        // calls, so the header is ignored if a user sends it.
        let Principal::Node(node) = &peer.identity.principal else {
            return Ok(peer);
        };
        if !headers.contains_key(ON_BEHALF_OF_BIN) {
            return Ok(peer);
        }
        let metadata = MetadataMap::from_headers(headers.clone());
        let encoded = metadata
            .get_bin(ON_BEHALF_OF_BIN)
            .and_then(|value| value.to_bytes().ok());
        let der = encoded
            .ok_or_else(|| Status::invalid_argument(format!("cannot decode {ON_BEHALF_OF_BIN}")))?;
        let certificate = CertificateDer::from(der.to_vec());
        let identity = self.credentials.verify_user_certificate(&certificate);
        let identity = identity.map_err(|rejection| {
            Status::permission_denied(format!(
                "node {node} forwarded a call with an invalid user certificate: {rejection}; {}",
                rejection.remedy()
            ))
        })?;
        let reported_address = metadata.get(CALLER_ADDRESS);
        let reported_address: Option<SocketAddr> =
            reported_address.and_then(|value| value.to_str().ok()?.parse().ok());
        let remote = reported_address.unwrap_or(peer.remote);
        Ok(Caller {
            via: Some(node.clone()),
            ..Caller::delegated(identity, certificate, remote)
        })
    }

    pub fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials)
    }

    /// Authorizes a call that did not arrive over gRPC, and audits a denial.
    ///
    /// # Errors
    /// Fails if `caller` may not call `method`.
    pub fn authorize(&self, caller: &Caller, method: Method) -> Result<(), Failure> {
        access::authorize(caller, method).inspect_err(|failure| {
            let denied = Outcome::Denied(failure.to_string());
            let record = PendingRecord::new(caller, method.name);
            self.recorder.record(record.finish(denied));
        })
    }

    /// Runs `work`, the handler of a call that did not arrive over gRPC, on behalf of `caller`. Records the outcome if
    /// `method` is audited. The call must already be authorized.
    pub async fn run_audited<T, E>(
        &self,
        caller: Caller,
        method: Method,
        audit: &AuditContext,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E>
    where
        for<'e> Outcome: From<&'e E>,
    {
        let mut record = PendingRecord::new(&caller, method.name);
        let result = delegation::on_behalf_of(caller, work).await;
        if method.is_audited() {
            let details = audit.0.lock().clone();
            record.user = details.user;
            record.subject = details.subject;
            record.revision = details.revision;
            record.document = details.document;
            record.trace_id = details.trace_id;
            let outcome = result.as_ref().err().map_or(Outcome::Done, Outcome::from);
            self.recorder.record(record.finish(outcome));
        }
        result
    }

    /// Audits the rejection of an unauthenticated client at `remote`. The recorder may drop records under load.
    pub fn record_rejection(&self, remote: SocketAddr, path: &str, reason: &str) {
        let pending = PendingRecord::unauthenticated(remote, path);
        let record = pending.finish(Outcome::Denied(reason.to_owned()));
        self.recorder.record_unauthenticated(remote.ip(), record);
    }

    /// Identifies and authorizes the caller of a gRPC request. Every denial is audited.
    fn admit(
        &self,
        peer: &Caller,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(Caller, Method), Status> {
        let caller = self
            .effective_caller(peer.clone(), headers)
            .inspect_err(|status| self.record_denial(peer, path, status))?;
        let method = self
            .authorize_path(path, &caller)
            .inspect_err(|status| self.record_denial(&caller, path, status))?;
        Ok((caller, method))
    }

    fn record_denial(&self, caller: &Caller, path: &str, status: &Status) {
        let denied = Outcome::Denied(status.message().to_owned());
        self.recorder
            .record(PendingRecord::new(caller, path).finish(denied));
    }

    fn authorize_path(&self, path: &str, caller: &Caller) -> Result<Method, Status> {
        let method = access::method(path).ok_or_else(|| {
            Status::unimplemented(format!("this agent does not implement {path}"))
        })?;
        access::authorize(caller, method)?;
        Ok(method)
    }
}

impl From<&Failure> for Outcome {
    fn from(failure: &Failure) -> Self {
        match failure {
            Failure::Denied { .. } => Self::Denied(failure.to_string()),
            _ => Self::Failed(failure.to_string()),
        }
    }
}

impl<S> Layer<S> for Gate {
    type Service = Gated<S>;

    fn layer(&self, inner: S) -> Gated<S> {
        Gated {
            gate: self.clone(),
            inner,
        }
    }
}

/// A service behind a [`Gate`].
#[derive(Clone)]
pub struct Gated<S> {
    gate: Gate,
    inner: S,
}

/// A request extension that marks the request as authorized by the [`Gate`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Authorized;

/// A request extension through which a handler adds details to the call's audit record.
#[derive(Debug, Clone, Default)]
pub struct AuditContext(Arc<Mutex<AuditDetails>>);

#[derive(Debug, Clone, Default)]
struct AuditDetails {
    user: String,
    subject: String,
    revision: String,
    document: String,
    trace_id: String,
}

impl AuditContext {
    fn has_subject(&self) -> bool {
        !self.0.lock().subject.is_empty()
    }

    /// Writes the audit details into the response headers. The agent that forwarded the call copies them into its own
    /// audit record.
    fn write_to_headers(&self, headers: &mut HeaderMap) {
        let AuditDetails {
            subject,
            revision,
            document,
            trace_id,
            ..
        } = self.0.lock().clone();
        let mut metadata = MetadataMap::new();
        for (key, text) in [
            (SUBJECT_HEADER, subject),
            (REVISION_HEADER, revision),
            (DOCUMENT_HEADER, document),
            (TRACE_HEADER, trace_id),
        ] {
            metadata.insert_bin(key, BinaryMetadataValue::from_bytes(text.as_bytes()));
        }
        headers.extend(metadata.into_headers());
    }

    /// Reads the audit details from the response to a forwarded call, and removes them from `headers`.
    pub(crate) fn take_from_headers(&self, headers: &mut HeaderMap) {
        let metadata = MetadataMap::from_headers(headers.clone());
        let text = |key: &str| {
            let value = metadata.get_bin(key)?.to_bytes().ok()?;
            String::from_utf8(value.to_vec()).ok()
        };
        let mut details = self.0.lock();
        if let Some(subject) = text(SUBJECT_HEADER) {
            details.subject = subject;
        }
        if let Some(revision) = text(REVISION_HEADER) {
            details.revision = revision;
        }
        if let Some(document) = text(DOCUMENT_HEADER) {
            details.document = document;
        }
        if let Some(trace_id) = text(TRACE_HEADER) {
            details.trace_id = trace_id;
        }
        headers.remove(SUBJECT_HEADER);
        headers.remove(REVISION_HEADER);
        headers.remove(DOCUMENT_HEADER);
        headers.remove(TRACE_HEADER);
    }

    /// Records the Unix user, if the caller is a local process without a client certificate.
    pub fn set_user(&self, user: impl Into<String>) {
        self.0.lock().user = user.into();
    }

    /// Records the item that the call acts on, such as a node ID. The text is truncated to fit in a response header.
    pub fn set_subject(&self, subject: impl Into<String>) {
        self.0.lock().subject = subject.into().chars().take(MAX_SUBJECT_LEN).collect();
    }

    /// Records the revision of `document` that the call created, if any.
    pub fn set_revision(&self, document: DocumentKind, revision: Option<Revision>) {
        if let Some(revision) = revision {
            let mut details = self.0.lock();
            details.revision = revision.to_string();
            details.document = document.to_string();
        }
    }

    pub fn set_trace_id(&self, trace_id: String) {
        self.0.lock().trace_id = trace_id;
    }

    #[cfg(test)]
    pub(crate) fn subject(&self) -> String {
        self.0.lock().subject.clone()
    }
}

/// Response headers that carry audit details back to the forwarding agent.
const SUBJECT_HEADER: &str = "hafleet-subject-bin";
const REVISION_HEADER: &str = "hafleet-revision-bin";
const DOCUMENT_HEADER: &str = "hafleet-document-bin";
const TRACE_HEADER: &str = "hafleet-trace-bin";

pub(crate) type ResponseFuture<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for Gated<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = ResponseFuture<S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let reject = |status: Status| -> Self::Future {
            Box::pin(std::future::ready(Ok(status.into_http())))
        };
        let Some(peer) = request.extensions_mut().remove::<Caller>() else {
            return reject(Status::unauthenticated(
                "no client certificate was presented; see `hafleet pki issue`",
            ));
        };
        let path = request.uri().path();
        let (caller, method) = match self.gate.admit(&peer, path, request.headers()) {
            Ok(admitted) => admitted,
            Err(status) => return reject(status),
        };
        let may_be_audited = method.is_audited() || method.is_audited_if_subject_set();
        let pending_record = may_be_audited.then(|| PendingRecord::new(&caller, path));
        let recorder = Arc::clone(&self.gate.recorder);
        let audit = AuditContext::default();
        let extensions = request.extensions_mut();
        extensions.insert(caller.clone());
        extensions.insert(audit.clone());
        extensions.insert(Authorized);
        // Call the instance that `poll_ready` was invoked on, and leave a clone in its place.
        let replacement = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, replacement);
        Box::pin(async move {
            let is_forwarded = caller.via.is_some();
            let mut response = delegation::on_behalf_of(caller, inner.call(request)).await;
            if is_forwarded && let Ok(response) = &mut response {
                audit.write_to_headers(response.headers_mut());
            }
            // Some methods are audited only if the request contains an optional spec. Their handlers set the audit
            // subject when the spec is present.
            if let Some(mut record) = pending_record
                && (method.is_audited() || audit.has_subject())
                && let Ok(response) = &response
            {
                let details = audit.0.lock().clone();
                record.subject = details.subject;
                record.revision = details.revision;
                record.document = details.document;
                record.trace_id = details.trace_id;
                recorder.record(record.finish(Outcome::from_headers(response.headers())));
            }
            response
        })
    }
}

#[cfg(test)]
#[path = "gate_tests.rs"]
mod tests;

//! XML responses and errors of the AWS query protocol.

use axum::body::Body;
use hafleet_api::Failure;
use hafleet_api::audit::Outcome;
use hafleet_api::failure::{diagnostics, is_certificate_in_use};
use hafleet_model::spec::Diagnostic;
use http::{Response, StatusCode, header};
use quick_xml::escape::escape;
use serde_json::Value;

/// The XML namespace of ELB responses, which clients verify.
pub(super) const NAMESPACE: &str = "http://elasticloadbalancing.amazonaws.com/doc/2012-06-01/";

/// The response to a successful ELB or IAM action.
#[derive(Debug)]
pub(super) struct ElbResponse {
    pub(super) namespace: &'static str,
    pub(super) action: String,
    /// A JSON object that is serialized as XML. Array items become `member` elements.
    pub(super) result: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ElbError {
    status: u16,
    pub(super) code: &'static str,
    pub(super) message: String,
}

impl ElbError {
    pub(super) fn new(status: u16, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
        }
    }

    /// Returns whether the error says that a resource exists, or does not. Clients act on that: they consider a
    /// deletion complete, or forget the resource.
    pub(super) fn is_about_existence(&self) -> bool {
        matches!(
            self.code,
            "LoadBalancerNotFound"
                | "ListenerNotFound"
                | "PolicyNotFound"
                | "CertificateNotFound"
                | "InvalidInstance"
                | "NoSuchEntity"
                | "DuplicateLoadBalancerName"
                | "DuplicateListener"
                | "DuplicatePolicyName"
        )
    }

    /// Creates the error for a missing or invalid parameter.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(400, "ValidationError", message)
    }

    /// Creates the error for a request that conflicts with the load balancer's configuration.
    pub(super) fn invalid_configuration(message: impl Into<String>) -> Self {
        Self::new(409, "InvalidConfigurationRequest", message)
    }

    /// Creates the error for a change that would make the spec invalid. Field paths are omitted, because ELB clients
    /// never see the spec.
    fn from_diagnostics(diagnostics: &[Diagnostic]) -> Self {
        let messages = diagnostics
            .iter()
            .map(|diagnostic| diagnostic.message.as_str());
        Self::invalid_configuration(messages.collect::<Vec<_>>().join("; "))
    }

    pub(super) fn balancer_not_found(name: &str) -> Self {
        let message = format!("There is no ACTIVE Load Balancer named '{name}'");
        Self::new(400, "LoadBalancerNotFound", message)
    }

    pub(super) fn unknown_key(id: &str) -> Self {
        let message = format!(
            "The security token included in the request is invalid: there is no access key {id:?}; see `hafleet compat elb key list`"
        );
        Self::new(403, "InvalidClientTokenId", message)
    }

    pub(super) fn expired_key(id: &str) -> Self {
        let message = format!(
            "The security token included in the request is expired: access key {id} expired with its user's \
             certificate. Create a new key with `hafleet compat elb key create`"
        );
        Self::new(403, "ExpiredToken", message)
    }

    pub(super) fn into_http(self) -> Response<Body> {
        let id = request_id();
        let faulty_party = match self.status {
            500.. => "Receiver",
            _ => "Sender",
        };
        let (code, message) = (self.code, escape(&self.message));
        let text = format!(
            "<ErrorResponse xmlns=\"{NAMESPACE}\"><Error><Type>{faulty_party}</Type><Code>{code}</Code><Message>{message}</Message></Error><RequestId>{id}</RequestId></ErrorResponse>"
        );
        let mut response = xml_response(self.status, text, &id);
        // Every authentication failure must close the connection, to slow down credential guessing. The HTTP server
        // closes it automatically after a 401 or 403. These two errors have status 400, so they need the header.
        if ["IncompleteSignature", "RequestExpired"].contains(&code) {
            let close = header::HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        response
    }
}

impl From<&ElbError> for Outcome {
    fn from(error: &ElbError) -> Self {
        match error.status {
            403 => Self::Denied(error.message.clone()),
            _ => Self::Failed(error.message.clone()),
        }
    }
}

impl From<Failure> for ElbError {
    fn from(failure: Failure) -> Self {
        let message = failure.to_string();
        match failure {
            Failure::Denied { .. } => Self::new(403, "AccessDenied", message),
            Failure::InvalidSpec(diagnostics) => Self::from_diagnostics(&diagnostics.0),
            Failure::InvalidArgument { .. } => Self::invalid(message),
            // The request was forwarded to the leader, which responded with this gRPC status.
            Failure::Remote(status) => match status.code() {
                tonic::Code::InvalidArgument => match diagnostics(&status) {
                    diagnostics if diagnostics.is_empty() => {
                        Self::invalid_configuration(status.message())
                    }
                    diagnostics => Self::from_diagnostics(&diagnostics),
                },
                _ if is_certificate_in_use(&status) => {
                    Self::invalid_configuration(status.message())
                }
                tonic::Code::PermissionDenied => Self::new(403, "AccessDenied", status.message()),
                _ => Self::new(503, "ServiceUnavailable", status.message()),
            },
            _ => Self::new(503, "ServiceUnavailable", message),
        }
    }
}

impl ElbResponse {
    pub(super) fn into_http(self) -> Response<Body> {
        let id = request_id();
        xml_response(200, self.into_xml(&id), &id)
    }

    pub(super) fn into_xml(self, request_id: &str) -> String {
        let Self {
            namespace,
            action,
            result,
        } = self;
        let mut text = format!("<{action}Response xmlns=\"{namespace}\"><{action}Result>");
        write_xml(&mut text, &result);
        text.push_str(&format!(
            "</{action}Result><ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata></{action}Response>"
        ));
        text
    }
}

fn xml_response(status: u16, text: String, id: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    let content_type = header::HeaderValue::from_static("text/xml");
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    if let Ok(id) = header::HeaderValue::from_str(id) {
        response.headers_mut().insert("x-amzn-requestid", id);
    }
    response
}

/// Appends `value` as XML. Null fields are omitted, because clients fail to parse an empty element as a number.
fn write_xml(text: &mut String, value: &Value) {
    let mut element = |name: &str, value: &Value| {
        if value.is_null() {
            return;
        }
        text.push_str(&format!("<{name}>"));
        write_xml(text, value);
        text.push_str(&format!("</{name}>"));
    };
    match value {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| element(name, value)),
        Value::Array(items) => items.iter().for_each(|item| element("member", item)),
        Value::String(value) => text.push_str(&escape(value)),
        Value::Null => {}
        other => text.push_str(&other.to_string()),
    }
}

fn request_id() -> String {
    let id: u128 = rand::random();
    let digits = format!("{id:032x}");
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    parts
        .map(|part| digits.get(part).unwrap_or_default())
        .join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_become_members_and_nulls_are_omitted() {
        let result = serde_json::json!({
            "Names": ["a<b", "c"], "None": [], "Port": 80, "Absent": null, "On": true,
        });
        let mut text = String::new();
        write_xml(&mut text, &result);
        assert_eq!(
            text,
            "<Names><member>a&lt;b</member><member>c</member></Names><None></None><Port>80</Port><On>true</On>"
        );
    }

    #[test]
    fn request_id_has_length_of_uuid() {
        assert_eq!(request_id().len(), 36);
    }
}

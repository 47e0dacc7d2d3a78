//! Response checks that the SDK lacks.

use aws_sdk_sts::config::interceptors::AfterDeserializationInterceptorContextRef;
use aws_sdk_sts::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_sts::error::BoxError;
use aws_smithy_runtime::client::orchestrator::InvalidateResolvedIdentity;

#[derive(Debug, thiserror::Error)]
#[error("the response is truncated after {0} bytes")]
struct TruncatedResponseError(usize);

/// An interceptor for every AWS client.
///
/// It rejects truncated responses, which the SDK's XML parser would accept as complete. It also invalidates credentials
/// that a service reports as expired, because some SDK clients keep using them.
#[derive(Debug, Clone, Copy)]
pub struct ResponseInterceptor;

impl Intercept for ResponseInterceptor {
    fn name(&self) -> &'static str {
        "ResponseInterceptor"
    }

    fn read_after_deserialization(
        &self,
        context: &AfterDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let response = context.response();
        let Some(body) = response.body().bytes() else {
            // A streaming body is not in memory, so it cannot be checked.
            return Ok(());
        };
        if !response.status().is_success() {
            if String::from_utf8_lossy(body).contains("<Code>ExpiredToken") {
                let state = config.interceptor_state();
                state.store_put(InvalidateResolvedIdentity);
            }
            return Ok(());
        }
        // Some responses, such as that of DeleteHealthCheck, may be empty.
        match body.is_empty() || is_complete_xml(body) {
            true => Ok(()),
            false => Err(TruncatedResponseError(body.len()).into()),
        }
    }
}

/// Returns whether an XML document ends with the closing or self-closing tag of a `…Response` element.
fn is_complete_xml(document: &[u8]) -> bool {
    let document = document.trim_ascii_end();
    let last_tag = document.rsplit(|byte| *byte == b'<').next();
    let Some(tag) = last_tag.and_then(|last| last.strip_suffix(b">")) else {
        return false;
    };
    let (name, is_closing) = match (tag.strip_prefix(b"/"), tag.strip_suffix(b"/")) {
        (Some(name), _) => (name, true),
        (None, Some(name)) => (name, true),
        (None, None) => (tag, false),
    };
    let name = name
        .split(u8::is_ascii_whitespace)
        .next()
        .unwrap_or_default();
    is_closing && name.ends_with(b"Response")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_xml_is_detected() {
        let document = b"<?xml version=\"1.0\"?><GetChangeResponse><ChangeInfo><Id>/change/C1</Id></ChangeInfo></GetChangeResponse>\n";
        let len_without_newline = document.len() - 1;
        for length in 0..len_without_newline {
            assert!(!is_complete_xml(&document[..length]), "{length}");
        }
        assert!(is_complete_xml(document));
        assert!(is_complete_xml(b"<DeleteHealthCheckResponse xmlns=\"x\"/>"));
    }
}

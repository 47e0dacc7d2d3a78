//! Checks of each answer that the SDK does not make.

use aws_sdk_sts::config::interceptors::AfterDeserializationInterceptorContextRef;
use aws_sdk_sts::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_sts::error::BoxError;
use aws_smithy_runtime::client::orchestrator::InvalidateResolvedIdentity;

/// An answer whose end is missing.
#[derive(Debug, thiserror::Error)]
#[error("the response is truncated after {0} bytes")]
struct CutShort(usize);

/// Stands among the interceptors of each client.
///
/// Answers have to be whole: the SDK's reader takes a document that ends in the middle for one that has no more in it. And
/// credentials that a service calls expired are asked for anew, which not all clients do by themselves.
#[derive(Debug, Clone, Copy)]
pub struct Watch;

impl Intercept for Watch {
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
            return Ok(());
        };
        if !response.status().is_success() {
            if String::from_utf8_lossy(body).contains("<Code>ExpiredToken") {
                let state = config.interceptor_state();
                state.store_put(InvalidateResolvedIdentity);
            }
            return Ok(());
        }
        // Some answers, such as that of DeleteHealthCheck, may be empty.
        match body.is_empty() || ends_well(body) {
            true => Ok(()),
            false => Err(CutShort(body.len()).into()),
        }
    }
}

/// Whether the last thing in a document of XML is the end of an element `…Response`, or such an element without content.
fn ends_well(document: &[u8]) -> bool {
    let document = document.trim_ascii_end();
    let last = document.rsplit(|byte| *byte == b'<').next();
    let Some(tag) = last.and_then(|last| last.strip_suffix(b">")) else {
        return false;
    };
    let (name, is_end) = match (tag.strip_prefix(b"/"), tag.strip_suffix(b"/")) {
        (Some(name), _) => (name, true),
        (None, Some(name)) => (name, true),
        (None, None) => (tag, false),
    };
    let name = name
        .split(u8::is_ascii_whitespace)
        .next()
        .unwrap_or_default();
    is_end && name.ends_with(b"Response")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_document_is_seen() {
        let whole = b"<?xml version=\"1.0\"?><GetChangeResponse><ChangeInfo><Id>/change/C1</Id></ChangeInfo></GetChangeResponse>\n";
        let end = whole.len() - 1;
        for length in 0..end {
            assert!(!ends_well(&whole[..length]), "{length}");
        }
        assert!(ends_well(whole));
        assert!(ends_well(b"<DeleteHealthCheckResponse xmlns=\"x\"/>"));
    }
}

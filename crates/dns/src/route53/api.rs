//! Sends rate-limited requests to Route 53 and classifies their errors.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;

use aws_sdk_route53::Client;
use aws_sdk_route53::config::retry::RetryConfig;
use aws_sdk_route53::error::{ProvideErrorMetadata, SdkError};
use hafleet_aws::connect::{default_region, loader};
use hafleet_aws::{Reloadable, ResponseInterceptor, SourceError};

use super::Route53Settings;
use crate::budget::Budget;
use crate::provider::ProviderError;

/// The Route 53 endpoint in this region serves the entire `aws` partition (AWS General Reference, "Amazon Route 53
/// endpoints").
const DEFAULT_REGION: &str = "us-east-1";

/// The API client for one zone. `budget` limits its request rate.
#[derive(Debug, Clone)]
pub(super) struct ApiClient {
    pub(super) settings: Route53Settings,
    pub(super) client: Arc<Reloadable<Client>>,
    pub(super) budget: Budget,
    /// The zone name or ID from the spec, for error messages.
    pub(super) zone: String,
}

impl ApiClient {
    /// Returns the SDK client. Rebuilds the client if Route 53 has rejected its credentials.
    pub(super) async fn client(&self) -> Client {
        self.client.get(connect(&self.settings)).await
    }

    /// Waits for the rate limiter, then sends `request`. `action` names the request in error messages.
    pub(super) async fn send<T, E>(
        &self,
        action: &str,
        request: impl Future<Output = Result<T, SdkError<E>>>,
    ) -> Result<T, ProviderError>
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        self.budget.acquire().await;
        let result = Box::pin(request).await;
        let result = result
            .map_err(|error| convert_sdk_error(&format!("{action} for {}", self.zone), &error));
        match result {
            Err(ProviderError::Throttled { .. }) => self.budget.record_throttling(),
            Err(ProviderError::Denied { .. }) => self.client.mark_rejected(),
            _ => {}
        }
        result
    }
}

async fn connect(settings: &Route53Settings) -> Client {
    let region = match &settings.region {
        Some(region) => Some(region.clone()),
        None => default_region().await,
    };
    let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
    let endpoint = settings.endpoint.as_deref();
    let loader = loader(region, settings.timeout, endpoint, settings.key.as_ref()).await;
    let base = Box::pin(loader.load()).await;
    // Disable the SDK's retries for Route 53 requests only. Credential providers keep the retry settings of `base`.
    let config = aws_sdk_route53::config::Builder::from(&base)
        .retry_config(RetryConfig::disabled())
        .interceptor(ResponseInterceptor);
    Client::from_conf(config.build())
}

fn convert_sdk_error<E>(what: &str, error: &SdkError<E>) -> ProviderError
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let code = match error {
        SdkError::ServiceError(service) => service.err().code(),
        _ => None,
    };
    classify_error(
        code.unwrap_or_default(),
        SourceError::from_sdk_error(what, error),
    )
}

/// Refines a generic AWS error with Route 53's error `code` (Amazon Route 53 API Reference, `ChangeResourceRecordSets`,
/// "Errors"). `SourceError` knows only generic AWS codes, so errors specific to Route 53 arrive as `Unconfigured`.
fn classify_error(code: &str, error: SourceError) -> ProviderError {
    match error {
        SourceError::Unconfigured { what, reason } => match code {
            // The code is empty if the SDK could not construct the request. Such a request was never sent.
            "" => ProviderError::Denied { what, reason },
            "NoSuchHostedZone" => ProviderError::InvalidZone { what, reason },
            "PriorRequestNotComplete" => ProviderError::Throttled { what, reason },
            _ => ProviderError::Rejected { what, reason },
        },
        SourceError::Throttled { what, reason } => ProviderError::Throttled { what, reason },
        SourceError::Denied { what, reason } => ProviderError::Denied { what, reason },
        SourceError::ServerError { what, reason } => ProviderError::ServerError { what, reason },
        SourceError::Unreachable { what, reason } | SourceError::Malformed { what, reason } => {
            ProviderError::Unreachable { what, reason }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_for(code: &str, status: u16) -> ProviderError {
        let what = "ChangeResourceRecordSets".to_owned();
        classify_error(
            code,
            SourceError::from_response(what, code, status, String::new()),
        )
    }

    #[test]
    fn error_codes_are_classified() {
        use ProviderError as E;
        assert!(matches!(
            error_for("InvalidChangeBatch", 400),
            E::Rejected { .. }
        ));
        assert!(matches!(error_for("InvalidInput", 400), E::Rejected { .. }));
        assert!(matches!(
            error_for("NoSuchHealthCheck", 404),
            E::Rejected { .. }
        ));
        assert!(matches!(
            error_for("PriorRequestNotComplete", 400),
            E::Throttled { .. }
        ));
        assert!(matches!(error_for("Throttling", 400), E::Throttled { .. }));
        assert!(matches!(
            error_for("NoSuchHostedZone", 404),
            E::InvalidZone { .. }
        ));
        assert!(matches!(error_for("AccessDenied", 403), E::Denied { .. }));
        assert!(matches!(
            error_for("InternalFailure", 500),
            E::ServerError { .. }
        ));
        assert!(matches!(
            error_for("ServiceUnavailable", 503),
            E::ServerError { .. }
        ));
        assert!(matches!(error_for("", 400), E::Unreachable { .. }));
    }
}

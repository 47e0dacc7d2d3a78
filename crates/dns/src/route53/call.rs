//! Sends rate-limited requests to Route 53 and classifies their errors.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;

use aws_sdk_route53::Client;
use aws_sdk_route53::config::retry::RetryConfig;
use aws_sdk_route53::error::{ProvideErrorMetadata, SdkError};
use hafleet_aws::connect::{loader, own_region};
use hafleet_aws::{Reloadable, SourceError, Watch};

use super::Route53Settings;
use crate::budget::Budget;
use crate::provider::ProviderError;

/// The default region. Its endpoint serves the whole `aws` partition (AWS General Reference, "Amazon Route 53 endpoints").
const DEFAULT_REGION: &str = "us-east-1";

/// The API client for one zone, with its request budget.
#[derive(Debug, Clone)]
pub(super) struct Api {
    pub(super) settings: Route53Settings,
    pub(super) client: Arc<Reloadable<Client>>,
    pub(super) budget: Budget,
    /// The zone name or ID from the spec, for error messages.
    pub(super) zone: String,
}

impl Api {
    /// Returns the SDK client, which is rebuilt after Route 53 has rejected its credentials.
    pub(super) async fn client(&self) -> Client {
        self.client.get(connect(&self.settings)).await
    }

    /// Sends `request` when the budget allows it. `action` names the request in errors.
    pub(super) async fn ask<T, E>(
        &self,
        action: &str,
        request: impl Future<Output = Result<T, SdkError<E>>>,
    ) -> Result<T, ProviderError>
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        self.budget.turn().await;
        let result = Box::pin(request).await;
        let result = result.map_err(|error| of_call(&format!("{action} for {}", self.zone), &error));
        match result {
            Err(ProviderError::Throttled { .. }) => self.budget.throttled(),
            Err(ProviderError::Refused { .. }) => self.client.reject(),
            _ => {}
        }
        result
    }
}

async fn connect(settings: &Route53Settings) -> Client {
    let region = match &settings.region {
        Some(region) => Some(region.clone()),
        None => own_region().await,
    };
    let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
    let endpoint = settings.endpoint.as_deref();
    let loader = loader(region, settings.timeout, endpoint, settings.key.as_ref()).await;
    let base = Box::pin(loader.load()).await;
    // Credential providers keep the retry settings of `base`.
    let config = aws_sdk_route53::config::Builder::from(&base)
        .retry_config(RetryConfig::disabled())
        .interceptor(Watch);
    Client::from_conf(config.build())
}

/// Converts the SDK error of the request that `what` describes.
fn of_call<E>(what: &str, error: &SdkError<E>) -> ProviderError
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let code = match error {
        SdkError::ServiceError(service) => service.err().code(),
        _ => None,
    };
    of_code(code.unwrap_or_default(), SourceError::of_call(what, error))
}

/// Refines a generic AWS error with Route 53's error `code` (Amazon Route 53 API Reference, `ChangeResourceRecordSets`,
/// "Errors").
fn of_code(code: &str, error: SourceError) -> ProviderError {
    match error {
        SourceError::Unconfigured { what, why: reason } => match code {
            // Without an error code, the request was never sent.
            "" => ProviderError::Refused { what, why: reason },
            "NoSuchHostedZone" => ProviderError::Zone { what, why: reason },
            "PriorRequestNotComplete" => ProviderError::Throttled { what, why: reason },
            _ => ProviderError::Rejected { what, why: reason },
        },
        SourceError::Throttled { what, why: reason } => ProviderError::Throttled { what, why: reason },
        SourceError::Refused { what, why: reason } => ProviderError::Refused { what, why: reason },
        SourceError::Broken { what, why: reason } => ProviderError::Broken { what, why: reason },
        SourceError::Unreachable { what, why: reason } | SourceError::Malformed { what, why: reason } => {
            ProviderError::Unknown { what, why: reason }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(code: &str, status: u16) -> ProviderError {
        let what = "ChangeResourceRecordSets".to_owned();
        of_code(
            code,
            SourceError::of_code(what, code, status, String::new()),
        )
    }

    #[test]
    fn error_codes_are_classified() {
        use ProviderError as E;
        assert!(matches!(of("InvalidChangeBatch", 400), E::Rejected { .. }));
        assert!(matches!(of("InvalidInput", 400), E::Rejected { .. }));
        assert!(matches!(of("NoSuchHealthCheck", 404), E::Rejected { .. }));
        assert!(matches!(
            of("PriorRequestNotComplete", 400),
            E::Throttled { .. }
        ));
        assert!(matches!(of("Throttling", 400), E::Throttled { .. }));
        assert!(matches!(of("NoSuchHostedZone", 404), E::Zone { .. }));
        assert!(matches!(of("AccessDenied", 403), E::Refused { .. }));
        assert!(matches!(of("InternalFailure", 500), E::Broken { .. }));
        assert!(matches!(of("ServiceUnavailable", 503), E::Broken { .. }));
        assert!(matches!(of("", 400), E::Unknown { .. }));
    }
}

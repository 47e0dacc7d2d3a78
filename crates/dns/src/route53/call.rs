//! One request: a token of the budget, and what its failure means.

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

/// The client of one zone, with its budget.
#[derive(Debug, Clone)]
pub(super) struct Api {
    pub(super) settings: Route53Settings,
    pub(super) client: Arc<Reloadable<Client>>,
    pub(super) budget: Budget,
    /// The zone, as the spec names it.
    pub(super) zone: String,
}

impl Api {
    /// Returns the SDK client, which is rebuilt after Route 53 has rejected its credentials.
    pub(super) async fn client(&self) -> Client {
        self.client.get(connect(&self.settings)).await
    }

    /// Makes the request `action` when it is its turn.
    pub(super) async fn ask<T, E>(
        &self,
        action: &str,
        request: impl Future<Output = Result<T, SdkError<E>>>,
    ) -> Result<T, ProviderError>
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        self.budget.turn().await;
        let answer = Box::pin(request).await;
        let answer = answer.map_err(|error| of_call(&format!("{action} for {}", self.zone), &error));
        match answer {
            Err(ProviderError::Throttled { .. }) => self.budget.throttled(),
            Err(ProviderError::Refused { .. }) => self.client.reject(),
            _ => {}
        }
        answer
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

/// The error of the request `what`.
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

/// The same error, as it came with `code` (Amazon Route 53 API Reference, `ChangeResourceRecordSets`, "Errors").
fn of_code(code: &str, error: SourceError) -> ProviderError {
    match error {
        SourceError::Unconfigured { what, why } => match code {
            // The request could not be made.
            "" => ProviderError::Refused { what, why },
            "NoSuchHostedZone" => ProviderError::Zone { what, why },
            "PriorRequestNotComplete" => ProviderError::Throttled { what, why },
            _ => ProviderError::Rejected { what, why },
        },
        SourceError::Throttled { what, why } => ProviderError::Throttled { what, why },
        SourceError::Refused { what, why } => ProviderError::Refused { what, why },
        SourceError::Broken { what, why } => ProviderError::Broken { what, why },
        SourceError::Unreachable { what, why } | SourceError::Malformed { what, why } => {
            ProviderError::Unknown { what, why }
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
    fn what_was_not_done_is_told_from_what_may_have_been() {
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

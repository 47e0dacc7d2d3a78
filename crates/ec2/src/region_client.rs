//! The SDK clients and the rate limiter for one account in one region.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use aws_config::Region;
use aws_config::retry::RetryConfig;
use aws_config::sts::AssumeRoleProvider;
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_ec2::error::{ProvideErrorMetadata, SdkError};
use hafleet_aws::connect::loader;
use hafleet_aws::{CallRateLimit, Ec2Settings, Reloadable, ResponseInterceptor, SourceError};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// A region, and the IAM role to assume there. If `role` is `None`, requests use the agent's own AWS account.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoleAndRegion {
    pub(crate) role: Option<String>,
    pub(crate) region: String,
}

#[derive(Debug)]
pub(crate) struct RegionClient {
    pub(crate) target: RoleAndRegion,
    /// The region to which credential providers send their requests. It is the agent's own region, if that is known.
    home_region: String,
    settings: Ec2Settings,
    clients: Reloadable<SdkClients>,
    rate_limiter: RateLimiter,
}

#[derive(Debug, Clone)]
pub(crate) struct SdkClients {
    pub(crate) ec2: aws_sdk_ec2::Client,
    pub(crate) auto_scaling: aws_sdk_autoscaling::Client,
}

impl RegionClient {
    /// Creates a client. The AWS configuration and credentials are loaded lazily, at the first API call.
    pub(crate) fn new(target: RoleAndRegion, home_region: String, settings: Ec2Settings) -> Self {
        Self {
            target,
            home_region,
            clients: Reloadable::default(),
            rate_limiter: RateLimiter::new(settings.rate),
            settings,
        }
    }

    /// Waits until the rate limit allows another call, and returns the SDK clients for that call.
    pub(crate) async fn acquire(&self) -> SdkClients {
        self.rate_limiter.acquire().await;
        self.clients.get(Box::pin(self.load())).await
    }

    async fn load(&self) -> SdkClients {
        let settings = &self.settings;
        let (endpoint, key) = (settings.endpoint.as_deref(), settings.key.as_ref());
        let mut loader = loader(self.home_region.clone(), settings.timeout, endpoint, key).await;
        if let Some(attempts) = settings.attempts {
            loader =
                loader.retry_config(RetryConfig::standard().with_max_attempts(attempts.max(1)));
        }
        // `base` has the agent's own credentials and region. `config` is a copy with the target's role and region.
        let base = Box::pin(loader.load()).await;
        let region = Region::new(self.target.region.clone());
        let mut config = base.to_builder().region(region.clone());
        if let Some(role) = &self.target.role {
            let provider = AssumeRoleProvider::builder(role)
                .session_name("hafleet")
                .region(region)
                .configure(&base)
                .build()
                .await;
            config.set_credentials_provider(Some(SharedCredentialsProvider::new(provider)));
        }
        let config = config.build();
        let ec2 = aws_sdk_ec2::config::Builder::from(&config).interceptor(ResponseInterceptor);
        let auto_scaling =
            aws_sdk_autoscaling::config::Builder::from(&config).interceptor(ResponseInterceptor);
        SdkClients {
            ec2: aws_sdk_ec2::Client::from_conf(ec2.build()),
            auto_scaling: aws_sdk_autoscaling::Client::from_conf(auto_scaling.build()),
        }
    }

    /// Converts an SDK error from `operation`. If AWS denied access, also marks the credentials for reloading.
    pub(crate) fn convert_error<E>(&self, operation: &str, error: &SdkError<E>) -> SourceError
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let error = SourceError::from_sdk_error(operation, error);
        if matches!(error, SourceError::Denied { .. }) {
            self.clients.mark_rejected();
        }
        error
    }

    /// Returns the `MaxResults` value for `DescribeInstances`, within the range that EC2 accepts.
    pub(crate) fn page_size(&self) -> i32 {
        i32::from(self.settings.page_size.clamp(5, 1000))
    }

    /// Describes `action` with its region and role, for error messages.
    pub(crate) fn operation_name(&self, action: &str) -> String {
        let RoleAndRegion { role, region } = &self.target;
        match role {
            Some(role) => format!("{action} in {region} as {role}"),
            None => format!("{action} in {region}"),
        }
    }

    /// Returns the account's enabled regions, or `None` if the credentials lack the permission to list them.
    pub(crate) async fn regions(&self) -> Result<Option<BTreeSet<String>>, SourceError> {
        let operation = self.operation_name("EC2 DescribeRegions");
        let sdk = self.acquire().await;
        match Box::pin(sdk.ec2.describe_regions().send()).await {
            Ok(response) => {
                let regions = response.regions.unwrap_or_default().into_iter();
                let regions: BTreeSet<_> =
                    regions.filter_map(|region| region.region_name).collect();
                match regions.is_empty() {
                    true => Err(SourceError::malformed(
                        operation,
                        "the list of regions is empty",
                    )),
                    false => Ok(Some(regions)),
                }
            }
            Err(SdkError::ServiceError(error)) if error.raw().status().as_u16() == 403 => Ok(None),
            Err(error) => Err(self.convert_error(&operation, &error)),
        }
    }
}

/// The longest interval that the rate limiter enforces between calls. It also replaces an invalid configured rate.
const MAX_CALL_INTERVAL: Duration = Duration::from_secs(3600);

/// A rate limiter that delays calls instead of rejecting them.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    rate: hafleet_kit::RateQuota,
    /// The time at which the token bucket is full again, or `None` before the first call.
    full_at: Mutex<Option<Instant>>,
}

impl RateLimiter {
    pub(crate) fn new(rate: CallRateLimit) -> Self {
        let interval = Duration::try_from_secs_f64(1.0 / rate.per_second);
        let interval = interval.unwrap_or(MAX_CALL_INTERVAL).min(MAX_CALL_INTERVAL);
        Self {
            rate: hafleet_kit::RateQuota::new(interval, interval.saturating_mul(rate.burst.max(1))),
            full_at: Mutex::new(None),
        }
    }

    /// Waits until a call is allowed. Cancelling the wait consumes no token.
    pub(crate) async fn acquire(&self) {
        // Hold the lock while sleeping, so that callers queue up. Update `full_at` only after the sleep, so that a
        // cancelled caller leaves it unchanged.
        let mut full_at = self.full_at.lock().await;
        let (next_full_at, wait) = self.rate.reserve(*full_at, Instant::now());
        tokio::time::sleep(wait).await;
        *full_at = Some(next_full_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds that it takes to acquire `calls` tokens.
    async fn time_calls(limiter: &RateLimiter, calls: u32) -> f64 {
        let start = Instant::now();
        for _ in 0..calls {
            limiter.acquire().await;
        }
        start.elapsed().as_secs_f64()
    }

    fn limiter() -> RateLimiter {
        RateLimiter::new(CallRateLimit {
            burst: 5,
            per_second: 2.0,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_delayed_only_after_the_burst() {
        let limiter = limiter();
        assert!(time_calls(&limiter, 5).await < 0.01);
        let elapsed = time_calls(&limiter, 4).await;
        assert!((1.9..2.1).contains(&elapsed), "{elapsed}");
    }

    #[tokio::test(start_paused = true)]
    async fn bucket_refills_only_to_capacity() {
        let limiter = limiter();
        time_calls(&limiter, 5).await;
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert!(time_calls(&limiter, 5).await < 0.01);
        assert!(time_calls(&limiter, 1).await > 0.4);
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_rate_waits_at_most_an_hour() {
        for per_second in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let limiter = RateLimiter::new(CallRateLimit {
                burst: 1,
                per_second,
            });
            assert!(time_calls(&limiter, 2).await < 3601.0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_wait_consumes_no_token() {
        let limiter = limiter();
        time_calls(&limiter, 5).await;
        let cancelled = tokio::time::timeout(Duration::from_millis(100), limiter.acquire()).await;
        assert!(cancelled.is_err());
        // The next token is due in 0.4 s. If the cancelled wait had consumed a token, the delay would be 0.9 s.
        let next = time_calls(&limiter, 1).await;
        assert!(next < 0.45, "{next}");
    }
}

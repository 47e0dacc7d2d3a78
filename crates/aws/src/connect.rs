//! The SDK configuration that all AWS clients share: behaviour version, region, endpoint, retries and credentials.

use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use aws_config::default_provider::region::DefaultRegionChain;
use aws_config::retry::{RetryConfig, RetryMode};
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, ConfigLoader, Region};
use aws_credential_types::Credentials;

use crate::settings::StaticKey;

/// Returns a loader for the shared configuration. `timeout` applies to each attempt.
///
/// The SDK's `BehaviorVersion` is pinned to the newest tested version. That version refreshes credentials minutes
/// before they expire, and keeps the old credentials while the provider is unavailable. It also discards credentials
/// that a service reports as expired.
pub async fn loader(
    region: String,
    timeout: Duration,
    endpoint: Option<&str>,
    key: Option<&StaticKey>,
) -> ConfigLoader {
    let timeouts = TimeoutConfig::builder()
        .operation_attempt_timeout(timeout)
        // This timeout covers all attempts together. It must expire before service discovery's own timeout does. The
        // user then gets this more specific error, which names the API call and its region.
        .operation_timeout(timeout * 5 / 2)
        .build();
    let mut loader = aws_config::defaults(BehaviorVersion::v2026_12_14())
        .region(Region::new(region))
        .retry_config(retry_config().await)
        .timeout_config(timeouts);
    if let Some(endpoint) = endpoint {
        loader = loader.endpoint_url(endpoint);
    }
    if let Some(key) = key {
        let key = Credentials::new(&key.id, &key.secret, None, None, "settings");
        loader = loader.credentials_provider(key);
    }
    loader
}

/// Reads the standard retry settings from the environment and the profile.
///
/// The SDK can read them too, but it panics on an unknown value, such as the AWS CLI's `retry_mode = legacy`.
async fn retry_config() -> RetryConfig {
    #[expect(
        clippy::default_trait_access,
        reason = "the SDK does not export these types"
    )]
    let (fs, env, files) = (Default::default(), Default::default(), Default::default());
    let profile = Box::pin(aws_config::profile::load(&fs, &env, &files, None))
        .await
        .ok();
    let setting = |variable: &str, key: &str| {
        let in_profile = || Some(profile.as_ref()?.get(key)?.to_owned());
        std::env::var(variable).ok().or_else(in_profile)
    };
    let mut config = RetryConfig::standard();
    let attempts = setting("AWS_MAX_ATTEMPTS", "max_attempts");
    if let Some(attempts) =
        parse_or_warn::<NonZeroU32>(attempts, "max_attempts", "a positive integer")
    {
        config = config.with_max_attempts(attempts.get());
    }
    let mode = setting("AWS_RETRY_MODE", "retry_mode");
    if let Some(mode) = parse_or_warn::<RetryMode>(mode, "retry_mode", "standard or adaptive") {
        config = config.with_retry_mode(mode);
    }
    config
}

fn parse_or_warn<T: FromStr>(value: Option<String>, setting: &str, expected: &str) -> Option<T> {
    let value = value?;
    let parsed = value.trim().parse().ok();
    if parsed.is_none() {
        tracing::warn!(
            setting,
            ?value,
            expected,
            "ignoring an invalid AWS retry setting"
        );
    }
    parsed
}

/// Returns the region from the environment, the profile or the instance metadata.
pub async fn default_region() -> Option<String> {
    let region = Box::pin(DefaultRegionChain::builder().build().region()).await;
    region.map(|region| region.as_ref().to_owned())
}

//! Settings of the EC2 client.

use std::fmt;
use std::time::Duration;

/// Settings of the EC2 client. By default, credentials come from the SDK's providers: the environment, profiles, web
/// identity, and container and instance roles (AWS SDKs and Tools Reference Guide, "Standardized credential
/// providers").
#[derive(Debug, Clone, PartialEq)]
pub struct Ec2Settings {
    /// The timeout of one attempt. A call, with all its retries, may take 2.5 times as long.
    pub timeout: Duration,
    /// The number of attempts per call. `None` leaves it to the SDK, which reads `AWS_MAX_ATTEMPTS` and defaults to 3.
    pub attempts: Option<u32>,
    /// The rate limit for each account and region.
    pub rate: CallRateLimit,
    /// The number of instances per page, from 5 to 1000 (Amazon EC2 API Reference, `DescribeInstances`, `MaxResults`).
    pub page_size: u16,
    /// The endpoint for all AWS services. Overrides `AWS_ENDPOINT_URL`.
    pub endpoint: Option<String>,
    /// The region for queries that specify none. Overrides the environment.
    pub region: Option<String>,
    /// An access key to use instead of the SDK's credential providers.
    pub key: Option<StaticKey>,
    /// Whether to look up the Auto Scaling and Spot states that fill `Instance::lifecycle`.
    pub lifecycle: bool,
}

impl Default for Ec2Settings {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            attempts: None,
            rate: CallRateLimit::default(),
            page_size: 1000,
            endpoint: None,
            region: None,
            key: None,
            lifecycle: true,
        }
    }
}

/// A token bucket rate limit, like EC2's own (Amazon EC2 Developer Guide, "Request throttling for the Amazon EC2 API").
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CallRateLimit {
    /// The capacity of the bucket.
    pub burst: u32,
    /// The refill rate, which must be positive.
    pub per_second: f64,
}

impl Default for CallRateLimit {
    /// Returns half of EC2's limit for paginated `Describe*` calls, leaving the rest for the account's other clients.
    fn default() -> Self {
        Self {
            burst: 50,
            per_second: 10.0,
        }
    }
}

/// An explicitly configured AWS access key.
#[derive(Clone, PartialEq, Eq)]
pub struct StaticKey {
    /// The access key ID, `AKIA…`.
    pub id: String,
    /// The secret access key. `Debug` output omits it.
    pub secret: String,
}

impl fmt::Debug for StaticKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StaticKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

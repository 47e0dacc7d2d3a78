//! One account in one region: the clients that ask there, and how often they may.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use aws_config::Region;
use aws_config::retry::RetryConfig;
use aws_config::sts::AssumeRoleProvider;
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sdk_ec2::error::{ProvideErrorMetadata, SdkError};
use hafleet_aws::connect::loader;
use hafleet_aws::{Ec2Settings, Rate, Reloadable, SourceError, Watch};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Which account, by the role that leads there, and which region.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoleAndRegion {
    pub(crate) role: Option<String>,
    pub(crate) region: String,
}

/// The clients for one account in one region.
#[derive(Debug)]
pub(crate) struct RegionClient {
    pub(crate) name: RoleAndRegion,
    /// The region in which credential providers send their requests.
    home_region: String,
    settings: Ec2Settings,
    clients: Reloadable<SdkClients>,
    pace: Pace,
}

#[derive(Debug, Clone)]
pub(crate) struct SdkClients {
    pub(crate) ec2: aws_sdk_ec2::Client,
    pub(crate) auto_scaling: aws_sdk_autoscaling::Client,
}

impl RegionClient {
    /// Creates a client that loads its configuration at the first call.
    pub(crate) fn new(name: RoleAndRegion, home_region: String, settings: Ec2Settings) -> Self {
        Self {
            name,
            home_region,
            clients: Reloadable::default(),
            pace: Pace::new(settings.rate),
            settings,
        }
    }

    /// Waits until the rate limit allows another call, and returns the SDK clients for that call.
    pub(crate) async fn acquire(&self) -> SdkClients {
        self.pace.turn().await;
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
        let base = Box::pin(loader.load()).await;
        let region = Region::new(self.name.region.clone());
        let mut config = base.to_builder().region(region.clone());
        if let Some(role) = &self.name.role {
            let role = AssumeRoleProvider::builder(role)
                .session_name("hafleet")
                .region(region)
                .configure(&base)
                .build()
                .await;
            config.set_credentials_provider(Some(SharedCredentialsProvider::new(role)));
        }
        let config = config.build();
        let ec2 = aws_sdk_ec2::config::Builder::from(&config).interceptor(Watch);
        let auto_scaling = aws_sdk_autoscaling::config::Builder::from(&config).interceptor(Watch);
        SdkClients {
            ec2: aws_sdk_ec2::Client::from_conf(ec2.build()),
            auto_scaling: aws_sdk_autoscaling::Client::from_conf(auto_scaling.build()),
        }
    }

    /// Converts the error of the call `what`. If AWS rejected the caller, a later call loads the credentials again.
    pub(crate) fn failure<E>(&self, what: &str, error: &SdkError<E>) -> SourceError
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let error = SourceError::of_call(what, error);
        if matches!(error, SourceError::Refused { .. }) {
            self.clients.reject();
        }
        error
    }

    /// `MaxResults` of `DescribeInstances`.
    pub(crate) fn instances_a_page(&self) -> i32 {
        i32::from(self.settings.page_size.clamp(5, 1000))
    }

    /// How errors name a call here.
    pub(crate) fn call(&self, action: &str) -> String {
        let RoleAndRegion { role, region } = &self.name;
        match role {
            Some(role) => format!("{action} in {region} as {role}"),
            None => format!("{action} in {region}"),
        }
    }

    /// All regions that the account has enabled. None where the credentials are known, and do not allow that question.
    pub(crate) async fn regions(&self) -> Result<Option<BTreeSet<String>>, SourceError> {
        let what = self.call("EC2 DescribeRegions");
        let sdk = self.acquire().await;
        match Box::pin(sdk.ec2.describe_regions().send()).await {
            Ok(answer) => {
                let regions = answer.regions.unwrap_or_default().into_iter();
                let regions: BTreeSet<_> =
                    regions.filter_map(|region| region.region_name).collect();
                match regions.is_empty() {
                    true => Err(SourceError::malformed(what, "the list of regions is empty")),
                    false => Ok(Some(regions)),
                }
            }
            Err(SdkError::ServiceError(refusal)) if refusal.raw().status().as_u16() == 403 => {
                Ok(None)
            }
            Err(error) => Err(self.failure(&what, &error)),
        }
    }
}

/// No rate is lower than a call in this time, also none that is no rate.
const LONGEST_TOKEN: Duration = Duration::from_secs(3600);

/// Calls at a rate.
#[derive(Debug)]
pub(crate) struct Pace {
    rate: hafleet_kit::Rate,
    whole_at: Mutex<Option<Instant>>,
}

impl Pace {
    pub(crate) fn new(rate: Rate) -> Self {
        let each = Duration::try_from_secs_f64(1.0 / rate.per_second);
        let each = each.unwrap_or(LONGEST_TOKEN).min(LONGEST_TOKEN);
        Self {
            rate: hafleet_kit::Rate::new(each, each.saturating_mul(rate.burst.max(1))),
            whole_at: Mutex::new(None),
        }
    }

    /// Waits for a turn. A caller that is dropped meanwhile has not had one.
    pub(crate) async fn turn(&self) {
        let mut whole_at = self.whole_at.lock().await;
        let (after, wait) = self.rate.using(*whole_at, Instant::now());
        tokio::time::sleep(wait).await;
        *whole_at = Some(after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn seconds_for(pace: &Pace, calls: u32) -> f64 {
        let begun = Instant::now();
        for _ in 0..calls {
            pace.turn().await;
        }
        begun.elapsed().as_secs_f64()
    }

    fn pace() -> Pace {
        Pace::new(Rate {
            burst: 5,
            per_second: 2.0,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_and_more_come_at_the_rate() {
        let pace = pace();
        assert!(seconds_for(&pace, 5).await < 0.01);
        let more = seconds_for(&pace, 4).await;
        assert!((1.9..2.1).contains(&more), "{more}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_bucket_fills_again_and_no_higher_than_it_is() {
        let pace = pace();
        seconds_for(&pace, 5).await;
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert!(seconds_for(&pace, 5).await < 0.01);
        assert!(seconds_for(&pace, 1).await > 0.4);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_no_rate_is_the_lowest() {
        for per_second in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            let pace = Pace::new(Rate {
                burst: 1,
                per_second,
            });
            assert!(seconds_for(&pace, 2).await < 3601.0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_gives_up_waiting_has_taken_no_turn() {
        let pace = pace();
        seconds_for(&pace, 5).await;
        let given_up = tokio::time::timeout(Duration::from_millis(100), pace.turn()).await;
        assert!(given_up.is_err());
        let next = seconds_for(&pace, 1).await;
        assert!(next < 0.45, "{next}");
    }
}

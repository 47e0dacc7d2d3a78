//! A mock Route 53 for each test, behind a proxy that injects faults.

use std::time::{Duration, Instant};

use aws_sdk_route53::Client;
use aws_sdk_route53::config::{BehaviorVersion, Credentials, Region};
use aws_sdk_route53::types::HostedZoneConfig;
use hafleet_aws::StaticKey;
use hafleet_dns::route53::{Route53, Route53Settings};
use hafleet_dns::{Budget, RecordSet, RecordType};

use crate::aws::{ACCESS_KEY_ID, FaultProxy, Moto};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Harness {
    pub(crate) proxy: FaultProxy,
    /// An SDK client that bypasses the proxy and the code under test.
    pub(crate) direct_client: Client,
    pub(crate) budget: Budget,
    _moto: Moto,
}

impl Harness {
    /// Starts moto, the AWS mock. `settings` are `STRICT_R53_*` environment variables that simulate Route 53's limits.
    pub(crate) fn start(settings: &[(&str, &str)]) -> Self {
        let moto = Moto::start(settings);
        let proxy = FaultProxy::start(moto.address());
        let config = aws_sdk_route53::Config::builder()
            .behavior_version(BehaviorVersion::v2026_12_14())
            .region(Region::new("us-east-1"))
            .credentials_provider(Credentials::new(ACCESS_KEY_ID, "x", None, None, "tests"))
            .endpoint_url(format!("http://{}", moto.address()))
            .build();
        Self {
            proxy,
            direct_client: Client::from_conf(config),
            budget: Budget::new(1000),
            _moto: moto,
        }
    }

    pub(crate) fn route53(&self) -> Route53 {
        let settings = Route53Settings {
            endpoint: Some(self.proxy.endpoint()),
            key: Some(StaticKey {
                id: ACCESS_KEY_ID.into(),
                secret: "unused-secret".into(),
            }),
            region: Some("eu-west-1".into()),
            page_size: 3,
            ..Route53Settings::default()
        };
        Route53::new(settings, self.budget.clone())
    }

    /// Creates a hosted zone and returns its ID.
    pub(crate) async fn create_zone(&self, name: &str, is_private: bool) -> String {
        let request = self
            .direct_client
            .create_hosted_zone()
            .name(name)
            .caller_reference(format!("{name}{is_private}"));
        let request = match is_private {
            false => request,
            true => {
                let vpc = aws_sdk_route53::types::Vpc::builder()
                    .vpc_region("us-east-1".into())
                    .vpc_id("vpc-1")
                    .build();
                let config = HostedZoneConfig::builder().private_zone(true).build();
                request.hosted_zone_config(config).vpc(vpc)
            }
        };
        let response = request.send().await.unwrap();
        let id = response.hosted_zone().unwrap().id();
        id.trim_start_matches("/hostedzone/").to_owned()
    }
}

pub(crate) fn a_record(name: &str, value: &str) -> RecordSet {
    RecordSet::simple(name, RecordType::A, 30, [value.to_owned()])
}

pub(crate) async fn wait_for<T>(
    description: &str,
    mut condition: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {WAIT_TIMEOUT:?} waiting for {description}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

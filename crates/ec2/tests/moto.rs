//! Tests of the EC2 client against moto, an AWS mock. Requests pass through a proxy that injects faults.

#![cfg(test)]

#[allow(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "these tests use only part of the shared test support"
)]
#[path = "../../../tests/src/aws/mod.rs"]
mod aws;
#[path = "moto/elastic.rs"]
mod elastic;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws::{ACCESS_KEY_ID, AwsFault, BulkInstanceServer, FaultProxy, MockAws, REGION};
use hafleet_aws::{Ec2Api, Ec2Settings, Instance, InstanceQuery, SourceError, StaticKey};
use hafleet_ec2::connect;

const NO_INSTANCES: [&str; 0] = [];

/// Returns settings for `cloud` with five instances per page and no retries.
fn settings(cloud: &MockAws) -> Ec2Settings {
    Ec2Settings {
        endpoint: Some(cloud.endpoint()),
        region: Some(REGION.into()),
        key: Some(StaticKey {
            id: ACCESS_KEY_ID.into(),
            secret: "unused-secret".into(),
        }),
        page_size: 5,
        attempts: Some(1),
        ..Ec2Settings::default()
    }
}

fn in_groups(groups: &[&str]) -> InstanceQuery {
    InstanceQuery {
        security_groups: groups.iter().map(|group| (*group).to_owned()).collect(),
        ..InstanceQuery::default()
    }
}

async fn query_instance_ids(ec2: &Arc<dyn Ec2Api>, query: &InstanceQuery) -> Vec<String> {
    let instances = ec2.instances(query).await.unwrap();
    instances.into_iter().map(|instance| instance.id).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

#[tokio::test]
async fn instances_are_filtered_by_security_group_tag_and_vpc() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let (web, api) = (
        cloud.add_security_group("web"),
        cloud.add_security_group("api"),
    );
    let front_id = cloud.launch_instance(&web, &[("role", "front"), ("port", "81")]);
    let back_id = cloud.launch_instance(&api, &[("role", "back")]);
    let stopped = cloud.launch_instance(&web, &[]);
    cloud.stop_instances(&[&stopped]);
    let terminated = cloud.launch_instance(&web, &[]);
    cloud.terminate_instances(&[&terminated]);

    // Security groups match by ID or name. Stopped and terminated instances never match.
    let only_front = vec![front_id.clone()];
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&[&web])).await,
        only_front
    );
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&["web"])).await,
        only_front
    );
    let both = sorted(vec![front_id.clone(), back_id.clone()]);
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&["web", &api])).await,
        both
    );
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&["no-such-group"])).await,
        NO_INSTANCES
    );

    // A tag value may have wildcards.
    let tagged = InstanceQuery {
        tags: [("role".to_owned(), "f*".to_owned())].into(),
        ..in_groups(&["web", "api"])
    };
    assert_eq!(query_instance_ids(&ec2, &tagged).await, only_front);

    let instances = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let Instance { vpc, tags, .. } = &instances[0];
    assert_eq!(instances[0].zone.as_deref(), Some("eu-west-1a"));
    assert_eq!(
        instances[0].private_ip.unwrap().to_string(),
        cloud.private_ip(&front_id)
    );
    assert!(instances[0].public_ip.is_some());
    assert_eq!(tags["port"], "81");
    assert_eq!(instances[0].security_groups[0].name, "web");
    assert_eq!(instances[0].lifecycle, None);
    // A query can combine a VPC with arbitrary EC2 filters.
    let in_vpc = InstanceQuery {
        vpc: vpc.clone(),
        filters: [(
            "instance-type".to_owned(),
            ["m1.small".to_owned(), "m5.large".to_owned()].into(),
        )]
        .into(),
        ..InstanceQuery::default()
    };
    assert_eq!(query_instance_ids(&ec2, &in_vpc).await, both);
}

#[tokio::test]
async fn requests_stay_within_the_limit_of_filter_values() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let group = cloud.add_security_group("web");
    let id = cloud.launch_instance(&group, &[]);
    let with_unknown = |prefix: &str, known: &str| -> BTreeSet<String> {
        let unknown = (1..250).map(|number| format!("{prefix}-{number:017x}"));
        unknown.chain([known.to_owned()]).collect()
    };
    let ids = with_unknown("i", &id);
    let by_id = InstanceQuery {
        filters: [("instance-id".to_owned(), ids.clone())].into(),
        ..InstanceQuery::default()
    };
    let by_id_and_group = InstanceQuery {
        security_groups: with_unknown("sg", &group),
        ..by_id.clone()
    };
    for query in [by_id, by_id_and_group] {
        let found = ec2.cached_instances(&query, Duration::ZERO).await.unwrap();
        assert!(matches!(found.as_slice(), [instance] if instance.id == id));
    }
    assert_eq!(ec2.states(None, &ids).await.unwrap()[&id], "running");
}

#[tokio::test]
async fn reads_all_pages_and_fails_if_any_page_fails() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let web = cloud.add_security_group("web");
    let all: Vec<_> = (0..12).map(|_| cloud.launch_instance(&web, &[])).collect();
    let query = in_groups(&["web"]);
    assert_eq!(query_instance_ids(&ec2, &query).await, sorted(all));
    // Twelve instances at five per page.
    assert_eq!(cloud.proxy().call_count("DescribeInstances"), 3);

    for fault in [
        AwsFault::TruncatedPage,
        AwsFault::SilentlyTruncatedPage,
        AwsFault::FailingPage,
    ] {
        cloud.proxy().set_fault(fault);
        let error = ec2.instances(&query).await.unwrap_err();
        let is_expected = matches!(
            (fault, &error),
            (AwsFault::FailingPage, SourceError::ServerError { .. })
                | (
                    AwsFault::TruncatedPage | AwsFault::SilentlyTruncatedPage,
                    SourceError::Malformed { .. }
                )
        );
        assert!(is_expected, "{fault:?}: {error:?}");
    }
    cloud.clear_fault();
    assert_eq!(query_instance_ids(&ec2, &query).await.len(), 12);
}

#[tokio::test]
async fn listing_five_thousand_instances_takes_five_api_calls() {
    let cloud = MockAws::start();
    cloud.launch_instance(&cloud.add_security_group("web"), &[("port", "81")]);
    // Instead of launching 5,000 instances in moto, use a server that makes 5,000 copies of moto's single instance.
    let describe = [("Action", "DescribeInstances")];
    let response_template = cloud.moto().call(REGION, "ec2", &describe);
    let bulk_server = BulkInstanceServer::start(5000, &response_template);
    let proxy = FaultProxy::start(bulk_server.address());
    let ec2 = connect(Ec2Settings {
        endpoint: Some(proxy.endpoint()),
        page_size: 1000,
        ..settings(&cloud)
    });
    let instances = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let ids: BTreeSet<_> = instances.iter().map(|instance| &instance.id).collect();
    assert_eq!((instances.len(), ids.len()), (5000, 5000));
    assert_eq!(proxy.actions(), ["DescribeInstances"; 5]);
}

#[tokio::test]
async fn failures_are_classified() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let query = in_groups(&["web"]);
    let error_for = async |fault| {
        cloud.proxy().set_fault(fault);
        ec2.instances(&query).await.unwrap_err()
    };
    let error = error_for(AwsFault::Throttled).await;
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert!(
        error.to_string().contains("RequestLimitExceeded"),
        "{error}"
    );
    let error = error_for(AwsFault::Denied).await;
    assert!(matches!(error, SourceError::Denied { .. }), "{error:?}");
    let fragment = "EC2 DescribeInstances in eu-west-1 denied access";
    assert!(error.to_string().starts_with(fragment), "{error}");
    let error = error_for(AwsFault::Down).await;
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    let error = error_for(AwsFault::CaptivePortal).await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error:?}");
    cloud.proxy().set_fault(AwsFault::Hang);
    let short_timeout = connect(Ec2Settings {
        timeout: Duration::from_millis(300),
        ..settings(&cloud)
    });
    let error = short_timeout.instances(&query).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.clear_fault();
    assert_eq!(query_instance_ids(&ec2, &query).await, NO_INSTANCES);
}

#[tokio::test]
async fn throttled_call_is_retried() {
    let cloud = MockAws::start();
    let ec2 = connect(Ec2Settings {
        attempts: Some(3),
        ..settings(&cloud)
    });
    cloud.proxy().set_fault(AwsFault::Throttled);
    let error = ec2.instances(&in_groups(&["web"])).await.unwrap_err();
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert_eq!(cloud.proxy().actions(), ["DescribeInstances"; 3]);
}

#[tokio::test]
async fn queries_span_regions_and_accounts() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let local = cloud.launch_instance(&cloud.add_security_group("web"), &[]);
    let remote = cloud.launch_instance_in(
        "us-east-1",
        &cloud.add_security_group_in("us-east-1", "web"),
        &[],
    );
    let query = InstanceQuery {
        regions: ["eu-west-1".to_owned(), "us-east-1".to_owned()].into(),
        ..in_groups(&["web"])
    };
    assert_eq!(
        query_instance_ids(&ec2, &query).await,
        sorted(vec![local.clone(), remote.clone()])
    );
    let instances = ec2.instances(&query).await.unwrap();
    let regions: BTreeSet<_> = instances
        .into_iter()
        .map(|instance| instance.region)
        .collect();
    assert_eq!(regions, query.regions);

    // Query another account through an IAM role. `AssumeRole` first fails with a temporary error, then is denied, and
    // finally succeeds.
    let (role, other_account_instance) = cloud.add_account("222222222222");
    let as_role = InstanceQuery {
        roles: [role.clone()].into(),
        ..InstanceQuery::default()
    };
    cloud.proxy().set_fault(AwsFault::RoleFailing);
    let error = ec2.instances(&as_role).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.proxy().set_fault(AwsFault::RoleDenied);
    let error = ec2.instances(&as_role).await.unwrap_err();
    assert!(matches!(error, SourceError::Denied { .. }), "{error:?}");
    for fragment in [role.as_str(), "must allow sts:AssumeRole"] {
        assert!(error.to_string().contains(fragment), "{error}");
    }
    cloud.clear_fault();
    let calls_before = cloud.proxy().call_count("AssumeRole");
    // The client caches a denial for a few seconds, so poll until it calls `AssumeRole` again.
    let allowed = async {
        while ec2.instances(&as_role).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let allowed = tokio::time::timeout(Duration::from_secs(60), allowed).await;
    allowed.expect("AssumeRole is retried");
    assert_eq!(
        query_instance_ids(&ec2, &as_role).await,
        [other_account_instance]
    );
    assert_eq!(cloud.proxy().call_count("AssumeRole"), calls_before + 1);
    query_instance_ids(&ec2, &as_role).await;
    let assumed = cloud.proxy().call_count("AssumeRole") - calls_before;
    assert_eq!(assumed, 1, "credentials are cached");
}

#[tokio::test]
async fn expired_credentials_are_refreshed() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 1);
    // 123456789012 is moto's default account, which owns the Auto Scaling group.
    let (role, _) = cloud.add_account("123456789012");
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        roles: [role].into(),
        ..InstanceQuery::default()
    };
    assert_eq!(query_instance_ids(&ec2, &query).await, blue);

    // The proxy reports expired credentials until the client calls `AssumeRole` again. One query therefore fails, and
    // the next one succeeds only if the client has refreshed its credentials.
    cloud.proxy().set_fault(AwsFault::AutoScalingExpired);
    let error = ec2.instances(&query).await.unwrap_err();
    assert!(error.to_string().contains("ExpiredToken"), "{error}");
    assert_eq!(query_instance_ids(&ec2, &query).await, blue);
    assert_eq!(cloud.proxy().call_count("AssumeRole"), 2);
}

#[tokio::test]
async fn clock_skew_is_corrected() {
    let cloud = MockAws::start();
    let ec2 = connect(Ec2Settings {
        attempts: Some(2),
        ..settings(&cloud)
    });
    let instance_id = cloud.launch_instance(&cloud.add_security_group("web"), &[]);
    // The proxy rejects the first attempt for clock skew. The client then signs the retry with the server's time.
    cloud.proxy().set_fault(AwsFault::ClockSkew);
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&["web"])).await,
        [instance_id.as_str()]
    );
    assert_eq!(cloud.proxy().call_count("DescribeInstances"), 2);
    assert_eq!(
        query_instance_ids(&ec2, &in_groups(&["web"])).await,
        [instance_id]
    );
    let calls = cloud.proxy().call_count("DescribeInstances");
    assert_eq!(calls, 3, "the clock skew is remembered");
}

#[tokio::test]
async fn lifecycle_state_is_read_from_auto_scaling() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    cloud.add_auto_scaling_group("green", 1);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.enter_standby("blue", &blue[0]);
    let instances = ec2.instances(&query).await.unwrap();
    assert_eq!(instances.len(), 3);
    for instance in instances {
        assert_eq!(instance.auto_scaling_group(), Some("blue"));
        let state = instance.lifecycle.as_ref().unwrap().0.as_str();
        let expected = if instance.id == blue[0] {
            "Standby"
        } else {
            "InService"
        };
        assert_eq!(state, expected);
        assert_eq!(instance.is_in_service(), instance.id != blue[0]);
    }
    assert_eq!(cloud.proxy().call_count("DescribeAutoScalingGroups"), 1);

    // If access to Auto Scaling is denied, the query fails. A client with `lifecycle: false` does not need that access.
    cloud.proxy().set_fault(AwsFault::AutoScalingDenied);
    let error = ec2.instances(&query).await.unwrap_err();
    assert!(matches!(error, SourceError::Denied { .. }), "{error:?}");
    assert!(
        error.to_string().contains("DescribeAutoScalingGroups"),
        "{error}"
    );
    let without_lifecycle = connect(Ec2Settings {
        lifecycle: false,
        ..settings(&cloud)
    });
    assert_eq!(
        query_instance_ids(&without_lifecycle, &query).await.len(),
        3
    );
}

#[tokio::test]
async fn warm_pool_and_interrupted_spot_instances_are_not_in_service() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.move_to_warm_pool(&blue[0]);
    let in_service_ids = async |query| {
        let instances = ec2.instances(query).await.unwrap();
        let in_service = instances.into_iter().filter(Instance::is_in_service);
        in_service.map(|instance| instance.id).collect::<Vec<_>>()
    };
    assert_eq!(in_service_ids(&query).await, sorted(blue[1..].to_vec()));
    let spot_calls = cloud.proxy().call_count("DescribeSpotInstanceRequests");
    assert_eq!(spot_calls, 0, "there are no Spot Instances");

    let (surviving, interrupted) = (cloud.launch_spot_instance(), cloud.launch_spot_instance());
    let query = in_groups(&["default"]);
    assert_eq!(in_service_ids(&query).await.len(), 2);
    cloud.interrupt_spot_instance(&interrupted);
    assert_eq!(in_service_ids(&query).await, [surviving]);

    // If the client may not read Spot interruptions, the query still succeeds, with a warning.
    cloud.proxy().set_fault(AwsFault::SpotDenied);
    let unchecked = ec2.instances(&query).await.unwrap();
    assert_eq!(unchecked.len(), 2);
    let warning = unchecked[0].warning.as_deref().unwrap();
    assert!(
        warning.contains("grant ec2:DescribeSpotInstanceRequests"),
        "{warning}"
    );
}

#[tokio::test]
async fn cancelled_query_leaves_client_usable() {
    let cloud = MockAws::start();
    let ec2 = connect(settings(&cloud));
    cloud.proxy().set_fault(AwsFault::Hang);
    let start = Instant::now();
    let limit = Duration::from_millis(200);
    let query = in_groups(&["web"]);
    assert!(
        tokio::time::timeout(limit, ec2.instances(&query))
            .await
            .is_err()
    );
    assert!(start.elapsed() < Duration::from_secs(5));
    cloud.clear_fault();
    assert_eq!(query_instance_ids(&ec2, &query).await, NO_INSTANCES);
}

#[tokio::test]
async fn timeout_stops_retries_and_the_error_names_the_call() {
    let cloud = MockAws::start();
    let ec2 = connect(Ec2Settings {
        timeout: Duration::from_millis(400),
        attempts: Some(100),
        ..settings(&cloud)
    });
    cloud.proxy().set_fault(AwsFault::Hang);
    let query = in_groups(&["web"]);
    let result = tokio::time::timeout(Duration::from_secs(10), ec2.instances(&query)).await;
    let error = result.unwrap().unwrap_err().to_string();
    assert!(error.contains("DescribeInstances in eu-west-1"), "{error}");
}

//! Tests of the client against moto, an AWS mock, through a proxy that injects faults.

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

use aws::{Cloud, Fault, Gate, KEY, ManyInstances, REGION};
use hafleet_aws::{AskEc2, Ec2Settings, Instance, InstanceQuery, SourceError, StaticKey};
use hafleet_ec2::connect;

fn settings(cloud: &Cloud) -> Ec2Settings {
    Ec2Settings {
        endpoint: Some(cloud.endpoint()),
        region: Some(REGION.into()),
        key: Some(StaticKey {
            id: KEY.into(),
            secret: "nobody checks it".into(),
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

async fn ids(ec2: &Arc<dyn AskEc2>, query: &InstanceQuery) -> Vec<String> {
    let instances = ec2.instances(query).await.unwrap();
    instances.into_iter().map(|instance| instance.id).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

#[tokio::test]
async fn instances_match_every_kind_of_filter() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let (web, api) = (cloud.add_group("web"), cloud.add_group("api"));
    let front = cloud.add(&web, &[("role", "front"), ("port", "81")]);
    let back = cloud.add(&api, &[("role", "back")]);
    let stopped = cloud.add(&web, &[]);
    cloud.stop(&[&stopped]);
    let terminated = cloud.add(&web, &[]);
    cloud.remove(&[&terminated]);

    let only_front = vec![front.clone()];
    assert_eq!(ids(&ec2, &in_groups(&[&web])).await, only_front);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, only_front);
    let both = sorted(vec![front.clone(), back.clone()]);
    assert_eq!(ids(&ec2, &in_groups(&["web", &api])).await, both);
    assert_eq!(ids(&ec2, &in_groups(&["nobody"])).await, [""; 0]);
    let tagged = InstanceQuery {
        tags: [("role".to_owned(), "f*".to_owned())].into(),
        ..in_groups(&["web", "api"])
    };
    assert_eq!(ids(&ec2, &tagged).await, only_front);

    let instances = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let Instance { vpc, tags, .. } = &instances[0];
    assert_eq!(instances[0].zone.as_deref(), Some("eu-west-1a"));
    assert_eq!(
        instances[0].private_ip.unwrap().to_string(),
        cloud.private_ip(&front)
    );
    assert!(instances[0].public_ip.is_some());
    assert_eq!(tags["port"], "81");
    assert_eq!(instances[0].security_groups[0].name, "web");
    assert_eq!(instances[0].lifecycle, None);
    let in_vpc = InstanceQuery {
        vpc: vpc.clone(),
        filters: [(
            "instance-type".to_owned(),
            ["m1.small".to_owned(), "m5.large".to_owned()].into(),
        )]
        .into(),
        ..InstanceQuery::default()
    };
    assert_eq!(ids(&ec2, &in_vpc).await, both);
}

#[tokio::test]
async fn reads_all_pages_and_fails_if_any_page_fails() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let web = cloud.add_group("web");
    let all: Vec<_> = (0..12).map(|_| cloud.add(&web, &[])).collect();
    let query = in_groups(&["web"]);
    assert_eq!(ids(&ec2, &query).await, sorted(all));
    assert_eq!(cloud.gate().count("DescribeInstances"), 3);

    for fault in [
        Fault::HalfPage,
        Fault::HalfPageUnnoticed,
        Fault::FailingPage,
    ] {
        cloud.gate().set(fault);
        let error = ec2.instances(&query).await.unwrap_err();
        let is_expected = matches!(
            (fault, &error),
            (Fault::FailingPage, SourceError::Broken { .. })
                | (
                    Fault::HalfPage | Fault::HalfPageUnnoticed,
                    SourceError::Malformed { .. }
                )
        );
        assert!(is_expected, "{fault:?}: {error:?}");
    }
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await.len(), 12);
}

#[tokio::test]
async fn five_thousand_instances_take_five_calls() {
    let cloud = Cloud::start();
    cloud.add(&cloud.add_group("web"), &[("port", "81")]);
    let describe = [("Action", "DescribeInstances")];
    let pattern = cloud.moto().call(REGION, "ec2", &describe);
    let many = ManyInstances::start(5000, &pattern);
    let gate = Gate::before(many.address());
    let ec2 = connect(Ec2Settings {
        endpoint: Some(gate.endpoint()),
        page_size: 1000,
        ..settings(&cloud)
    });
    let instances = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let ids: BTreeSet<_> = instances.iter().map(|instance| &instance.id).collect();
    assert_eq!((instances.len(), ids.len()), (5000, 5000));
    assert_eq!(gate.actions(), ["DescribeInstances"; 5]);
}

#[tokio::test]
async fn failures_are_classified() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let query = in_groups(&["web"]);
    let error_for = async |fault| {
        cloud.gate().set(fault);
        ec2.instances(&query).await.unwrap_err()
    };
    let error = error_for(Fault::Throttled).await;
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert!(
        error.to_string().contains("RequestLimitExceeded"),
        "{error}"
    );
    let error = error_for(Fault::Denied).await;
    assert!(matches!(error, SourceError::Refused { .. }), "{error:?}");
    let fragment = "EC2 DescribeInstances in eu-west-1 denied access";
    assert!(error.to_string().starts_with(fragment), "{error}");
    let error = error_for(Fault::Down).await;
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    let error = error_for(Fault::OtherPage).await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error:?}");
    cloud.gate().set(Fault::Slow);
    let short_timeout = connect(Ec2Settings {
        timeout: Duration::from_millis(300),
        ..settings(&cloud)
    });
    let error = short_timeout.instances(&query).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await, [""; 0]);
}

#[tokio::test]
async fn throttled_call_is_retried() {
    let cloud = Cloud::start();
    let ec2 = connect(Ec2Settings {
        attempts: Some(3),
        ..settings(&cloud)
    });
    cloud.gate().set(Fault::Throttled);
    let error = ec2.instances(&in_groups(&["web"])).await.unwrap_err();
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert_eq!(cloud.gate().actions(), ["DescribeInstances"; 3]);
}

#[tokio::test]
async fn queries_span_regions_and_accounts() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let local = cloud.add(&cloud.add_group("web"), &[]);
    let remote = cloud.add_in("us-east-1", &cloud.add_group_in("us-east-1", "web"), &[]);
    let query = InstanceQuery {
        regions: ["eu-west-1".to_owned(), "us-east-1".to_owned()].into(),
        ..in_groups(&["web"])
    };
    assert_eq!(
        ids(&ec2, &query).await,
        sorted(vec![local.clone(), remote.clone()])
    );
    let regions = ec2.instances(&query).await.unwrap();
    let regions: BTreeSet<_> = regions.into_iter().map(|instance| instance.region).collect();
    assert_eq!(regions, query.regions);

    let (role, other_account_instance) = cloud.add_account("222222222222");
    let as_role = InstanceQuery {
        roles: [role.clone()].into(),
        ..InstanceQuery::default()
    };
    cloud.gate().set(Fault::RoleFailing);
    let error = ec2.instances(&as_role).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.gate().set(Fault::RoleDenied);
    let error = ec2.instances(&as_role).await.unwrap_err();
    assert!(matches!(error, SourceError::Refused { .. }), "{error:?}");
    for fragment in [role.as_str(), "must allow sts:AssumeRole"] {
        assert!(error.to_string().contains(fragment), "{error}");
    }
    cloud.mend();
    let denied = cloud.gate().count("AssumeRole");
    // A denial is cached for a few seconds.
    let allowed = async {
        while ec2.instances(&as_role).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let allowed = tokio::time::timeout(Duration::from_secs(60), allowed).await;
    allowed.expect("AssumeRole is retried");
    assert_eq!(ids(&ec2, &as_role).await, [other_account_instance]);
    assert_eq!(cloud.gate().count("AssumeRole"), denied + 1);
    ids(&ec2, &as_role).await;
    let assumed = cloud.gate().count("AssumeRole") - denied;
    assert_eq!(assumed, 1, "credentials are cached");
}

#[tokio::test]
async fn expired_credentials_are_refreshed() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 1);
    let role = cloud.add_account("123456789012").0;
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        roles: [role].into(),
        ..InstanceQuery::default()
    };
    assert_eq!(ids(&ec2, &query).await, blue);
    cloud.gate().set(Fault::AutoScalingExpired);
    let error = ec2.instances(&query).await.unwrap_err();
    assert!(error.to_string().contains("ExpiredToken"), "{error}");
    assert_eq!(ids(&ec2, &query).await, blue);
    assert_eq!(cloud.gate().count("AssumeRole"), 2);
}

#[tokio::test]
async fn clock_skew_is_corrected() {
    let cloud = Cloud::start();
    let ec2 = connect(Ec2Settings {
        attempts: Some(2),
        ..settings(&cloud)
    });
    let instance_id = cloud.add(&cloud.add_group("web"), &[]);
    cloud.gate().set(Fault::OtherClock);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, [instance_id.as_str()]);
    assert_eq!(cloud.gate().count("DescribeInstances"), 2);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, [instance_id]);
    let calls = cloud.gate().count("DescribeInstances");
    assert_eq!(calls, 3, "the clock skew is remembered");
}

#[tokio::test]
async fn lifecycle_comes_from_auto_scaling() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    cloud.add_auto_scaling_group("green", 1);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.set_aside("blue", &blue[0]);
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
    assert_eq!(cloud.gate().count("DescribeAutoScalingGroups"), 1);

    cloud.gate().set(Fault::AutoScalingDenied);
    let error = ec2.instances(&query).await.unwrap_err();
    assert!(matches!(error, SourceError::Refused { .. }), "{error:?}");
    assert!(
        error.to_string().contains("DescribeAutoScalingGroups"),
        "{error}"
    );
    let without_lifecycle = connect(Ec2Settings {
        lifecycle: false,
        ..settings(&cloud)
    });
    assert_eq!(ids(&without_lifecycle, &query).await.len(), 3);
}

#[tokio::test]
async fn warm_pool_and_interrupted_spot_are_not_in_service() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.warm(&blue[0]);
    let serving = async |query| {
        let instances = ec2.instances(query).await.unwrap();
        let serving = instances.into_iter().filter(Instance::is_in_service);
        serving.map(|instance| instance.id).collect::<Vec<_>>()
    };
    assert_eq!(serving(&query).await, sorted(blue[1..].to_vec()));
    let spot = cloud.gate().count("DescribeSpotInstanceRequests");
    assert_eq!(spot, 0, "there are no Spot Instances");

    let (surviving, interrupted) = (cloud.add_spot(), cloud.add_spot());
    let query = in_groups(&["default"]);
    assert_eq!(serving(&query).await.len(), 2);
    cloud.interrupt(&interrupted);
    assert_eq!(serving(&query).await, [surviving]);

    cloud.gate().set(Fault::SpotDenied);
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
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    cloud.gate().set(Fault::Slow);
    let start = Instant::now();
    let limit = Duration::from_millis(200);
    let query = in_groups(&["web"]);
    assert!(
        tokio::time::timeout(limit, ec2.instances(&query))
            .await
            .is_err()
    );
    assert!(start.elapsed() < Duration::from_secs(5));
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await, [""; 0]);
}

#[tokio::test]
async fn operation_timeout_bounds_retries_and_names_the_call() {
    let cloud = Cloud::start();
    let ec2 = connect(Ec2Settings {
        timeout: Duration::from_millis(400),
        attempts: Some(100),
        ..settings(&cloud)
    });
    cloud.gate().set(Fault::Slow);
    let query = in_groups(&["web"]);
    let result = tokio::time::timeout(Duration::from_secs(10), ec2.instances(&query)).await;
    let error = result.unwrap().unwrap_err().to_string();
    assert!(error.contains("DescribeInstances in eu-west-1"), "{error}");
}

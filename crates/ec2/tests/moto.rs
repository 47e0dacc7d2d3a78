//! The client against moto, with faults of the wire between them.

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
    let found = ec2.instances(query).await.unwrap();
    found.into_iter().map(|instance| instance.id).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

#[tokio::test]
async fn instances_are_found_by_everything_that_a_query_can_name() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let (web, api) = (cloud.add_group("web"), cloud.add_group("api"));
    let one = cloud.add(&web, &[("role", "front"), ("port", "81")]);
    let two = cloud.add(&api, &[("role", "back")]);
    let stopped = cloud.add(&web, &[]);
    cloud.stop(&[&stopped]);
    let ended = cloud.add(&web, &[]);
    cloud.remove(&[&ended]);

    let only_one = vec![one.clone()];
    assert_eq!(ids(&ec2, &in_groups(&[&web])).await, only_one);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, only_one);
    let both = sorted(vec![one.clone(), two.clone()]);
    assert_eq!(ids(&ec2, &in_groups(&["web", &api])).await, both);
    assert_eq!(ids(&ec2, &in_groups(&["nobody"])).await, [""; 0]);
    let tagged = InstanceQuery {
        tags: [("role".to_owned(), "f*".to_owned())].into(),
        ..in_groups(&["web", "api"])
    };
    assert_eq!(ids(&ec2, &tagged).await, only_one);

    let found = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let Instance { vpc, tags, .. } = &found[0];
    assert_eq!(found[0].zone.as_deref(), Some("eu-west-1a"));
    assert_eq!(
        found[0].private_ip.unwrap().to_string(),
        cloud.private_ip(&one)
    );
    assert!(found[0].public_ip.is_some());
    assert_eq!(tags["port"], "81");
    assert_eq!(found[0].security_groups[0].name, "web");
    assert_eq!(found[0].lifecycle, None);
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
async fn all_pages_are_read_and_a_page_that_fails_fails_the_whole() {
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
        let is_right = matches!(
            (fault, &error),
            (Fault::FailingPage, SourceError::Broken { .. })
                | (
                    Fault::HalfPage | Fault::HalfPageUnnoticed,
                    SourceError::Malformed { .. }
                )
        );
        assert!(is_right, "{fault:?}: {error:?}");
    }
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await.len(), 12);
}

#[tokio::test]
async fn five_thousand_instances_are_five_calls() {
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
    let found = ec2.instances(&in_groups(&["web"])).await.unwrap();
    let ids: BTreeSet<_> = found.iter().map(|instance| &instance.id).collect();
    assert_eq!((found.len(), ids.len()), (5000, 5000));
    assert_eq!(gate.actions(), ["DescribeInstances"; 5]);
}

#[tokio::test]
async fn each_kind_of_failure_is_told_apart() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let query = in_groups(&["web"]);
    let failing = async |fault| {
        cloud.gate().set(fault);
        ec2.instances(&query).await.unwrap_err()
    };
    let error = failing(Fault::Throttled).await;
    assert!(matches!(error, SourceError::Throttled { .. }), "{error:?}");
    assert!(
        error.to_string().contains("RequestLimitExceeded"),
        "{error}"
    );
    let error = failing(Fault::Denied).await;
    assert!(matches!(error, SourceError::Refused { .. }), "{error:?}");
    let words = "EC2 DescribeInstances in eu-west-1 denied access";
    assert!(error.to_string().starts_with(words), "{error}");
    let error = failing(Fault::Down).await;
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    let error = failing(Fault::OtherPage).await;
    assert!(matches!(error, SourceError::Malformed { .. }), "{error:?}");
    cloud.gate().set(Fault::Slow);
    let impatient = connect(Ec2Settings {
        timeout: Duration::from_millis(300),
        ..settings(&cloud)
    });
    let error = impatient.instances(&query).await.unwrap_err();
    assert!(
        matches!(error, SourceError::Unreachable { .. }),
        "{error:?}"
    );
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await, [""; 0]);
}

#[tokio::test]
async fn a_call_is_tried_again_with_pauses() {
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
async fn regions_and_accounts_are_put_together() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let here = cloud.add(&cloud.add_group("web"), &[]);
    let there = cloud.add_in("us-east-1", &cloud.add_group_in("us-east-1", "web"), &[]);
    let query = InstanceQuery {
        regions: ["eu-west-1".to_owned(), "us-east-1".to_owned()].into(),
        ..in_groups(&["web"])
    };
    assert_eq!(
        ids(&ec2, &query).await,
        sorted(vec![here.clone(), there.clone()])
    );
    let regions = ec2.instances(&query).await.unwrap();
    let regions: BTreeSet<_> = regions.into_iter().map(|found| found.region).collect();
    assert_eq!(regions, query.regions);

    let (role, theirs) = cloud.add_account("222222222222");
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
    for words in [role.as_str(), "must allow sts:AssumeRole"] {
        assert!(error.to_string().contains(words), "{error}");
    }
    cloud.mend();
    let denied = cloud.gate().count("AssumeRole");
    // A refusal counts for some seconds.
    let allowed = async {
        while ec2.instances(&as_role).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let allowed = tokio::time::timeout(Duration::from_secs(60), allowed).await;
    allowed.expect("AssumeRole is retried");
    assert_eq!(ids(&ec2, &as_role).await, [theirs]);
    assert_eq!(cloud.gate().count("AssumeRole"), denied + 1);
    ids(&ec2, &as_role).await;
    let assumed = cloud.gate().count("AssumeRole") - denied;
    assert_eq!(assumed, 1, "credentials are cached");
}

#[tokio::test]
async fn credentials_that_have_expired_are_asked_for_anew() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 1);
    let own = cloud.add_account("123456789012").0;
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        roles: [own].into(),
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
async fn a_clock_that_is_off_keeps_nobody_from_asking() {
    let cloud = Cloud::start();
    let ec2 = connect(Ec2Settings {
        attempts: Some(2),
        ..settings(&cloud)
    });
    let one = cloud.add(&cloud.add_group("web"), &[]);
    cloud.gate().set(Fault::OtherClock);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, [one.as_str()]);
    assert_eq!(cloud.gate().count("DescribeInstances"), 2);
    assert_eq!(ids(&ec2, &in_groups(&["web"])).await, [one]);
    let asked = cloud.gate().count("DescribeInstances");
    assert_eq!(asked, 3, "the clock skew is remembered");
}

#[tokio::test]
async fn auto_scaling_says_who_is_in_service() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    cloud.add_auto_scaling_group("green", 1);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.set_aside("blue", &blue[0]);
    let found = ec2.instances(&query).await.unwrap();
    assert_eq!(found.len(), 3);
    for instance in found {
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
    let other = connect(Ec2Settings {
        lifecycle: false,
        ..settings(&cloud)
    });
    assert_eq!(ids(&other, &query).await.len(), 3);
}

#[tokio::test]
async fn who_waits_in_a_warm_pool_or_is_about_to_go_is_not_in_service() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    let blue = cloud.add_auto_scaling_group("blue", 3);
    let query = InstanceQuery {
        auto_scaling_groups: ["blue".to_owned()].into(),
        ..InstanceQuery::default()
    };
    cloud.warm(&blue[0]);
    let serving = async |query| {
        let found = ec2.instances(query).await.unwrap();
        let serving = found.into_iter().filter(Instance::is_in_service);
        serving.map(|instance| instance.id).collect::<Vec<_>>()
    };
    assert_eq!(serving(&query).await, sorted(blue[1..].to_vec()));
    let spot = cloud.gate().count("DescribeSpotInstanceRequests");
    assert_eq!(spot, 0, "there are no Spot Instances");

    let (stays, goes) = (cloud.add_spot(), cloud.add_spot());
    let query = in_groups(&["default"]);
    assert_eq!(serving(&query).await.len(), 2);
    cloud.interrupt(&goes);
    assert_eq!(serving(&query).await, [stays]);

    cloud.gate().set(Fault::SpotDenied);
    let unwatched = ec2.instances(&query).await.unwrap();
    assert_eq!(unwatched.len(), 2);
    let warning = unwatched[0].warning.as_deref().unwrap();
    assert!(
        warning.contains("grant ec2:DescribeSpotInstanceRequests"),
        "{warning}"
    );
}

#[tokio::test]
async fn who_stops_waiting_leaves_nothing_half_done() {
    let cloud = Cloud::start();
    let ec2 = connect(settings(&cloud));
    cloud.gate().set(Fault::Slow);
    let begun = Instant::now();
    let limit = Duration::from_millis(200);
    let query = in_groups(&["web"]);
    assert!(
        tokio::time::timeout(limit, ec2.instances(&query))
            .await
            .is_err()
    );
    assert!(begun.elapsed() < Duration::from_secs(5));
    cloud.mend();
    assert_eq!(ids(&ec2, &query).await, [""; 0]);
}

#[tokio::test]
async fn call_times_out_with_its_name_however_many_attempts_are_allowed() {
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

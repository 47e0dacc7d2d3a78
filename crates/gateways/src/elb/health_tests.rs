//! Tests of the ELB action `DescribeInstanceHealth`. Comments abbreviate instance IDs, so a1 means `i-000000a1`.
//! Instances a1 to a6 are registered, b1 to b3 have been deregistered, and c1 was never registered.

use std::sync::Arc;

use async_trait::async_trait;
use hafleet_api::{Failure, v1};
use hafleet_haproxy::elb::instances::AddressContext;
use hafleet_model::endpoints::Endpoint;
use hafleet_model::secrets::{AccessKey, Confidential};
use hafleet_model::spec::load;
use hafleet_model::{Endpoints, Revision};
use hafleet_query::{PartialResult, Statistics};

use super::*;

const SPEC: &str = "
version: 1
load_balancers:
- name: shop
  listeners: [{port: 80, instance_port: 80}]
  instances: [i-000000a1, i-000000a2, i-000000a3, i-000000a4, i-000000a5, i-000000a6]
  auto_scaling_group: web
  except_instances: [i-000000b1]
  except_zones: [z1]
";

/// An agent with fixed HAProxy statistics.
struct MockAgent {
    stats_rows: &'static str,
    /// Each instance's ID and EC2 state, or `None` if EC2 is unreachable.
    ec2: Option<&'static [(&'static str, &'static str)]>,
}

#[async_trait]
impl Elb for MockAgent {
    fn access_key(&self, _: &str) -> Option<AccessKey> {
        None
    }

    fn snapshot(&self) -> Result<FleetSnapshot, Failure> {
        let endpoint = |name: &str, zone: &str| Endpoint {
            name: name.to_owned(),
            address: [192, 0, 2, 1].into(),
            port: 80,
            weight: 100,
            zone: Some(zone.to_owned()),
            source: "ec2 asg=web".to_owned(),
        };
        let discovered = vec![
            endpoint("i-000000a5", "z1"),
            endpoint("i-000000a6", "z1"),
            endpoint("i-000000b1", "z2"),
        ];
        Ok(FleetSnapshot {
            revision: None,
            loaded: Arc::new(load(SPEC).unwrap()),
            endpoints: Arc::new(Endpoints {
                backends: [("elb-shop-80".to_owned(), discovered)].into(),
                ..Endpoints::default()
            }),
            certificates: BTreeSet::new(),
            address: String::new(),
        })
    }

    async fn address_context(&self, _: &[LoadBalancer]) -> AddressContext {
        AddressContext::default()
    }

    async fn catch_up(&self, _: bool) -> Result<(), Failure> {
        Ok(())
    }

    async fn edit(
        &self,
        _: Vec<v1::SpecEdit>,
        _: Option<Revision>,
        _: String,
    ) -> Result<bool, Failure> {
        Ok(false)
    }

    async fn put_certificate(&self, _: &str, _: String) -> Result<(), Failure> {
        Ok(())
    }

    async fn remove_certificate(&self, _: &str) -> Result<(), Failure> {
        Ok(())
    }

    fn certificate(&self, _: &str) -> Option<Confidential> {
        None
    }

    fn was_registered(&self, _: &str, instance: &str) -> bool {
        ["i-000000b1", "i-000000b2", "i-000000b3"].contains(&instance)
    }

    async fn instance_states(&self, ids: &BTreeSet<String>) -> Option<BTreeMap<String, String>> {
        let states = self.ec2?.iter().filter(|(id, _)| ids.contains(*id));
        let states = states.map(|(id, state)| ((*id).to_owned(), (*state).to_owned()));
        Some(states.collect())
    }

    async fn server_stats(&self, _: BTreeSet<String>) -> GatheredResults {
        let page = format!(
            "# pxname,svname,scur,status,weight,check_status,type,\n{}",
            self.stats_rows
        );
        let partial = PartialResult {
            table: Some(Statistics::parse(&page).unwrap()),
            ..PartialResult::default()
        };
        GatheredResults {
            partial_results: vec![partial],
            ..GatheredResults::default()
        }
    }
}

/// Returns "STATE DESCRIPTION" for each of `instances`. An empty list selects all registered instances.
async fn describe_health(agent: &MockAgent, instances: &[&str]) -> Result<Vec<String>, ElbError> {
    let members = instances.iter().enumerate();
    let members =
        members.map(|(index, id)| format!("Instances.member.{}.InstanceId={id}&", index + 1));
    let form = format!("LoadBalancerName=shop&{}", members.collect::<String>());
    let form = Form::parse(&form, b"").unwrap();
    let response = describe(agent, &form, &agent.snapshot().unwrap()).await?;
    let states = response["InstanceStates"].as_array().unwrap().iter();
    let states = states.map(|state| {
        let text = |name: &str| state[name].as_str().unwrap().to_owned();
        format!("{} {}", text("State"), text("Description"))
    });
    Ok(states.collect())
}

/// HAProxy statistics with the columns backend, server, connections, status, weight, check status and type. Instances
/// a5 and a6 are in the zone z1, which `except_zones` disables. HAProxy has already removed a5, but a6 still has
/// connections.
const ROWS: &str = "elb-shop-80,i-000000a1,0,UP,1,L4OK,2,
elb-shop-80,i-000000a2,0,DOWN,1,L4CON,2,
elb-shop-80,i-000000a3,0,DOWN 1/2,1,L4OK,2,
elb-shop-80,i-000000a4,0,UP,1,INI,2,
elb-shop-80,i-000000a6,3,MAINT,1,,2,
elb-shop-80,i-000000b1,1,MAINT,1,,2,
elb-shop-80,i-000000b2,0,MAINT,1,,2,
";

#[tokio::test]
async fn registered_instances_are_reported_with_the_wording_of_aws() {
    let mut agent = MockAgent {
        stats_rows: ROWS,
        ec2: None,
    };
    let registering = "OutOfService Instance registration is still in progress.";
    let failed = "OutOfService Instance has failed at least the UnhealthyThreshold number of health checks consecutively.";
    let not_passed = "OutOfService Instance has not passed the configured HealthyThreshold number of health checks consecutively.";
    let zone_disabled = "OutOfService Instance is in the EC2 Availability Zone for which LoadBalancer is not configured to route traffic to.";
    let zone_draining = "InService Disable Availability Zone is currently in progress.";

    // While EC2 is unreachable, the states of a1 to a6 come from HAProxy and the spec alone.
    let states = describe_health(&agent, &[]).await.unwrap();
    assert_eq!(
        states,
        [
            "InService N/A",
            failed,
            not_passed,
            registering,
            zone_disabled,
            zone_draining
        ]
    );
    // EC2 gives more specific reasons: a2 is stopped, and a4 counts as terminated because EC2 does not list it.
    agent.ec2 = Some(&[("i-000000a2", "stopped"), ("i-000000a3", "running")]);
    let states = describe_health(&agent, &[]).await.unwrap();
    let (stopped, terminated) = (
        "OutOfService Instance is in stopped state.",
        "OutOfService Instance is in terminated state.",
    );
    assert_eq!(
        states,
        [
            "InService N/A",
            stopped,
            not_passed,
            terminated,
            zone_disabled,
            zone_draining
        ]
    );
}

#[tokio::test]
async fn deregistered_instances_stay_in_service_until_drained() {
    let agent = MockAgent {
        stats_rows: ROWS,
        ec2: Some(&[]),
    };
    let deregistered = "OutOfService Instance is not currently registered with the LoadBalancer.";
    // Instance b1 still has a connection, b2 has none, and HAProxy has already removed b3.
    let states = describe_health(&agent, &["i-000000b1", "i-000000b2", "i-000000b3"]).await;
    assert_eq!(
        states.unwrap(),
        [
            "InService Instance deregistration currently in progress.",
            deregistered,
            deregistered
        ]
    );

    let error = describe_health(&agent, &["i-000000c1"]).await.unwrap_err();
    assert_eq!(error.code, "InvalidInstance");
}

use std::sync::Arc;

use async_trait::async_trait;
use hafleet_api::{Failure, v1};
use hafleet_haproxy::elb::places::Known as Places;
use hafleet_model::endpoints::Endpoint;
use hafleet_model::secrets::{AccessKey, Confidential};
use hafleet_model::spec::load;
use hafleet_model::{Endpoints, Revision};
use hafleet_query::{Part, Statistics};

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

/// An agent whose HAProxies say `rows`, and that asks an EC2 of which `ec2` is known.
struct Agent {
    rows: &'static str,
    ec2: Option<&'static [(&'static str, &'static str)]>,
}

#[async_trait]
impl Elb for Agent {
    fn key(&self, _: &str) -> Option<AccessKey> {
        None
    }

    fn known(&self) -> Result<Known, Failure> {
        let endpoint = |name: &str, zone: &str| Endpoint {
            name: name.to_owned(),
            address: [192, 0, 2, 1].into(),
            port: 80,
            weight: 100,
            zone: Some(zone.to_owned()),
            source: "ec2 asg=web".to_owned(),
        };
        let found = vec![
            endpoint("i-000000a5", "z1"),
            endpoint("i-000000a6", "z1"),
            endpoint("i-000000b1", "z2"),
        ];
        Ok(Known {
            revision: None,
            loaded: Arc::new(load(SPEC).unwrap()),
            endpoints: Arc::new(Endpoints {
                backends: [("elb-shop-80".to_owned(), found)].into(),
                services: Vec::new(),
            }),
            certificates: BTreeSet::new(),
            address: String::new(),
            outdated: Vec::new(),
        })
    }

    async fn places(&self, _: &[LoadBalancer]) -> Places {
        Places::default()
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
        let known = self.ec2?.iter().filter(|(id, _)| ids.contains(*id));
        let known = known.map(|(id, state)| ((*id).to_owned(), (*state).to_owned()));
        Some(known.collect())
    }

    async fn servers(&self, _: BTreeSet<String>) -> Asked {
        let page = format!(
            "# pxname,svname,scur,status,weight,check_status,type,\n{}",
            self.rows
        );
        let part = Part {
            table: Some(Statistics::parse(&page).unwrap()),
            ..Part::default()
        };
        Asked {
            parts: vec![part],
            ..Asked::default()
        }
    }
}

/// State and description of each instance that is asked about; of all that are registered where none is.
async fn told(agent: &Agent, instances: &[&str]) -> Result<Vec<String>, Fault> {
    let members = instances.iter().enumerate();
    let members = members.map(|(at, id)| format!("Instances.member.{}.InstanceId={id}&", at + 1));
    let form = format!("LoadBalancerName=shop&{}", members.collect::<String>());
    let form = Form::read(&form, b"").unwrap();
    let told = describe(agent, &form, &agent.known().unwrap()).await?;
    let states = told["InstanceStates"].as_array().unwrap().iter();
    let states = states.map(|state| {
        let text = |name: &str| state[name].as_str().unwrap().to_owned();
        format!("{} {}", text("State"), text("Description"))
    });
    Ok(states.collect())
}

const ROWS: &str = "elb-shop-80,i-000000a1,0,UP,1,L4OK,2,
elb-shop-80,i-000000a2,0,DOWN,1,L4CON,2,
elb-shop-80,i-000000a3,0,DOWN 1/2,1,L4OK,2,
elb-shop-80,i-000000a4,0,UP,1,INI,2,
elb-shop-80,i-000000a6,3,MAINT,1,,2,
elb-shop-80,i-000000b1,1,MAINT,1,,2,
elb-shop-80,i-000000b2,0,MAINT,1,,2,
";

#[tokio::test]
async fn registered_instances_are_told_in_the_words_of_aws() {
    let mut agent = Agent {
        rows: ROWS,
        ec2: None,
    };
    let progress = "OutOfService Instance registration is still in progress.";
    let failed = "OutOfService Instance has failed at least the UnhealthyThreshold number of health checks consecutively.";
    let passed = "OutOfService Instance has not passed the configured HealthyThreshold number of health checks consecutively.";
    let zone = "OutOfService Instance is in the EC2 Availability Zone for which LoadBalancer is not configured to route traffic to.";
    let leaving = "InService Disable Availability Zone is currently in progress.";
    let all = told(&agent, &[]).await.unwrap();
    assert_eq!(
        all,
        ["InService N/A", failed, passed, progress, zone, leaving]
    );
    agent.ec2 = Some(&[("i-000000a2", "stopped"), ("i-000000a3", "running")]);
    let all = told(&agent, &[]).await.unwrap();
    let (stopped, ended) = (
        "OutOfService Instance is in stopped state.",
        "OutOfService Instance is in terminated state.",
    );
    assert_eq!(
        all,
        ["InService N/A", stopped, passed, ended, zone, leaving]
    );
}

#[tokio::test]
async fn deregistered_instances_are_in_service_until_nobody_is_served() {
    let agent = Agent {
        rows: ROWS,
        ec2: Some(&[]),
    };
    let gone = "OutOfService Instance is not currently registered with the LoadBalancer.";
    let all = told(&agent, &["i-000000b1", "i-000000b2", "i-000000b3"]).await;
    assert_eq!(
        all.unwrap(),
        [
            "InService Instance deregistration currently in progress.",
            gone,
            gone
        ]
    );
    let never = told(&agent, &["i-000000c1"]).await.unwrap_err();
    assert_eq!(never.code, "InvalidInstance");
}

use std::sync::Arc;

use hafleet_haproxy::elb::places::Known as Places;
use hafleet_model::Endpoints;
use hafleet_model::endpoints::Endpoint;
use hafleet_model::spec::load;

use super::*;
use crate::elb::answer::{Answer, NAMESPACE};
use crate::elb::describe;
use crate::elb::instances::expect_places;

fn known(text: &str) -> Known {
    Known {
        revision: None,
        loaded: Arc::new(load(text).unwrap_or_else(|findings| panic!("{findings}"))),
        endpoints: Arc::default(),
        certificates: ["www.pem".to_owned()].into(),
        address: "192.0.2.1".to_owned(),
        outdated: Vec::new(),
    }
}

/// The load balancers after each of `requests`, and the last answer.
fn done(known: &Known, requests: &[&str]) -> Result<(Vec<LoadBalancer>, Value), Fault> {
    let mut all = known.spec().load_balancers.clone();
    let mut answer = Value::Null;
    for request in requests {
        let form = Form::read(request, b"").unwrap();
        answer = change(form.required("Action")?, &form, known, &mut all)?;
    }
    Ok((all, answer))
}

/// All actions of the API's version.
const ACTIONS: [&str; 29] = [
    "AddTags",
    "ApplySecurityGroupsToLoadBalancer",
    "AttachLoadBalancerToSubnets",
    "ConfigureHealthCheck",
    "CreateAppCookieStickinessPolicy",
    "CreateLBCookieStickinessPolicy",
    "CreateLoadBalancer",
    "CreateLoadBalancerListeners",
    "CreateLoadBalancerPolicy",
    "DeleteLoadBalancer",
    "DeleteLoadBalancerListeners",
    "DeleteLoadBalancerPolicy",
    "DeregisterInstancesFromLoadBalancer",
    "DescribeAccountLimits",
    "DescribeInstanceHealth",
    "DescribeLoadBalancerAttributes",
    "DescribeLoadBalancerPolicies",
    "DescribeLoadBalancerPolicyTypes",
    "DescribeLoadBalancers",
    "DescribeTags",
    "DetachLoadBalancerFromSubnets",
    "DisableAvailabilityZonesForLoadBalancer",
    "EnableAvailabilityZonesForLoadBalancer",
    "ModifyLoadBalancerAttributes",
    "RegisterInstancesWithLoadBalancer",
    "RemoveTags",
    "SetLoadBalancerListenerSSLCertificate",
    "SetLoadBalancerPoliciesForBackendServer",
    "SetLoadBalancerPoliciesOfListener",
];

/// Whether `action` is known, whatever it says of `query`.
fn is_known(action: &str, query: &str) -> bool {
    let known = known(
        "version: 1\nload_balancers: [{name: x, listeners: [{port: 80, instance_port: 80}]}]",
    );
    let form = Form::read(query, b"").unwrap();
    let result = match action {
        "DescribeInstanceHealth" => describe::named(&form, &known).map(|_| Value::default()),
        _ if action.starts_with("Describe") => describe::describe(action, &form, &known),
        _ => {
            let mut all = known.spec().load_balancers.clone();
            change(action, &form, &known, &mut all)
        }
    };
    match result {
        Ok(result) => {
            let answer = Answer {
                namespace: NAMESPACE,
                action: "Any".to_owned(),
                result,
            };
            let text = answer.text("1");
            let mut reader = quick_xml::Reader::from_str(&text);
            while reader.read_event().unwrap() != quick_xml::events::Event::Eof {}
            true
        }
        Err(fault) => fault.code != "InvalidAction",
    }
}

#[test]
fn all_actions_are_there() {
    for action in ACTIONS {
        assert!(is_known(action, "LoadBalancerName=x"), "{action}");
    }
    assert!(!is_known("DescribeTargetGroups", "") && !is_known("Delete", ""));
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn no_form_is_too_strange(
        action in proptest::sample::select(ACTIONS.to_vec()),
        names in proptest::collection::vec("(LoadBalancerName|Listeners|Instances|Policy(Name|Names|Attributes)|Tags|HealthCheck|LoadBalancerAttributes)(\\.(member|[0-9]{1,11}|Key|Value|Target|Interval|Protocol|InstanceId)){0,3}=[ -~]{0,9}", 0..9),
    ) {
        let query = format!("LoadBalancerName=x&{}", names.join("&"));
        assert!(is_known(action, &query));
    }
}

const CREATE: &str = "Action=CreateLoadBalancer&LoadBalancerName=shop&Listeners.member.1.Protocol=http&Listeners.member.1.LoadBalancerPort=80&Listeners.member.1.InstancePort=8080&AvailabilityZones.member.1=eu-west-1a";

#[test]
fn what_is_made_can_be_described_and_made_again() {
    let known = known("version: 1");
    let register = "Action=RegisterInstancesWithLoadBalancer&LoadBalancerName=shop&Instances.member.1.InstanceId=i-0123456789abcdef0";
    let (all, answer) = done(&known, &[CREATE, CREATE, register]).unwrap();
    assert_eq!(answer["Instances"][0]["InstanceId"], "i-0123456789abcdef0");
    assert_eq!(all.len(), 1);
    let edits = edits(&[], &all);
    assert_eq!(edits.len(), 1);
    let text = format!(
        "version: 1\nload_balancers: [{}]",
        serde_json::to_string(&all[0]).unwrap()
    );
    let stored = self::known(&text);
    let form = Form::default();
    let told = describe::describe("DescribeLoadBalancers", &form, &stored).unwrap();
    let told = &told["LoadBalancerDescriptions"][0];
    assert_eq!(told["HealthCheck"]["Target"], "TCP:8080");
    assert_eq!(
        told["ListenerDescriptions"][0]["Listener"]["InstanceProtocol"],
        "HTTP"
    );
    assert_eq!(told["DNSName"], "192.0.2.1");
}

#[test]
fn what_cannot_be_has_the_code_of_aws() {
    let known = known("version: 1");
    let code = |requests: &[&str]| done(&known, requests).map(drop).unwrap_err().code;
    let of = |rest: &str| format!("Action={rest}&LoadBalancerName=shop");
    assert_eq!(code(&["Action=Fly&LoadBalancerName=x"]), "InvalidAction");
    assert_eq!(code(&[&of("ConfigureHealthCheck")]), "LoadBalancerNotFound");
    let other = CREATE.replace("8080", "8081");
    assert_eq!(code(&[CREATE, &other]), "DuplicateLoadBalancerName");
    let more = other.replace("CreateLoadBalancer", "CreateLoadBalancerListeners");
    assert_eq!(code(&[CREATE, &more]), "DuplicateListener");
    let secure = CREATE.replace("=http", "=https");
    assert_eq!(code(&[&secure]), "ValidationError");
    let secure = format!(
        "{secure}&Listeners.member.1.SSLCertificateId=arn:aws:iam::1:server-certificate/x.pem"
    );
    assert_eq!(code(&[&secure]), "CertificateNotFound");
    done(&known, &[&secure.replace("x.pem", "www.pem")]).unwrap();
    let unknown = of("RegisterInstancesWithLoadBalancer&Instances.member.1.InstanceId=web1");
    assert_eq!(code(&[CREATE, &unknown]), "InvalidInstance");
    let policy = of("SetLoadBalancerPoliciesOfListener&LoadBalancerPort=80&PolicyNames.member.1=x");
    assert_eq!(code(&[CREATE, &policy]), "PolicyNotFound");
    assert_eq!(
        code(&[CREATE, &policy.replace("=80", "=81")]),
        "ListenerNotFound"
    );
}

#[test]
fn only_what_is_different_is_written() {
    let known = known("version: 1");
    let (before, _) = done(&known, &[CREATE]).unwrap();
    let modify = "Action=ModifyLoadBalancerAttributes&LoadBalancerName=shop&LoadBalancerAttributes.ConnectionDraining.Enabled=false";
    let mut after = before.clone();
    let form = Form::read(modify, b"").unwrap();
    change("ModifyLoadBalancerAttributes", &form, &known, &mut after).unwrap();
    assert_eq!(edits(&before, &after), []);
    after[0].tags.insert("team".to_owned(), "web".to_owned());
    let changed = edits(&before, &after);
    assert_eq!(changed[0].fields, r#"{"tags":{"team":"web"}}"#);
    assert_eq!(edits(&before, &[])[0].action(), Action::Remove);
}

#[test]
fn no_call_leads_an_instance_to_an_agent_or_to_loopback() {
    let known = known(
        "version: 1\nbackends: [{name: app, servers: [{name: web1, address: 127.0.0.21, port: 9000}]}]",
    );
    let agent = ("lb1".parse().unwrap(), "127.0.0.11:6666".parse().unwrap());
    let places = Places {
        agents: [agent].into_iter().collect(),
        names: [("here.example.com".to_owned(), Some([127, 0, 0, 1].into()))].into(),
    };
    let create = |port: &str| CREATE.replace("=8080", &format!("={port}"));
    let register = |instance: &str| {
        format!(
            "Action=RegisterInstancesWithLoadBalancer&LoadBalancerName=shop&Instances.member.1.InstanceId={instance}"
        )
    };
    let refused = |requests: &[&str]| {
        let (all, _) = done(&known, requests).unwrap();
        let fault = expect_places(&known, &places, all).err();
        fault.map(|fault| (fault.code, fault.message))
    };
    for (instance, port, words) in [
        (
            "127.0.0.11",
            "6666",
            "127.0.0.11:6666 leads to a port of the agent of lb1: give",
        ),
        (
            "web1",
            "6666",
            "127.0.0.21:6666 leads to a port of the agent of lb1",
        ),
        (
            "here.example.com",
            "6666",
            "127.0.0.1:6666 leads to a port of the agent of lb1",
        ),
        (
            "127.0.0.5",
            "8080",
            "127.0.0.5:8080 is on each load balancer's own machine: give another",
        ),
        ("here.example.com", "8080", "127.0.0.1:8080 is on each"),
        ("169.254.169.254", "80", "link-local"),
        ("0.0.0.0", "80", "unspecified"),
    ] {
        let (code, message) = refused(&[&create(port), &register(instance)]).unwrap();
        assert!(
            code == "InvalidInstance" && message.contains(words),
            "{message}"
        );
        assert!(message.contains(instance), "{message}");
    }
    // What a person has written into a backend is reached, by name and by address.
    for instance in ["web1", "127.0.0.21", "192.0.2.7"] {
        assert_eq!(refused(&[&create("9000"), &register(instance)]), None);
    }
    // Another port later is no way round.
    let listener = create("6666").replace("CreateLoadBalancer", "CreateLoadBalancerListeners");
    let listener = listener.replace("LoadBalancerPort=80", "LoadBalancerPort=81");
    assert!(refused(&[&create("9000"), &register("web1"), &listener]).is_some());
}

#[test]
fn what_is_taken_out_stays_out_until_it_is_put_back() {
    let mut known = known(
        "version: 1\nload_balancers: [{name: shop, listeners: [{port: 80, instance_port: 80}], auto_scaling_group: web, availability_zones: [a, b]}]",
    );
    let endpoint = |name: &str| Endpoint {
        name: name.to_owned(),
        address: [192, 0, 2, 1].into(),
        port: 80,
        weight: 100,
        zone: Some("a".to_owned()),
        source: "ec2 asg=web".to_owned(),
    };
    let found = vec![endpoint("i-000000a1"), endpoint("i-000000a2")];
    known.endpoints = Arc::new(Endpoints {
        backends: [("elb-shop-80".to_owned(), found)].into(),
        services: Vec::new(),
    });
    let of = |rest: &str| format!("Action={rest}&LoadBalancerName=shop");
    let one = "Instances.member.1.InstanceId=i-000000a1";
    let deregister = of(&format!("DeregisterInstancesFromLoadBalancer&{one}"));
    let (all, answer) = done(&known, &[&deregister]).unwrap();
    assert_eq!(all[0].except_instances, ["i-000000a1"]);
    assert_eq!(answer, json!({"Instances": [{"InstanceId": "i-000000a2"}]}));
    let register = of(&format!("RegisterInstancesWithLoadBalancer&{one}"));
    let (all, _) = done(&known, &[&deregister, &register]).unwrap();
    assert_eq!(all, known.spec().load_balancers, "it is the group's again");

    let zone = |action: &str, zone: &str| {
        of(&format!(
            "{action}AvailabilityZonesForLoadBalancer&AvailabilityZones.member.1={zone}"
        ))
    };
    let (disable, enable) = (zone("Disable", "a"), zone("Enable", "a"));
    let (all, _) = done(&known, &[&disable]).unwrap();
    assert!(all[0].leaves_out(&endpoint("i-000000a1")));
    // Agents of earlier versions would refuse the spec.
    known.outdated = vec!["lb2".to_owned()];
    let refused = expect_understood(&known, &all).unwrap_err();
    assert!(refused.message.contains("upgrade lb2"), "{refused:?}");
    let (all, _) = done(&known, &[&disable, &enable]).unwrap();
    assert!(!all[0].leaves_out(&endpoint("i-000000a1")));
    expect_understood(&known, &all).unwrap();
    let last = done(&known, &[&disable, &zone("Disable", "b")]).unwrap_err();
    assert_eq!(last.code, "InvalidConfigurationRequest");
}

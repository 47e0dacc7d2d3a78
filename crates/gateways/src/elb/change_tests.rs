//! Tests of the ELB API actions. The test fleet has the certificate `www.pem` and the address 192.0.2.1.

use std::sync::Arc;

use hafleet_haproxy::elb::instances::AddressContext;
use hafleet_model::Endpoints;
use hafleet_model::endpoints::Endpoint;
use hafleet_model::spec::load;

use super::*;
use crate::elb::describe;
use crate::elb::instances::check_addresses;
use crate::elb::response::{ElbResponse, NAMESPACE};

fn snapshot(text: &str) -> FleetSnapshot {
    FleetSnapshot {
        revision: None,
        loaded: Arc::new(load(text).unwrap_or_else(|diagnostics| panic!("{diagnostics}"))),
        endpoints: Arc::default(),
        certificates: ["www.pem".to_owned()].into(),
        address: "192.0.2.1".to_owned(),
    }
}

/// Applies `requests` in order, and returns the resulting load balancers and the last response.
fn apply_requests(
    fleet: &FleetSnapshot,
    requests: &[&str],
) -> Result<(Vec<LoadBalancer>, Value), ElbError> {
    let mut balancers = fleet.spec().load_balancers.clone();
    let mut response = Value::Null;
    for request in requests {
        let form = Form::parse(request, b"").unwrap();
        response = apply_action(form.required_text("Action")?, &form, fleet, &mut balancers)?;
    }
    Ok((balancers, response))
}

/// All actions of API version 2012-06-01.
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

/// Runs `action` with the parameters in `query`. Returns `true` if the action is known, even if it fails. Panics if a
/// successful response is not well-formed XML.
fn is_implemented(action: &str, query: &str) -> bool {
    let fleet = snapshot(
        "version: 1\nload_balancers: [{name: x, listeners: [{port: 80, instance_port: 80}]}]",
    );
    let form = Form::parse(query, b"").unwrap();
    let result = match action {
        // This action needs an agent, so only look up the load balancer here. `health_tests` covers the rest.
        "DescribeInstanceHealth" => {
            describe::requested_balancer(&form, &fleet).map(|_| Value::default())
        }
        _ if action.starts_with("Describe") => describe::describe(action, &form, &fleet),
        _ => {
            let mut balancers = fleet.spec().load_balancers.clone();
            apply_action(action, &form, &fleet, &mut balancers)
        }
    };
    match result {
        Ok(result) => {
            let response = ElbResponse {
                namespace: NAMESPACE,
                action: "Any".to_owned(),
                result,
            };
            let request_id = "1";
            let text = response.into_xml(request_id);
            let mut reader = quick_xml::Reader::from_str(&text);
            // `unwrap` panics on malformed XML.
            while reader.read_event().unwrap() != quick_xml::events::Event::Eof {}
            true
        }
        Err(error) => error.code != "InvalidAction",
    }
}

#[test]
fn all_actions_are_implemented() {
    for action in ACTIONS {
        assert!(is_implemented(action, "LoadBalancerName=x"), "{action}");
    }
    assert!(!is_implemented("DescribeTargetGroups", "") && !is_implemented("Delete", ""));
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn arbitrary_parameters_do_not_panic(
        action in proptest::sample::select(ACTIONS.to_vec()),
        names in proptest::collection::vec("(LoadBalancerName|Listeners|Instances|Policy(Name|Names|Attributes)|Tags|HealthCheck|LoadBalancerAttributes)(\\.(member|[0-9]{1,11}|Key|Value|Target|Interval|Protocol|InstanceId)){0,3}=[ -~]{0,9}", 0..9),
    ) {
        let query = format!("LoadBalancerName=x&{}", names.join("&"));
        assert!(is_implemented(action, &query));
    }
}

/// Creates the load balancer `shop`, which forwards HTTP from port 80 to port 8080.
const CREATE: &str = "Action=CreateLoadBalancer&LoadBalancerName=shop&Listeners.member.1.Protocol=http&Listeners.member.1.LoadBalancerPort=80&Listeners.member.1.InstancePort=8080&AvailabilityZones.member.1=eu-west-1a";

#[test]
fn create_is_idempotent_and_describe_returns_the_new_balancer() {
    let fleet = snapshot("version: 1");
    let register = "Action=RegisterInstancesWithLoadBalancer&LoadBalancerName=shop&Instances.member.1.InstanceId=i-0123456789abcdef0";
    let (balancers, response) = apply_requests(&fleet, &[CREATE, CREATE, register]).unwrap();
    assert_eq!(
        response["Instances"][0]["InstanceId"],
        "i-0123456789abcdef0"
    );
    assert_eq!(balancers.len(), 1);
    let edits = edits(&[], &balancers);
    assert_eq!(edits.len(), 1);

    // Store the load balancer in a spec, and describe it. The description includes the defaults.
    let spec_text = format!(
        "version: 1\nload_balancers: [{}]",
        serde_json::to_string(&balancers[0]).unwrap()
    );
    let stored = snapshot(&spec_text);
    let form = Form::default();
    let description = describe::describe("DescribeLoadBalancers", &form, &stored).unwrap();
    let description = &description["LoadBalancerDescriptions"][0];
    assert_eq!(description["HealthCheck"]["Target"], "TCP:8080");
    assert_eq!(
        description["ListenerDescriptions"][0]["Listener"]["InstanceProtocol"],
        "HTTP"
    );
    assert_eq!(description["DNSName"], "192.0.2.1");
}

#[test]
fn invalid_requests_return_aws_error_codes() {
    let fleet = snapshot("version: 1");
    let error_code =
        |requests: &[&str]| apply_requests(&fleet, requests).map(drop).unwrap_err().code;
    let shop_request = |rest: &str| format!("Action={rest}&LoadBalancerName=shop");
    assert_eq!(
        error_code(&["Action=NoSuchAction&LoadBalancerName=x"]),
        "InvalidAction"
    );
    assert_eq!(
        error_code(&[&shop_request("ConfigureHealthCheck")]),
        "LoadBalancerNotFound"
    );
    // Reusing a load balancer's name or a listener's port with different settings is an error.
    let other_instance_port = CREATE.replace("8080", "8081");
    assert_eq!(
        error_code(&[CREATE, &other_instance_port]),
        "DuplicateLoadBalancerName"
    );
    let add_listener =
        other_instance_port.replace("CreateLoadBalancer", "CreateLoadBalancerListeners");
    assert_eq!(error_code(&[CREATE, &add_listener]), "DuplicateListener");
    // An HTTPS listener needs a certificate that the fleet has.
    let secure = CREATE.replace("=http", "=https");
    assert_eq!(error_code(&[&secure]), "ValidationError");
    let secure = format!(
        "{secure}&Listeners.member.1.SSLCertificateId=arn:aws:iam::1:server-certificate/x.pem"
    );
    assert_eq!(error_code(&[&secure]), "CertificateNotFound");
    apply_requests(&fleet, &[&secure.replace("x.pem", "www.pem")]).unwrap();
    // A request that names an unknown instance, policy or listener fails.
    let register_unknown =
        shop_request("RegisterInstancesWithLoadBalancer&Instances.member.1.InstanceId=web1");
    assert_eq!(error_code(&[CREATE, &register_unknown]), "InvalidInstance");
    let set_unknown_policy = shop_request(
        "SetLoadBalancerPoliciesOfListener&LoadBalancerPort=80&PolicyNames.member.1=x",
    );
    assert_eq!(error_code(&[CREATE, &set_unknown_policy]), "PolicyNotFound");
    assert_eq!(
        error_code(&[CREATE, &set_unknown_policy.replace("=80", "=81")]),
        "ListenerNotFound"
    );
}

#[test]
fn edits_contain_only_changed_fields() {
    let fleet = snapshot("version: 1");
    let (before, _) = apply_requests(&fleet, &[CREATE]).unwrap();
    let modify = "Action=ModifyLoadBalancerAttributes&LoadBalancerName=shop&LoadBalancerAttributes.ConnectionDraining.Enabled=false";
    let mut after = before.clone();
    let form = Form::parse(modify, b"").unwrap();
    apply_action("ModifyLoadBalancerAttributes", &form, &fleet, &mut after).unwrap();
    // Connection draining is off by default, so the request changed nothing.
    assert_eq!(edits(&before, &after), []);
    after[0].tags.insert("team".to_owned(), "web".to_owned());
    let changed = edits(&before, &after);
    assert_eq!(changed[0].fields, r#"{"tags":{"team":"web"}}"#);
    assert_eq!(edits(&before, &[])[0].action(), Action::Remove);
}

#[test]
fn instances_cannot_target_agent_ports_or_local_addresses() {
    let fleet = snapshot(
        "version: 1\nbackends: [{name: app, servers: [{name: web1, address: 127.0.0.21, port: 9000}]}]",
    );
    let agent = ("lb1".parse().unwrap(), "127.0.0.11:6666".parse().unwrap());
    let addresses = AddressContext {
        agents: [agent].into_iter().collect(),
        names: [("here.example.com".to_owned(), Some([127, 0, 0, 1].into()))].into(),
    };
    let create_with_instance_port =
        |instance_port: &str| CREATE.replace("=8080", &format!("={instance_port}"));
    let register = |instance: &str| {
        format!(
            "Action=RegisterInstancesWithLoadBalancer&LoadBalancerName=shop&Instances.member.1.InstanceId={instance}"
        )
    };
    // Applies `requests`, and returns the error code and message if `check_addresses` rejects the result.
    let rejection = |requests: &[&str]| {
        let (balancers, _) = apply_requests(&fleet, requests).unwrap();
        let error = check_addresses(&fleet, &addresses, balancers).err();
        error.map(|error| (error.code, error.message))
    };
    for (instance, instance_port, expected_message) in [
        (
            "127.0.0.11",
            "6666",
            "127.0.0.11:6666 is an agent port of lb1: use",
        ),
        ("web1", "6666", "127.0.0.21:6666 is an agent port of lb1"),
        (
            "here.example.com",
            "6666",
            "127.0.0.1:6666 is an agent port of lb1",
        ),
        (
            "127.0.0.5",
            "8080",
            "127.0.0.5:8080 is a loopback address: use another",
        ),
        ("here.example.com", "8080", "127.0.0.1:8080 is a loopback"),
        ("169.254.169.254", "80", "link-local"),
        ("0.0.0.0", "80", "unspecified"),
    ] {
        let (code, message) = rejection(&[
            &create_with_instance_port(instance_port),
            &register(instance),
        ])
        .unwrap();
        assert!(
            code == "InvalidInstance" && message.contains(expected_message),
            "{message}"
        );
        assert!(message.contains(instance), "{message}");
    }
    // A loopback address is allowed if a backend in the spec already uses it. Remote addresses are allowed too.
    for instance in ["web1", "127.0.0.21", "192.0.2.7"] {
        assert_eq!(
            rejection(&[&create_with_instance_port("9000"), &register(instance)]),
            None
        );
    }
    // The order of the requests does not matter. Register an instance while the only listener uses an allowed port.
    // Adding a listener that forwards to the agent port is then rejected.
    let add_listener = create_with_instance_port("6666")
        .replace("CreateLoadBalancer", "CreateLoadBalancerListeners");
    let add_listener = add_listener.replace("LoadBalancerPort=80", "LoadBalancerPort=81");
    assert!(
        rejection(&[
            &create_with_instance_port("9000"),
            &register("web1"),
            &add_listener
        ])
        .is_some()
    );
}

#[test]
fn deregistering_an_instance_or_disabling_a_zone_is_reversible() {
    let mut fleet = snapshot(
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
    let discovered = vec![endpoint("i-000000a1"), endpoint("i-000000a2")];
    fleet.endpoints = Arc::new(Endpoints {
        backends: [("elb-shop-80".to_owned(), discovered)].into(),
        ..Endpoints::default()
    });
    let shop_request = |rest: &str| format!("Action={rest}&LoadBalancerName=shop");

    // Deregistering a member of the Auto Scaling group adds it to `except_instances`. Registering it reverses that.
    let instance = "Instances.member.1.InstanceId=i-000000a1";
    let deregister = shop_request(&format!("DeregisterInstancesFromLoadBalancer&{instance}"));
    let (balancers, response) = apply_requests(&fleet, &[&deregister]).unwrap();
    assert_eq!(balancers[0].except_instances, ["i-000000a1"]);
    assert_eq!(
        response,
        json!({"Instances": [{"InstanceId": "i-000000a2"}]})
    );
    let register = shop_request(&format!("RegisterInstancesWithLoadBalancer&{instance}"));
    let (balancers, _) = apply_requests(&fleet, &[&deregister, &register]).unwrap();
    assert_eq!(
        balancers,
        fleet.spec().load_balancers,
        "the instance is managed by its group again"
    );

    // Disabling a zone excludes its instances.
    let zone_request = |action: &str, zone: &str| {
        shop_request(&format!(
            "{action}AvailabilityZonesForLoadBalancer&AvailabilityZones.member.1={zone}"
        ))
    };
    let (disable, enable) = (zone_request("Disable", "a"), zone_request("Enable", "a"));
    let (balancers, _) = apply_requests(&fleet, &[&disable]).unwrap();
    assert!(balancers[0].excludes(&endpoint("i-000000a1")));
    let (balancers, _) = apply_requests(&fleet, &[&disable, &enable]).unwrap();
    assert!(!balancers[0].excludes(&endpoint("i-000000a1")));

    // At least one zone must stay enabled.
    let last_zone_error =
        apply_requests(&fleet, &[&disable, &zone_request("Disable", "b")]).unwrap_err();
    assert_eq!(last_zone_error.code, "InvalidConfigurationRequest");
}

#[test]
fn auto_scaling_group_name_must_match_exactly() {
    let mut fleet = snapshot(
        "version: 1\nload_balancers: [{name: shop, listeners: [{port: 80, instance_port: 80}], auto_scaling_group: web}]",
    );
    // Each case has the source label of a discovered server, and the number of instances that then belong to `shop`.
    // In the last case, the group's name is `web old`.
    for (source, expected) in [
        ("ec2 asg=web", 1),
        ("ec2 asg=web subnet-id=subnet-1", 1),
        ("ec2 asg=web2", 0),
        ("ec2 asg=web old", 0),
    ] {
        let endpoint = Endpoint {
            name: "i-000000a1".to_owned(),
            address: [192, 0, 2, 1].into(),
            port: 80,
            weight: 100,
            zone: None,
            source: source.to_owned(),
        };
        fleet.endpoints = Arc::new(Endpoints {
            backends: [("elb-shop-80".to_owned(), vec![endpoint])].into(),
            ..Endpoints::default()
        });
        let instances = fleet.instances(&fleet.spec().load_balancers[0]);
        assert_eq!(instances.len(), expected, "{source}");
    }
}

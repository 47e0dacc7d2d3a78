//! ACME orders for domain names whose DNS records are missing, wrong, or point to a CDN. Also tests *delegation*, in
//! which a CNAME redirects a name's `_acme-challenge` record to another name.
//!
//! Before it places an order, the leader runs a *preflight* check to see whether the CA's validation can succeed. If
//! the check fails, the leader delays the order for a *grace period* of ten minutes. It then orders anyway, because the
//! CA may see different DNS records.
//!
//! Most tests use a fake CA, `acme.ca`. Some use Pebble, the test CA of Let's Encrypt.
//!
//! [`AcmeFleet::spec`] replaces the placeholder `KNOT` with the `provider` settings for the test's Knot DNS server.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hafleet_tests::acme::{AcmeFleet, CAA_IDENTITY, Unbound};
use hafleet_tests::backend::BackendServer;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::pebble::Pebble;
use hafleet_tests::{wait_for, wait_until};
use jiff::SignedDuration;

const WWW: &str = "www.example.com";

#[test]
#[ignore = "needs root"]
fn unresolvable_names_do_not_delay_other_certificates() {
    let acme = AcmeFleet::start(1);
    let missing = (0..60).map(|number| format!("names: [missing{number}.example.com]"));
    acme.apply(
        &missing
            .chain([format!("names: [{WWW}]")])
            .collect::<Vec<_>>(),
    );
    acme.wait_served(WWW, None);
    assert_eq!(acme.ca.count("new-order"), 1);
}

#[test]
#[ignore = "needs root"]
fn order_status_lists_every_failing_name_until_dns_is_fixed() {
    let acme = AcmeFleet::start(1);
    // Two of the three names have no DNS records yet, and also fail the CA's validation.
    let late_names = ["a.example.com", "b.example.com"];
    acme.ca.state().invalid_names = late_names.map(str::to_owned).into();
    acme.apply(&["names: [a.example.com, b.example.com, www.example.com]"]);
    let advice = "2 names fail: a.example.com, b.example.com. Fix them, or remove them";
    acme.wait_problem(advice);

    // Each iteration advances the clocks. The first iteration ends the grace period, so the leader orders although the
    // preflight check still fails. Each later iteration ends a retry backoff. The fourth failure starts a backoff of
    // one day.
    for attempts in 1..=4 {
        acme.advance_clocks(SignedDuration::from_hours(2));
        wait_until("the next order fails", FLEET_TIMEOUT, || {
            acme.ca.state().failed_validations.len() == attempts * late_names.len()
        });
        let order = acme.wait_problem("b.example.com: timeout during connect");
        assert_eq!(
            order.problem.matches(advice).count(),
            2,
            "once from the check and once from the CA"
        );
    }

    // Once the names resolve, the certificate is issued without waiting for the backoff.
    acme.ca.state().invalid_names.clear();
    acme.point_at_fleet("*");
    acme.advance_clocks(SignedDuration::from_mins(1));
    acme.wait_served("a.example.com", None);
}

#[test]
#[ignore = "needs root"]
fn new_dns_record_is_noticed_despite_negative_caching() {
    let acme = AcmeFleet::start(1);
    let (node, address) = (
        acme.fleet.node(1),
        SocketAddr::from((Ipv4Addr::LOCALHOST, 53)),
    );
    // The node resolves names through a caching resolver, Unbound.
    let _unbound = Unbound::start(node.namespace(), address, &acme.knot, acme.fleet.scratch());
    std::fs::write(&acme.resolv_conf, "nameserver 127.0.0.1\n").unwrap();
    acme.apply(&["names: [late.example.test]"]);
    acme.wait_problem("no A or AAAA record");
    // Unbound has now cached the negative response, with a TTL of one hour. Create the missing record.
    acme.knot
        .set_records_in("example.test", "late", &[&format!("A {}", node.address())]);
    acme.wait_served("late.example.test", None);
}

#[test]
#[ignore = "needs root"]
fn plan_accepts_a_name_that_resolves_to_an_address_in_the_spec() {
    let acme = AcmeFleet::start(1);
    let address = acme.fleet.outside_address();
    acme.knot.set_records("www", &[&format!("A {address}")]);
    let spec = acme.spec(&["names: [www.example.com]"]);
    let with_vip = format!("{spec}addresses: [{{ip: {address}}}]\n");
    let with_bind = spec.replace("node, port: 443", &format!("{address}, port: 443"));
    for (spec, is_known) in [(spec, false), (with_vip, true), (with_bind, true)] {
        let file = acme.fleet.scratch().file("planned.yaml", &spec);
        let planned = acme.fleet.client().run(&["plan", file.to_str().unwrap()]);
        assert!(planned.stdout.contains("would order"), "{planned}");
        let has_warning = planned.stdout.contains("not a known address");
        assert_eq!(has_warning, !is_known, "{planned}");
    }
}

#[test]
#[ignore = "needs root"]
fn failing_preflight_prevents_orders_during_the_grace_period() {
    let acme = AcmeFleet::start(1);
    let outside = acme.fleet.outside_address();
    // The name points to a web server outside the fleet.
    let _other_site =
        BackendServer::start(acme.fleet.outside(), (outside, 80).into(), "another site");
    acme.knot.set_records("www", &[&format!("A {outside}")]);
    let certificates = ["names: [www.example.com]"];
    let planned = acme.plan(&certificates).stdout;
    assert!(
        planned.contains("which is not a known address of any node"),
        "{planned}"
    );
    acme.apply(&certificates);
    acme.wait_problem("not an HAProxy of this fleet");

    // The name points to the fleet, but a CAA record permits only another CA.
    acme.knot.set_records("@", &["CAA 0 issue \"other.test\""]);
    acme.point_at_fleet("www");
    acme.wait_problem("the CAA records of example.com do not permit this CA");
    assert_eq!(acme.ca.count("new-order"), 0);

    // The order is placed once the CAA record permits this CA.
    acme.knot
        .set_records("@", &[&format!("CAA 0 issue \"{CAA_IDENTITY}\"")]);
    acme.advance_clocks(SignedDuration::from_mins(1));
    acme.wait_served(WWW, None);
}

#[test]
#[ignore = "needs root"]
fn preflight_follows_redirects_and_tolerates_missing_ipv6() {
    let acme = AcmeFleet::start(1);
    let outside = acme.fleet.outside_address();
    // A CDN redirects the challenge request to a name of the fleet.
    let redirect = "HTTP/1.1 301 Moved Permanently\r\nLocation: https://www.example.com/.well-known/acme-challenge/hafleet\r\n\
                    Content-Length: 0\r\nConnection: close\r\n\r\n";
    let _cdn = BackendServer::start_with_response(
        acme.fleet.outside(),
        (outside, 80).into(),
        redirect.to_owned(),
        Duration::ZERO,
    );
    // The nodes have no route to the IPv6 address.
    acme.knot
        .set_records("cdn", &[&format!("A {outside}"), "AAAA 2001:db8::1"]);
    acme.apply(&["names: [cdn.example.com, www.example.com]"]);
    acme.wait_served("cdn.example.com", None);
}

/// Orders one certificate from Pebble. Asserts that the fleet serves it for `server_name` and removes the challenge
/// records. `fields` is the certificate's YAML, and `sections` is additional top-level YAML for the spec.
fn assert_pebble_issues(acme: &AcmeFleet, fields: &str, sections: &str, server_name: &str) {
    let fleet = &acme.fleet;
    let resolver = SocketAddr::from((fleet.outside_address(), 5353));
    let _unbound = Unbound::start(fleet.outside(), resolver, &acme.knot, fleet.scratch());
    let pebble = Pebble::start_with_resolver(
        resolver,
        fleet.outside(),
        fleet.outside_address(),
        fleet.scratch(),
        &[],
    );
    let spec = acme.spec(&[format!("{fields}, issuers: [{}]", pebble.issuers_entry())]);
    // `spec` ends with its `files` section, so the appended entry for Pebble's CA file becomes part of that section.
    fleet.apply_and_wait(1, &format!("{spec}  {}\n{sections}", pebble.files_entry()));
    wait_for("clients receive the certificate", FLEET_TIMEOUT, || {
        let is_served = acme.handshake(server_name).contains("Pebble");
        is_served
            .then_some(())
            .ok_or_else(|| format!("{:?}", acme.orders()))
    });
    let mut records = acme.knot.txt_records().into_iter();
    // With each challenge, hafleet publishes an ownership TXT record that contains `,for=`. No such record may remain.
    assert_eq!(records.find(|record| record.contains(",for=")), None);
}

#[test]
#[ignore = "needs root"]
fn dns_challenge_follows_cnames_into_a_writable_zone() {
    let acme = AcmeFleet::start(1);
    // `example.test` delegates to a record in the writable zone `example.com`. `shop.example.test` reaches the same
    // record through a chain of two CNAMEs.
    let delegate = |owner: &str, target: &str| {
        acme.knot
            .set_records_in("example.test", owner, &[&format!("CNAME {target}.")]);
    };
    delegate("_acme-challenge", "shared.acme.example.com");
    delegate("_acme-challenge.shop", "_acme-challenge.example.test");
    let fields =
        "names: ['*.example.test', '*.shop.example.test'], zone: example.com, provider: KNOT";
    assert_pebble_issues(&acme, fields, "", "www.example.test");
}

#[test]
#[ignore = "needs root"]
fn dns_challenges_use_several_zones_and_ignore_wildcard_cnames() {
    let acme = AcmeFleet::start(1);
    // This wildcard CNAME also matches `_acme-challenge.example.test`, but must not be treated as a delegation.
    acme.knot
        .set_records_in("example.test", "*", &["CNAME cdn.example.net."]);
    // This delegation leads from one writable zone into the other.
    acme.knot.set_records(
        "_acme-challenge.www",
        &["CNAME www-challenge.example.test."],
    );
    // The fleet can write to each zone for which the spec's `dns` section has a record and a provider.
    let record = |zone: &str| {
        format!(
            "{{zone: {zone}, name: lb.{zone}, provider: {}}}",
            acme.dns_provider()
        )
    };
    let dns = format!(
        "dns: {{records: [{}, {}]}}\n",
        record("example.com"),
        record("example.test")
    );
    let fields = "names: ['*.example.com', '*.www.example.com', '*.example.test']";
    assert_pebble_issues(&acme, fields, &dns, "www.example.test");
}

#[test]
#[ignore = "needs root"]
fn missing_delegation_is_reported_without_an_order() {
    let acme = AcmeFleet::start(1);
    acme.apply(&["names: ['*.example.test'], zone: example.com, provider: KNOT"]);
    acme.wait_problem("_acme-challenge.example.test is not in a zone that the fleet can write");
    assert_eq!(acme.ca.count("new-order"), 0);
}

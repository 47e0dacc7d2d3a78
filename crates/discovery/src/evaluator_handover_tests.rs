//! Tests that working servers stay until their replacements work: across spec changes, elections and faulty responses.

use std::net::SocketAddr;

use super::*;
use crate::checks::CheckState;
use crate::guard::DeferralReason;

const CHECKED: &str = "
version: 1
backends: [{name: app, health_check: {type: http}, sources: [{file: {path: /one, port: 80}}]}]
";

const PODS: &str = "
version: 1
backends:
  - name: app
    health_check: {type: http}
    sources: [{kubernetes: {cluster: blue, namespace: shop, service: web, via: pods}}]
";

const READY: Readiness = Readiness::InService;
const UNREADY: Readiness = Readiness::OutOfService;

fn load(text: &str) -> Spec {
    spec::load(text).unwrap().spec
}

fn keeping_healthy(text: &str) -> String {
    format!("{text}discovery: {{keep_healthy: 1m, shrink_confirm: 1}}")
}

impl Leader {
    /// Sets the results of the health checks of `app`, by the last octet of each server's address.
    fn set_checks(&mut self, passing: &[u8], failing: &[u8]) {
        let result = |state| move |octet: &u8| (SocketAddr::from(([192, 0, 2, *octet], 80)), state);
        let passing = passing.iter().map(result(CheckState::Passing));
        let failing = failing.iter().map(result(CheckState::Failing));
        self.checks = [("app".to_owned(), passing.chain(failing).collect())].into();
    }

    /// Advances the clock by one interval, and evaluates this response of the first source.
    fn list(&mut self, ids: &[u8]) -> String {
        server_names(&evaluate_result(self, ok_response(ids))).join(" ")
    }

    /// Returns the servers that a node finds for the first backend of the spec `text`.
    fn servers_for(&self, text: &str) -> String {
        let spec = load(text);
        let servers = self.document.servers_of(&spec, &spec.backends[0]);
        let names: Vec<_> = servers.iter().map(|server| server.name.as_str()).collect();
        names.join(" ")
    }
}

#[test]
fn renamed_backend_keeps_its_servers_while_the_source_is_down() {
    let mut leader = Leader::new(&CHECKED.replace("app", "old"));
    leader.list(&[1, 2]);
    let mut leader = leader.successor();
    leader.spec = load(CHECKED);
    leader.receive_file("/one", failure());
    assert_eq!(leader.evaluate_servers(), "s1 s2");
}

#[test]
fn rollback_uses_remembered_servers_only_until_the_source_responds() {
    for (response, expected) in [(&[5][..], "s5"), (&[], "")] {
        let mut leader = Leader::new(CHECKED);
        leader.list(&[1, 2, 3]);
        leader.spec = load(&CHECKED.replace("/one", "/two"));
        assert_eq!(leader.list(&[7]), "s7");

        leader.spec = load(CHECKED);
        leader.receive_file("/one", failure());
        // The remembered servers may be gone, so `s7` stays until one of them passes its check.
        leader.set_checks(&[7], &[1, 2, 3]);
        for _ in 0..2 {
            assert_eq!(leader.evaluate_servers(), "s1 s2 s3 s7");
        }
        leader.set_checks(&[1, 7], &[2, 3]);
        assert_eq!(leader.evaluate_servers(), "s1 s2 s3");
        assert_eq!(leader.list(response), expected);
    }
}

#[test]
fn rollback_to_a_wrong_source_keeps_the_servers_that_are_in_service() {
    for name in ["app", "renamed"] {
        let mut leader = Leader::new(CHECKED);
        leader.list(&[1, 2]);
        leader.spec = load(&CHECKED.replace("/one", "/two").replace("app", name));
        leader.list(&[1, 2]);

        // The rollback is proposed, and its source responds with wrong addresses.
        leader.other_specs = vec![load(CHECKED)];
        leader.list(&[1, 2]);
        leader.receive_file("/one", ok_response(&[8, 9]));
        leader.list(&[1, 2]);
        leader.spec = leader.other_specs.remove(0);
        leader.set_checks(&[1, 2], &[8, 9]);
        for _ in 0..2 {
            assert_eq!(leader.evaluate_servers(), "s1 s2 s8 s9", "{name}");
        }
    }
}

#[test]
fn restarted_source_of_a_superseded_spec_is_guarded() {
    for (was_wrong_before, is_rolled_back) in [(false, false), (true, false), (false, true)] {
        let mut leader = Leader::new(CHECKED);
        leader.list(&[1, 2]);
        if was_wrong_before {
            assert_eq!(leader.list(&[6, 8, 9]), "s1 s2 s6 s8 s9");
        }
        leader.spec = load(&CHECKED.replace("/one", "/two"));
        let mut leader = leader.successor();
        assert_eq!(leader.list(&[7]), "s7");

        // The new leader learns that a node still runs the first spec.
        leader.superseded_specs = vec![load(CHECKED)];
        if is_rolled_back {
            leader.other_specs = vec![load(CHECKED)];
        }
        leader.list(&[7]);
        let mut leader = leader.successor();
        leader.receive_file("/one", ok_response(&[6, 8, 9]));
        for _ in 0..2 {
            assert_eq!(leader.list(&[7]), "s7");
            assert_eq!(
                leader.servers_for(CHECKED),
                "s1 s2 s6 s8 s9",
                "{was_wrong_before} {is_rolled_back}"
            );
        }
    }
}

#[test]
fn sources_of_other_specs_are_followed_without_affecting_the_fleets_spec() {
    let candidate = CHECKED.replace("/one", "/two");
    let mut leader = Leader::new(CHECKED);
    leader.other_specs = vec![load(&candidate)];
    for second in [&[2, 3], &[3, 4]] {
        assert_eq!(leader.poll(&[1], second).0, "s1");
    }
    assert_eq!(leader.servers_for(&candidate), "s3 s4");
}

#[test]
fn old_servers_leave_once_enough_new_ones_pass_their_checks() {
    let mut leader = Leader::new(CHECKED);
    leader.list(&[1, 2, 3]);
    assert_eq!(leader.list(&[7, 8]), "s1 s2 s3 s7 s8");
    assert!(leader.preview().awaited_checks.contains("app"));
    leader.set_checks(&[1, 2, 3, 7], &[8]);
    assert_eq!(leader.evaluate_servers(), "s1 s2 s3 s7 s8");
    leader.set_checks(&[1, 2, 3, 7, 8], &[]);
    assert_eq!(leader.evaluate(), ("s7 s8".into(), BackendState::InSync));
    assert!(leader.preview().awaited_checks.is_empty());
}

#[test]
fn withdrawn_wrong_servers_do_not_delay_the_real_replacement() {
    let mut leader = Leader::new(CHECKED);
    leader.list(&[1, 2, 3]);
    leader.list(&[8, 9]);
    leader.set_checks(&[1, 2, 3], &[8, 9]);
    leader.receive_file("/one", ok_response(&[4, 5]));
    assert_eq!(leader.evaluate_servers(), "s1 s2 s3 s4 s5");
    leader.set_checks(&[1, 2, 3, 4, 5], &[]);
    assert_eq!(leader.evaluate_servers(), "s4 s5");
}

#[test]
fn new_servers_without_a_check_replace_old_ones_at_once() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2, 3], &[]);
    assert_eq!(leader.poll(&[7, 8], &[]).0, "s7 s8");
}

#[test]
fn election_or_rename_does_not_end_a_deferred_replacement() {
    let mut leader = Leader::new(&CHECKED.replace("app", "old"));
    leader.list(&[1, 2]);
    leader.list(&[7, 8]);
    leader.spec = load(CHECKED);
    leader.set_checks(&[1, 2], &[7, 8]);
    assert_eq!(leader.list(&[7, 8]), "s1 s2 s7 s8");
    let mut leader = leader.successor();
    assert_eq!(leader.evaluate_servers(), "s1 s2 s7 s8");
    assert_eq!(leader.list(&[7, 8]), "s1 s2 s7 s8");
}

#[test]
fn new_address_under_an_old_name_is_checked_first() {
    let mut leader = Leader::new(CHECKED);
    evaluate_result(&mut leader, response_at(&[("db", "192.0.2.1:80")]));
    evaluate_result(&mut leader, response_at(&[("db", "192.0.2.2:80")]));
    assert_eq!(leader.evaluate_servers(), "db db:next");
    assert_eq!(
        leader.document.for_backend("app")[0].address,
        Ipv4Addr::new(192, 0, 2, 1)
    );
    leader.set_checks(&[1, 2], &[]);
    assert_eq!(leader.evaluate_servers(), "db");
    assert_eq!(
        leader.document.for_backend("app")[0].address,
        Ipv4Addr::new(192, 0, 2, 2)
    );
}

#[test]
fn failing_source_does_not_stop_another_from_confirming_a_removal() {
    let mut leader = Leader::new(SPEC);
    leader.poll(&[1, 2, 3, 4], &[9]);
    leader.receive_file("/two", failure());
    for _ in 0..2 {
        assert_eq!(leader.list(&[1]), "s1 s2 s3 s4 s9");
    }
    assert_eq!(leader.list(&[1]), "s1 s9");
}

#[test]
fn leader_without_a_quorum_confirms_no_mass_removal() {
    let mut leader = Leader::new(CHECKED);
    leader.list(&[1, 2]);
    leader.has_quorum = false;
    for _ in 0..5 {
        assert_eq!(leader.list(&[]), "s1 s2");
    }
    leader.set_checks(&[1, 2, 7], &[]);
    assert_eq!(leader.list(&[7]), "s7");
}

#[test]
fn unready_pods_that_were_in_service_stay_while_none_is_ready() {
    let mut leader = Leader::new(PODS);
    leader.receive_pods([&[(1, READY), (2, READY), (3, UNREADY)], &[]]);
    let one_left = [(1, UNREADY), (2, READY), (3, UNREADY)];
    assert_eq!(leader.receive_pods([&one_left, &[]]), "blue.2=100");
    let none_left = [
        (1, UNREADY),
        (2, UNREADY),
        (3, UNREADY),
        (4, Readiness::Draining),
    ];
    for _ in 0..10 {
        assert_eq!(
            leader.receive_pods([&none_left, &[]]),
            "blue.1=100 blue.2=100 blue.4=0"
        );
        leader = leader.successor();
    }
    // A deleted pod is removed as usual.
    assert_eq!(leader.receive_pods([&[(2, UNREADY)], &[]]), "blue.2=100");
    assert_eq!(leader.evaluate().1, BackendState::Unready(1));
}

#[test]
fn unready_pods_need_an_http_check_to_stay() {
    let mut leader = Leader::new(&PODS.replace("type: http", "type: tcp"));
    leader.receive_pods([&[(1, READY)], &[]]);
    let polls = [(); 3].map(|()| leader.receive_pods([&[(1, UNREADY)], &[]]));
    assert_eq!(polls, ["blue.1=100", "blue.1=100", ""]);
}

#[test]
fn terminating_pod_drains_only_if_an_unready_pod_passes_its_check() {
    let mut leader = Leader::new(PODS);
    leader.receive_pods([&[(1, READY), (2, READY)], &[]]);
    let pods = [(1, UNREADY), (2, Readiness::Terminating)];
    leader.set_checks(&[2], &[1]);
    assert_eq!(leader.receive_pods([&pods, &[]]), "blue.1=100 blue.2=100");
    leader.set_checks(&[1, 2], &[]);
    assert_eq!(leader.receive_pods([&pods, &[]]), "blue.1=100 blue.2=0");
}

/// Returns a leader whose source has replaced the healthy servers 1 and 2 with the failing server 7.
fn leader_keeping_two() -> Leader {
    let mut leader = Leader::new(&keeping_healthy(CHECKED));
    leader.list(&[1, 2]);
    leader.set_checks(&[1, 2], &[7]);
    assert_eq!(leader.list(&[7]), "s1 s2 s7");
    let BackendState::Deferred(deferred) = leader.evaluate().1 else {
        panic!("the kept servers are not reported");
    };
    assert_eq!(deferred.reason, DeferralReason::NoOtherServer);
    leader
}

#[test]
fn keep_healthy_ends_with_its_time_an_approval_or_another_server() {
    let mut leader = leader_keeping_two();
    for _ in 0..5 {
        assert_eq!(leader.list(&[7]), "s1 s2 s7");
    }
    assert_eq!(leader.list(&[7]), "s7");

    let mut leader = leader_keeping_two();
    leader.evaluator.approve("app");
    assert_eq!(leader.evaluate_servers(), "s7");

    let mut leader = leader_keeping_two();
    leader.set_checks(&[1, 2, 7], &[]);
    assert_eq!(leader.evaluate_servers(), "s7");
}

#[test]
fn keep_healthy_drops_a_server_for_good_after_one_failed_check() {
    let mut leader = leader_keeping_two();
    leader.set_checks(&[2], &[1, 7]);
    assert_eq!(leader.evaluate_servers(), "s2 s7");
    leader.set_checks(&[1, 2], &[7]);
    assert_eq!(leader.evaluate_servers(), "s2 s7");
}

#[test]
fn keep_healthy_outranks_a_backup_and_survives_a_switch_to_an_empty_source() {
    let backup = "servers: [{name: sorry, address: 192.0.2.9, port: 80, backup: true}], sources:";
    let text = keeping_healthy(&CHECKED.replace("sources:", backup));
    let mut leader = Leader::new(&text);
    leader.list(&[1]);
    leader.set_checks(&[1, 9], &[]);
    assert_eq!(leader.list(&[]), "s1");
    leader.spec = load(&text.replace("/one", "/two"));
    assert_eq!(leader.list(&[]), "s1");
}

#[test]
fn keep_healthy_does_not_cover_a_deleted_pod() {
    let mut leader = Leader::new(&keeping_healthy(&PODS.replace("type: http", "type: tcp")));
    leader.receive_pods([&[(1, READY), (2, READY)], &[]]);
    leader.set_checks(&[1, 2], &[]);
    assert_eq!(leader.receive_pods([&[(2, UNREADY)], &[]]), "blue.2=100");
}

#[test]
fn keep_healthy_covers_only_instances_that_still_run() {
    let text = CHECKED.replace("file: {path: /one,", "ec2: {tags: {role: web},");
    let mut leader = Leader::new(&keeping_healthy(&text));
    leader.list(&[1, 2]);
    leader.set_checks(&[1, 2], &[]);
    leader.list(&[]);
    let all_instances = Query::Ec2(hafleet_aws::InstanceQuery::default());
    assert!(leader.preview().queries.contains_key(&all_instances));
    // Another instance has taken over the address of `s1`.
    let running = [("other", "192.0.2.1:80"), ("s2", "192.0.2.2:80")];
    leader.receive(all_instances, response_at(&running));
    assert_eq!(leader.evaluate_servers(), "s2");
}

//! Tests that the leader watches a change and reverts it, whatever happens to the command and whatever others write.

use hafleet_tests::client::CommandOutput;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::{Fleet, wait_until};

use crate::EXIT_FAILED;
use crate::rollout_verdicts::{
    FAIL_WITH_503, spec, start_fleet, start_load, wait_for_wave, wait_until_all_nodes_serve,
};

const WATCH: [&str; 3] = ["--wait", "90s", "--rollback-on-failure"];
/// Backend fields that fail every request while the file `broken.lst` lists the path `/`.
const FAIL_IF_LISTED: &str = "raw: ['http-request set-header x-fail 1 if { path -f broken.lst }']";

fn put_feed(fleet: &Fleet, name: &str, content: &str, options: &[&str]) -> CommandOutput {
    let file = fleet.scratch().file(name, content);
    let put = ["file", "put", name, file.to_str().unwrap(), "--feed"];
    fleet.client().run(&[&put[..], options].concat())
}

/// Applies `spec` with [`WATCH`], and kills the command as soon as the spec is stored.
fn apply_and_cancel(fleet: &Fleet, spec: &str) {
    let file = fleet.scratch().file("cancelled.yaml", spec);
    let apply = [&["apply", file.to_str().unwrap()][..], &WATCH].concat();
    let killed = fleet.client().run_until_output(&apply, "stored by");
    assert_eq!(killed.code, None, "{killed}");
}

fn wait_until_clients_fail(fleet: &Fleet, node: usize) {
    wait_until("clients get errors", FLEET_TIMEOUT, || {
        fleet.http_get(node).is_err()
    });
}

fn stored(fleet: &Fleet, command: &[&str]) -> String {
    fleet.client().run(command).expect_code(0).stdout
}

/// Breaks all requests with a watched feed update, and asserts that the update is undone.
pub(crate) fn assert_failed_feed_is_reverted(fleet: &Fleet) {
    fleet.apply_and_wait(
        1,
        &(spec("", FAIL_IF_LISTED) + "files: {broken.lst: /none}\n"),
    );
    let _load = start_load(fleet, &fleet.node_numbers());
    let put = put_feed(fleet, "broken.lst", "/\n", &WATCH);
    put.expect_failure(
        EXIT_FAILED,
        &["5xx", "rolled back to", "clients have recovered"],
    );
    assert!(fleet.http_get(1).is_ok());
}

#[test]
#[ignore = "needs root"]
fn cancelled_change_is_reverted_and_later_writes_are_kept() {
    let fleet = start_fleet(1, &spec("", ""));
    let _load = start_load(&fleet, &[1]);
    let broken = spec("", FAIL_WITH_503);
    apply_and_cancel(&fleet, &broken);
    // If the revert comes first, `--expect` keeps this command from applying the broken spec again.
    let expect = ["--expect", &fleet.spec_revision(1)];
    let commented = fleet
        .client()
        .apply(&format!("# reviewed\n{broken}"), &expect);
    wait_until_clients_fail(&fleet, 1);
    put_feed(&fleet, "list.lst", "fresh\n", &[]).expect_code(0);

    wait_until_all_nodes_serve(&fleet);
    assert_eq!(
        stored(&fleet, &["spec", "get"]).contains("# reviewed"),
        commented.code == Some(0)
    );
    assert_eq!(stored(&fleet, &["file", "get", "list.lst"]), "fresh\n");
}

mod long {
    use std::net::Ipv4Addr;
    use std::time::{Duration, Instant};

    use hafleet_api::v1;
    use hafleet_model::Revision;
    use hafleet_tests::disk;
    use hafleet_tests::load::{Load, LoadPlan};
    use hafleet_tests::vip::FREE_ADDRESSES;
    use hafleet_tests::{repeat_for, wait_for};
    use rustix::process::Signal;

    use super::*;
    use crate::EXIT_TIMED_OUT;
    use crate::vips::check_failover_order;

    const VIP: Ipv4Addr = FREE_ADDRESSES[0];

    fn with_vip(backend_fields: &str) -> String {
        spec("", backend_fields).replace("address: node, ", "")
            + &format!("addresses: [{{ip: {VIP}}}]\n")
    }

    fn wait_for_holder(fleet: &Fleet) -> usize {
        wait_for("the VIP has a holder", FLEET_TIMEOUT, || {
            check_failover_order(fleet, VIP.into(), &fleet.node_numbers())
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn watch_waits_for_the_agent_of_the_vips_holder() {
        let fleet = start_fleet(3, &with_vip(""));
        let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
        let holder = wait_for_holder(&fleet);
        let _load = start_load(&fleet, &[holder]);
        fleet.kill_agent(holder);
        fleet.wait_leader_among(&fleet.all_except(&[holder]));
        apply_and_cancel(&fleet, &with_vip(FAIL_WITH_503));
        // The idle standbys finish their analyses meanwhile.
        repeat_for(Instant::now(), Duration::from_secs(15), || {
            assert_eq!(fleet.holders_of(VIP.into()), [holder]);
        });

        fleet.node(holder).start_agent();
        wait_until_clients_fail(&fleet, holder);
        wait_until_all_nodes_serve(&fleet);
    }

    #[test]
    #[ignore = "needs root"]
    fn watch_that_expires_without_the_agent_of_the_vips_holder_is_no_success() {
        let fleet = start_fleet(3, &with_vip(""));
        let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
        let holder = wait_for_holder(&fleet);
        let others = fleet.all_except(&[holder]);
        let _load = start_load(&fleet, &others);
        fleet.kill_agent(holder);
        fleet.wait_leader_among(&others);
        // The change passes on the other nodes.
        let changed = with_vip("balance: leastconn");
        let file = fleet.scratch().file("changed.yaml", &changed);
        let apply = [
            "apply",
            file.to_str().unwrap(),
            "--wait=20s",
            "--rollback-on-failure",
        ];
        let output = fleet.client().run(&apply);
        output.expect_failure(EXIT_TIMED_OUT, &[&format!("the clients of {VIP}")]);
    }

    #[test]
    #[ignore = "needs root"]
    fn standby_reverts_a_denial_by_the_baseline_of_a_lost_holder() {
        let fleet = start_fleet(3, &with_vip(""));
        let _supervisors = [1, 2, 3].map(|number| fleet.start_vrrp(number));
        let holder = wait_for_holder(&fleet);
        let standbys = fleet.all_except(&[holder]);
        let load = start_load(&fleet, &[holder]);
        // The standbys fetch the holder's baseline every 15 to 20 s.
        repeat_for(Instant::now(), Duration::from_secs(25), || {});
        fleet.kill_agent(holder);
        fleet.wait_leader_among(&standbys);
        load.stop();
        let denying = "name: web, raw: ['http-request deny'],";
        apply_and_cancel(&fleet, &with_vip("").replace("name: web,", denying));
        wait_until_clients_fail(&fleet, standbys[0]);

        let targets = vec![(VIP, 8080).into()];
        let _load = Load::start(fleet.outside(), LoadPlan { targets, rate: 60 });
        fleet
            .node(holder)
            .wait_single_haproxy()
            .signal(Signal::KILL);
        wait_until("the change is reverted", FLEET_TIMEOUT, || {
            fleet.http_get(standbys[0]).is_ok()
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn promotion_that_no_quorum_stores_is_retried_slowly() {
        if !disk::supports_loop_devices() {
            return;
        }
        let fleet = Fleet::builder().nodes(2).breakable_disks().start();
        let policy = "rollout: {waves: [1, 100%], settle: 8s}\n";
        fleet.apply_and_wait(1, &(spec("", "") + policy));
        // The only node with traffic becomes the canary.
        let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
        let _load = start_load(&fleet, &[leader]);
        let changed = spec("maxconn: 900", "") + policy;
        fleet.client().apply(&changed, &[]).expect_code(0);
        wait_for_wave(&fleet, 1);
        disk::abort_file_system(&fleet.node(follower).settings().data_dir());

        let writes = || {
            let output = fleet
                .client_for(leader)
                .run(&["overrides", "--output", "json"]);
            let overrides: v1::ListOverridesResponse = output.expect_code(0).json();
            let revision: Revision = overrides.revision.unwrap().revision.parse().unwrap();
            revision.sequence
        };
        wait_until("the leader retries", FLEET_TIMEOUT, || writes() > 4);
        let (started_at, before) = (Instant::now(), writes());
        repeat_for(started_at, Duration::from_secs(5), || {
            let count = writes() - before;
            assert!(
                count <= started_at.elapsed().as_secs() + 2,
                "{count} writes"
            );
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn standby_that_gets_the_vip_late_reverts_the_change() {
        let fleet = start_fleet(2, &with_vip(""));
        let _supervisors = [1, 2].map(|number| fleet.start_vrrp(number));
        let holder = wait_for_holder(&fleet);
        let standby = fleet.all_except(&[holder])[0];
        // The holder has a history, but no client reaches it after the change.
        start_load(&fleet, &[holder]).stop();
        apply_and_cancel(&fleet, &with_vip(FAIL_WITH_503));
        wait_until_clients_fail(&fleet, standby);
        // An idle node analyses a change for 3 s, and the holder for 10 s.
        repeat_for(Instant::now(), Duration::from_secs(5), || {
            assert_eq!(fleet.holders_of(VIP.into()), [holder]);
        });

        let drain = ["node", "drain", fleet.node(holder).id()];
        fleet.client().run(&drain).expect_code(0);
        wait_until("the VIP moves", FLEET_TIMEOUT, || {
            fleet.holders_of(VIP.into()) == [standby]
        });
        let targets = vec![(VIP, 8080).into()];
        let _load = Load::start(fleet.outside(), LoadPlan { targets, rate: 60 });
        wait_until_all_nodes_serve(&fleet);
    }

    #[test]
    #[ignore = "needs root"]
    fn failed_feed_update_is_reverted_for_good() {
        let fleet = Fleet::builder().nodes(1).start();
        assert_failed_feed_is_reverted(&fleet);
        // A rollback keeps the newest feed update, which must now be the revert.
        let first = ["rollback", "1.1", "--yes", "--wait", "30s"];
        fleet.client().run(&first).expect_code(0);
        assert!(fleet.http_get(1).is_ok());
    }

    #[test]
    #[ignore = "needs root"]
    fn next_leader_reverts_a_cancelled_change() {
        let fleet = start_fleet(3, &spec("", ""));
        let _load = start_load(&fleet, &[1, 2, 3]);
        let leader = fleet.wait_leader();
        apply_and_cancel(&fleet, &spec("", FAIL_WITH_503));
        fleet.kill_agent(leader);

        let survivors = fleet.all_except(&[leader]);
        wait_until_clients_fail(&fleet, survivors[0]);
        wait_until("the other nodes serve clients", FLEET_TIMEOUT, || {
            survivors.iter().all(|node| fleet.http_get(*node).is_ok())
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn feed_update_does_not_end_the_last_wave() {
        let with_rollout = |fields| spec("", fields) + "rollout: {waves: [1, 100%], settle: 60s}\n";
        let fleet = start_fleet(2, &with_rollout(""));
        let leader = fleet.wait_leader();
        let _load = start_load(&fleet, &[1, 2]);
        // The change breaks only the leader, which is in the last wave.
        let address = fleet.node(leader).address();
        let fields = format!("raw: ['http-request set-header x-fail 1 if {{ dst {address} }}']");
        fleet
            .client()
            .apply(&with_rollout(&fields), &[])
            .expect_code(0);
        wait_for_wave(&fleet, 1);

        let client = fleet.client();
        std::thread::scope(|scope| {
            let promote =
                scope.spawn(|| client.run(&["rollout", "promote", "--all", "--wait", "90s"]));
            wait_for_wave(&fleet, 2);
            put_feed(&fleet, "list.lst", "fresh\n", &[]).expect_code(0);
            promote
                .join()
                .unwrap()
                .expect_failure(EXIT_FAILED, &["5xx", "rolled back"]);
        });
        wait_until_all_nodes_serve(&fleet);
        assert_eq!(stored(&fleet, &["file", "get", "list.lst"]), "fresh\n");
    }

    #[test]
    #[ignore = "needs root"]
    fn mistyped_source_is_reverted_unless_that_admits_a_denied_client() {
        let access = "access: [{deny_file: first.lst}, {deny_file: second.lst}]";
        let with_lists = |first, second| {
            format!(
                "{}files: {{first.lst: {first}, second.lst: {second}}}\n",
                spec(access, "")
            )
        };
        let mistype = |spec: &str| {
            let servers = "servers: [{name: s1, address: 127.0.0.1, port: 8090}]";
            spec.replace(servers, "sources: [{file: {path: /nonexistent/servers}}]")
        };
        let (client_address, other) = ("192.0.2.1", "192.0.2.2");
        let good = with_lists(client_address, other);
        let fleet = start_fleet(1, &good);
        let client = fleet.client();
        let applied = client.apply(&mistype(&good), &WATCH);
        applied.expect_failure(
            EXIT_FAILED,
            &["sources of backend app list no servers", "rolled back to"],
        );

        // The change also adds the client to the second list, and a feed then drops it from the first.
        let bad = mistype(&with_lists(client_address, client_address));
        std::thread::scope(|scope| {
            let apply = scope.spawn(|| client.apply(&bad, &WATCH));
            wait_until("the change is stored", FLEET_TIMEOUT, || {
                stored(&fleet, &["spec", "get"]).contains("nonexistent")
            });
            put_feed(&fleet, "first.lst", other, &[]).expect_code(0);
            apply.join().unwrap().expect_failure(
                EXIT_FAILED,
                &["could not roll back", "would admit 192.0.2.1"],
            );
        });
        assert!(stored(&fleet, &["file", "get", "second.lst"]).contains(client_address));
        let is_reported = || {
            let problems = fleet.status_of(1).unwrap().problems;
            problems
                .iter()
                .any(|problem| problem.id == "change-not-reverted")
        };
        assert!(is_reported());
        fleet.apply_and_wait(1, &good);
        wait_until("the problem clears", FLEET_TIMEOUT, || !is_reported());
    }

    #[test]
    #[ignore = "needs root"]
    fn change_is_reverted_although_the_agent_restarts() {
        let fleet = start_fleet(1, &spec("", ""));
        let _load = start_load(&fleet, &[1]);
        apply_and_cancel(&fleet, &spec("", FAIL_WITH_503));
        wait_until_clients_fail(&fleet, 1);
        fleet.restart_agent(1);
        wait_until_all_nodes_serve(&fleet);
    }

    #[test]
    #[ignore = "needs root"]
    fn two_bad_changes_are_both_reverted() {
        let fleet = start_fleet(1, &spec("", ""));
        let _load = start_load(&fleet, &[1]);
        for port in ["8091", "8092"] {
            apply_and_cancel(
                &fleet,
                &spec("", "").replace("port: 8090}], }", &format!("port: {port}}}], }}")),
            );
        }
        wait_until("the first spec is back", FLEET_TIMEOUT, || {
            stored(&fleet, &["spec", "get"]).trim() == spec("", "").trim()
        });
        wait_until_all_nodes_serve(&fleet);
    }

    #[test]
    #[ignore = "needs root"]
    fn spec_that_keeps_a_reverted_value_does_not_pass() {
        let other_backend = "  - {name: other}\n";
        let fleet = start_fleet(1, &spec("", ""));
        let _load = start_load(&fleet, &[1]);
        let broken = spec("", FAIL_WITH_503);
        apply_and_cancel(&fleet, &broken);
        let options = [&WATCH[..], &["--require-pass"]].concat();
        let second = fleet.client().apply(&(broken + other_backend), &options);
        second.expect_failure(EXIT_TIMED_OUT, &["has since failed and been reverted"]);
        wait_until_all_nodes_serve(&fleet);
    }

    #[test]
    #[ignore = "needs root"]
    fn revert_waits_for_stopped_servers() {
        let fleet = Fleet::builder().nodes(1).start();
        let previous_server = fleet.start_servers([8101]);
        let address = format!("{}, port: 8101}}]", fleet.outside_address());
        let check = "health_check: {type: tcp}";
        let half_failing = spec("", check).replace("req.hdr(x-fail) -m found", "rand(2) eq 0");
        let previous = half_failing.replace("127.0.0.1, port: 8090}], h", &format!("{address}, h"));
        fleet.apply_and_wait(1, &previous);
        let _load = start_load(&fleet, &[1]);
        let changed = half_failing.replace(check, &format!("{check}, balance: leastconn"));
        let current = || stored(&fleet, &["spec", "get"]);

        // While the previous server runs, the revert is immediate.
        let failed = fleet.client().apply(&changed, &WATCH);
        failed.expect_failure(EXIT_FAILED, &["rolled back to", "clients have recovered"]);
        assert_eq!(current().trim(), previous.trim());

        let failed = std::thread::scope(|scope| {
            let apply = scope.spawn(|| fleet.client().apply(&changed, &WATCH));
            wait_until_clients_fail(&fleet, 1);
            drop(previous_server);
            apply.join().unwrap()
        });
        failed.expect_failure(
            EXIT_FAILED,
            &["no previous server of app passes", "has undone the rest"],
        );
        repeat_for(Instant::now(), Duration::from_secs(5), || {
            assert_eq!(current().trim(), half_failing.trim());
        });
        wait_until_all_nodes_serve(&fleet);

        let _restarted = fleet.start_servers([8101]);
        wait_until("the revert completes", FLEET_TIMEOUT, || {
            let problems = fleet.status_of(1).unwrap().problems;
            fleet
                .http_get(1)
                .is_ok_and(|response| response.body == "s8101")
                && problems
                    .iter()
                    .all(|problem| problem.id != "change-not-reverted")
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn revert_waits_only_for_the_stopped_backend_of_a_switched_route() {
        let fleet = Fleet::builder().nodes(1).start();
        let half_failing = spec("", "").replace("req.hdr(x-fail) -m found", "rand(2) eq 0");
        let backend = |name: &str, port: u16| {
            let server = format!("{}:{port}", fleet.outside_address());
            format!("  - {{name: {name}, health_check: {{type: tcp}}, servers: ['{server}']}}\n")
        };
        let routes = "routes: [{host: old.test, backend: retired}], default_backend: blue";
        let previous = half_failing.replace("default_backend: app", routes)
            + &backend("blue", 8101)
            + &backend("retired", 8102);
        let [blue, retired] = [8101, 8102].map(|port| fleet.start_servers([port]));
        fleet.apply_and_wait(1, &previous);
        let _load = start_load(&fleet, &[1]);
        let apply_and_stop = |servers| {
            std::thread::scope(|scope| {
                let apply = scope.spawn(|| fleet.client().apply(&half_failing, &WATCH));
                wait_until_clients_fail(&fleet, 1);
                drop(servers);
                apply.join().unwrap()
            })
        };

        // The change has removed the route of `retired`, so its servers do not matter.
        apply_and_stop(retired).expect_failure(EXIT_FAILED, &["rolled back to"]);
        wait_until_all_nodes_serve(&fleet);

        apply_and_stop(blue).expect_failure(EXIT_FAILED, &["no previous server of blue passes"]);
        let problems = wait_for("status reports the errors", FLEET_TIMEOUT, || {
            let problems = fleet.status_of(1).unwrap().problems;
            match problems
                .iter()
                .any(|problem| problem.id == "backend-errors")
            {
                true => Ok(problems),
                false => Err(format!("{problems:?}")),
            }
        });
        let mut remedies = problems.iter().map(|problem| &problem.next_step);
        assert!(
            !remedies.any(|remedy| remedy.contains("rollback")),
            "{problems:?}"
        );
        assert_eq!(stored(&fleet, &["spec", "get"]).trim(), half_failing.trim());

        let _restarted = fleet.start_servers([8101]);
        wait_until("the revert completes", FLEET_TIMEOUT, || {
            (fleet.http_get(1)).is_ok_and(|response| response.body == "s8101")
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn revert_keeps_the_only_server_in_service() {
        let fleet = start_fleet(1, &spec("", ""));
        let _load = start_load(&fleet, &[1]);
        let two_servers = "servers: [{name: s2, address: 127.0.0.1, port: 8090}, ";
        apply_and_cancel(
            &fleet,
            &spec("", FAIL_WITH_503).replace("servers: [", two_servers),
        );
        fleet
            .client()
            .run(&["server", "drain", "app/s1", "--yes"])
            .expect_code(0);
        wait_until("the change is reverted", FLEET_TIMEOUT, || {
            !stored(&fleet, &["spec", "get"]).contains("set-header x-fail")
        });
        wait_until_all_nodes_serve(&fleet);
    }
}

#[test]
#[ignore = "needs root"]
fn partial_revert_does_not_claim_that_clients_have_recovered() {
    // Both backends get requests, and their servers change without a reload. Port 8091 fails every request.
    let spec = |first_weight: u16, second_port: u16| {
        format!(
            "version: 1
global: {{threads: 1}}
frontends:
  - {{name: web, binds: [{{address: node, port: 8080}}], routes: [{{share: 50, backend: second}}], default_backend: first}}
  - {{name: good, binds: [{{address: 127.0.0.1, port: 8090}}], raw: [http-request return status 200]}}
  - {{name: bad, binds: [{{address: 127.0.0.1, port: 8091}}, {{address: 127.0.0.1, port: 8092}}], raw: [http-request return status 503]}}
backends:
  - {{name: first, servers: [{{name: s1, address: 127.0.0.1, port: 8090, weight: {first_weight}}}]}}
  - {{name: second, servers: [{{name: s1, address: 127.0.0.1, port: {second_port}}}]}}
"
        )
    };
    let fleet = start_fleet(1, &spec(10, 8090));
    let before = fleet.spec_revision(1);
    let failed = std::thread::scope(|scope| {
        let watched = scope.spawn(|| fleet.client().apply(&spec(20, 8091), &WATCH));
        wait_until("the change is stored", FLEET_TIMEOUT, || {
            fleet.spec_revision(1) != before
        });
        // The later change overwrites the failing port with another one, so the revert restores only the weight.
        fleet.apply(1, &spec(20, 8092));
        // Without requests, there is no verdict that could precede the later change.
        let _load = start_load(&fleet, &[1]);
        watched.join().unwrap()
    });
    wait_until_clients_fail(&fleet, 1);
    failed.expect_failure(
        EXIT_FAILED,
        &[
            "rolled back to",
            "could not confirm",
            "also changed backend second",
        ],
    );
}

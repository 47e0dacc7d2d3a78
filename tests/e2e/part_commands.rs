//! The commands for one *part*, a team's file for one service: `plan`, `apply`, `part`, `rollback --part` and
//! `--rollback-on-failure`.
//!
//! `Service::part` returns a part whose only server has the given port. The variables `shop` and `blog` are CLI
//! clients. Each acts as a member of the team with the same name.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::teams::Service;
use hafleet_tests::{Fleet, wait_until};

use crate::{EXIT_FAILED, EXIT_HAS_CHANGES, EXIT_INVALID, EXIT_REFUSED};

/// Nothing listens on this port.
const DEAD_PORT: u16 = 8199;
const ROLLBACK_ON_FAILURE: [&str; 3] = ["--wait", "60s", "--rollback-on-failure"];

/// Starts a fleet with two teams. Returns the fleet and the services `shop/cart` and `blog/posts`.
fn start_fleet() -> (Fleet, Service, Service) {
    let fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec_with_teams("first", &["shop", "blog"]));
    let (cart, posts) = (Service::new("shop", "cart"), Service::new("blog", "posts"));
    (fleet, cart, posts)
}

fn with_health_check(part: &str, interval: &str) -> String {
    let check = format!("    health_check: {{type: tcp, interval: {interval}}}\n    servers:");
    part.replace("    servers:", &check)
}

#[test]
#[ignore = "needs root"]
fn member_plans_applies_removes_and_rolls_back_a_part() {
    let (fleet, cart, posts) = start_fleet();
    let _servers = fleet.start_servers([8101, 8102]);
    let (shop, blog) = (fleet.member_of("shop"), fleet.member_of("blog"));
    let (old_part, new_part) = (cart.part(&fleet, 8101), cart.part(&fleet, 8102));

    // A member applies and plans a part, but cannot route a host name that is granted to another team.
    let first_revision = expect_committed(&shop.apply(&old_part, &["--wait", "30s"]));
    assert!(cart.is_served(&fleet, 8101));
    let file = fleet.scratch().file("cart.yaml", &new_part);
    let plan = shop.run(&["plan", file.to_str().expect("UTF-8"), "--exit-code"]);
    assert!(
        plan.expect_code(EXIT_HAS_CHANGES)
            .stdout
            .contains("port: 8102")
    );
    let ungranted = new_part.replace("{host: shop", "{host: blog");
    (shop.apply(&ungranted, &[])).expect_failure(EXIT_INVALID, &["spec.yaml:4:", "blog.test"]);

    // `--expect` fails only if this part has changed since the given revision. Other teams' changes do not matter.
    blog.apply(&posts.part(&fleet, 8101), &[]).expect_code(0);
    shop.apply(&new_part, &["--expect", &first_revision])
        .expect_code(0);
    (shop.apply(&old_part, &["--expect", &first_revision])).expect_code(EXIT_REFUSED);
    let stored = shop.run(&["part", "get", "shop/cart", &first_revision]);
    assert_eq!(stored.expect_code(0).stdout, old_part);

    // Only the team that owns a part can roll it back. The rollback does not change other parts.
    let rollback = ["rollback", "--part", "shop/cart", "--yes"];
    blog.apply(&posts.part(&fleet, 8102), &[]).expect_code(0);
    blog.run(&rollback).expect_code(EXIT_REFUSED);
    shop.run(&rollback).expect_code(0);
    cart.wait_served(&fleet, 8101);
    posts.wait_served(&fleet, 8102);

    // A rollback also restores a removed part.
    shop.run(&["part", "remove", "shop/cart"]).expect_code(0);
    let list = shop.run(&["part", "list", "--output", "json"]);
    let parts = list.expect_code(0).json::<v1::ListPartsResponse>().parts;
    assert!(matches!(&parts[..], [part] if part.name == "blog/posts"));
    shop.run(&rollback).expect_code(0);
    assert_eq!(shop.run(&["part", "get", "shop/cart"]).stdout, old_part);
}

#[test]
#[ignore = "needs root"]
fn failed_part_is_rolled_back_unless_already_replaced() {
    let (fleet, cart, posts) = start_fleet();
    let _servers = fleet.start_servers([8101, 8102]);
    let (shop, blog) = (fleet.member_of("shop"), fleet.member_of("blog"));
    let health_checked_part = |port| with_health_check(&cart.part(&fleet, port), "200ms");
    let get_stored_part = || shop.run(&["part", "get", "shop/cart"]);
    let broken = health_checked_part(DEAD_PORT);

    // Rolling back a new part removes it. Apply the broken part twice. The second apply must also be rolled back, even
    // if `hafleet status` still reports the outage that the first apply caused.
    for _ in 0..2 {
        let output = shop.apply(&broken, &ROLLBACK_ON_FAILURE);
        output.expect_failure(EXIT_FAILED, &["rolled back part shop/cart"]);
        get_stored_part().expect_failure(EXIT_FAILED, &["does not exist"]);
    }
    shop.apply(&health_checked_part(8101), &[]).expect_code(0);
    cart.wait_served(&fleet, 8101);
    wait_until("the outage has ended", FLEET_TIMEOUT, || {
        let is_unrelated_to_cart = |problem: &v1::Problem| problem.subject != "shop.cart";
        (fleet.status_of(1)).is_ok_and(|status| status.problems.iter().all(is_unrelated_to_cart))
    });

    // `command` applies a healthy part, and then watches its health check for a long time because of the 20 s interval.
    // Two changes arrive meanwhile:
    // 1. `blog` applies a broken part. That must not affect `command`.
    // 2. `shop` replaces the healthy part with `broken`. `command` must fail. Nothing is rolled back, because nothing
    //    is left of the change that it applied.
    let slowly_checked_part = with_health_check(&cart.part(&fleet, 8102), "20s");
    thread::scope(|scope| {
        let command = scope.spawn(|| shop.apply(&slowly_checked_part, &ROLLBACK_ON_FAILURE));
        cart.wait_served(&fleet, 8102);
        let other = with_health_check(&posts.part(&fleet, DEAD_PORT), "200ms");
        (blog.apply(&other, &ROLLBACK_ON_FAILURE)).expect_failure(EXIT_FAILED, &["blog.posts"]);
        shop.apply(&broken, &[]).expect_code(0);
        let output = command.join().expect("the command finishes");
        output.expect_failure(EXIT_FAILED, &["superseded"]);
    });
    assert_eq!(get_stored_part().stdout, broken);
}

#[test]
#[ignore = "needs root"]
#[expect(clippy::disallowed_methods, reason = "times the agent's stall")]
fn outage_that_a_stalled_agent_reports_late_is_rolled_back() {
    let fleet = Fleet::builder().start();
    fleet.apply_and_wait(1, &fleet.spec_with_teams("first", &["shop"]));
    let cart = Service::new("shop", "cart");
    let _server = fleet.start_servers([8101]);
    // Choose the follower whose agent will be stalled (suspended). Avoid n1, because the command connects to n1.
    let stalled = fleet.all_except(&[1, fleet.wait_leader()])[0];
    let shop = fleet.member_of("shop");
    let part = with_health_check(&cart.part(&fleet, 8101), "200ms");
    thread::scope(|scope| {
        let command = scope.spawn(|| shop.apply(&part, &ROLLBACK_ON_FAILURE));
        cart.wait_served(&fleet, 8101);
        // The command watches the health checks for 2.6 s: three checks at 200 ms, plus 2 s for the agents to report.
        // The agent stalls from 0.7 s to 3.3 s, so its report of the outage arrives after the watch has ended. The
        // command must still wait for that report.
        thread::sleep(Duration::from_millis(700));
        fleet.suspend_agent(stalled);
        // Make the backend server unreachable from the stalled node only.
        (fleet.network()).partition(fleet.node(stalled).address(), fleet.outside_address());
        thread::sleep(Duration::from_millis(2_600));
        fleet.resume_agent(stalled);
        let output = command.join().expect("the command finishes");
        output.expect_failure(EXIT_FAILED, &["rolled back part shop/cart"]);
    });
}

#[test]
#[ignore = "needs root"]
fn failed_part_does_not_roll_back_a_concurrent_spec_change() {
    let (fleet, cart, _) = start_fleet();
    // Returns a spec with an extra backend that is health-checked at `interval`. The spec also puts `interval` in a
    // response header, so that `wait_served` can tell which spec is running.
    let spec = |interval: &str| {
        let address = fleet.outside_address();
        let backend = format!(
            "backends:\n  - {{name: extra, health_check: {{type: tcp, interval: {interval}}}, \
             servers: [{{name: one, address: {address}, port: 8101}}]}}\n"
        );
        fleet
            .spec_with_teams(interval, &["shop"])
            .replace("backends:\n", &backend)
    };
    let _server = fleet.start_servers([8101]);
    let (admin, shop) = (fleet.client(), fleet.member_of("shop"));
    fleet.apply_and_wait(1, &spec("1s"));
    thread::scope(|scope| {
        // The admin's command watches the changed health check for 8 s. `shop` applies a broken part during that time.
        // The admin's command must still succeed.
        let command = scope.spawn(|| admin.apply(&spec("2s"), &ROLLBACK_ON_FAILURE));
        fleet.wait_served("2s");
        let broken = with_health_check(&cart.part(&fleet, DEAD_PORT), "200ms");
        shop.apply(&broken, &[]).expect_code(0);
        command.join().expect("the command finishes").expect_code(0);
    });
}

#[test]
#[ignore = "needs root"]
#[expect(clippy::disallowed_methods, reason = "paces the clients' requests")]
fn traffic_analysis_restores_a_removed_route_unless_accepted() {
    let (fleet, cart, _) = start_fleet();
    let spec = fleet.spec_with_teams("first", &["shop", "blog"]);
    fleet.apply_and_wait(
        1,
        &spec.replace("default_backend: app", "default_response: {status: 404}"),
    );
    let _server = fleet.start_servers([8101]);
    let shop = fleet.member_of("shop");
    let remove = [&["part", "remove", "shop/cart"][..], &ROLLBACK_ON_FAILURE].concat();
    let is_done = AtomicBool::new(false);
    let [added, removed, accepted] = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                let _ = cart.get(&fleet, 1);
                thread::sleep(Duration::from_millis(20));
            }
        });
        // The analysis of the first command lasts long enough to record a baseline.
        let outputs = [
            shop.apply(&cart.part(&fleet, 8101), &ROLLBACK_ON_FAILURE),
            shop.run(&remove),
            shop.run(&[&remove[..], &["--accept", "shop.cart"]].concat()),
        ];
        is_done.store(true, Ordering::SeqCst);
        outputs
    });
    added.expect_code(0);
    removed.expect_failure(EXIT_FAILED, &["match no route", "clients have recovered"]);
    let accepted = accepted.expect_code(0).to_string();
    assert!(!accepted.contains("match no route"), "{accepted}");
    assert!(cart.get(&fleet, 1).is_err());
}

#[test]
#[ignore = "needs root"]
#[expect(clippy::disallowed_methods, reason = "paces the clients' requests")]
fn traffic_analysis_judges_a_part_by_its_own_backends() {
    let (fleet, cart, posts) = start_fleet();
    let _server = fleet.start_servers([8101]);
    let blog_server = fleet.start_servers([8103]);
    let (shop, blog) = (fleet.member_of("shop"), fleet.member_of("blog"));
    let good = cart.part(&fleet, 8101);
    shop.apply(&good, &[]).expect_code(0);
    (blog.apply(&posts.part(&fleet, 8103), &["--wait", "30s"])).expect_code(0);
    let is_done = AtomicBool::new(false);
    let (broken_apply, part_after_rollback, harmless_apply) = thread::scope(|scope| {
        // Two clients per service send the traffic that the commands analyse.
        for service in [&cart, &cart, &posts, &posts] {
            scope.spawn(|| {
                while !is_done.load(Ordering::SeqCst) {
                    let _ = service.get(&fleet, 1);
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }

        // This part has no health check, so only the failing requests can cause its rollback.
        let broken_apply = shop.apply(&cart.part(&fleet, DEAD_PORT), &ROLLBACK_ON_FAILURE);
        // This part renames its backend and mistypes its route, so only the old backend shows the loss.
        let renamed = good.replace("shop.cart", "shop.cart2");
        shop.apply(&renamed.replace("/cart/", "/crat/"), &ROLLBACK_ON_FAILURE);
        let part_after_rollback = shop.run(&["part", "get", "shop/cart"]).stdout;

        // The other team's only server stops, and the shared frontend starts to return errors. Those errors must not
        // roll back a harmless change of `cart`.
        drop(blog_server);
        let route = "routes:\n  - {host: shop.test, path_prefix: /basket/, backend: shop.cart}\n";
        let harmless_apply = shop.apply(&good.replace("routes:\n", route), &ROLLBACK_ON_FAILURE);
        is_done.store(true, Ordering::SeqCst);
        (broken_apply, part_after_rollback, harmless_apply)
    });
    broken_apply.expect_failure(EXIT_FAILED, &["shop.cart", "rolled back part shop/cart"]);
    assert_eq!(part_after_rollback, good);
    harmless_apply.expect_code(0);
}

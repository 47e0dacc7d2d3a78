//! A team's directory as one change, and the recipes in "Moving in and moving out" of the manual.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::RequestError;
use hafleet_tests::teams::Service;
use hafleet_tests::{Fleet, wait_until};

use super::{CLOSED_PORT, NEW_PORT, OLD_PORT, TEAMS, TeamFleet, assert_contains, run};
use crate::{EXIT_INVALID, EXIT_REFUSED};

const ADMIN_RULE: &str = "access: [{host: shop.test, path_prefix: /admin, allow: [192.0.2.1]}]\n";
const EXPOSURE: &str = "shop.test/admin: the allowlist no longer applies";

type Response = Result<String, RequestError>;

/// Replaces the content of the team's directory with `files`, and returns its path.
fn checkout(fleet: &Fleet, files: &[(&str, &str)]) -> String {
    let directory = || -> PathBuf { fleet.scratch().directory("services") };
    fs::remove_dir_all(directory()).expect("the directory is removable");
    for (name, text) in files {
        fs::write(directory().join(name), text).expect("the directory is writable");
    }
    directory().display().to_string()
}

/// Runs `change`, and asserts that each node gives the `expected` responses before, during and after it.
fn with_clients(fleet: &Fleet, expected: &[(&Service, Response)], change: impl FnOnce()) {
    /// Also stops the clients if `change` panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_over, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let clients = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for number in fleet.node_numbers() {
                    for (service, response) in expected {
                        assert_eq!(service.get(fleet, number), *response, "{service:?}");
                    }
                }
                rounds.fetch_add(1, Ordering::Relaxed);
                #[expect(clippy::disallowed_methods, reason = "paces the clients")]
                thread::sleep(Duration::from_millis(5));
            }
        });
        let _stop = Stop(&is_over);
        let wait_for_round = || {
            let next = rounds.load(Ordering::Relaxed) + 2;
            wait_until("the clients have sent requests", FLEET_TIMEOUT, || {
                clients.is_finished() || rounds.load(Ordering::Relaxed) >= next
            });
        };
        wait_for_round();
        change();
        wait_for_round();
    });
}

fn without_tests(part: &str) -> String {
    let (text, _) = part.split_once("tests:").expect("the part has tests");
    text.to_owned()
}

fn served(port: u16) -> Response {
    Ok(format!("s{port}"))
}

#[test]
#[ignore = "needs root"]
fn moved_rules_and_renamed_parts_leave_no_gap() {
    let teams = TeamFleet::start(Fleet::builder().nodes(2));
    let (fleet, admin) = (&teams.fleet, Service::new("shop", "admin"));
    let shop = fleet.client_as("shop-ci", &[fleet.wait_follower()]);
    let [cart, web] = [&teams.cart, &admin].map(|service| service.part(fleet, OLD_PORT));
    let web = without_tests(&web);
    let path = checkout(
        fleet,
        &[("a.yaml", &(cart.clone() + ADMIN_RULE)), ("b.yml", &web)],
    );
    run(&shop, &format!("apply {path} --wait 60s")).expect_code(0);

    let expected = [
        (&teams.cart, served(OLD_PORT)),
        (&admin, Err(RequestError::Status(403))),
    ];
    with_clients(fleet, &expected, || {
        // One commit moves the rule to another file, and renames the part that had it.
        let basket = cart.replace("part: shop/cart", "part: shop/basket");
        checkout(
            fleet,
            &[("a.yaml", &basket), ("b.yml", &(web.clone() + ADMIN_RULE))],
        );
        let conflict = run(&shop, &format!("apply {path}")).expect_code(EXIT_INVALID);
        conflict.expect_stderr(&["a.yaml:", "unless you pass --prune: shop/cart"]);
        let plan = run(&shop, &format!("plan {path} --prune")).expect_code(0);
        assert_contains(&plan.stdout, &["Removes parts:\n  shop/cart\n"]);
        assert!(!plan.stdout.contains("Exposes"), "{plan}");
        run(&shop, &format!("apply {path} --prune --yes --wait 60s")).expect_code(0);

        // Rolling back one of the parts would lift the rule. Rolling back the team does not.
        let preview = run(&shop, "rollback --part shop/admin --dry-run").expect_code(0);
        assert_contains(&preview.stdout, &[EXPOSURE]);
        preview.expect_stderr(&["--team shop"]);
        let rollback = run(&shop, "rollback --team shop --yes --wait 60s").expect_code(0);
        assert!(!rollback.stdout.contains("Exposes"), "{rollback}");
        let parts = run(&shop, "part list").expect_code(0).stdout;
        assert_contains(&parts, &["shop/cart", "shop/admin", "blog/posts"]);
        assert!(!parts.contains("shop/basket"), "{parts}");
    });

    // The plan and the write both name what a change exposes.
    checkout(fleet, &[("a.yaml", &cart)]);
    let plan = run(&shop, &format!("plan {path}")).expect_code(0);
    assert_contains(
        &plan.stdout,
        &[EXPOSURE, "(--prune removes them):\n  shop/admin"],
    );
    let applied = run(&shop, &format!("apply {path}")).expect_code(0);
    assert_contains(&applied.stdout, &[EXPOSURE]);
    admin.wait_served(fleet, OLD_PORT);

    // The team's last change may be an admin's. The rollback undoes only that one, and lists it.
    let export = fleet.scratch().new_path("fleet");
    let root = fleet.client_for(fleet.wait_leader());
    run(&root, &format!("spec get --into {}", export.display())).expect_code(0);
    fs::remove_file(export.join("parts/shop/admin.yaml")).expect("the part was exported");
    run(
        &root,
        &format!("apply {} --with-parts --yes --wait 60s", export.display()),
    )
    .expect_code(0);
    let rollback = run(&shop, "rollback --team shop --yes --wait 60s").expect_code(0);
    assert_eq!(rollback.stderr.matches("undoes ").count(), 1, "{rollback}");
    rollback.expect_stderr(&[" by ada "]);
    admin.wait_served(fleet, OLD_PORT);
}

#[test]
#[ignore = "needs root"]
fn doubtful_directories_change_nothing() {
    let teams = TeamFleet::start(Fleet::builder().nodes(1));
    let fleet = &teams.fleet;
    let (shop, before) = (fleet.member_of("shop"), fleet.spec_revision(1));
    let [cart, posts] = [&teams.cart, &teams.posts].map(|service| service.part(fleet, NEW_PORT));
    let pay = Service::new("shop", "pay").part(fleet, NEW_PORT);
    for (files, arguments, expected) in [
        (&[][..], " --prune", "no spec.yaml or parts"),
        (
            &[("a.yaml", &*cart), ("b.json", &cart)],
            "",
            "also defined in",
        ),
        (
            &[("a.yaml", &cart), ("b.yaml", "version: 1")],
            "",
            "b.yaml: not a part",
        ),
        (
            &[("a.yaml", &cart), ("b.yaml", &posts)],
            "",
            "one team at a time",
        ),
        (&[("a.yaml", &cart)], " --prune=blog", "belong to team shop"),
        (
            &[("a.yaml", &pay), ("b.yml", &cart)],
            "/a.yaml --prune",
            "b.yml is a part too",
        ),
        (
            &[("spec.yaml", "version: 1")],
            " --prune",
            "needs a team's parts",
        ),
    ] {
        let command = format!("apply {}{arguments} --yes", checkout(fleet, files));
        run(&shop, &command)
            .expect_code(EXIT_INVALID)
            .expect_stderr(&[expected]);
    }
    let path = checkout(fleet, &[("a.yaml", &posts)]);
    run(&shop, &format!("apply {path} --prune --yes")).expect_code(EXIT_REFUSED);
    run(&shop, "rollback --team blog --yes").expect_code(EXIT_REFUSED);
    assert_eq!(fleet.spec_revision(1), before);

    // `--expect` ignores later changes to parts that the command leaves as they are.
    teams.deploy(&teams.cart, NEW_PORT);
    checkout(fleet, &[("pay.yaml", &pay)]);
    let stale = run(
        &shop,
        &format!("apply {path} --prune --yes --expect {before}"),
    );
    stale
        .expect_code(EXIT_REFUSED)
        .expect_stderr(&["shop/cart has changed"]);
    checkout(fleet, &[("pay.yaml", &pay), ("cart.yaml", &cart)]);
    run(
        &shop,
        &format!("apply {path}/pay.yaml {path}/cart.yaml --expect {before}"),
    )
    .expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn failed_directory_is_rolled_back_as_a_whole() {
    let teams = TeamFleet::start(Fleet::builder().nodes(1));
    let (fleet, admin) = (&teams.fleet, Service::new("shop", "admin"));
    let shop = fleet.member_of("shop");
    let cart = teams.cart.part(fleet, OLD_PORT);
    let path = checkout(fleet, &[("cart.yaml", &(cart.clone() + ADMIN_RULE))]);
    run(&shop, &format!("apply {path} --wait 60s")).expect_code(0);

    // The rule moves into a new part, whose server is down.
    let check = "    health_check: {type: tcp, interval: 200ms, fall: 1}\n    servers:";
    let broken =
        without_tests(&admin.part(fleet, CLOSED_PORT)).replace("    servers:", check) + ADMIN_RULE;
    checkout(fleet, &[("cart.yaml", &cart), ("admin.yaml", &broken)]);
    let expected = [
        (&teams.cart, served(OLD_PORT)),
        (&admin, Err(RequestError::Status(403))),
    ];
    with_clients(fleet, &expected, || {
        let command = ["apply", &path, "--wait", "60s", "--rollback-on-failure"];
        let output = shop.run_until_output(&command, "stored by");
        assert_contains(&output.stdout, &["stored by"]);
        wait_until("the new part is removed", FLEET_TIMEOUT, || {
            !run(&shop, "part list")
                .expect_code(0)
                .stdout
                .contains("shop/admin")
        });
        fleet.wait_converged(&fleet.spec_revision(1));
    });
}

#[test]
#[ignore = "needs root"]
fn admin_is_warned_about_team_tests_and_known_failures_block_nobody() {
    let teams = TeamFleet::start(Fleet::builder().nodes(1));
    let (fleet, root) = (&teams.fleet, teams.fleet.client());
    let redirect =
        "    redirects: [{host: shop.test, location: 'https://example.org/'}]\n    default_backend";
    let spec = fleet
        .spec_with_teams("first", &TEAMS)
        .replace("    default_backend", redirect);
    let path = checkout(fleet, &[("spec.yaml", &spec)]);
    for command in ["plan", "apply"] {
        let output = run(&root, &format!("{command} {path}")).expect_code(0);
        assert_contains(
            &output.stderr,
            &["part shop/cart:9", "makes the team's test fail"],
        );
        assert!(!output.stderr.contains("blog/posts"), "{output}");
    }

    // The team's test now fails, and so does a new test of the admin.
    let spec = spec + "tests: [{url: 'http://www.test:8080/', status: 404}]\n";
    root.apply(&spec, &[]).expect_code(EXIT_INVALID);
    root.apply(&spec, &["--without-tests"]).expect_code(0);
    let unrelated = root
        .apply(&spec.replace(" first\n", " second\n"), &[])
        .expect_code(0);
    assert!(
        !unrelated.stderr.contains("makes the team's test fail"),
        "{unrelated}"
    );
    teams.deploy(&Service::new("blog", "drafts"), NEW_PORT);
    let shop = fleet.member_of("shop");
    shop.apply(
        "version: 1\npart: shop/a\nredirects: [{host: shop.test, path: /a, location: /b}]",
        &[],
    )
    .expect_code(0)
    .expect_stderr(&["never matches"]);
    // A new test that fails still blocks.
    let pay = Service::new("shop", "pay").part(fleet, NEW_PORT);
    shop.apply(&pay, &[]).expect_code(EXIT_INVALID);
}

#[test]
#[ignore = "needs root"]
fn service_moves_from_the_spec_into_a_part_and_to_another_team() {
    let fleet = Fleet::builder().nodes(1).start();
    let (_servers, root) = (fleet.start_servers([OLD_PORT]), fleet.client());
    let (cart, address) = (Service::new("shop", "cart"), fleet.outside_address());
    let spec = fleet.spec_with_teams("first", &TEAMS);
    let route = "    routes: [{host: shop.test, backend: cart}]\n    default_backend";
    let backend = format!(
        "  - {{name: cart, servers: [{{name: one, address: {address}, port: {OLD_PORT}}}]}}\nteams:"
    );
    fleet.apply_and_wait(
        1,
        &spec
            .replace("    default_backend", route)
            .replace("teams:", &backend),
    );

    with_clients(&fleet, &[(&cart, served(OLD_PORT))], || {
        let (shop, part) = (fleet.member_of("shop"), cart.part(&fleet, OLD_PORT));
        let shadowed = shop
            .apply(&without_tests(&part), &["--wait", "60s"])
            .expect_code(0);
        shadowed.expect_stderr(&["never matches"]);
        root.apply(&spec, &["--wait", "60s"]).expect_code(0);
        shop.apply(&part, &["--wait", "60s"]).expect_code(0);

        run(&shop, "server weight shop.cart/one 7 --yes").expect_code(0);
        let directory = fleet.scratch().new_path("fleet");
        let path = directory.display();
        run(&root, &format!("spec get --into {path}")).expect_code(0);
        let revision = fleet.spec_revision(1);
        let spec = spec
            .replace("[shop.test]", "[old.test]")
            .replace("[blog.test]", "[blog.test, shop.test]");
        let part = part
            .replace("shop/cart", "blog/cart")
            .replace("shop.cart", "blog.cart");
        fs::write(directory.join("spec.yaml"), spec).expect("the directory is writable");
        fs::write(directory.join("parts/shop/cart.yaml"), &part)
            .expect("the directory is writable");
        run(
            &root,
            &format!("apply {path} --with-parts --expect {revision} --yes --wait 60s"),
        )
        .expect_code(0)
        .expect_stderr(&["backend shop.cart do not carry over"]);
        fleet
            .member_of("blog")
            .apply(&(part + "# ours\n"), &["--wait", "60s"])
            .expect_code(0);
    });
}

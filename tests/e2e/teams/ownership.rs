//! Permissions of team members, and the display of a backend's owner. A *member* here is a user who is in a team.
//!
//! The fixture has two parts: `cart` of the team `shop`, and `posts` of the team `blog`. Both start with a server on
//! `OLD_PORT`. `assert_ports` takes the expected server ports of `cart` and `posts`, in that order.

use std::process::Command;

use hafleet_api::v1::{self, audit_record::Outcome};
use hafleet_tests::fleet::{FLEET_TIMEOUT, RootCa};
use hafleet_tests::request::RequestError;
use hafleet_tests::{Fleet, wait_until};

use super::{CLOSED_PORT, NEW_PORT, OLD_PORT, TEAMS, TeamFleet, assert_contains, run};
use crate::{EXIT_INVALID, EXIT_REFUSED};

#[test]
#[ignore = "needs root"]
fn member_changes_only_its_own_parts_and_servers() {
    let teams = TeamFleet::start(Fleet::builder());
    let (fleet, cart, posts) = (&teams.fleet, &teams.cart, &teams.posts);
    // Call through a follower. The leader must check the member's permissions, and not those of the forwarding node.
    let shop = fleet.client_as("shop-ci", &[fleet.wait_follower()]);

    // The member deploys its part and rolls it back. The rollback keeps the other team's later change.
    let file = fleet
        .scratch()
        .file("cart.yaml", &cart.part(fleet, NEW_PORT));
    let plan = run(&shop, &format!("plan {}", file.display())).expect_code(0);
    assert_contains(&plan.stdout, &["8101", "8102"]);
    teams.assert_ports(OLD_PORT, OLD_PORT);
    run(&shop, &format!("apply {} --wait 60s", file.display())).expect_code(0);
    teams.deploy(posts, NEW_PORT);
    run(&shop, "rollback --part shop/cart --yes").expect_code(0);
    teams.assert_ports(OLD_PORT, NEW_PORT);

    // The member may drain its own servers.
    run(&shop, "server drain shop.cart/one --yes").expect_code(0);
    wait_until("the server is drained", FLEET_TIMEOUT, || {
        cart.get(fleet, 1) == Err(RequestError::Status(503))
    });
    run(&shop, "server ready shop.cart/one").expect_code(0);
    cart.wait_served(fleet, OLD_PORT);

    for target in ["--backend shop.cart", "--host shop.test"] {
        run(&shop, &format!("maintenance start {target} --wait")).expect_code(0);
        assert_eq!(cart.get(fleet, 1), Err(RequestError::Status(503)));
        run(&shop, &format!("maintenance end {target} --wait")).expect_code(0);
    }

    // The member may not change anything that belongs to another team or to the fleet.
    for command in [
        "part remove blog/posts",
        "rollback --part blog/posts --yes",
        "rollback 1.1",
        "rollback --with-parts --yes",
        "server drain blog.posts/one --yes",
        "server weight blog.posts/one 0 --yes",
        "server maint app/s0 --yes",
        "node drain n1",
        "block add 192.0.2.1",
        "block add --user-agent bot",
        "maintenance start --backend blog.posts",
        "maintenance start --host blog.test",
        "maintenance start --host other.test",
    ] {
        run(&shop, command).expect_code(EXIT_REFUSED);
    }
    for text in [
        posts.part(fleet, OLD_PORT),
        fleet.spec_with_teams("second", &TEAMS),
    ] {
        shop.apply(&text, &[]).expect_code(EXIT_REFUSED);
    }
    let foreign_host = cart.part(fleet, NEW_PORT).replace("shop.test", "blog.test");
    let rejected = shop.apply(&foreign_host, &[]);
    rejected.expect_failure(EXIT_INVALID, &["spec.yaml:4:", "blog.test"]);
    teams.assert_ports(OLD_PORT, NEW_PORT);

    // The member may remove and restore its part. While the part is removed, `plan` warns that applying `cart.yaml`
    // would undo the removal.
    run(&shop, "part remove shop/cart").expect_code(0);
    teams.wait_removed(cart);
    let stale = run(&fleet.client(), &format!("plan {}", file.display())).expect_code(0);
    assert_contains(
        &stale.to_string(),
        &["undoes the removal of shop/cart by shop-ci"],
    );
    run(&shop, "rollback --part shop/cart --yes").expect_code(0);
    teams.assert_ports(OLD_PORT, NEW_PORT);

    // Both permitted and denied calls are audited.
    let audit = run(&fleet.client(), "audit --limit 200 --output json").expect_code(0);
    let records = audit.json::<v1::ListAuditResponse>().records;
    for (method, subject, outcome) in [
        ("ApplyPart", "shop/cart", Outcome::Done),
        ("RollbackPart", "shop/cart", Outcome::Done),
        ("RemovePart", "shop/cart", Outcome::Done),
        ("SetServerState", "team shop", Outcome::Done),
        ("ApplyPart", "blog/posts", Outcome::Denied),
        ("RemovePart", "blog/posts", Outcome::Denied),
        ("SetServerState", "blog.posts/one", Outcome::Denied),
    ] {
        let is_recorded = records.iter().any(|record| {
            (record.method.as_str(), record.outcome()) == (method, outcome)
                && record.subject.contains(subject)
                && record.caller.starts_with("shop-ci")
        });
        assert!(is_recorded, "{method} {subject} {outcome:?}: {audit}");
    }
}

#[test]
#[ignore = "needs root"]
fn grant_changes_are_enforced_on_parts_and_members() {
    let teams = TeamFleet::start(Fleet::builder().nodes(1));
    let (fleet, cart) = (&teams.fleet, &teams.cart);
    let spec = fleet.spec_with_teams("first", &TEAMS);
    // Each of these specs is rejected, because it removes something that the part `shop/cart` needs: the grant of its
    // host, the grant of its server network, or its team.
    for narrowed in [
        spec.replace("[shop.test]", "[store.test]"),
        spec.replacen("10.77.0.1/32", "10.78.0.0/16", 1),
        fleet.spec_with_teams("first", &["blog"]),
    ] {
        let rejected = fleet.client().apply(&narrowed, &[]);
        rejected.expect_failure(EXIT_INVALID, &["shop/cart"]);
    }

    // Remove the user `shop-ci` from the team.
    fleet.apply(1, &spec.replace("[shop-ci]", "[successor]"));
    let former = fleet.member_of("shop");
    let part = cart.part(fleet, NEW_PORT);
    former
        .apply(&part, &[])
        .expect_failure(EXIT_REFUSED, &["`members`"]);
    for command in ["part remove shop/cart", "server drain shop.cart/one --yes"] {
        run(&former, command).expect_code(EXIT_REFUSED);
    }
    teams.assert_ports(OLD_PORT, OLD_PORT);

    // Remove the part. Then put the user back in the team, but withdraw the grant of `shop.test`. The user cannot
    // restore the part with a rollback, because the part uses that host.
    run(&fleet.client(), "part remove shop/cart").expect_code(0);
    fleet.apply(1, &spec.replace("[shop.test]", "[store.test]"));
    let rejected = run(&former, "rollback --part shop/cart --yes");
    rejected.expect_failure(EXIT_INVALID, &["shop.test"]);
}

#[test]
#[ignore = "needs root"]
fn status_and_dashboard_show_the_owner_of_a_backend() {
    let teams = TeamFleet::start(Fleet::builder().nodes(1).settings(|settings| {
        let listen = format!("{}:7443", settings.address);
        settings.extra_sections.push(format!(
            "[http]\nlisten = \"{listen}\"\ntls = true\ndashboard = true\n"
        ));
    }));
    let (fleet, shop) = (&teams.fleet, teams.fleet.member_of("shop"));
    let status = run(&shop, "status").expect_code(0).stdout;
    assert_contains(
        &status,
        &["shop owns shop.cart", "shop/cart changed by shop-ci"],
    );

    // The member breaks its backend, and the other team then makes an unrelated change.
    let check = "    health_check: {type: tcp, interval: 200ms, fall: 1}\n    servers:";
    let broken = teams.cart.part(fleet, CLOSED_PORT);
    shop.apply(&broken.replace("    servers:", check), &[])
        .expect_code(0);
    teams.deploy(&teams.posts, NEW_PORT);
    let outage = teams.wait_problem("backend-down", "Team shop owns it");
    assert_contains(&outage.cause, &["shop/cart", "shop-ci"]);

    let identity = fleet.ca().issue_user("otto", "operator");
    let page = |path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sk", "--cert"]).arg(identity.join("cert.pem"));
        curl.arg("--key").arg(identity.join("key.pem"));
        curl.arg(format!("https://{}:7443/{path}", fleet.node(1).address()));
        fleet.outside().output(&mut curl)
    };
    let owner = ["team <b>shop</b>", "shop/cart", "changed by shop-ci"];
    assert_contains(&page("backends?name=shop.cart"), &owner);
    assert!(!page("backends?name=app").contains("changed by"));
    assert_contains(&page("audit"), &["ApplyPart part shop/cart", "shop-ci"]);
    assert_contains(&page("fleet"), &["hafleet rollback --part shop/cart"]);

    // The member can run the suggested remedy, which keeps the other team's later change.
    let remedy = outage.next_step.strip_prefix("hafleet ").unwrap();
    run(&shop, remedy).expect_code(0);
    teams.assert_ports(OLD_PORT, NEW_PORT);
}

#[test]
#[ignore = "needs root"]
fn restored_backup_includes_parts_and_their_authors() {
    let mut teams = TeamFleet::start(Fleet::builder().nodes(1));
    let backup = teams.fleet.scratch().new_path("backup");
    run(
        &teams.fleet.client(),
        &format!("backup {}", backup.display()),
    )
    .expect_code(0);

    // Destroy the node, and replace it with an empty one.
    drop(teams.fleet.replace_nodes(1, RootCa::Same));
    let fleet = &teams.fleet;
    fleet.node(1).start_agent();
    fleet.wait_formed();
    run(&fleet.client(), &format!("restore {}", backup.display())).expect_code(0);
    teams.assert_ports(OLD_PORT, OLD_PORT);
    let parts = run(&fleet.client(), "part list").expect_code(0).stdout;
    assert_contains(&parts, &["shop/cart", "shop-ci", "blog/posts", "blog-ci"]);
    teams.deploy(&teams.cart, NEW_PORT);
}

//! Names in DNS follow the nodes in service, whoever dies, and nothing of others is touched.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_api::v1::dns_node::Standing;
use hafleet_tests::certificate::Certificate;
use hafleet_tests::published::{NAME, PATIENCE, Published, Service, ZONE};
use hafleet_tests::terminal::Terminal;
use hafleet_tests::wait_for;
use rustix::process::Signal;

fn standing(list: &v1::ListDnsResponse, id: &str) -> Standing {
    let node = list.nodes.iter().find(|node| node.id == id);
    node.map_or(Standing::Unspecified, v1::DnsNode::standing)
}

/// All that is held back of all names.
fn held_back(list: &v1::ListDnsResponse) -> String {
    let why = list.names.iter().flat_map(|name| name.held_back.clone());
    why.collect::<Vec<_>>().join("; ")
}

#[test]
#[ignore = "needs root"]
fn names_follow_the_nodes_that_serve() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let follower = fleet.follower();
    let others = published.others(follower);

    // Without an HAProxy that answers it is of no use to clients, though its agent is well.
    let haproxy = fleet.node(follower).haproxy();
    haproxy.signal(Signal::STOP);
    published.wait_published(&others);
    haproxy.signal(Signal::CONT);
    published.wait_published(&fleet.numbers());

    // With HAProxy, and drained.
    published.drain("drain", follower, &fleet.numbers());
    published.wait_published(&others);
    published.drain("undrain", follower, &fleet.numbers());
    published.wait_published(&fleet.numbers());

    let list = published.wait_list(follower, |list| {
        let is_in_sync =
            |name: &v1::DnsName| name.in_sync_at.is_some() && name.changed_at.is_some();
        let has_all = |name: &v1::DnsName| name.nodes.len() == 3;
        let mut names = list.names.iter();
        names.all(|name| is_in_sync(name) && has_all(name)) && list.nodes.len() == 3
    });
    assert_eq!(list.leader, fleet.node(fleet.leader()).id());
    assert_eq!(held_back(&list), "");
    assert_eq!(list.names[0].nodes, ["n1", "n2", "n3"]);
    let table = fleet.client().run(&["dns"]).expect_code(0);
    for words in [NAME, "as wanted", "in sync", "in service"] {
        assert!(table.stdout.contains(words), "{words:?} is not in {table}");
    }
    let plan = fleet.client().run(&["dns", "plan"]).expect_code(0);
    assert!(plan.stdout.contains("nothing would change"), "{plan}");
}

#[test]
#[ignore = "needs root"]
fn a_node_that_is_gone_leaves_and_one_that_only_lost_its_agent_stays() {
    let published = Published::start("");
    let fleet = &published.fleet;
    let (leader, follower) = (fleet.leader(), fleet.follower());
    let id = fleet.node(follower).id().to_owned();

    // Its HAProxy serves on, which the leader sees for itself.
    fleet.kill_agent(follower);
    let list = published.wait_list(leader, |list| standing(list, &id) == Standing::Doubtful);
    assert!(list.names[0].nodes.contains(&id), "{list:#?}");
    assert_eq!(published.addresses().len(), 3);

    published.lose(follower);
    published.wait_published(&published.others(follower));
    let list = published.wait_list(leader, |list| standing(list, &id) == Standing::Out);
    assert_eq!(held_back(&list), "");
    fleet.restart(follower);
    published.wait_published(&fleet.numbers());

    // It sees so by TLS, too, where only the published name leads anywhere.
    let directory = fleet.scratch().directory("www");
    let certificate = Certificate::make(directory, NAME, "ec:prime256v1");
    let files = ["key.pem", "chain.pem", "cert.pem"].map(|name| certificate.file(name));
    let [key, chain, own] = files.each_ref().map(String::as_str);
    let put = ["certificate", "put", "www.pem", key, chain, own];
    fleet.client().run(&put).expect_code(0);
    let tls =
        "    binds:\n      - { address: node, port: 8443, tls: { certificates: [www.pem] } }\n";
    let route = format!("    routes: [{{ host: {NAME}, backend: app }}]\n");
    let spec = fleet.spec("first").replacen("    binds:\n", tls, 1);
    let spec = spec.replacen("    default_backend: app\n", &route, 1);
    let check = ", routing: multivalue, health_check: {port: 8443, path: /}";
    let revision = published.publish_with(&spec, check);
    fleet.wait_converged(&revision);
    wait_for("each node has its own record set", PATIENCE, || {
        let sets = published.sets();
        let own = sets.iter().filter(|set| !set.identifier.is_empty());
        (own.count() == 3).then_some(()).ok_or(format!("{sets:?}"))
    });
    fleet.kill_agent(follower);
    published.wait_list(leader, |list| standing(list, &id) == Standing::Doubtful);
    assert_eq!(published.addresses().len(), 3);
}

#[test]
#[ignore = "needs root"]
fn what_others_made_is_not_touched_until_it_is_adopted() {
    let published = Published::prepare("shop", 3, Service::start());
    let fleet = &published.fleet;
    let (dns, zone) = (&published.service.dns, &published.service.zone);
    let other = "mail.example.com";
    dns.add(zone, NAME, "192.0.2.1");
    dns.add(zone, other, "192.0.2.2");
    published.publish("");
    let list = published.wait_held_back(2, "dns adopt");
    assert_eq!(list.names[0].name, NAME);
    assert_eq!(published.addresses(), ["192.0.2.1"]);
    assert_eq!(published.holder().0, 0, "there is no ownership record");

    // Any agent takes it to the leader, and only for administrators.
    fleet.authority().person("eve", "operator");
    let denied = fleet.client_as("eve", &[1]).run(&["dns", "adopt", NAME]);
    assert_ne!(denied.code, Some(0), "{denied}");
    let adopt = ["dns", "adopt", NAME];
    let answered = Terminal::answered(&fleet.client_of(2), &adopt, "for good: 192.0.2.1", "n\n");
    assert_eq!(answered, Some(3));
    assert_eq!(published.addresses(), ["192.0.2.1"]);
    for number in fleet.numbers() {
        let adopted = fleet.client_of(number).run(&adopt);
        adopted.expect_code(0);
    }
    published.wait_published(&fleet.numbers());

    // Who sits at a terminal is told first what clients lose.
    let lost = format!("clients find these names no more: {NAME} (10.");
    let answered = Terminal::answered(&fleet.client_of(3), &["dns", "release"], &lost, "n\n");
    assert_eq!(answered, Some(3));
    published.wait_published(&fleet.numbers());
    let released = fleet.client_of(3).run(&["dns", "release"]).expect_code(0);
    assert!(released.stdout.contains(NAME), "{released}");
    released.expect_complaint(&["warning", NAME, "--yes"]);
    published.wait_published(&[]);
    let left: Vec<_> = dns.sets(zone).into_iter().map(|set| set.name).collect();
    assert_eq!(
        left,
        [format!("{other}.")],
        "only the unrelated record remains"
    );
}

#[test]
#[ignore = "needs root"]
fn fewer_than_are_needed_are_never_published() {
    let published = Published::start(", min_published: 3");
    let fleet = &published.fleet;
    let (leader, follower) = (fleet.leader(), fleet.follower());

    // Who cannot leave its names is not said to be safe to stop.
    let id = fleet.node(follower).id().to_owned();
    let words = ["node", "drain", &id, "--wait", "5s"];
    let late = fleet.client().run(&words).expect_code(4);
    late.expect_complaint(&["is in DNS", NAME, "min_published"]);
    published.wait_published(&fleet.numbers());
    published.drain("undrain", follower, &fleet.numbers());

    published.publish(", min_published: 2");
    for lost in published.others(leader) {
        published.lose(lost);
    }
    let list = published.wait_list(leader, |list| {
        !list.has_majority && held_back(list).contains("min_published")
    });
    // The first of them to die may have left before the second did.
    let stay = list.names[0].nodes.len();
    assert!(stay >= 2, "{list:#?}");
    assert_eq!(published.addresses().len(), stay);

    // One of them is enough.
    fleet.restart(follower);
    let mut both = vec![leader, follower];
    both.sort_unstable();
    published.wait_published(&both);
}

/// Drains a follower and waits until it can be stopped.
#[track_caller]
fn assert_drain_outlasts_resolvers(published: &Published, follower: usize) {
    let fleet = &published.fleet;
    let id = fleet.node(follower).id().to_owned();
    let words = ["node", "drain", &id, "--wait", "80s"];
    let drained = fleet.client().run(&words).expect_code(0);
    // The TTL of the name, from when all name servers are without the node.
    assert!(drained.took >= Duration::from_secs(5), "{drained}");
    for words in ["may keep it for", "is out of DNS; no connections are left"] {
        assert!(
            drained.stderr.contains(words),
            "{words:?} is not in {drained}"
        );
    }
    let list = published.wait_list(follower, |_| true);
    assert!(!list.names[0].nodes.contains(&id), "{list:#?}");
    assert!(list.names[0].in_sync_at.is_some(), "{list:#?}");
}

#[test]
#[ignore = "needs root"]
fn a_drain_outlasts_what_resolvers_keep_of_a_name_and_of_a_weight() {
    let published = Published::start("");
    let (fleet, dns) = (&published.fleet, &published.service.dns);
    let (leader, follower) = (fleet.leader(), fleet.follower());
    // Each who asks counts from when he sees it out.
    for _ in 0..2 {
        assert_drain_outlasts_resolvers(&published, follower);
    }
    published.drain("undrain", follower, &fleet.numbers());
    published.wait_published(&fleet.numbers());

    published.publish(", routing: weighted");
    let wait_weight = |is_it: fn(u8) -> bool| {
        let id = fleet.node(follower).id();
        wait_for("the record has the expected weight", PATIENCE, || {
            let sets = published.sets();
            let set = sets.iter().find(|set| set.identifier.ends_with(id));
            let weight = set.and_then(|set| set.weight);
            let is_it = weight.is_some_and(is_it);
            is_it.then_some(()).ok_or(format!("{sets:#?}"))
        });
    };
    wait_weight(|weight| weight > 0);
    // What changes while Route53 is away is published when it is back.
    dns.break_down();
    published.drain("drain", follower, &fleet.numbers());
    published.wait_held_back(leader, "does not answer");
    dns.mend();
    // Where there are weights, a drained node has none of it.
    wait_weight(|weight| weight == 0);
    assert_eq!(published.addresses().len(), 3);
    assert_drain_outlasts_resolvers(&published, follower);
}

#[test]
#[ignore = "needs root"]
fn status_commands_send_no_requests_and_plans_share_a_read() {
    let published = Published::prepare("shop", 1, Service::start());
    let fleet = &published.fleet;
    let record = format!("{{zone: {ZONE}, name: {NAME}}}");
    let dns = format!("dns: {{requests_per_second: 1, records: [{record}]}}\n");
    fleet.apply(1, &(fleet.spec("first") + &dns));
    published.wait_list(1, |list| {
        list.names
            .iter()
            .any(|name| name.in_sync_at.is_some() && name.read_at.is_some())
    });

    let before = published.witness().calls();
    let check = fleet.client().run(&["check", "dns"]).expect_code(0);
    for words in ["1 of 1 names had the desired records", "read_age="] {
        assert!(check.stdout.contains(words), "{check}");
    }
    fleet.client().run(&["dns"]).expect_code(0);
    assert_eq!(published.witness().calls(), before);

    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| fleet.client().run(&["dns", "plan"]).expect_code(0));
        }
    });
    let reads = published.witness().calls() - before;
    assert!(reads <= 8, "16 plans took {reads} requests");
}

//! Certificates that a fleet gets from a real issuer by itself.

use std::net::SocketAddr;
use std::process::Command;

use hafleet_api::v1;
use hafleet_tests::backend::Backend;
use hafleet_tests::certificate::{Certificate, pem_issued};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::knot::{Knot, SECRET};
use hafleet_tests::pebble::{self, Pebble};
use hafleet_tests::refusing::{IDENTITY, LIMITED, Refusing};
use hafleet_tests::{Fleet, is_long, wait_for, wait_until};

const TLS_PORT: u16 = 8443;

/// A spec whose frontend listens where issuers ask, and by TLS with a certificate for the addresses of all nodes.
fn spec(fleet: &Fleet, pebble: &Pebble) -> String {
    let binds = format!(
        "    binds:\n      - {{address: node, port: 80}}\n      - {{address: node, port: {TLS_PORT}, tls: {{certificates: [shop]}}}}\n"
    );
    let addresses = fleet.numbers().into_iter();
    let addresses: Vec<_> = addresses
        .map(|number| fleet.node(number).address().to_string())
        .collect();
    format!(
        "{}\nfiles:\n  {}\ncertificates:\n  - {{name: shop, names: [{}], issuers: [{}]}}\n",
        fleet.spec("first").replacen("    binds:\n", &binds, 1),
        pebble.file(),
        addresses.join(", "),
        pebble.issuer()
    )
}

fn list(fleet: &Fleet) -> v1::ListCertificatesResponse {
    let words = ["certificate", "list", "--output", "json"];
    fleet.client().run(&words).expect_code(0).json()
}

/// Waits until all nodes show one certificate from the issuer, which is not `before`, and returns it.
fn wait_issued(fleet: &Fleet, before: &str) -> String {
    wait_for("all nodes present the new certificate", PATIENCE, || {
        let shown = fleet.numbers().into_iter().map(|number| {
            let address: SocketAddr = (fleet.node(number).address(), TLS_PORT).into();
            pem_issued(&fleet.client(), fleet.outside(), address, "Pebble")
        });
        let shown: Option<Vec<_>> = shown.collect();
        let shown = shown.filter(|shown| shown.iter().all(|one| *one == shown[0]));
        let new = shown.and_then(|shown| shown.into_iter().find(|one| one != before));
        new.ok_or_else(|| format!("{:?}", list(fleet)))
    })
}

#[test]
#[ignore = "needs root"]
fn a_certificate_comes_by_itself_though_a_leader_dies_and_is_renewed_without_a_reload() {
    let fleet = Fleet::builder().start();
    // It takes its time to ask, so that a leader can be killed meanwhile.
    let pebble = Pebble::start(
        fleet.outside(),
        fleet.outside_address(),
        fleet.scratch(),
        &[("PEBBLE_VA_NOSLEEP", "0"), ("PEBBLE_VA_SLEEPTIME", "3")],
    );
    fleet.apply_everywhere(1, &spec(&fleet, &pebble));
    let processes = || {
        let numbers = fleet.numbers().into_iter();
        let processes = numbers.map(|number| fleet.node(number).haproxy());
        processes.collect::<Vec<_>>()
    };
    let before = processes();
    let leader = fleet.leader();
    fleet.node(leader).wait_logged("a certificate is ordered");
    fleet.kill_agent(leader);
    fleet.node(leader).start_agent();
    let first = wait_issued(&fleet, "");

    let renew = ["certificate", "renew", "shop"];
    fleet.client().run(&renew).expect_code(0);
    wait_issued(&fleet, &first);
    assert_eq!(processes(), before, "HAProxy must not reload");

    let listed = list(&fleet);
    let order = &listed.orders[0];
    assert_eq!((order.name.as_str(), order.problem.as_str()), ("shop", ""));
    assert_eq!(listed.certificates[0].used_by, ["web"]);
    let unknown = fleet.client().run(&["certificate", "renew", "other"]);
    unknown.expect_refusal(2, &["under `certificates`"]);
    assert_no_key_is_told(&fleet);
}

/// Looks for the keys of the certificates that HAProxies serve, in all that agents log and answer.
fn assert_no_key_is_told(fleet: &Fleet) {
    let key = |number: usize| {
        let home = &fleet.node(number).settings().home;
        let mut find = Command::new("grep");
        find.args(["-rhA1", "BEGIN .*PRIVATE KEY"]).arg(home);
        let found = fleet.outside().output(&mut find);
        let lines = found
            .lines()
            .filter(|line| !line.contains("---") && *line != "--");
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let keys: Vec<_> = fleet.numbers().into_iter().flat_map(key).collect();
    assert!(keys.len() >= 3, "each node should have the certificate's key: {keys:?}");
    let logs = fleet.numbers().into_iter();
    let logs = logs.map(|number| fleet.node(number).log_tail(usize::MAX));
    let commands: [&[&str]; 4] = [
        &["certificate", "list"],
        &["certificate", "show", "shop"],
        &["certificate", "issuer", "list"],
        &["audit"],
    ];
    let answers = commands.map(|words| {
        let words = [words, &["--output", "json"]].concat();
        fleet.client().run(&words).expect_code(0).stdout
    });
    for text in logs.chain(answers) {
        assert!(!keys.iter().any(|key| text.contains(key)), "{text}");
    }
}

#[test]
#[ignore = "needs root"]
fn after_a_break_in_all_keys_are_others_and_what_there_was_is_revoked() {
    let fleet = Fleet::builder().start();
    let outside = fleet.outside_address();
    let pebble = Pebble::start(fleet.outside(), outside, fleet.scratch(), &[]);
    let own = Certificate::make(
        fleet.scratch().directory("own"),
        "own.example",
        "ec:prime256v1",
    );
    let put = |name: &str| {
        let files = ["cert.pem", "chain.pem", "key.pem"].map(|file| own.file(file));
        let words = ["certificate", "put", name, &files[0], &files[1], &files[2]];
        fleet.client().run(&words)
    };
    put("shop").expect_code(0);
    put("own").expect_code(0);
    // What a person has put is shown until the first own one is there.
    let first = {
        fleet.apply_everywhere(1, &spec(&fleet, &pebble));
        wait_issued(&fleet, "")
    };
    put("shop").expect_refusal(2, &["renews shop by itself"]);

    let issuers = || {
        let words = ["certificate", "issuer", "list", "--output", "json"];
        let listed: v1::ListCertificateIssuersResponse =
            fleet.client().run(&words).expect_code(0).json();
        (listed.thumbprint, listed.issuers)
    };
    let (thumbprint, before) = issuers();
    let rotate = ["certificate", "rotate-key"];
    fleet.client().run(&rotate).expect_code(0);
    let renew = [
        "certificate",
        "renew",
        "--all",
        "--revoke",
        "--output",
        "json",
    ];
    let renewed: v1::OrderCertificateResponse = fleet.client().run(&renew).expect_code(0).json();
    assert_eq!(
        (renewed.ordered, renewed.others),
        (vec!["shop".to_owned()], vec!["own".to_owned()])
    );
    wait_issued(&fleet, &first);
    wait_for("key rollover and revocation complete", PATIENCE, || {
        let (now, after) = issuers();
        let listed = list(&fleet);
        let is_done = now != thumbprint && after == before && listed.orders[0].unrevoked.is_empty();
        is_done
            .then_some(())
            .ok_or_else(|| format!("{after:?}, {listed:?}"))
    });
    let asked = ["/revoke-cert", "/rollover-account-key"].map(|path| pebble.count(path));
    assert!(asked.iter().all(|count| *count > 0), "{asked:?}");
}

#[test]
#[ignore = "needs root"]
fn no_issuer_is_asked_in_vain_and_the_next_is_when_one_refuses() {
    let mut fleet = Fleet::builder().prepare();
    let outside = fleet.outside_address();
    let knot = fleet.outside().run(|| Knot::start_for_machines(outside));
    let resolvers = fleet
        .scratch()
        .file("resolv.conf", &format!("nameserver {outside}\n"));
    for number in fleet.numbers() {
        let script = format!(
            "mount --bind {} /etc/resolv.conf && exec \"$0\" \"$@\"",
            resolvers.display()
        );
        let words = ["unshare", "-m", "sh", "-c", &script];
        fleet.node_mut(number).settings_mut().launcher = words.map(str::to_owned).into();
        fleet.node(number).start_agent();
    }
    fleet.wait_formed();
    let refusing = Refusing::start(fleet.outside(), outside);
    let pebble = Pebble::start_asking(
        knot.address(),
        fleet.outside(),
        outside,
        fleet.scratch(),
        &[],
    );
    let _other = Backend::start(fleet.outside(), (outside, 80).into(), "another site");
    knot.set("www", &[&format!("A {outside}")]);

    let limited = format!(
        "{{name: limited, directory: '{}', staging: '{}', ca: refusing.pem}}",
        refusing.directory("limited"),
        refusing.directory("staging")
    );
    let spec = |issuers: &[&str]| {
        let (binds, port) = ("    binds:\n", "      - {address: node, port: 80}\n");
        format!(
            "{}\nfiles:\n  {}\n  refusing.pem: {:?}\ncertificates:\n  - {{names: [www.example.com], issuers: [{}]}}\n",
            fleet
                .spec("first")
                .replacen(binds, &format!("{binds}{port}"), 1),
            pebble.file(),
            refusing.authority(),
            issuers.join(", ")
        )
    };
    let wait_told = |words: &str| {
        wait_for("the order reports its problem", PATIENCE, || {
            let problem = list(&fleet)
                .orders
                .first()
                .map(|order| order.problem.clone());
            let problem = problem.unwrap_or_default();
            problem.contains(words).then_some(()).ok_or(problem)
        });
    };
    let renew = || {
        let words = ["certificate", "renew", "www.example.com"];
        fleet.client().run(&words).expect_code(0);
    };
    let orders = || ["limited", "staging"].map(|kind| refusing.orders(kind));

    let file = fleet.scratch().file("spec.yaml", &spec(&[&limited]));
    let planned = fleet.client().run(&["plan", file.to_str().unwrap()]).stdout;
    assert!(
        planned.contains("which no node says to be its own"),
        "{planned}"
    );
    fleet.apply_everywhere(1, &spec(&[&limited]));
    wait_told("no HAProxy of this fleet");

    let addresses = fleet.numbers().into_iter();
    let addresses = addresses.map(|number| format!("A {}", fleet.node(number).address()));
    let addresses: Vec<_> = addresses.collect();
    knot.set(
        "www",
        &addresses.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    knot.set("@", &["CAA 0 issue \"other.test\""]);
    renew();
    wait_told("the CAA records of example.com do not let this issuer");
    assert_eq!(orders(), [0, 0], "no order should have been placed yet");

    knot.set("@", &[&format!("CAA 0 issue \"{IDENTITY}\"")]);
    renew();
    wait_told(LIMITED);
    assert_eq!(orders(), [1, 0]);
    renew();
    wait_for("staging is tried after a failure", PATIENCE, || {
        let orders = orders();
        (orders == [1, 1])
            .then_some(())
            .ok_or_else(|| format!("{orders:?}"))
    });

    knot.set("@", &[&format!("CAA 0 issue \"{}\"", pebble::IDENTITY)]);
    fleet.apply(1, &spec(&[&limited, &pebble.issuer()]));
    wait_for("the next ACME CA issues the certificate", PATIENCE, || {
        let listed = list(&fleet);
        let made = listed
            .certificates
            .first()
            .and_then(|info| info.certificate.as_ref());
        let issuer = made.map_or("", |certificate| certificate.issuer.as_str());
        issuer
            .contains("Pebble")
            .then_some(())
            .ok_or_else(|| format!("{listed:?}"))
    });
    assert_eq!(orders(), [1, 1], "the rate-limited CA must get no further orders");
}

/// When a leader is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// It has begun an order.
    Ordered,
    /// The proofs stand in DNS.
    Proved,
    /// The issuer has made the certificate.
    Made,
    /// All nodes have it, and what it replaces is to be revoked.
    Stored,
}

#[test]
#[ignore = "needs root"]
fn a_leader_that_dies_costs_one_certificate_at_most_and_leaves_nothing_in_dns() {
    let mut fleet = Fleet::builder().prepare();
    let outside = fleet.outside_address();
    let knot = fleet.outside().run(|| Knot::start_at(outside, [].into()));
    for number in fleet.numbers() {
        let secret = fleet.scratch().file("key", SECRET);
        let key = format!("[dns_keys.fleet]\nsecret_file = {secret:?}");
        fleet.node_mut(number).settings_mut().parts.push(key);
        fleet.node(number).start_agent();
    }
    fleet.wait_formed();
    // So long the proof stands in DNS.
    let slowly = [("PEBBLE_VA_NOSLEEP", "0"), ("PEBBLE_VA_SLEEPTIME", "3")];
    let never_again = ("PEBBLE_AUTHZREUSE", "0");
    let pebble = Pebble::start_asking(
        knot.address(),
        fleet.outside(),
        outside,
        fleet.scratch(),
        &[slowly[0], slowly[1], never_again],
    );
    let provider = format!(
        "{{rfc2136: {{server: \"{}\", key: fleet}}}}",
        knot.address()
    );
    let spec = format!(
        "{}\nfiles:\n  {}\ncertificates:\n  - {{name: shop, names: [example.com, '*.example.com'], zone: example.com, provider: {provider}, issuers: [{}]}}\n",
        fleet.spec("first"),
        pebble.file(),
        pebble.issuer()
    );
    let steps: &[Step] = match is_long() {
        true => &[Step::Proved, Step::Ordered, Step::Made, Step::Stored],
        false => &[Step::Proved],
    };
    let (mut before, mut made) = (String::new(), 0);
    for step in steps {
        let leader = fleet.leader();
        let logged = |words: &str| {
            let log = fleet.node(leader).log_tail(usize::MAX);
            log.matches(words).count()
        };
        let said = [
            "a certificate is ordered",
            "the fleet has a new certificate",
        ];
        let [ordered, stored] = said.map(logged);
        match before.is_empty() {
            true => drop(fleet.apply(1, &spec)),
            false => {
                let renew = ["certificate", "renew", "shop", "--revoke"];
                fleet.client().run(&renew).expect_code(0);
            }
        }
        wait_until("the order reaches the stage", PATIENCE, || match step {
            Step::Ordered => logged(said[0]) > ordered,
            Step::Proved => !knot.texts().is_empty(),
            Step::Made => pebble.count("Issued certificate") > made,
            Step::Stored => logged(said[1]) > stored,
        });
        fleet.kill_agent(leader);
        if *step == Step::Proved {
            assert!(!knot.texts().is_empty(), "the leader should have died before removing the records");
        }
        before = wait_for("the next leader completes the order", PATIENCE, || {
            let client = fleet.client_of(leader % 3 + 1);
            let words = ["certificate", "list", "--output", "json"];
            let listed = client.run(&words);
            if listed.code != Some(0) {
                return Err(listed.to_string());
            }
            let listed: v1::ListCertificatesResponse = listed.json();
            let shown = listed.certificates.first();
            let shown = shown.and_then(|info| info.certificate.as_ref());
            let sha256 = shown.map_or_else(String::new, |shown| shown.sha256.clone());
            let is_revoked = listed
                .orders
                .first()
                .is_some_and(|order| order.unrevoked.is_empty());
            let texts = knot.texts();
            match ![String::new(), before.clone()].contains(&sha256)
                && is_revoked
                && texts.is_empty()
            {
                true => Ok(sha256),
                false => Err(format!("{texts:?}, {listed:?}")),
            }
        });
        let now = pebble.count("Issued certificate");
        assert!(
            now - made <= 2,
            "{step:?}: {} certificates were issued",
            now - made
        );
        made = now;
        fleet.node(leader).start_agent();
        fleet.wait_formed();
    }
}

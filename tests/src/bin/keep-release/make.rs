//! Creates demo fleets whose stores contain each kind of data, and archives them.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use hafleet_tests::certificate::{Certificate, pem_issued};
use hafleet_tests::demo::Demo;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::machine::{hafleet, repository};
use hafleet_tests::pebble::Pebble;
use hafleet_tests::released::fleet::{PLACE, add_vip_subnet, replace};
use hafleet_tests::scratch::Scratch;
use hafleet_tests::wait_until;

/// Starts the demo fleet, performs one write of each kind, stops the fleet, and writes it to `archive`.
pub(crate) fn fleet(archive: &Path) {
    let scratch = Scratch::new();
    let demo = Demo::start(&hafleet(), Scratch::new(), &[], |_| {});
    demo.wait_ready();
    let spec = fs::read_to_string(repository().join("examples/demo.yaml")).expect("the demo spec is readable");
    let spec = spec.replace("path_prefix: /api", "path_prefix: /v2");
    let spec = scratch.file("spec.yaml", &spec).display().to_string();
    let www = Certificate::make(scratch.directory("www"), "www.shop.example", "rsa:2048");
    let (certificate, key) = (www.file("cert.pem"), www.file("key.pem"));
    let writes: [&[&str]; 5] = [
        &["apply", &spec, "--wait", "20s", "-m", "api moves to /v2"],
        &["certificate", "put", "www", &certificate, &key],
        &["server", "drain", "site/site1"],
        &["server", "weight", "site/site2", "50", "--wait"],
        &["node", "drain", "lb3"],
    ];
    let client = demo.client("127.0.0.11:7440");
    for write in writes {
        client.run(write).expect_code(0);
    }
    pack(demo, archive);
}

/// Records a fleet with the features that [`record_basic`] omits: files, blocks, a VIP, an ACME account and
/// certificate, and a paused rollout.
pub(crate) fn extended_fleet(archive: &Path) {
    let scratch = Scratch::new();
    let demo = Demo::start(&hafleet(), Scratch::new(), &[], |_| {});
    demo.wait_ready();
    add_vip_subnet(demo.namespace());
    let pebble = Pebble::start(demo.namespace(), Ipv4Addr::LOCALHOST, &scratch, &[]);
    let directory = scratch.directory("spec");
    let write = |name: &str, text: &str| {
        let path = directory.join(name);
        fs::write(&path, text).expect("the spec directory is writable");
        path.display().to_string()
    };
    write("pebble.pem", pebble.authority());
    write("deny.txt", "# a feed\n127.0.0.98\n");
    let spec = |name: &str| {
        let text = include_str!("extended.yaml").replace("@ISSUER@", &pebble.issuer());
        write("spec.yaml", &text.replace("@VERSION@", name))
    };
    let client = demo.client("127.0.0.11:7440");
    let run = |command: &[&str]| client.run(command).expect_code(0);
    run(&["apply", &spec("stable"), "--now", "--wait", "30s"]);
    for node in 11..=13 {
        let address = SocketAddr::from(([127, 0, 0, node], 8443));
        wait_until("the certificate is served", PATIENCE, || {
            pem_issued(&client, demo.namespace(), address, "Pebble").is_some()
        });
    }
    run(&[
        "block",
        "127.0.0.99",
        "--for",
        "ever",
        "--force",
        "-m",
        "scanner",
    ]);
    run(&["block", "198.51.100.0/24", "--for", "20d"]);
    run(&["apply", &spec("canary"), "-m", "canary on lb3"]);
    run(&["rollout", "pause"]);
    pack(demo, archive);
}

/// Stops `demo` and writes its directory to `archive`.
fn pack(mut demo: Demo, archive: &Path) {
    demo.interrupt();
    demo.end();
    let directory = demo.directory();
    replace(directory, &directory.display().to_string(), PLACE);
    let tar_status = Command::new("tar")
        .args([
            "--exclude=agent.log",
            "--exclude=agent.pid",
            "--exclude=*.sock",
            "-czf",
        ])
        .arg(archive)
        .arg("-C")
        .arg(directory)
        .arg(".")
        .status();
    assert!(tar_status.expect("tar starts").success());
}

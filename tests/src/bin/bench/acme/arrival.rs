//! From `hafleet apply` with a new name until all nodes show its certificate.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_tests::certificate::pem_issued;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::knot::{Knot, SECRET};
use hafleet_tests::pebble::Pebble;
use hafleet_tests::{Fleet, wait_for};

use crate::figure::{Figure, percentile_ms, progress};

const TLS_PORT: u16 = 8443;

/// A fleet with an issuer that takes no time of its own, and with a zone.
struct Scene {
    fleet: Fleet,
    knot: Knot,
    pebble: Pebble,
}

/// Has `rounds` new names served, each proved by HTTP and by DNS in turn.
pub(crate) fn measure(rounds: u32) -> Vec<Figure> {
    let scene = Scene::start();
    let (mut by_http, mut by_dns) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        by_http.push(scene.arrive(round, "http"));
        let took = scene.arrive(round, "dns");
        by_dns.push(took);
        let last = format!("{} ms with DNS-01", took.as_millis());
        progress("new certificates", round + 1, rounds, &last);
    }
    let figure = |how: &str, times: &[Duration], limit: f64| {
        let name = format!("apply until all nodes serve a new certificate, {how}, p50");
        let beside = format!("p99 {:.0} ms", percentile_ms(times, 99));
        Figure::under(&name, percentile_ms(times, 50), "ms", limit).beside(beside)
    };
    vec![
        figure("HTTP-01", &by_http, 5_000.0),
        figure("DNS-01", &by_dns, 10_000.0),
    ]
}

impl Scene {
    fn start() -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let knot = fleet.outside().run(|| Knot::start_at(outside, [].into()));
        let secret = fleet.scratch().file("key", SECRET);
        for number in fleet.numbers() {
            let key = format!("[dns_keys.fleet]\nsecret_file = {secret:?}");
            fleet.node_mut(number).settings_mut().parts.push(key);
            fleet.node(number).start_agent();
        }
        fleet.wait_formed();
        let (namespace, scratch) = (fleet.outside(), fleet.scratch());
        let pebble = Pebble::start_asking(knot.address(), namespace, outside, scratch, &[]);
        Self {
            fleet,
            knot,
            pebble,
        }
    }

    /// How long it takes until all nodes show a certificate that is proved by `challenge`.
    fn arrive(&self, round: u32, challenge: &str) -> Duration {
        let (fleet, name) = (&self.fleet, format!("{challenge}-{round}"));
        let addresses = fleet.numbers().into_iter();
        let addresses = addresses.map(|number| fleet.node(number).address());
        let addresses: Vec<_> = addresses.collect();
        let proved = match challenge {
            "http" => format!("names: {addresses:?}"),
            _ => format!(
                "names: [{name}.example.com], challenge: dns, zone: example.com, provider: {{rfc2136: {{server: '{}', key: fleet}}}}",
                self.knot.address()
            ),
        };
        let binds = format!(
            "    binds:\n      - {{address: node, port: 80}}\n      - {{address: node, port: {TLS_PORT}, tls: {{certificates: [{name}]}}}}\n"
        );
        let spec = format!(
            "{}\nfiles:\n  {}\ncertificates:\n  - {{name: {name}, issuers: [{}], {proved}}}\n",
            fleet.spec(&name).replacen("    binds:\n", &binds, 1),
            self.pebble.file(),
            self.pebble.issuer()
        );
        let shown = || {
            let shown = addresses.iter().map(|address| {
                let address = SocketAddr::from((*address, TLS_PORT));
                pem_issued(&fleet.client(), fleet.outside(), address, "Pebble")
            });
            shown.collect::<Vec<_>>()
        };
        let before = shown();
        let begun = Instant::now();
        fleet.apply(1, &spec);
        wait_for("all nodes serve a new certificate", PATIENCE, || {
            let now = shown();
            let is_new = now
                .iter()
                .zip(&before)
                .all(|(now, before)| now.is_some() && now != before);
            is_new.then_some(()).ok_or("a node does not serve it yet")
        });
        begun.elapsed()
    }
}

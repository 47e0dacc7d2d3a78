//! What it costs to be watched: a scrape beside HAProxy's own exporter, memory, and figures that are pushed over reloads.

use std::env;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hafleet_tests::{Fleet, statsd};

use crate::figure::{Figure, percentile_ms};
use crate::reloads::{count, pass};

/// Servers in the spec.
const SERVERS: u16 = 1_000;
/// Where HAProxy's own exporter is.
const EXPORTER: u16 = 8404;
/// Between two scrapes while memory is watched.
const SCRAPED: Duration = Duration::from_secs(15);
/// Reloads while figures are pushed.
const RELOADS: u32 = 50;

/// Measures; `rounds` gives how often something is done, by how often it is done in full.
pub(crate) fn measure(rounds: impl Fn(u32) -> u32) -> Vec<Figure> {
    let mut figures = scrapes(rounds(100));
    figures.push(memory(rounds(8)));
    figures.push(pushed(rounds(RELOADS)));
    figures
}

/// A fleet of one whose agent is watched in all ways.
fn watched() -> Fleet {
    let builder = Fleet::builder().nodes(1).settings(|settings| {
        settings.parts =
            vec!["[http]\n\n[statsd]\nreceivers = [\"127.0.0.1\"]\ninterval = \"1s\"\n".to_owned()];
    });
    builder.start()
}

/// Many servers, and HAProxy's exporter.
fn spec() -> String {
    let mut text = format!(
        "version: 1\nfrontends:\n  - {{ name: web, binds: [{{ address: node, port: 8080 }}], default_backend: app }}\n\
         \x20 - name: exporter\n    binds: [{{ address: 127.0.0.1, port: {EXPORTER} }}]\n\
         \x20   raw: [\"http-request use-service prometheus-exporter if {{ path /metrics }}\"]\n\
         backends:\n  - name: app\n    servers:\n"
    );
    for number in 0..SERVERS {
        let (high, low) = (number / 250, number % 250 + 1);
        let server = format!("{{ name: s{number}, address: 10.9.{high}.{low}, port: 8080 }}");
        writeln!(text, "      - {server}").expect("writing to a String cannot fail");
    }
    text
}

/// Asks for the page of figures at `port` of node 1, on the node itself; how long it took, and how long the page is.
fn scrape(fleet: &Fleet, port: u16) -> (Duration, usize) {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    fleet.node(1).namespace().run(|| {
        let begun = Instant::now();
        let mut connection = TcpStream::connect(address).expect("the metrics port accepts connections");
        let question = "GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n";
        connection
            .write_all(question.as_bytes())
            .expect("the request is sent");
        let mut answer = Vec::new();
        connection.read_to_end(&mut answer).expect("the response is complete");
        assert!(answer.starts_with(b"HTTP/1.0 200") || answer.starts_with(b"HTTP/1.1 200"));
        (begun.elapsed(), answer.len())
    })
}

fn scrapes(rounds: u32) -> Vec<Figure> {
    let fleet = watched();
    fleet.apply_everywhere(1, &spec());
    eprintln!("{rounds} scrapes of {SERVERS} servers, alternating with HAProxy's exporter");
    let agent = fleet.node(1).agent_process();
    let (mut ours, mut theirs, mut used) = (Vec::new(), Vec::new(), Duration::ZERO);
    let mut sizes = (0, 0);
    for _ in 0..rounds {
        let (took, size) = scrape(&fleet, EXPORTER);
        theirs.push(took);
        sizes.1 = size;
        let before = agent.processor_time();
        let (took, size) = scrape(&fleet, 7443);
        ours.push(took);
        sizes.0 = size;
        used += agent.processor_time().saturating_sub(before);
    }
    let mean =
        |times: &[Duration]| times.iter().sum::<Duration>().as_secs_f64() / f64::from(rounds) * 1e3;
    let (own, exporter) = (mean(&ours), mean(&theirs));
    vec![
        Figure::under(
            "scrape time relative to HAProxy's exporter",
            own / exporter,
            "x",
            1.3,
        )
        .beside(format!(
            "{own:.1} ms for {} KB, {exporter:.1} ms for {} KB; p99 {:.1} and {:.1} ms",
            sizes.0 / 1_000,
            sizes.1 / 1_000,
            percentile_ms(&ours, 99),
            percentile_ms(&theirs, 99)
        )),
        Figure::under(
            "agent CPU time per scrape",
            used.as_secs_f64() / f64::from(rounds) * 1e3,
            "ms",
            15.0,
        ),
    ]
}

/// An agent that is watched, beside one that is not: `BASELINE`, or this one without listeners and receivers.
fn memory(scrapes: u32) -> Figure {
    let settled = |fleet: &Fleet, is_watched: bool| {
        fleet.apply_everywhere(1, &spec());
        for _ in 0..scrapes {
            pass(SCRAPED);
            if is_watched {
                scrape(fleet, 7443);
            }
        }
        count(fleet.node(1).agent_process().resident_bytes()) / 1e6
    };
    eprintln!("agent memory over {scrapes} scrapes, and without metrics export");
    let with = settled(&watched(), true);
    let baseline = env::var_os("BASELINE").map(PathBuf::from);
    let whose = if baseline.is_some() {
        "BASELINE"
    } else {
        "this version without export"
    };
    let plain = Fleet::builder().nodes(1).settings(move |settings| {
        if let Some(program) = &baseline {
            settings.program.clone_from(program);
        }
    });
    let without = settled(&plain.start(), false);
    Figure::under(
        "memory overhead of metrics export",
        with - without,
        "MB",
        10.0,
    )
    .beside(format!("{with:.1} MB, against {without:.1} MB for {whose}"))
}

fn pushed(reloads: u32) -> Figure {
    eprintln!("StatsD counters during {reloads} reloads under load");
    let compared = statsd::over_reloads(&watched(), reloads, 500);
    let wrong = compared.told.abs_diff(compared.answered);
    let name = format!("responses miscounted by StatsD during {reloads} reloads");
    let beside = format!("{} reported by StatsD, {} received by clients", compared.told, compared.answered);
    Figure::exactly(&name, count(wrong), "", 0.0).beside(beside)
}

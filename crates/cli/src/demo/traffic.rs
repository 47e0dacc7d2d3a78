//! The demo's simulated clients, which give `tail`, `top` and the dashboard something to show.
//!
//! One *noisy* client floods the login page, and the *ordinary* clients browse the site.
//!
//! Users cannot block a loopback address, so each client sends an address from a documentation range in
//! `X-Forwarded-For`. HAProxy accepts that header because the requests come from `PROXY_ADDRESS`, a trusted proxy in
//! the default spec.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, copy, sink};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::backends::{BROKEN_PATH, LOGIN_PATH, SLOW_SERVER};
use super::layout::{DemoNode, TRAFFIC_PORT};

const PROXY_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const NOISY_CLIENT: &str = "203.0.113.66";
const ORDINARY_CLIENTS: usize = 23;
const PATHS: [&str; 5] = ["/", "/api/products", "/cart", "/api/orders", "/search"];
/// One in this many requests goes to `BROKEN_PATH`.
const FAILURE_PERIOD: usize = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends requests to `nodes` in turn, until the returned set is dropped.
pub(super) fn start(nodes: &[DemoNode]) -> JoinSet<()> {
    let frontends = nodes
        .iter()
        .map(|node| SocketAddr::new(node.address, TRAFFIC_PORT));
    let frontends: Vec<_> = frontends.collect();
    let mut generator = JoinSet::new();
    generator.spawn(async move {
        let mut ticks = interval(REQUEST_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut in_flight = JoinSet::new();
        // Each node receives two consecutive requests, so that it sees both kinds of client.
        let targets = frontends.iter().flat_map(|frontend| [*frontend; 2]).cycle();
        for (number, frontend) in targets.enumerate() {
            ticks.tick().await;
            in_flight.spawn(timeout(REQUEST_TIMEOUT, send(frontend, request(number))));
            // Discard the results. Requests are expected to fail when users stop nodes or change the spec.
            while in_flight.try_join_next().is_some() {}
        }
    });
    generator
}

/// Returns the commands that show the simulated traffic, indented for the welcome text.
pub(super) fn hints() -> String {
    format!(
        "hafleet tail                      # live requests of the simulated clients\n  \
         hafleet top clients               # one client floods {LOGIN_PATH}\n  \
         hafleet block add {NOISY_CLIENT}    # block that client\n  \
         hafleet server list               # {SLOW_SERVER} is slow\n  "
    )
}

/// Builds the request with the given sequence number. Odd-numbered requests come from the noisy client.
fn request(number: usize) -> String {
    let ordinary_client = format!("198.51.100.{}", 1 + number % ORDINARY_CLIENTS);
    let (client, method, path) = match number {
        _ if number % 2 == 1 => (NOISY_CLIENT, "POST", LOGIN_PATH),
        _ if number.is_multiple_of(FAILURE_PERIOD) => (&*ordinary_client, "GET", BROKEN_PATH),
        _ => (&*ordinary_client, "GET", PATHS[number % PATHS.len()]),
    };
    format!(
        "{method} {path} HTTP/1.1\r\nHost: shop.example.com\r\nX-Forwarded-For: {client}\r\n\
         Content-Length: 0\r\nConnection: close\r\n\r\n"
    )
}

async fn send(frontend: SocketAddr, request: String) -> io::Result<u64> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((PROXY_ADDRESS, 0).into())?;
    let mut stream = socket.connect(frontend).await?;
    stream.write_all(request.as_bytes()).await?;
    copy(&mut stream, &mut sink()).await
}

//! Tests of the *handover window*: the part of a reload in which firewall rules hold (queue) or drop new SYN packets.
//! A connection that starts during the window must be delayed but succeed, with each firewall and over IPv4 and IPv6.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hafleet_haproxy::{ApplyError, FirewallChoice, HandoverChoice, HandoverError, Proxy};
use hafleet_model::with_causes;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::firewall::{are_installed, hafleet_rules};
use crate::harness::{
    Home, apply, render_spec, revision, sandboxed_as_root, wait_for_old_processes,
};

/// The approximate length of the window. It is much longer than a normal connect time, and much shorter than the 1 s
/// SYN retransmission timeout.
const WINDOW_DURATION: Duration = Duration::from_millis(400);

/// A connect time of at least this length indicates that the firewall held the SYN.
const HELD_THRESHOLD: Duration = Duration::from_millis(100);

/// A connect time of at least this length indicates that the SYN was dropped and retransmitted.
const RETRANSMIT_THRESHOLD: Duration = Duration::from_millis(950);

/// The number of slow connections that a busy machine could cause by itself. To show that the window had an effect, a
/// test requires more slow connections than this.
const MAX_DELAYED_BY_CHANCE: usize = 5;

fn spec(client_timeout_secs: u16) -> String {
    format!(
        "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080, address: 127.0.0.1}}, {{port: 8080, address: ::1}}], \
         default_backend: app}}]\nbackends: [{{name: app}}]\n"
    )
}

/// Connects to `address` every few milliseconds until stopped, and returns the duration of each attempt.
async fn connect_repeatedly(address: SocketAddr, is_stopped: Arc<AtomicBool>) -> Vec<Duration> {
    let mut attempts = JoinSet::new();
    let mut interval = tokio::time::interval(Duration::from_millis(10));
    while !is_stopped.load(Ordering::Relaxed) {
        interval.tick().await;
        attempts.spawn(async move {
            let start = Instant::now();
            TcpStream::connect(address).await.unwrap();
            start.elapsed()
        });
    }
    attempts.join_all().await
}

/// Returns the connect times during a reload as `[IPv4, IPv6]`, or `None` if the kernel's nftables cannot queue SYNs.
async fn connect_times_during_reload(
    handover: HandoverChoice,
    firewall: FirewallChoice,
) -> Option<[Vec<Duration>; 2]> {
    let home = Home::new();
    let mut settings = home.settings();
    settings.handover = handover;
    settings.firewall = firewall;
    // The window stays open for `settle` before the old process is told to close its sockets.
    settings.settle = WINDOW_DURATION;
    let mut proxy = Proxy::open(settings).await.unwrap();
    apply(&mut proxy, &spec(100), 1).await;

    let is_stopped = Arc::new(AtomicBool::new(false));
    let clients = ["127.0.0.1:8080", "[::1]:8080"].map(|address| {
        let address: SocketAddr = address.parse().unwrap();
        tokio::spawn(connect_repeatedly(address, Arc::clone(&is_stopped)))
    });
    // Changing the client timeout forces a reload.
    let desired = render_spec(&proxy, &spec(101));
    let applied = proxy.apply(&desired, revision(2)).await;
    is_stopped.store(true, Ordering::Relaxed);
    let [ipv4, ipv6] = clients;
    let durations = [ipv4.await.unwrap(), ipv6.await.unwrap()];
    assert_eq!(
        hafleet_rules(),
        "",
        "the rules are removed after the reload"
    );
    wait_for_old_processes(&mut proxy).await;
    proxy.stop(Duration::from_secs(2)).await;

    match applied {
        Ok(applied) => {
            let handover_description = applied.handover.unwrap();
            assert!(
                !handover_description.contains("; but "),
                "the handover had a problem: {handover_description}"
            );
            Some(durations)
        }
        Err(error @ ApplyError::Handover(HandoverError::Firewall(_))) => {
            let error_message = with_causes(&error);
            assert!(firewall == FirewallChoice::Nft && handover == HandoverChoice::HoldSyn);
            eprintln!("skipped: this kernel's nft has no queues: {error_message}");
            None
        }
        Err(error) => panic!("{error}"),
    }
}

async fn assert_syns_held(firewall: FirewallChoice, programs: &[&str]) {
    if !are_installed(programs) {
        return;
    }
    let Some(durations_by_family) =
        connect_times_during_reload(HandoverChoice::HoldSyn, firewall).await
    else {
        return;
    };
    for durations in durations_by_family {
        let held = durations
            .iter()
            .filter(|duration| (HELD_THRESHOLD..RETRANSMIT_THRESHOLD).contains(*duration));
        assert!(
            held.count() > MAX_DELAYED_BY_CHANCE,
            "too few SYNs were held: {durations:?}"
        );
    }
}

async fn assert_syns_retransmitted(firewall: FirewallChoice, programs: &[&str]) {
    if !are_installed(programs) {
        return;
    }
    for durations in connect_times_during_reload(HandoverChoice::DropSyn, firewall)
        .await
        .unwrap()
    {
        let retransmitted = durations
            .iter()
            .filter(|duration| **duration >= RETRANSMIT_THRESHOLD);
        assert!(
            retransmitted.count() > MAX_DELAYED_BY_CHANCE,
            "too few SYNs were dropped: {durations:?}"
        );
    }
}

const IPTABLES_LEGACY: [&str; 2] = ["iptables-legacy", "ip6tables-legacy"];
const IPTABLES_NFT: [&str; 2] = ["iptables-nft", "ip6tables-nft"];

#[test]
#[ignore = "needs root"]
fn syns_are_held_with_iptables_legacy() {
    sandboxed_as_root(async || {
        assert_syns_held(FirewallChoice::IptablesLegacy, &IPTABLES_LEGACY).await;
    });
}

#[test]
#[ignore = "needs root"]
fn syns_are_held_with_iptables_nft() {
    sandboxed_as_root(async || assert_syns_held(FirewallChoice::IptablesNft, &IPTABLES_NFT).await);
}

#[test]
#[ignore = "needs root"]
fn syns_are_held_with_nft() {
    sandboxed_as_root(async || assert_syns_held(FirewallChoice::Nft, &["nft"]).await);
}

#[test]
#[ignore = "needs root"]
fn syns_are_retransmitted_with_iptables_legacy() {
    sandboxed_as_root(async || {
        assert_syns_retransmitted(FirewallChoice::IptablesLegacy, &IPTABLES_LEGACY).await;
    });
}

#[test]
#[ignore = "needs root"]
fn syns_are_retransmitted_with_iptables_nft() {
    sandboxed_as_root(async || {
        assert_syns_retransmitted(FirewallChoice::IptablesNft, &IPTABLES_NFT).await;
    });
}

#[test]
#[ignore = "needs root"]
fn syns_are_retransmitted_with_nft() {
    sandboxed_as_root(async || assert_syns_retransmitted(FirewallChoice::Nft, &["nft"]).await);
}

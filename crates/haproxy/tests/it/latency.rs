//! Latency sampling and per-backend counts with a real HAProxy: sampling rates, losses, the lease and reloads.

use std::io::{self, BufRead as _, BufReader};
use std::path::PathBuf;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::latency::{LatencySample, LatencySubscription};
use hafleet_haproxy::render::{LATENCY_LEASE_KEY, LATENCY_MAP, LATENCY_RING, Prelude};
use hafleet_model::report::ApplyMethod;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

use crate::capture::{send, spec};
use crate::harness::{Home, apply, render_spec, sandboxed, wait_for_old_processes, wait_until};
use crate::web::{spawn_app, spawn_slow_app};

const GET: &str = "GET / HTTP/1.1\r\nHost: a";

fn socket_path(home: &Home) -> PathBuf {
    Prelude::value(&home.config(), "stats socket").unwrap()
}

/// Waits until the active process's latency map has exactly the lease and `rates`.
async fn wait_for_map(home: &Home, rates: &[(&str, &str)]) {
    let socket = RuntimeSocket::new(socket_path(home));
    let maps = socket.maps().await.unwrap();
    let map = maps.iter().find(|map| map.path.ends_with(LATENCY_MAP));
    wait_until("the map is written", async || {
        let entries = socket.map(map.unwrap().id).await.unwrap();
        let entries = entries.iter().map(|(key, value)| (&**key, &**value));
        let (lease, others): (Vec<_>, Vec<_>) =
            entries.partition(|(key, _)| *key == LATENCY_LEASE_KEY);
        lease.len() == 1 && others == rates
    })
    .await;
}

/// Sends `count` requests over one connection, and returns the number of 200 responses.
fn send_blocking(count: usize) -> io::Result<usize> {
    let stream = std::net::TcpStream::connect("127.0.0.1:8080")?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let (mut lines, mut successes) = (BufReader::new(&stream).lines(), 0);
    for _ in 0..count {
        io::Write::write_all(&mut &stream, format!("{GET}\r\n\r\n").as_bytes())?;
        while let Some(line) = lines.next().transpose()?.filter(|line| !line.is_empty()) {
            successes += usize::from(line.starts_with("HTTP/1.1 200"));
        }
    }
    Ok(successes)
}

async fn next_samples(latency: &mut LatencySubscription, count: usize) -> Vec<LatencySample> {
    let mut samples = Vec::new();
    while samples.len() < count {
        let batch = latency.batches.recv().await.unwrap();
        assert!(!batch.has_losses);
        samples.extend(batch.samples);
    }
    samples
}

#[test]
fn backends_are_sampled_at_their_rates_only_under_a_lease() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = spec(spawn_slow_app("ok", Duration::from_millis(20)).await, 100);
        apply(&mut proxy, &spec, 1).await;
        send(GET).await;
        let mut ring = UnixStream::connect(socket_path(&home)).await.unwrap();
        let (command, mut content) = (format!("show events {LATENCY_RING}\n"), String::new());
        ring.write_all(command.as_bytes()).await.unwrap();
        ring.read_to_string(&mut content).await.unwrap();
        assert_eq!(content.trim(), "");

        let mut latency = proxy.inspector().sample_latency();
        wait_for_map(&home, &[]).await;
        // The frontend responds to the first request itself.
        send("GET /denied HTTP/1.1\r\nHost: a").await;
        send(GET).await;
        let samples = next_samples(&mut latency, 1).await;
        assert_eq!(
            (samples.len(), &*samples[0].backend, samples[0].one_in),
            (1, "app", 1)
        );
        assert!(
            samples[0].duration >= Duration::from_millis(15),
            "{samples:?}"
        );

        latency.rates.send_replace([("app".to_owned(), 4)].into());
        wait_for_map(&home, &[("app", "3")]).await;
        for _ in 0..100 {
            send(GET).await;
        }
        // The map's entries are not part of the spec, but the planner must not try to revert them.
        let plan = proxy.plan(&render_spec(&proxy, &spec)).await.unwrap();
        assert_eq!((plan.change, plan.drift), (ApplyMethod::Nothing, vec![]));
        // An unsampled request marks the end.
        latency.rates.send_replace([].into());
        wait_for_map(&home, &[]).await;
        send(GET).await;
        let mut rates = Vec::new();
        while rates.last() != Some(&1) {
            let samples = next_samples(&mut latency, 1).await;
            rates.extend(samples.iter().map(|sample| sample.one_in));
        }
        let sampled = rates.iter().filter(|one_in| **one_in == 4).count();
        assert!(
            (5..=55).contains(&sampled) && rates.len() == sampled + 1,
            "{rates:?}"
        );
    });
}

#[test]
fn request_that_spans_a_reload_is_sampled_and_counted() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("ok").await;
        apply(&mut proxy, &spec(app, 100), 1).await;
        let inspector = proxy.inspector();
        inspector.traffic().await.unwrap();
        let mut latency = inspector.sample_latency();
        latency.rates.send_replace([("other".to_owned(), 8)].into());
        wait_for_map(&home, &[("other", "7")]).await;
        let mut old = TcpStream::connect("127.0.0.1:8080").await.unwrap();
        old.write_all(GET.as_bytes()).await.unwrap();
        send(GET).await;

        apply(&mut proxy, &spec(app, 101), 2).await;
        wait_for_map(&home, &[("other", "7")]).await;
        send(GET).await;
        old.write_all(b"\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        old.read_to_end(&mut Vec::new()).await.unwrap();
        drop(old);
        assert_eq!(next_samples(&mut latency, 3).await.len(), 3);
        // Reading its ring does not keep the old process alive.
        wait_for_old_processes(&mut proxy).await;
        inspector.traffic().await.unwrap();
        assert_eq!(inspector.take_backend_traffic().await["app"].requests, 3);
    });
}

#[test]
fn stalled_reader_fails_no_request_and_learns_of_its_losses() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        // Long names fill the ring with fewer requests. The backend needs no server. It returns 200, because
        // HAProxy 3.0 closes the connection after a 204.
        let name = "n".repeat(128);
        let spec = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 8080}}], default_backend: {name}}}]\n\
             backends: [{{name: {name}, raw: [http-request return status 200]}}]\n"
        );
        apply(&mut proxy, &spec, 1).await;
        let mut latency = proxy.inspector().sample_latency();
        wait_for_map(&home, &[]).await;
        // Occupy both worker threads, so that the tap cannot run.
        let barrier = Arc::new(Barrier::new(3));
        for barrier in [Arc::clone(&barrier), Arc::clone(&barrier)] {
            tokio::spawn(async move { (barrier.wait(), barrier.wait()) });
        }
        barrier.wait();
        // A panic while the workers are blocked would hang the test, so check the result afterwards.
        let successes = send_blocking(8_000);
        barrier.wait();
        assert_eq!(successes.unwrap(), 8_000);
        // No further request follows, so the ring itself does not report the overflow.
        assert!(latency.batches.recv().await.unwrap().has_losses);
    });
}

#[test]
fn template_samples_only_if_it_has_the_ring() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let template = |rings: &str| {
            format!(
                "version: 1\ntemplate: |\n  {rings}\n  defaults\n    mode http\n    timeout client 9s\n    timeout server 9s\n    \
                 timeout connect 9s\n  frontend web\n    bind :8080\n    {{{{ capture }}}}\n    default_backend app\n  backend app\n"
            )
        };
        apply(&mut proxy, &template("ring hafleet_capture"), 1).await;
        assert!(!home.config().contains(LATENCY_RING));
        apply(&mut proxy, &template("{{ capture_ring }}"), 2).await;
        let mut latency = proxy.inspector().sample_latency();
        wait_for_map(&home, &[]).await;
        send(GET).await;
        assert_eq!(next_samples(&mut latency, 1).await[0].backend, "app");
    });
}

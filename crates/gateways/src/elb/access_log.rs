//! Access logs as Elastic Load Balancing has them (User Guide for Classic Load Balancers, "Access log entries" and "Access log
//! files"). HAProxy tells each request as JSON, and files get the lines that AWS would write, under the names that S3 would have.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_haproxy::{Inspector, Logged};
use hafleet_kit::file;
use hafleet_model::spec::load_balancer::AccessLog;
use hafleet_model::spec::{LoadBalancer, LoadedSpec};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Most requests that are written at once.
const BATCH: usize = 1000;
/// How clients of AWS know the fleet.
const ACCOUNT: &str = "000000000000";

/// What HAProxy tells of one request or connection. Times are in milliseconds, and -1 where it did not come so far.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Served {
    backend: String,
    /// Seconds since 1970.
    at: i64,
    ms: String,
    client: String,
    server: String,
    queue: i64,
    connect: i64,
    received: u64,
    sent: u64,
    cipher: String,
    tls: String,
    #[serde(flatten)]
    request: Option<Request>,
}

/// What only a request has.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Request {
    request: i64,
    response: i64,
    status: i64,
    method: String,
    uri: String,
    version: String,
    host: String,
    agent: String,
}

impl Served {
    /// Reads what HAProxy tells; none where it tells something else, such as that it starts.
    fn read(told: &str) -> Option<Self> {
        serde_json::from_str(told).ok()
    }

    /// The load balancer that it was for, and its port.
    fn balancer(&self) -> Option<(&str, u16)> {
        let (name, port) = self.backend.strip_prefix("elb-")?.rsplit_once('-')?;
        Some((name, port.parse().ok()?))
    }

    /// The entry of the log, for which the time of the request is `time` up to its seconds (`2026-12-21T09:53:00`).
    fn entry(&self, time: &str, balancer: &LoadBalancer, port: u16) -> String {
        let has_server = self.connect >= 0;
        let server = if has_server { &self.server } else { "-" };
        let seconds = |parts: &[i64]| match has_server && parts.iter().all(|part| *part >= 0) {
            true => {
                let ms: i64 = parts.iter().sum();
                format!("{}.{:03}000", ms / 1000, ms % 1000)
            }
            false => "-1".to_owned(),
        };
        let (times, status, request, agent) = match &self.request {
            Some(of) => {
                let listeners = balancer.listeners.iter();
                let mut listeners = listeners.filter(|listener| listener.port == port);
                let is_tls = listeners.any(|listener| listener.protocol.is_tls());
                let scheme = if is_tls { "https" } else { "http" };
                let host = of.host.rsplit_once(':').map_or(&*of.host, |(host, _)| host);
                let own = if has_server { of.status } else { 0 };
                (
                    [
                        seconds(&[of.request, self.queue, self.connect]),
                        seconds(&[of.response]),
                        seconds(&[]),
                    ],
                    format!("{} {own}", of.status),
                    format!(
                        "{} {scheme}://{}:{port}{} {}",
                        of.method,
                        quoted(host),
                        quoted(&of.uri),
                        of.version
                    ),
                    quoted(&of.agent),
                )
            }
            None => (
                [
                    seconds(&[self.queue, self.connect]),
                    seconds(&[]),
                    seconds(&[]),
                ],
                "- -".to_owned(),
                "- - - ".to_owned(),
                "-".to_owned(),
            ),
        };
        format!(
            "{time}.{}000Z {} {} {server} {} {status} {} {} \"{request}\" \"{agent}\" {} {}",
            self.ms,
            balancer.name,
            self.client,
            times.join(" "),
            self.received,
            self.sent,
            self.cipher,
            self.tls,
        )
    }
}

/// `text` as it can stand between quotes on a line.
fn quoted(text: &str) -> String {
    let shown = text.chars().flat_map(|c| match c {
        '"' | '\\' => vec!['\\', c],
        _ if c.is_control() => c.escape_default().collect(),
        _ => vec![c],
    });
    shown.collect()
}

/// Where they are written, and what is in their names.
#[derive(Debug, Clone)]
pub struct AccessLogs {
    /// Has the time that HAProxy gave the last line that was written, for the agent's next start.
    pub mark: PathBuf,
    /// Where directories of buckets are.
    pub directory: PathBuf,
    /// In the place of AWS's region.
    pub fleet: String,
    /// Whose HAProxy it is.
    pub node: String,
    /// Where clients reach that.
    pub address: IpAddr,
}

impl AccessLogs {
    /// Writes what HAProxy logs until `stop`. No failure here is worth an agent.
    /// `newest` gives the fleet's spec.
    pub async fn write(
        self,
        inspector: Inspector,
        newest: impl Fn() -> Option<Arc<LoadedSpec>>,
        stop: CancellationToken,
    ) {
        let (sender, logged) = mpsc::channel(BATCH);
        let written = fs::read_to_string(&self.mark).unwrap_or_default();
        let work = async {
            tokio::join!(
                inspector.follow_logs(written, sender),
                self.write_all(logged, newest)
            )
        };
        tokio::select! {
            () = stop.cancelled() => {}
            _ = work => stop.cancelled().await,
        }
    }

    async fn write_all(
        &self,
        mut logged: mpsc::Receiver<Logged>,
        newest: impl Fn() -> Option<Arc<LoadedSpec>>,
    ) {
        let mut batch = Vec::with_capacity(BATCH);
        let mut is_failing = false;
        while logged.recv_many(&mut batch, BATCH).await > 0 {
            let last = batch.last().map(|last| last.at.clone());
            let Some((spec, last)) = newest().zip(last) else {
                batch.clear();
                continue;
            };
            let mut lines = BTreeMap::new();
            for Logged { line, .. } in batch.drain(..) {
                if let Some((file, line)) = self.entry(&line, &spec) {
                    let text: &mut String = lines.entry(file).or_default();
                    text.push_str(&line);
                    text.push('\n');
                }
            }
            if lines.is_empty() {
                continue;
            }
            let mark = self.mark.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "one batch of lines at a time: a disk that hangs holds up nothing else"
            )]
            let written = tokio::task::spawn_blocking(move || {
                append(&lines)?;
                // It need not outlast the machine: HAProxy's memory does not either.
                file::open_or_make(&mark, file::PRIVATE)?.write_all_at(last.as_bytes(), 0)
            });
            let error = written.await.map_err(io::Error::other).flatten().err();
            if let Some(error) = error.as_ref().filter(|_| !is_failing) {
                let directory = self.directory.display();
                tracing::error!(%directory, %error, "access logs of load balancers cannot be written");
            }
            is_failing = error.is_some();
        }
    }

    /// The file and the line for what HAProxy told, if its load balancer is logged.
    fn entry(&self, told: &str, spec: &LoadedSpec) -> Option<(PathBuf, String)> {
        let served = Served::read(told)?;
        let (name, port) = served.balancer()?;
        let mut balancers = spec.spec.load_balancers.iter();
        let balancer = balancers.find(|balancer| balancer.name == name)?;
        let log = balancer.attributes.access_log.as_ref()?;
        let file = self
            .file(name, log, Timestamp::now())
            .filter(|_| log.enabled)?;
        let time = Timestamp::from_second(served.at).ok()?;
        let time = time.strftime("%Y-%m-%dT%H:%M:%S").to_string();
        Some((file, served.entry(&time, balancer, port)))
    }

    /// The file for what is told at `now`. Its name has the time at which it will be complete.
    fn file(&self, balancer: &str, log: &AccessLog, now: Timestamp) -> Option<PathBuf> {
        let length = log.seconds();
        let end = (now.as_second() / length + 1) * length;
        let end = Timestamp::from_second(end).ok()?;
        let Self {
            fleet,
            node,
            address,
            ..
        } = self;
        let place = format!(
            "AWSLogs/{ACCOUNT}/elasticloadbalancing/{fleet}/{}/{ACCOUNT}_elasticloadbalancing_{fleet}_{balancer}_{}_{address}_{node}.log",
            end.strftime("%Y/%m/%d"),
            end.strftime("%Y%m%dT%H%MZ")
        );
        Some(self.directory.join(log.directory()?).join(place))
    }
}

/// Appends to files, for their owner and group alone: requests have tokens in them.
fn append(lines: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    for (path, lines) in lines {
        file::make_directory_with(file::directory_of(path), 0o750)?;
        let mut file = file::append(path, 0o640)?;
        file.write_all(lines.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::spec::load_balancer::Listener;

    const TOLD: &str = r#"{"backend":"elb-my-shop-80","at":1766311980,"ms":"007","client":"192.0.2.9:4711","server":"192.0.2.1:8080","queue":0,"connect":1,"received":90,"sent":300,"cipher":"-","tls":"-","request":2,"response":1040,"status":200,"method":"GET","uri":"/a?\"b","version":"HTTP/1.1","host":"www.example.com:80","agent":"curl\n"}"#;

    fn entry(told: &str) -> String {
        let served = Served::read(told).unwrap();
        assert_eq!(served.balancer(), Some(("my-shop", 80)));
        let balancer = LoadBalancer {
            name: "my-shop".to_owned(),
            listeners: vec![Listener {
                port: 80,
                ..Listener::default()
            }],
            ..LoadBalancer::default()
        };
        served.entry("2026-12-21T09:53:00", &balancer, 80)
    }

    #[test]
    fn entries_are_as_aws_writes_them() {
        assert_eq!(
            entry(TOLD),
            r#"2026-12-21T09:53:00.007000Z my-shop 192.0.2.9:4711 192.0.2.1:8080 0.003000 1.040000 0.000000 200 200 90 300 "GET http://www.example.com:80/a?\"b HTTP/1.1" "curl\n" - -"#
        );
        let refused = TOLD.replace("\"connect\":1,", "\"connect\":-1,");
        let refused = refused.replace(":200,", ":503,");
        let refused = entry(&refused);
        assert!(refused.contains(" - -1 -1 -1 503 0 90 300 "), "{refused}");
        let (bytes, _) = TOLD.split_once(",\"request\"").unwrap();
        let connection = entry(&format!("{bytes}}}"));
        let end = r#" 0.001000 0.000000 0.000000 - - 90 300 "- - - " "-" - -"#;
        assert!(connection.ends_with(end), "{connection}");
        assert_eq!(Served::read("Proxy elb-80 started."), None);
    }
}

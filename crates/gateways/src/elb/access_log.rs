//! Access logs in the ELB format (User Guide for Classic Load Balancers, "Access log entries" and "Access log files").
//!
//! HAProxy logs each request as JSON. This module converts the records to ELB entries and appends them to files named
//! like the objects that AWS writes to S3.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use hafleet_haproxy::{Inspector, LogEvent};
use hafleet_kit::file;
use hafleet_model::spec::load_balancer::AccessLog;
use hafleet_model::spec::{LoadBalancer, LoadedSpec};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The maximum number of log lines that are converted and written together.
const MAX_BATCH_LEN: usize = 1000;
/// The placeholder AWS account ID that appears in file names.
const ACCOUNT: &str = "000000000000";

/// HAProxy's record of one request or TCP connection. Timers are in milliseconds, or -1 if the phase was not reached.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct LogRecord {
    backend: String,
    /// Unix time in seconds.
    at: i64,
    /// The milliseconds to add to `at`, as three digits.
    ms: String,
    client: String,
    server: String,
    /// The time spent waiting in HAProxy's queues.
    queue: i64,
    /// The time to connect to the server.
    connect: i64,
    /// The bytes received from the client.
    received: u64,
    /// The bytes sent to the client.
    sent: u64,
    cipher: String,
    tls: String,
    /// `None` for a TCP connection.
    #[serde(flatten)]
    http: Option<HttpFields>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct HttpFields {
    /// The time to receive the request headers.
    request: i64,
    /// The time until the server's response headers arrived.
    response: i64,
    status: i64,
    method: String,
    uri: String,
    version: String,
    host: String,
    agent: String,
}

impl HttpFields {
    fn request_line(&self, balancer: &LoadBalancer, port: u16) -> String {
        let mut listeners = balancer.listeners.iter();
        let is_tls = listeners.any(|listener| listener.port == port && listener.protocol.is_tls());
        let scheme = if is_tls { "https" } else { "http" };
        let host = match self.host.rsplit_once(':') {
            // The colons of an IPv6 address, such as `[::1]`, do not start a port.
            Some((host, suffix)) if !suffix.ends_with(']') => host,
            _ => &self.host,
        };
        format!(
            "{} {scheme}://{}:{port}{} {}",
            self.method,
            escape_field(host),
            escape_field(&self.uri),
            self.version
        )
    }
}

impl LogRecord {
    /// Parses a log line. Returns `None` for other HAProxy messages, such as startup notices.
    fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// Extracts the load balancer's name and listener port from the backend name, which has the form `elb-NAME-PORT`.
    fn balancer_name_and_port(&self) -> Option<(&str, u16)> {
        let (name, port) = self.backend.strip_prefix("elb-")?.rsplit_once('-')?;
        Some((name, port.parse().ok()?))
    }

    fn reached_server(&self) -> bool {
        self.connect >= 0
    }

    /// Returns ELB's request, backend and response processing times, in seconds. A time that HAProxy does not measure
    /// is 0. All three times are -1 if the request reached no server.
    fn processing_times(&self) -> [String; 3] {
        let sum_as_seconds = |timers: &[i64]| {
            if !self.reached_server() || timers.iter().any(|timer| *timer < 0) {
                return "-1".to_owned();
            }
            let ms: i64 = timers.iter().sum();
            format!("{}.{:03}000", ms / 1000, ms % 1000)
        };
        let unmeasured = || sum_as_seconds(&[]);
        match &self.http {
            Some(http) => [
                sum_as_seconds(&[http.request, self.queue, self.connect]),
                sum_as_seconds(&[http.response]),
                unmeasured(),
            ],
            None => [
                sum_as_seconds(&[self.queue, self.connect]),
                unmeasured(),
                unmeasured(),
            ],
        }
    }

    /// Formats the record as an ELB log entry. `time` is the request time in whole seconds (`2026-12-21T09:53:00`).
    fn to_entry(&self, time: &str, balancer: &LoadBalancer, port: u16) -> String {
        let has_server = self.reached_server();
        let server = if has_server { &self.server } else { "-" };
        // `statuses` holds two HTTP status codes: the load balancer's and the backend's.
        let (statuses, request_line, user_agent) = match &self.http {
            Some(http) => {
                let backend_status = if has_server { http.status } else { 0 };
                (
                    format!("{} {backend_status}", http.status),
                    http.request_line(balancer, port),
                    escape_field(&http.agent),
                )
            }
            None => ("- -".to_owned(), "- - - ".to_owned(), "-".to_owned()),
        };
        format!(
            "{time}.{}000Z {} {} {server} {} {statuses} {} {} \"{request_line}\" \"{user_agent}\" {} {}",
            self.ms,
            balancer.name,
            self.client,
            self.processing_times().join(" "),
            self.received,
            self.sent,
            self.cipher,
            self.tls,
        )
    }
}

/// Escapes `text` for use in a double-quoted log field.
fn escape_field(text: &str) -> String {
    let escaped = text.chars().flat_map(|c| match c {
        '"' | '\\' => vec!['\\', c],
        _ if c.is_control() => c.escape_default().collect(),
        _ => vec![c],
    });
    escaped.collect()
}

/// The writer of one node's access log files.
#[derive(Debug, Clone)]
pub struct AccessLogs {
    /// The file that stores the timestamp of the last processed log line. A restarted agent resumes from that line.
    pub checkpoint_file: PathBuf,
    /// The root directory of the logs. Each S3 bucket that a load balancer specifies becomes a subdirectory.
    pub directory: PathBuf,
    /// The fleet name, which replaces the AWS region in paths.
    pub fleet: String,
    pub node: String,
    /// This node's client-facing address, used in file names.
    pub address: IpAddr,
}

impl AccessLogs {
    /// Follows HAProxy's log and writes entries until `stop` is cancelled. Failures never stop the agent.
    pub async fn write(
        self,
        inspector: Inspector,
        latest_spec: impl Fn() -> Option<Arc<LoadedSpec>>,
        stop: CancellationToken,
    ) {
        let (sender, receiver) = mpsc::channel(MAX_BATCH_LEN);
        let checkpoint = fs::read_to_string(&self.checkpoint_file).unwrap_or_default();
        let work = async {
            tokio::join!(
                inspector.follow_logs(checkpoint, sender),
                self.write_batches(receiver, latest_spec)
            )
        };
        tokio::select! {
            () = stop.cancelled() => {}
            // The agent exits if a task returns, so wait for `stop` even if the log has ended.
            _ = work => stop.cancelled().await,
        }
    }

    async fn write_batches(
        &self,
        mut receiver: mpsc::Receiver<LogEvent>,
        latest_spec: impl Fn() -> Option<Arc<LoadedSpec>>,
    ) {
        let mut batch = Vec::with_capacity(MAX_BATCH_LEN);
        let mut is_failing = false;
        while receiver.recv_many(&mut batch, MAX_BATCH_LEN).await > 0 {
            let Some(last_timestamp) = batch.last().map(|event| event.timestamp.clone()) else {
                continue;
            };
            // Without a spec there are no load balancers, so the lines are dropped.
            let Some(spec) = latest_spec() else {
                batch.clear();
                continue;
            };
            let mut text_by_file = BTreeMap::new();
            for LogEvent { line, .. } in batch.drain(..) {
                if let Some((file, entry)) = self.convert(&line, &spec) {
                    let text: &mut String = text_by_file.entry(file).or_default();
                    text.push_str(&entry);
                    text.push('\n');
                }
            }
            if text_by_file.is_empty() {
                continue;
            }
            let checkpoint_file = self.checkpoint_file.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "only one batch is in flight, so a hung disk blocks nothing else"
            )]
            let write_task = tokio::task::spawn_blocking(move || {
                append_to_files(&text_by_file)?;
                // The checkpoint needs no fsync. It points into HAProxy's log buffer, and a reboot clears that buffer.
                file::open_or_create(&checkpoint_file, file::PRIVATE)?
                    .write_all_at(last_timestamp.as_bytes(), 0)
            });
            let error = write_task.await.map_err(io::Error::other).flatten().err();
            // Log only the first of consecutive failures.
            if !is_failing && let Some(error) = &error {
                let directory = self.directory.display();
                tracing::error!(%directory, %error, "cannot write ELB access logs");
            }
            is_failing = error.is_some();
        }
    }

    /// Converts an HAProxy log line to an ELB entry, and returns the entry with the path of its log file. Returns
    /// `None` unless the line belongs to a load balancer that has access logs enabled.
    fn convert(&self, line: &str, spec: &LoadedSpec) -> Option<(PathBuf, String)> {
        let record = LogRecord::parse(line)?;
        let (name, port) = record.balancer_name_and_port()?;
        let mut balancers = spec.spec.load_balancers.iter();
        let balancer = balancers.find(|balancer| balancer.name == name)?;
        let log = balancer.attributes.access_log.as_ref()?;
        if !log.enabled {
            return None;
        }
        let file = self.file_path(name, log, Timestamp::now())?;
        let time = Timestamp::from_second(record.at).ok()?;
        let time = time.strftime("%Y-%m-%dT%H:%M:%S").to_string();
        Some((file, record.to_entry(&time, balancer, port)))
    }

    /// Returns the path of the log file for `now`. ELB starts a new file at a fixed interval, and names each file after
    /// the end of its interval.
    fn file_path(&self, balancer: &str, log: &AccessLog, now: Timestamp) -> Option<PathBuf> {
        let interval = log.interval_secs();
        let end = (now.as_second() / interval + 1) * interval;
        let end = Timestamp::from_second(end).ok()?;
        let Self {
            fleet,
            node,
            address,
            ..
        } = self;
        let relative_path = format!(
            "AWSLogs/{ACCOUNT}/elasticloadbalancing/{fleet}/{}/{ACCOUNT}_elasticloadbalancing_{fleet}_{balancer}_{}_{address}_{node}.log",
            end.strftime("%Y/%m/%d"),
            end.strftime("%Y%m%dT%H%MZ")
        );
        Some(self.directory.join(log.directory()?).join(relative_path))
    }
}

/// Appends lines to their files. Only the owner and group can read the files, because URLs may contain tokens.
fn append_to_files(text_by_file: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    for (path, text) in text_by_file {
        file::create_dir_all_with_mode(file::parent_directory(path), 0o750)?;
        let mut file = file::append(path, 0o640)?;
        file.write_all(text.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::spec::load_balancer::Listener;

    const RECORD: &str = r#"{"backend":"elb-my-shop-80","at":1766311980,"ms":"007","client":"192.0.2.9:4711","server":"192.0.2.1:8080","queue":0,"connect":1,"received":90,"sent":300,"cipher":"-","tls":"-","request":2,"response":1040,"status":200,"method":"GET","uri":"/a?\"b","version":"HTTP/1.1","host":"www.example.com:80","agent":"curl\n"}"#;

    fn to_elb_entry(line: &str) -> String {
        let record = LogRecord::parse(line).unwrap();
        assert_eq!(record.balancer_name_and_port(), Some(("my-shop", 80)));
        let balancer = LoadBalancer {
            name: "my-shop".to_owned(),
            listeners: vec![Listener {
                port: 80,
                ..Listener::default()
            }],
            ..LoadBalancer::default()
        };
        record.to_entry("2026-12-21T09:53:00", &balancer, 80)
    }

    #[test]
    fn entries_match_aws_format() {
        assert_eq!(
            to_elb_entry(RECORD),
            r#"2026-12-21T09:53:00.007000Z my-shop 192.0.2.9:4711 192.0.2.1:8080 0.003000 1.040000 0.000000 200 200 90 300 "GET http://www.example.com:80/a?\"b HTTP/1.1" "curl\n" - -"#
        );
        // A request that reached no server has no server address, times or backend status.
        let connect_failed = RECORD.replace("\"connect\":1,", "\"connect\":-1,");
        let connect_failed = connect_failed.replace(":200,", ":503,");
        let connect_failed = to_elb_entry(&connect_failed);
        assert!(
            connect_failed.contains(" - -1 -1 -1 503 0 90 300 "),
            "{connect_failed}"
        );
        // Build the record of a TCP connection by cutting off the HTTP fields. The first of them is `request`.
        let (tcp_fields, _) = RECORD.split_once(",\"request\"").unwrap();
        let connection = to_elb_entry(&format!("{tcp_fields}}}"));
        let expected_suffix = r#" 0.001000 0.000000 0.000000 - - 90 300 "- - - " "-" - -"#;
        assert!(connection.ends_with(expected_suffix), "{connection}");

        assert_eq!(LogRecord::parse("Proxy elb-80 started."), None);
    }

    #[test]
    fn ipv6_host_is_not_truncated_at_a_colon() {
        for host in ["[2001:db8::1]", "[2001:db8::1]:8080"] {
            let entry = to_elb_entry(&RECORD.replace("www.example.com:80", host));
            assert!(entry.contains("GET http://[2001:db8::1]:80/a"), "{entry}");
        }
    }
}

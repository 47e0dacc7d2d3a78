//! Runs `hafleet tail` and `hafleet top` in the background, and sends the requests that they should show.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use hafleet_api::v1;

use crate::fleet::FLEET_TIMEOUT;
use crate::host::hafleet_binary;
use crate::{CliClient, Fleet, wait_for};

/// Output lines, each with the time at which it arrived.
type Lines = Arc<Mutex<Vec<(Instant, String)>>>;

/// A running command, such as `tail` or `top`. Dropping it kills the process, and prints its stderr if the test has
/// failed.
pub struct Watcher {
    child: Child,
    stdout: Lines,
    stderr: Lines,
    readers: Vec<JoinHandle<()>>,
}

impl Watcher {
    /// Starts `hafleet` with the space-separated `arguments`.
    pub fn start(client: &CliClient<'_>, arguments: &str) -> Self {
        let mut command = Command::new(hafleet_binary());
        command
            .args(arguments.split(' '))
            .arg("--endpoint")
            .arg(client.endpoints.join(","));
        command.arg("--identity").args(&client.identity);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let namespace = client.namespace.expect("client should have a namespace");
        let mut child = namespace.spawn(&mut command);
        let (stdout, stderr) = (Lines::default(), Lines::default());
        let readers = vec![
            collect_lines(
                child.stdout.take().expect("stdout is piped"),
                Arc::clone(&stdout),
            ),
            collect_lines(
                child.stderr.take().expect("stderr is piped"),
                Arc::clone(&stderr),
            ),
        ];
        Self {
            child,
            stdout,
            stderr,
            readers,
        }
    }

    pub fn timed_lines(&self) -> Vec<(Instant, String)> {
        self.stdout.lock().expect("lock is not poisoned").clone()
    }

    pub fn lines(&self) -> Vec<String> {
        self.timed_lines()
            .into_iter()
            .map(|(_, line)| line)
            .collect()
    }

    /// Waits until the last line on stderr contains `fragment`.
    #[track_caller]
    pub fn wait_status(&self, fragment: &str) {
        wait_for(fragment, FLEET_TIMEOUT, || {
            let lines = self.stderr.lock().expect("lock is not poisoned");
            let last = lines.last().filter(|(_, line)| line.contains(fragment));
            last.map(drop).ok_or_else(|| format!("{lines:#?}"))
        });
    }

    /// Waits until a line on stderr contains `fragment`, and returns the first such line.
    #[track_caller]
    pub fn wait_stderr(&self, fragment: &str) -> String {
        wait_for(fragment, FLEET_TIMEOUT, || {
            let lines = self.stderr.lock().expect("lock is not poisoned");
            let found = lines.iter().find(|(_, line)| line.contains(fragment));
            let found = found.map(|(_, line)| line.clone());
            found.ok_or_else(|| format!("{lines:#?}"))
        })
    }

    /// Waits until a line on stdout contains `fragment`.
    #[track_caller]
    pub fn wait_line(&self, fragment: &str) {
        wait_for(fragment, FLEET_TIMEOUT, || {
            let lines = self.lines();
            let found = lines.iter().find(|line| line.contains(fragment));
            found.map(drop).ok_or_else(|| format!("{lines:#?}"))
        });
    }

    /// Waits until the last line from `top --output json` has a ranking that satisfies `accept`. That line must also
    /// show that all nodes are capturing.
    #[track_caller]
    pub fn wait_ranking(&self, accept: impl Fn(&v1::TrafficRanking) -> bool) -> v1::TrafficRanking {
        wait_for("the expected ranking", FLEET_TIMEOUT, || {
            let line = self.lines().pop().ok_or("no output".to_owned())?;
            let update: v1::TrafficUpdate =
                serde_json::from_str(&line).expect("line should be JSON");
            let is_complete = update.nodes.iter().all(|node| node.capturing);
            match update.ranking {
                Some(ranking) if is_complete && accept(&ranking) => Ok(ranking),
                _ => Err(line),
            }
        })
    }

    #[track_caller]
    pub fn wait_exit(&mut self) -> Option<i32> {
        let status = wait_for("the command exits", FLEET_TIMEOUT, || {
            self.child
                .try_wait()
                .ok()
                .flatten()
                .ok_or("still running".to_owned())
        });
        for reader in self.readers.drain(..) {
            reader.join().expect("reader should not panic");
        }
        status.code()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking()
            && let Ok(lines) = self.stderr.lock()
        {
            eprintln!("--- stderr of the background command:");
            lines.iter().for_each(|(_, line)| eprintln!("{line}"));
        }
    }
}

fn collect_lines(pipe: impl Read + Send + 'static, lines: Lines) -> JoinHandle<()> {
    std::thread::spawn(move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            lines
                .lock()
                .expect("lock is not poisoned")
                .push((Instant::now(), line));
        }
    })
}

impl Fleet {
    /// Like [`Self::spec`], but takes the client address from the header `X-Client`, and denies `/denied` with 403.
    pub fn spec_with_client_header(&self, marker: &str) -> String {
        let rules = "    raw:\n      - http-request set-src req.hdr_ip(x-client)\n      - http-request deny if { path /denied }\n";
        self.spec(marker).replacen("    raw:\n", rules, 1)
    }

    /// Sends a GET request to node `number` and waits for the response. `client` is the IP address for `X-Client`.
    pub fn send_request(&self, number: usize, client: &str, host: &str, path: &str) {
        let address = self.node(number).traffic_address();
        let mut stream =
            (self.outside().run(|| TcpStream::connect(address))).expect("HAProxy should listen");
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Client: {client}\r\nConnection: close\r\n\r\n"
        );
        stream
            .set_read_timeout(Some(FLEET_TIMEOUT))
            .expect("timeout is valid");
        stream
            .write_all(request.as_bytes())
            .expect("request should be sent");
        stream
            .read_to_end(&mut Vec::new())
            .expect("response should arrive");
    }
}

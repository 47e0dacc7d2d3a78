//! Runs moto, an AWS emulator written in Python, for one test, and sends raw API calls to it.

use std::env;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::http::{self, Message};

/// The access key ID for calls that assume no IAM role. moto maps any key of this length to its default account.
pub const ACCESS_KEY_ID: &str = "AKIAHAFLEETTESTS0000";
const STS_API_VERSION: &str = "2011-06-15";

/// A Python wrapper that runs the given server script. The wrapper exits when its standard input closes, so a killed
/// test leaves no server behind.
const LAUNCHER_SCRIPT: &str = "\
import os, runpy, sys, threading
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
script = sys.argv[1]
sys.argv = [script, '-H', '127.0.0.1', '-p', '0']
runpy.run_path(script, run_name='__main__')
";

/// A running moto server, which is killed on drop.
#[derive(Debug)]
pub struct Moto {
    child: Child,
    address: SocketAddr,
}

impl Moto {
    /// Starts moto on an ephemeral port and waits until it listens.
    ///
    /// `strict_moto_server.py` patches moto to apply Route 53 batches atomically and to reject what AWS rejects.
    /// `settings` holds the names and values of environment variables for that script.
    ///
    /// # Panics
    /// Panics, with installation instructions, if moto is missing or fails to start.
    pub fn start(settings: &[(&str, &str)]) -> Self {
        let script = find_in_repository("tests/python/strict_moto_server.py")
            .expect("strict_moto_server.py should exist");
        let mut command = Command::new(python());
        command.args(["-u", "-c", LAUNCHER_SCRIPT]).arg(script);
        Self::spawn(command.envs(settings.iter().copied()))
    }

    fn spawn(command: &mut Command) -> Self {
        let python = command.get_program().to_owned();
        let mut child = command
            .env("MOTO_ALLOW_NONEXISTENT_REGION", "true")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", python.to_string_lossy()));
        let mut stderr = BufReader::new(child.stderr.take().expect("stderr should be piped"));
        let mut output = String::new();
        let address = loop {
            let mut line = String::new();
            let length = stderr
                .read_line(&mut line)
                .expect("moto's output should be UTF-8");
            assert!(
                length > 0,
                "moto did not start with {} (`make test-tools` installs it):\n{output}",
                python.to_string_lossy()
            );
            if let Some((_, address)) = line.split_once("Running on http://") {
                break address
                    .trim()
                    .parse()
                    .expect("moto should print a valid address");
            }
            output.push_str(&line);
        };
        // Keep draining stderr, because moto logs each request and would block on a full pipe.
        std::thread::spawn(move || std::io::copy(&mut stderr, &mut std::io::sink()));
        Self { child, address }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Calls an AWS Query API in the default account and returns the XML response. Panics if moto rejects the call.
    pub fn call(&self, region: &str, service: &str, parameters: &[(&str, &str)]) -> String {
        self.call_as(ACCESS_KEY_ID, region, service, parameters)
    }

    /// Like [`Self::call`], but with the access key `key`, such as one from `AssumeRole`.
    pub fn call_as(
        &self,
        key: &str,
        region: &str,
        service: &str,
        parameters: &[(&str, &str)],
    ) -> String {
        let version = match service {
            "ec2" => "2016-11-15",
            "autoscaling" => "2011-01-01",
            _ => STS_API_VERSION,
        };
        let version = ("Version", version);
        let all_parameters = parameters.iter().chain([&version]);
        let form: Vec<_> = all_parameters
            .map(|(name, value)| format!("{name}={}", percent_encode(value)))
            .collect();
        let scope = format!("{key}/20260101/{region}/{service}/aws4_request");
        let request = Message {
            start_line: "POST / HTTP/1.1".to_owned(),
            headers: vec![
                format!("Host: {service}.{region}.amazonaws.com"),
                "Content-Type: application/x-www-form-urlencoded; charset=utf-8".to_owned(),
                format!(
                    "Authorization: AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature=0"
                ),
            ],
            body: form.join("&").into_bytes(),
        };
        let response = http::exchange(self.address, &request).expect("moto should respond");
        let body = String::from_utf8_lossy(&response.body).into_owned();
        assert!(
            response.start_line.contains(" 200 "),
            "{parameters:?}: {body}"
        );
        body
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) fn element_texts(xml: &str, name: &str) -> Vec<String> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(&open)
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(&close)?.0.to_owned()))
        .collect()
}

fn percent_encode(text: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    text.bytes()
        .map(|byte| match is_unreserved(byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        })
        .collect()
}

/// Returns the Python interpreter in which moto is installed.
fn python() -> PathBuf {
    let configured = env::var_os("HAFLEET_PYTHON").map(PathBuf::from);
    configured
        .or_else(|| find_in_repository(".tools/venv/bin/python"))
        .unwrap_or_else(|| "python3".into())
}

/// Resolves a path relative to the repository root. Searches upwards, since crates at different depths share this file.
fn find_in_repository(path: &str) -> Option<PathBuf> {
    let roots = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut candidates = roots.map(|root| root.join(path));
    candidates.find(|candidate| candidate.is_file())
}

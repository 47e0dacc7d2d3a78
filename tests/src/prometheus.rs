//! A fleet that is watched, and a real Prometheus with the delivered files that watches it.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::agent::Settings;
use crate::fleet::{Fleet, PATIENCE};
use crate::machine::repository;
use crate::wait_for;

/// What agents want to be shown before they tell figures.
pub const TOKEN: &str = "a-token-that-is-long-enough-for-this";

/// Has an agent tell its figures to who shows [`TOKEN`], which is in [`token_of`], and show people its pages.
pub fn watch(settings: &mut Settings) {
    let token = token_of(settings);
    write_token(&token);
    settings.parts.push(format!(
        "[http]\nlisten = \"{}:7443\"\ntls = true\ndashboard = true\ntokens = [{token:?}]\n",
        settings.address
    ));
}

/// The file with the token that an agent takes.
pub fn token_of(settings: &Settings) -> PathBuf {
    settings.home.join("scrape.token")
}

/// Writes [`TOKEN`] for its owner alone.
pub fn write_token(file: &Path) {
    fs::write(file, TOKEN).expect("token file should be writable");
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).expect("token file mode should be settable");
}

/// How soon alerts fire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// When what they are about has lasted as long as the delivered rules say.
    Delivered,
    /// After some seconds, and no longer than that when it is over.
    Hurried,
}

/// Runs outside, where clients are, and ends when it is dropped.
#[derive(Debug)]
pub struct Prometheus<'a> {
    fleet: &'a Fleet,
    child: Child,
}

impl<'a> Prometheus<'a> {
    /// Starts it with the delivered files. It looks for agents, scrapes them and follows the rules each second.
    pub fn start(fleet: &'a Fleet, pace: Pace) -> Self {
        let directory = fleet.scratch().new_path("prometheus");
        fs::create_dir(&directory).expect("directory should be accessible");
        let delivered = |name: &str| {
            let file = repository().join("deploy/prometheus").join(name);
            fs::read_to_string(file).expect("file in deploy/prometheus should be readable")
        };
        let mut rules = String::new();
        for line in delivered("hafleet.rules.yml").lines() {
            let (indent, words) = line.split_at(line.len() - line.trim_start().len());
            let length = words.split_once(':').map(|(name, _)| name);
            let line = match (pace, length) {
                (Pace::Hurried, Some(name @ ("for" | "keep_firing_for"))) => {
                    format!("{indent}{name}: 3s")
                }
                _ => line.to_owned(),
            };
            writeln!(rules, "{line}").expect("writing to a String cannot fail");
        }
        fs::write(directory.join("hafleet.rules.yml"), rules).expect("file should be writable");
        let token = directory.join("token");
        write_token(&token);
        let authority = fleet.authority().directory().join("ca.pem");
        let mut config = delivered("prometheus.yml")
            .replace(
                "/etc/prometheus/hafleet.token",
                &token.display().to_string(),
            )
            .replace(
                "/etc/prometheus/hafleet-ca.pem",
                &authority.display().to_string(),
            )
            .replace("/sd\",", "/sd\", refresh_interval: 1s,");
        for number in fleet.numbers() {
            let address = fleet.node(number).address().to_string();
            config = config.replace(&format!("192.0.2.{}", 10 + number), &address);
        }
        let config = format!("global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n{config}");
        let file = directory.join("prometheus.yml");
        fs::write(&file, config).expect("file should be writable");
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", file.display()))
            .arg(format!(
                "--storage.tsdb.path={}",
                directory.join("data").display()
            ))
            .arg("--web.listen-address=127.0.0.1:9090")
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = fleet.outside().spawn(&mut command);
        Self { fleet, child }
    }

    /// The series that `expression` has now.
    pub fn series(&self, expression: &str) -> Vec<Value> {
        let query = format!("query={expression}");
        let answer = self.ask(&["--data-urlencode", &query], "query");
        answer["data"]["result"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    }

    /// Waits until `expression` has `count` series.
    ///
    /// # Panics
    /// When that takes too long.
    pub fn wait(&self, what: &str, expression: &str, count: usize) {
        wait_for(what, PATIENCE, || match self.series(expression) {
            found if found.len() == count => Ok(()),
            found => Err(format!("{expression} has {}: {found:?}", found.len())),
        });
    }

    fn ask(&self, options: &[&str], path: &str) -> Value {
        let mut command = Command::new("curl");
        command.args(["-s", "--max-time", "10"]).args(options);
        command.arg(format!("http://127.0.0.1:9090/api/v1/{path}"));
        serde_json::from_str(&self.fleet.client().finish(command).stdout).unwrap_or_default()
    }
}

impl Drop for Prometheus<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

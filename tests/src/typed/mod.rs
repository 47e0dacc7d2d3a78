//! Tests a page of the manual by typing its commands into shells on real machines.
//!
//! CONTRIBUTING.md describes how a page specifies which commands run on which host.

mod page;
mod shell;

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::backend::Backend;
use crate::deadline::wait_for;
use crate::existing::{Existing, Site, WITNESS, Way};
use crate::machine::repository;
use page::{Act, Step, is_like, steps};
use shell::{HERE, Reply, Shell};

/// The time allowed for the fleet to report the expected status.
const PATIENCE: Duration = Duration::from_secs(60);
/// The host names of the initial fleet.
pub const FLEET: [&str; 3] = ["lb1", "lb2", "lb3"];
/// The spec that is applied before the page is executed.
const SPEC: &str = "\
version: 1
frontends:
  - name: web
    binds: [{port: 80}]
    default_backend: site
backends:
  - name: site
    health_check: {type: http, path: /healthz}
    servers:
      - {name: site1, address: 10.0.1.11, port: 8080}
";

/// Executes the steps of one page, with a root shell on each machine.
#[derive(Debug)]
pub struct Reader {
    page: String,
    steps: VecDeque<Step>,
    typed: usize,
    /// The output lines of the page's last command that follow the last matched line.
    answer: VecDeque<String>,
    /// The most recently printed join token.
    token: String,
    hosts: BTreeMap<String, Host>,
    servers: Vec<Backend>,
    environment: BTreeMap<String, String>,
    pub site: Site,
}

#[derive(Debug)]
struct Host {
    shell: Shell,
    machine: Existing,
}

impl Reader {
    /// Creates a runner for `docs/src/<page>` with no machines. Agents on machines that are added later get
    /// `environment`.
    pub fn of(page: &str, site: Site, environment: BTreeMap<String, String>) -> Self {
        let path = format!("docs/src/{page}");
        let text = fs::read_to_string(repository().join(&path));
        let text = text.unwrap_or_else(|error| panic!("{path}: {error}"));
        Self {
            page: path,
            steps: steps(&text).into(),
            typed: 0,
            answer: VecDeque::new(),
            token: String::new(),
            hosts: BTreeMap::new(),
            servers: Vec::new(),
            environment,
            site,
        }
    }

    /// Creates a runner with a fleet of lb1, lb2 and lb3, set up as in "Getting started". Returns `None` if this host
    /// cannot boot systemd.
    pub fn with_fleet(page: &str) -> Option<Self> {
        Self::of(page, Site::of_manual(), BTreeMap::new()).set_up()
    }

    /// Sets up the fleet of [`Self::with_fleet`] on this runner's site, reusing existing machines.
    pub fn set_up(mut self) -> Option<Self> {
        self.serve("10.0.1.11:8080", "site1");
        for name in FLEET {
            if !self.hosts.contains_key(name) {
                self.add(name)?;
            }
        }
        self.types("lb1", "hafleet init --fleet shop");
        for other in ["lb2", "lb3"] {
            self.types("lb1", "hafleet node token");
            self.types(other, "hafleet init --join lb1");
        }
        self.write("lb1", "first.yaml", SPEC);
        self.types("lb1", "hafleet apply first.yaml --wait 30s");
        self.wait_well();
        Some(self)
    }

    /// Creates a runner whose `load_balancers` already ran HAProxy and have been adopted. Returns `None` if this host
    /// cannot boot systemd.
    pub fn with_adopted(page: &str, load_balancers: &[&str]) -> Option<Self> {
        let mut runner = Self::of(page, Site::of_manual(), BTreeMap::new());
        let config = Site::serving();
        let files = [("haproxy/haproxy.cfg", config.as_str())];
        for name in load_balancers {
            let (site, number) = (&runner.site, number(name));
            let machine = site.packaged_machine(number, Way::Debian, &files)?;
            runner.sit_down(machine);
            match runner.token.is_empty() {
                true => runner.types(name, "hafleet init --fleet shop"),
                false => runner.types(name, "hafleet init --join lb1"),
            };
            runner.types(name, "hafleet adopt --yes");
            runner.types("lb1", "hafleet node token");
        }
        runner.types("lb1", "hafleet adopt --merge --yes");
        runner.wait_well();
        Some(runner)
    }

    /// Boots the machine `name`, which has the hafleet package but belongs to no fleet.
    pub fn add(&mut self, name: &str) -> Option<()> {
        let machine = self.site.new_machine(number(name), &self.environment)?;
        self.sit_down(machine);
        Some(())
    }

    fn sit_down(&mut self, machine: Existing) {
        let (name, shell) = (machine.name.clone(), Shell::start(&machine));
        self.hosts.insert(name, Host { shell, machine });
    }

    /// Destroys the machine `name` and its data. A fresh machine replaces it when the page next uses that name.
    pub fn lose(&mut self, name: &str) {
        let removed = self.hosts.remove(name);
        assert!(removed.is_some(), "no machine is named {name}");
    }

    pub fn machine(&self, name: &str) -> &Existing {
        let host = self.hosts.get(name);
        &host
            .unwrap_or_else(|| panic!("no machine is named {name}"))
            .machine
    }

    /// Starts a backend server at `address` that responds with `name`.
    pub fn serve(&mut self, address: &str, name: &str) {
        let address = address.parse().expect("address should be IP:PORT");
        let server = Backend::start(&self.site.outside, address, name);
        self.servers.push(server);
    }

    /// Executes the page up to and including the next command that starts with `command`, and returns that command's
    /// output.
    ///
    /// # Panics
    /// Panics if a step fails or no such command follows.
    #[track_caller]
    pub fn follow_to(&mut self, command: &str) -> String {
        while let Some(completed) = self.next() {
            if let Some((executed, output)) = completed
                && executed.starts_with(command)
            {
                return output;
            }
        }
        panic!("{} has no further command that starts with `{command}`", self.page)
    }

    /// Executes the rest of the page.
    ///
    /// # Panics
    /// Panics if a step fails or the page has no commands.
    #[track_caller]
    pub fn follow(&mut self) {
        while self.next().is_some() {}
        assert!(self.typed > 0, "{} has no commands", self.page);
        eprintln!("{}: {} commands succeeded", self.page, self.typed);
    }

    /// Executes one step. Returns `None` at the end of the page, and otherwise the command and its output if the step
    /// was a command.
    fn next(&mut self) -> Option<Option<(String, String)>> {
        let Step { line, host, act: action } = self.steps.pop_front()?;
        let location = format!("{}:{line}: on {host}", self.page);
        if !self.hosts.contains_key(&host) {
            self.add(&host).expect("systemd should boot on another machine");
        }
        match action {
            Act::Write(path, text) => self.write(&host, &path, &text),
            Act::Append(path, text) => {
                let existing = self.machine(&host).read(&path);
                assert!(!existing.is_empty(), "{location}: {path} is empty or missing");
                self.write(&host, &path, &format!("{existing}\n{text}"));
            }
            Act::See(expected) => {
                let lines = self.answer.clone();
                let index = lines.iter().position(|line| is_like(line, &expected));
                let index = index.unwrap_or_else(|| {
                    panic!("{location}: `{expected}` is missing from the output or out of order:\n{lines:#?}")
                });
                self.answer.drain(..=index);
            }
            Act::Type(text) => {
                let mut command = text.clone();
                let mut reply = self.enter(&location, &host, &text);
                while let Reply::More = reply {
                    let next = self.steps.pop_front();
                    let Some(Act::Type(text)) = next.map(|step| step.act) else {
                        panic!("{location}: `{command}` is incomplete");
                    };
                    command = format!("{command}\n{text}");
                    reply = self.enter(&location, &host, &text);
                }
                let output = succeeded(&location, &command, reply);
                self.answer = output
                    .lines()
                    .map(|line| line.trim_end().to_owned())
                    .collect();
                self.typed += 1;
                return Some(Some((command, output)));
            }
        }
        Some(None)
    }

    /// Runs a command that is not on the page on `host`, and returns its output.
    ///
    /// # Panics
    /// Panics if the command fails.
    #[track_caller]
    pub fn types(&mut self, host: &str, line: &str) -> String {
        let location = format!("for {}: on {host}", self.page);
        let reply = self.enter(&location, host, line);
        succeeded(&location, line, reply)
    }

    fn enter(&mut self, location: &str, host: &str, line: &str) -> Reply {
        let description = format!("{location}: `{line}`");
        let entry = self.hosts.get_mut(host);
        let shell = &mut entry
            .unwrap_or_else(|| panic!("{description}: no such machine"))
            .shell;
        let token = &self.token;
        let reply = shell.enter(&description, line, |output| {
            if output.ends_with("[y/N] ") {
                return Some("y".to_owned());
            }
            let is_token_prompt = output.ends_with(": ") && output.contains("The token that");
            is_token_prompt.then(|| token.clone())
        });
        if let Reply::Ended(_, output) = &reply
            && let Some(token) = output.lines().find(|line| line.starts_with("hafleet-join-"))
        {
            token.trim().clone_into(&mut self.token);
        }
        reply
    }

    fn write(&self, host: &str, path: &str, text: &str) {
        let path = PathBuf::from(HERE).join(path);
        let machine = self.machine(host);
        let host_path = machine
            .systemd
            .file(path.to_str().expect("path should be UTF-8"));
        // Overwriting in place preserves the file's owner and permissions.
        match host_path.exists() {
            true => fs::write(&host_path, text).expect("file should be writable"),
            false => machine
                .systemd
                .write(path.to_str().expect("path should be UTF-8"), text),
        }
    }

    /// Waits until `hafleet status` on lb1 reports no problems.
    #[track_caller]
    pub fn wait_well(&self) {
        self.wait_status("lb1", "all is well");
    }

    /// Waits until the output of `hafleet status` on `host` contains `fragment`.
    #[track_caller]
    pub fn wait_status(&self, host: &str, fragment: &str) {
        wait_for(fragment, PATIENCE, || {
            let status = self
                .machine(host)
                .run("env", &["HOME=/root", "hafleet", "status"]);
            match status.text.contains(fragment) {
                true => Ok(()),
                false => Err(status.text),
            }
        });
    }
}

#[track_caller]
fn succeeded(location: &str, command: &str, reply: Reply) -> String {
    match reply {
        Reply::Ended(0, output) => output,
        Reply::Ended(code, output) => panic!("{location}: `{command}` exited with {code}:\n{output}"),
        Reply::More => panic!("{location}: `{command}` is incomplete"),
    }
}

fn number(name: &str) -> u8 {
    match name.strip_prefix("lb").map(str::parse) {
        Some(Ok(number)) => number,
        _ if name == "witness" => WITNESS,
        _ => panic!("no machine is named {name}"),
    }
}

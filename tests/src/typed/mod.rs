//! A reader of the manual who types what a page says, on machines with a fleet.
//!
//! CONTRIBUTING.md has the rules by which a page says what is typed where.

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

/// How long a fleet may take to be well.
const PATIENCE: Duration = Duration::from_secs(60);
/// Its machines.
pub const FLEET: [&str; 3] = ["lb1", "lb2", "lb3"];
/// The reader's spec before the page is read.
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

/// Somebody at the terminals of some machines, with a page.
#[derive(Debug)]
pub struct Reader {
    page: String,
    steps: VecDeque<Step>,
    typed: usize,
    /// What the last command of the page has said, but for the lines that were compared.
    answer: VecDeque<String>,
    /// The last that was printed.
    token: String,
    hosts: BTreeMap<String, Host>,
    servers: Vec<Backend>,
    environment: BTreeMap<String, String>,
    /// Where the machines are.
    pub site: Site,
}

#[derive(Debug)]
struct Host {
    shell: Shell,
    machine: Existing,
}

impl Reader {
    /// One of `docs/src/<page>`, without machines. The agents of those that come have `environment`.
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

    /// One with a fleet of lb1, lb2 and lb3, set up as "Getting started" says. None where no systemd can be booted here.
    pub fn with_fleet(page: &str) -> Option<Self> {
        Self::of(page, Site::of_manual(), BTreeMap::new()).set_up()
    }

    /// The same with this reader's site and machines.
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

    /// One whose `load_balancers` served before, and were taken over. None where no systemd can be booted here.
    pub fn with_adopted(page: &str, load_balancers: &[&str]) -> Option<Self> {
        let mut reader = Self::of(page, Site::of_manual(), BTreeMap::new());
        let serving = Site::serving();
        let files = [("haproxy/haproxy.cfg", serving.as_str())];
        for name in load_balancers {
            let (site, number) = (&reader.site, number(name));
            let machine = site.packaged_machine(number, Way::Debian, &files)?;
            reader.sit_down(machine);
            match reader.token.is_empty() {
                true => reader.types(name, "hafleet init --fleet shop"),
                false => reader.types(name, "hafleet init --join lb1"),
            };
            reader.types(name, "hafleet adopt --yes");
            reader.types("lb1", "hafleet node token");
        }
        reader.types("lb1", "hafleet adopt --merge --yes");
        reader.wait_well();
        Some(reader)
    }

    /// Puts up the machine `name`, which has hafleet's package and nothing of a fleet.
    pub fn add(&mut self, name: &str) -> Option<()> {
        let machine = self.site.new_machine(number(name), &self.environment)?;
        self.sit_down(machine);
        Some(())
    }

    fn sit_down(&mut self, machine: Existing) {
        let (name, shell) = (machine.name.clone(), Shell::start(&machine));
        self.hosts.insert(name, Host { shell, machine });
    }

    /// Loses the machine `name` with all that was on it. Another one has its place when the page comes to it.
    pub fn lose(&mut self, name: &str) {
        let lost = self.hosts.remove(name);
        assert!(lost.is_some(), "no machine is named {name}");
    }

    /// The machine `name`.
    pub fn machine(&self, name: &str) -> &Existing {
        let host = self.hosts.get(name);
        &host
            .unwrap_or_else(|| panic!("no machine is named {name}"))
            .machine
    }

    /// Starts a server outside, at an address such as the page has, that answers with its name.
    pub fn serve(&mut self, address: &str, name: &str) {
        let address = address.parse().expect("address should be IP:PORT");
        let server = Backend::start(&self.site.outside, address, name);
        self.servers.push(server);
    }

    /// Does what the page says next, until the command that begins with `command` has ended; what that said.
    ///
    /// # Panics
    /// When something does not work, or no such command follows.
    #[track_caller]
    pub fn follow_to(&mut self, command: &str) -> String {
        while let Some(done) = self.next() {
            if let Some((typed, said)) = done
                && typed.starts_with(command)
            {
                return said;
            }
        }
        panic!("{} has no further command that starts with `{command}`", self.page)
    }

    /// Does what the rest of the page says.
    ///
    /// # Panics
    /// When something does not work, or the page has no commands at all.
    #[track_caller]
    pub fn follow(&mut self) {
        while self.next().is_some() {}
        assert!(self.typed > 0, "{} has no commands", self.page);
        eprintln!("{}: {} commands succeeded", self.page, self.typed);
    }

    /// Does one thing that the page says. None at its end; else the command that has ended, and what it said.
    fn next(&mut self) -> Option<Option<(String, String)>> {
        let Step { line, host, act } = self.steps.pop_front()?;
        let place = format!("{}:{line}: on {host}", self.page);
        if !self.hosts.contains_key(&host) {
            self.add(&host).expect("systemd should boot on another machine");
        }
        match act {
            Act::Write(path, text) => self.write(&host, &path, &text),
            Act::Append(path, text) => {
                let before = self.machine(&host).read(&path);
                assert!(!before.is_empty(), "{place}: {path} is empty or missing");
                self.write(&host, &path, &format!("{before}\n{text}"));
            }
            Act::See(expected) => {
                let all = self.answer.clone();
                let at = all.iter().position(|line| is_like(line, &expected));
                let at = at.unwrap_or_else(|| {
                    panic!("{place}: `{expected}` is missing from the output or out of order:\n{all:#?}")
                });
                self.answer.drain(..=at);
            }
            Act::Type(text) => {
                let mut command = text.clone();
                let mut reply = self.enter(&place, &host, &text);
                while let Reply::More = reply {
                    let next = self.steps.pop_front();
                    let Some(Act::Type(text)) = next.map(|step| step.act) else {
                        panic!("{place}: `{command}` is incomplete");
                    };
                    command = format!("{command}\n{text}");
                    reply = self.enter(&place, &host, &text);
                }
                let said = succeeded(&place, &command, reply);
                self.answer = said
                    .lines()
                    .map(|line| line.trim_end().to_owned())
                    .collect();
                self.typed += 1;
                return Some(Some((command, said)));
            }
        }
        Some(None)
    }

    /// Types a line of the test's own on `host`, and gives what it said.
    ///
    /// # Panics
    /// When it fails.
    #[track_caller]
    pub fn types(&mut self, host: &str, line: &str) -> String {
        let place = format!("for {}: on {host}", self.page);
        let reply = self.enter(&place, host, line);
        succeeded(&place, line, reply)
    }

    fn enter(&mut self, place: &str, host: &str, line: &str) -> Reply {
        let what = format!("{place}: `{line}`");
        let found = self.hosts.get_mut(host);
        let shell = &mut found
            .unwrap_or_else(|| panic!("{what}: no such machine"))
            .shell;
        let token = &self.token;
        let reply = shell.enter(&what, line, |said| {
            if said.ends_with("[y/N] ") {
                return Some("y".to_owned());
            }
            let asks = said.ends_with(": ") && said.contains("The token that");
            asks.then(|| token.clone())
        });
        if let Reply::Ended(_, said) = &reply
            && let Some(token) = said.lines().find(|line| line.starts_with("hafleet-join-"))
        {
            token.trim().clone_into(&mut self.token);
        }
        reply
    }

    fn write(&self, host: &str, path: &str, text: &str) {
        let path = PathBuf::from(HERE).join(path);
        let machine = self.machine(host);
        let there = machine
            .systemd
            .file(path.to_str().expect("path should be UTF-8"));
        // A file that is there keeps its owner and its rights.
        match there.exists() {
            true => fs::write(&there, text).expect("file should be writable"),
            false => machine
                .systemd
                .write(path.to_str().expect("path should be UTF-8"), text),
        }
    }

    /// Waits until `hafleet status` on lb1 has nothing to complain of.
    #[track_caller]
    pub fn wait_well(&self) {
        self.wait_status("lb1", "all is well");
    }

    /// Waits until `hafleet status` on `host` says `words`.
    #[track_caller]
    pub fn wait_status(&self, host: &str, words: &str) {
        wait_for(words, PATIENCE, || {
            let status = self
                .machine(host)
                .run("env", &["HOME=/root", "hafleet", "status"]);
            match status.text.contains(words) {
                true => Ok(()),
                false => Err(status.text),
            }
        });
    }
}

#[track_caller]
fn succeeded(place: &str, command: &str, reply: Reply) -> String {
    match reply {
        Reply::Ended(0, said) => said,
        Reply::Ended(code, said) => panic!("{place}: `{command}` exited with {code}:\n{said}"),
        Reply::More => panic!("{place}: `{command}` is incomplete"),
    }
}

fn number(name: &str) -> u8 {
    match name.strip_prefix("lb").map(str::parse) {
        Some(Ok(number)) => number,
        _ if name == "witness" => WITNESS,
        _ => panic!("no machine is named {name}"),
    }
}

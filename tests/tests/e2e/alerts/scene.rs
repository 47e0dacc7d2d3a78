//! A fleet whose word is held against what really happens to it and to its clients.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1::problem::Level;
use hafleet_tests::backend::Backend;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::knot::Knot;
use hafleet_tests::prometheus::{Pace, Prometheus};
use hafleet_tests::request::ask_from;
use hafleet_tests::{Client, Fleet, is_long, wait_for};
use serde_json::Value;

/// What is told sooner or later is told so soon, unless its section in the book says why it cannot be.
pub(crate) const SOON: Duration = Duration::from_secs(15);

/// Ends what brought a problem about.
pub(crate) type Undo<'s> = Box<dyn FnOnce() + 's>;

/// What brings a problem about.
type Cause = for<'s> fn(&'s Scene<'_>) -> Undo<'s>;

/// A section of the list of problems in the book.
pub(crate) struct Entry {
    /// Its heading.
    pub(crate) id: &'static str,
    within: Duration,
    clients: fn(&Scene<'_>) -> bool,
    cause: Cause,
}

/// The section `id`, whose problem `cause` brings about, and is told soon. It is about all who ask at port 8080.
pub(crate) const fn entry(id: &'static str, cause: Cause) -> Entry {
    Entry {
        id,
        within: SOON,
        clients: |scene| scene.any_fails(8080),
        cause,
    }
}

impl Entry {
    /// The same, which is told within another time.
    pub(crate) const fn within(self, within: Duration) -> Self {
        Self { within, ..self }
    }

    /// The same, where `clients` is whether those whom it is about get errors.
    pub(crate) const fn clients(self, clients: fn(&Scene<'_>) -> bool) -> Self {
        Self { clients, ..self }
    }
}

/// A watched fleet with a spec, in which all is well between two causes.
pub(crate) struct Scene<'f> {
    pub(crate) fleet: &'f Fleet,
    pub(crate) prometheus: Prometheus<'f>,
    /// What it runs when all is well.
    pub(crate) spec: String,
    servers: RefCell<BTreeMap<u16, Backend>>,
    /// Further backends, by name.
    backends: RefCell<BTreeMap<&'static str, String>>,
    /// What agents are told beside their settings, by node.
    parts: RefCell<BTreeMap<usize, Vec<String>>>,
    /// Where its names are, if it has any.
    pub(crate) knot: RefCell<Option<Knot>>,
    /// The node that nobody can ask at the moment.
    pub(crate) away: Cell<Option<usize>>,
}

/// Where somebody learns of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Status,
    Check,
    Metric,
    Page,
}

impl Place {
    /// The quickest to ask first.
    const ALL: [Self; 4] = [Self::Status, Self::Metric, Self::Page, Self::Check];
}

impl<'f> Scene<'f> {
    /// Has `fleet` run `spec` with servers outside on `ports`, and Prometheus watch it.
    pub(crate) fn set(fleet: &'f Fleet, spec: String, ports: &[u16]) -> Self {
        let servers = ports
            .iter()
            .copied()
            .zip(fleet.start_servers(ports.iter().copied()));
        let scene = Self {
            fleet,
            prometheus: Prometheus::start(fleet, Pace::Hurried),
            servers: RefCell::new(servers.collect()),
            backends: RefCell::default(),
            parts: RefCell::default(),
            knot: RefCell::default(),
            away: Cell::new(None),
            spec,
        };
        fleet.apply_everywhere(1, &scene.spec);
        let count = fleet.numbers().len();
        scene
            .prometheus
            .wait("all agents are scraped", "up == 1", count);
        scene.is_well();
        scene
    }

    /// Brings all of `entries` about, one right after the other, and undoes them. Each has to be told wherever somebody looks, with an
    /// alert for each problem, and to be over when its cause is.
    pub(crate) fn walk(&self, entries: &[Entry]) {
        let undo: Vec<_> = entries.iter().map(|entry| (entry.cause)(self)).collect();
        self.are_told(entries);
        undo.into_iter().rev().for_each(|undo| undo());
        self.is_well();
    }

    fn are_told(&self, entries: &[Entry]) {
        let open = |entry: &Entry| Place::ALL.map(|place| (entry.id, place));
        let mut open: BTreeSet<_> = entries.iter().flat_map(open).collect();
        let mut levels = BTreeMap::new();
        let within = entries.iter().map(|entry| entry.within).max();
        // Other tests take half of the machine.
        let limit = within.unwrap_or(SOON) * if is_long() { 1 } else { 2 };
        wait_for("every channel reports the problems", limit, || {
            let told = self.told()?;
            for (id, (level, _)) in &told {
                levels.insert(id.clone(), *level);
            }
            // What is only information has no alert and does not stand on the page.
            open.retain(|(id, place)| {
                let is_spared = matches!(place, Place::Metric | Place::Page);
                !is_spared || levels.get(*id) != Some(&Level::Information)
            });
            let places: BTreeSet<_> = open.iter().map(|(_, place)| *place).collect();
            for place in places {
                let seen = self.seen(place, &told);
                open.retain(|(id, open)| *open != place || !seen.contains(*id));
            }
            match open.is_empty() {
                true => Ok(()),
                false => Err(format!("{open:?} are missing in {told:?}")),
            }
        });
        for entry in entries {
            let is_critical = levels.get(entry.id) == Some(&Level::Critical);
            assert_eq!(
                (entry.clients)(self),
                is_critical,
                "{}: a problem must be critical exactly when clients get errors",
                entry.id
            );
        }
        self.alerts_fit();
    }

    /// Waits until there is one alert for each problem, and none beside, of the same severity.
    pub(crate) fn alerts_fit(&self) {
        wait_for("each problem has one alert", PATIENCE, || {
            let severities = |expression: &str| {
                let series = self.prometheus.series(expression).into_iter();
                let severity = |one: Value| one["metric"]["severity"].as_str().map(str::to_owned);
                let mut severities: Vec<_> = series.map(severity).collect();
                severities.sort();
                severities
            };
            let problems = severities("hafleet:problem");
            let alerts = severities("ALERTS{alertstate=\"firing\"}");
            match problems == alerts {
                true => Ok(()),
                false => Err(format!(
                    "{:#?} for {:#?}",
                    self.prometheus.series("ALERTS"),
                    self.prometheus.series("hafleet:problem")
                )),
            }
        });
    }

    /// Waits until nobody says anything.
    pub(crate) fn is_well(&self) {
        wait_for("the fleet is healthy", PATIENCE, || {
            let told = self.told()?;
            for place in Place::ALL {
                let seen = self.seen(place, &told);
                if !seen.is_empty() {
                    return Err(format!("{place:?}: {seen:?} {told:?}"));
                }
            }
            match self.prometheus.series("ALERTS") {
                firing if firing.is_empty() => Ok(()),
                firing => Err(format!("{firing:?}")),
            }
        });
    }

    /// The problems of `status` by id, each with its level and one of its sentences.
    fn told(&self) -> Result<BTreeMap<String, (Level, String)>, String> {
        let status = self.client().status()?;
        let problems = status.problems.into_iter();
        let problems = problems.map(|one| (one.id.clone(), (one.level(), one.sentence)));
        Ok(problems.collect())
    }

    /// The problems that are seen at `place`; on the page, which of those that are `told`.
    fn seen(&self, place: Place, told: &BTreeMap<String, (Level, String)>) -> BTreeSet<String> {
        let id = |one: &Value| one["id"].as_str().map(str::to_owned);
        match place {
            Place::Status => told.keys().cloned().collect(),
            Place::Check => {
                let check = self.client().run(&["check", "health", "--output", "json"]);
                let check: Value = serde_json::from_str(&check.stdout).unwrap_or_default();
                let problems = check["problems"].as_array().into_iter().flatten();
                problems.filter_map(id).collect()
            }
            Place::Metric => {
                let series = self.prometheus.series("hafleet:problem");
                series.iter().filter_map(|one| id(&one["metric"])).collect()
            }
            Place::Page => {
                let page = self.page();
                let shown = told.iter();
                let shown = shown.filter(|(_, (_, sentence))| page.contains(sentence));
                shown.map(|(id, _)| id.clone()).collect()
            }
        }
    }

    /// The first page of the dashboard.
    fn page(&self) -> String {
        let identity = self.fleet.authority().directory().with_file_name("ada");
        let asked = self.there()[0];
        let mut curl = Command::new("curl");
        curl.args(["-sk", "--max-time", "10", "--cert"]);
        curl.arg(identity.join("cert.pem")).arg("--key");
        curl.arg(identity.join("key.pem"));
        curl.arg(format!(
            "https://{}:7443/fleet",
            self.fleet.node(asked).address()
        ));
        let page = self.fleet.client().finish(curl).stdout;
        page.replace("&quot;", "\"")
            .replace("&lt;", "<")
            .replace("&gt;", ">")
            .replace("&amp;", "&")
    }

    fn there(&self) -> Vec<usize> {
        match self.away.get() {
            Some(away) => self.fleet.but(&[away]),
            None => self.fleet.numbers(),
        }
    }

    /// An administrator who asks nodes that are there.
    pub(crate) fn client(&self) -> Client<'_> {
        self.fleet.client_as("ada", &self.there())
    }

    /// Whether any of the nodes `numbers` fails a client who asks at `port`.
    pub(crate) fn fail(&self, numbers: &[usize], port: u16) -> bool {
        let limit = Duration::from_secs(2);
        let ask = |number: &usize| {
            let address = (self.fleet.node(*number).address(), port).into();
            (0..4).any(|_| ask_from(self.fleet.outside(), address, limit).is_err())
        };
        numbers.iter().any(ask)
    }

    /// Whether any load balancer fails a client who asks at `port`.
    pub(crate) fn any_fails(&self, port: u16) -> bool {
        self.fail(&self.fleet.numbers(), port)
    }

    /// The server on `port` ends.
    pub(crate) fn stop_server<'s>(&'s self, port: u16) -> Undo<'s> {
        self.servers.borrow_mut().remove(&port);
        Box::new(move || {
            let started = self.fleet.start_servers([port]).remove(0);
            self.servers.borrow_mut().insert(port, started);
        })
    }

    /// Node `number` has `words` in its agent's file from now on.
    pub(crate) fn write_into_file<'s>(&'s self, number: usize, words: String) -> Undo<'s> {
        let mut parts = self.parts.borrow_mut();
        parts.entry(number).or_default().push(words.clone());
        drop(parts);
        self.restart(number);
        Box::new(move || {
            let mut parts = self.parts.borrow_mut();
            parts
                .entry(number)
                .or_default()
                .retain(|part| *part != words);
            drop(parts);
            self.restart(number);
        })
    }

    fn restart(&self, number: usize) {
        let node = self.fleet.node(number);
        let mut settings = node.settings().clone();
        let parts = self.parts.borrow().get(&number).cloned();
        settings.parts.extend(parts.unwrap_or_default());
        node.terminate_agent();
        node.start_agent_as(&settings);
        // One that has just begun cannot say goodbye yet.
        self.fleet.wait_formed();
    }

    /// Runs a program on node `number`.
    pub(crate) fn on(&self, number: usize, words: &str) {
        let mut words = words.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        let client = Client {
            namespace: Some(self.fleet.node(number).namespace()),
            ..self.fleet.client()
        };
        command.args(words);
        client.finish(command).expect_code(0);
    }

    /// Runs `hafleet`, which has to do what it is asked.
    pub(crate) fn run(&self, words: &str) {
        let words: Vec<_> = words.split(' ').collect();
        self.client().run(&words).expect_code(0);
    }

    /// The spec has the backend `name` too, as `text` says, until that is undone.
    pub(crate) fn add<'s>(&'s self, name: &'static str, text: &str) -> Undo<'s> {
        let apply = || {
            let backends: String = self.backends.borrow().values().cloned().collect();
            self.apply(&format!("{}{backends}", self.spec));
        };
        self.backends.borrow_mut().insert(name, text.to_owned());
        apply();
        Box::new(move || {
            self.backends.borrow_mut().remove(name);
            apply();
        })
    }

    /// Applies `spec` and waits until it is stored.
    pub(crate) fn apply(&self, spec: &str) -> String {
        hafleet_tests::fleet::written(&self.client().apply(spec, &[]))
    }
}

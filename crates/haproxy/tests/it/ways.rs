//! What an ordinary HAProxy with servers does with a request is what a dry run says.

use std::path::PathBuf;
use std::time::Duration;

use hafleet_haproxy::check::Checker;
use hafleet_haproxy::dry_run::{Difference, End, Subject, Way};
use hafleet_haproxy::{Binary, Sandbox, render};
use hafleet_model::Spec;
use hafleet_model::spec::{RouteTest, Standing, load};

use crate::sandbox::{Home, settings_in};

/// The hafleet that this was built with, or that `HAFLEET_BIN` names: HAProxy answers in its sandbox.
fn hafleet() -> PathBuf {
    let named = std::env::var_os("HAFLEET_BIN").map(PathBuf::from);
    let own = std::env::current_exe().unwrap();
    let beside = || own.ancestors().nth(2).unwrap().join("hafleet");
    let program = named.unwrap_or_else(beside);
    assert!(program.is_file(), "{program:?} is missing: build hafleet first");
    program
}

/// The ways that the requests of `tests` take by `spec`.
pub(crate) async fn ways(home: &Home, spec: &str, tests: &[RouteTest]) -> Vec<Way> {
    let loaded = load(spec).unwrap();
    let node = settings_in(home.path()).node;
    let rendered = render(&loaded.spec, &node, &Sandbox::none()).unwrap();
    let (binary, sandbox) = (Binary::find(None).await.unwrap(), Sandbox::of(hafleet()));
    let checker = Checker {
        binary: &binary,
        sandbox: &sandbox,
        socket: &home.path().join("none.sock"),
        dir: home.path(),
        certificates: &[],
        hidden: &[],
        deadline: Duration::from_secs(30),
    };
    let subject = Subject {
        rendered: &rendered,
        frontends: &loaded.spec.frontends,
        standing: Standing::MayApply,
    };
    let ways = checker.ways(subject, tests).await.unwrap();
    ways.into_iter().map(Result::unwrap).collect()
}

/// A request, and what became of it with servers.
pub(crate) struct Asked {
    pub(crate) test: RouteTest,
    became: Became,
}

enum Became {
    /// The status, where the client was sent, and the body.
    Answer(String),
    /// The backend whose server was reached; none for a connection that was closed.
    Connection(Option<String>),
}

impl Asked {
    /// What `curl` was told when it had these arguments.
    pub(crate) fn of_curl(arguments: &str, answer: String) -> Self {
        let mut test = RouteTest {
            from: Some("127.0.0.1".parse().unwrap()),
            ..RouteTest::default()
        };
        let mut words = arguments.split(' ');
        while let Some(word) = words.next() {
            match word {
                "--interface" => test.from = words.next().map(|from| from.parse().unwrap()),
                "-X" => test.method = words.next().map(str::to_owned),
                "-H" => {
                    let (name, value) = words.next().unwrap().split_once(':').unwrap();
                    test.headers.insert(name.into(), value.into());
                }
                "-u" => {
                    assert_eq!(words.next(), Some("ada:change-me"));
                    let value = "Basic YWRhOmNoYW5nZS1tZQ==".to_owned();
                    test.headers.insert("Authorization".into(), value);
                }
                "--cert" => drop(words.next()),
                "--http2" => {}
                url => test.url = url.to_owned(),
            }
        }
        Self {
            test,
            became: Became::Answer(answer),
        }
    }

    /// A connection to `port`, which reached `backend` or was closed.
    pub(crate) fn of_tcp(from: &str, port: u16, backend: Option<String>) -> Self {
        Self {
            test: RouteTest {
                from: Some(from.parse().unwrap()),
                ..RouteTest::asking(format!("tcp://lb:{port}"))
            },
            became: Became::Connection(backend),
        }
    }

    /// Expects the same of `way`, by the servers of `spec`.
    pub(crate) fn expect(&self, spec: &Spec, way: &Way) {
        let said = || format!("{:?}: {way:?}", self.test);
        let answer = match &self.became {
            Became::Answer(answer) => answer,
            Became::Connection(backend) => {
                let is_served = way.end == End::Server;
                assert_eq!(way.backend.as_ref(), backend.as_ref(), "{}", said());
                assert_eq!(is_served, backend.is_some(), "{}", said());
                return;
            }
        };
        let counts = way
            .differences
            .iter()
            .any(|(_, difference)| *difference == Difference::Count);
        if answer.starts_with("429") && counts {
            return;
        }
        match &way.end {
            End::Server => {
                let mut backends = spec.backends.iter();
                let backend = backends.find(|one| Some(&one.name) == way.backend.as_ref());
                let mut servers = backend.unwrap().servers.iter();
                let is_there = |name: &str| answer.starts_with(&format!("200 {name}/"));
                assert!(
                    servers.any(|one| is_there(&one.name)),
                    "{answer}: {}",
                    said()
                );
            }
            End::Answer { status, .. } => {
                let expected = format!("{status} {}", way.redirect().unwrap_or_default());
                assert!(answer.starts_with(&expected), "{answer}: {}", said());
            }
            End::Refused => panic!("{answer}: {}", said()),
        }
    }
}

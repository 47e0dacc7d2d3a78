//! Helpers that compare a dry run with a real HAProxy. A dry run sends test requests through a sandboxed HAProxy and
//! returns a *trace* of how each request was routed.

use std::path::PathBuf;
use std::time::Duration;

use hafleet_haproxy::check::Checker;
use hafleet_haproxy::dry_run::{
    DryRunDifference, DryRunInput, FleetState, RouteOutcome, RouteTrace,
};
use hafleet_haproxy::{Binary, Sandbox, render};
use hafleet_model::Spec;
use hafleet_model::spec::{RouteTest, SpecPermission, load};

use crate::harness::{Home, settings_in};

/// Returns the path of the `hafleet` binary, which `Sandbox` executes.
fn hafleet_binary() -> PathBuf {
    let from_env = std::env::var_os("HAFLEET_BIN").map(PathBuf::from);
    let test_binary = std::env::current_exe().unwrap();
    let in_target_dir = || test_binary.ancestors().nth(2).unwrap().join("hafleet");
    let binary_path = from_env.unwrap_or_else(in_target_dir);
    assert!(
        binary_path.is_file(),
        "{binary_path:?} is missing: build hafleet first"
    );
    binary_path
}

/// Performs a dry run of `tests`. For each test, returns one trace per HTTP version.
pub(crate) async fn trace_requests(
    home: &Home,
    spec: &str,
    tests: &[RouteTest],
) -> Vec<Vec<RouteTrace>> {
    let loaded = load(spec).unwrap();
    let node = settings_in(home.path()).node;
    let rendered = render(&loaded.spec, &node, &Sandbox::none()).unwrap();
    let binary = Binary::find(None).await.unwrap();
    let sandbox = Sandbox::with_executable(hafleet_binary());
    let checker = Checker {
        binary: &binary,
        sandbox: &sandbox,
        socket: &home.path().join("none.sock"),
        dir: home.path(),
        certificates: &[],
        hidden: &[],
        timeout: Duration::from_secs(30),
    };
    let input = DryRunInput {
        rendered: &rendered,
        loaded: &loaded,
        state: FleetState::Ignored,
        frontends: &loaded.spec.frontends,
        permission: SpecPermission::Apply,
    };
    let traces = checker.trace_routes(input, tests).await.unwrap();
    traces.into_iter().map(Result::unwrap).collect()
}

/// A request that was sent to a real HAProxy, and its result.
pub(crate) struct ObservedRequest {
    /// The same request, as input for a dry run.
    pub(crate) test: RouteTest,
    result: ObservedResult,
}

enum ObservedResult {
    /// An HTTP response as `<status> <redirect location><body>`.
    Response(String),
    /// The backend that was reached, or `None` if the connection was closed.
    Connection(Option<String>),
}

impl ObservedRequest {
    /// Translates curl's space-separated `arguments` into a routing test, and pairs that test with curl's `response`.
    pub(crate) fn from_curl(arguments: &str, response: String) -> Self {
        let mut test = RouteTest {
            from: Some("127.0.0.1".parse().unwrap()),
            ..RouteTest::default()
        };
        let mut tokens = arguments.split(' ');
        while let Some(token) = tokens.next() {
            match token {
                "--interface" => test.from = tokens.next().map(|from| from.parse().unwrap()),
                "-X" => test.method = tokens.next().map(str::to_owned),
                "-H" => {
                    let (name, value) = tokens.next().unwrap().split_once(':').unwrap();
                    test.headers.insert(name.into(), value.into());
                }
                "-u" => {
                    assert_eq!(tokens.next(), Some("ada:change-me"));
                    let base64_credentials = "Basic YWRhOmNoYW5nZS1tZQ==".to_owned();
                    test.headers
                        .insert("Authorization".into(), base64_credentials);
                }
                // Ignore `--cert` and `--http2`, which a routing test cannot express.
                "--cert" => drop(tokens.next()),
                "--http2" => {}
                url => test.url = url.to_owned(),
            }
        }
        Self {
            test,
            result: ObservedResult::Response(response),
        }
    }

    /// Records a connection from the address `from` to `port`. `backend` is `None` if HAProxy closed the connection.
    pub(crate) fn from_tcp(from: &str, port: u16, backend: Option<String>) -> Self {
        Self {
            test: RouteTest {
                from: Some(from.parse().unwrap()),
                ..RouteTest::for_url(format!("tcp://lb:{port}"))
            },
            result: ObservedResult::Connection(backend),
        }
    }

    /// Asserts that `trace` predicts the observed result. `spec` provides the server names.
    pub(crate) fn assert_matches(&self, spec: &Spec, trace: &RouteTrace) {
        let context = || format!("{:?}: {trace:?}", self.test);
        let response = match &self.result {
            ObservedResult::Response(response) => response,
            ObservedResult::Connection(backend) => {
                let is_served = trace.outcome == RouteOutcome::Server;
                assert_eq!(trace.backend.as_ref(), backend.as_ref(), "{}", context());
                assert_eq!(is_served, backend.is_some(), "{}", context());
                return;
            }
        };
        let depends_on_counters = trace
            .differences
            .iter()
            .any(|(_, difference)| *difference == DryRunDifference::Counter);
        // A dry run does not count requests, so it cannot predict a rate limit.
        if response.starts_with("429") && depends_on_counters {
            return;
        }
        match &trace.outcome {
            RouteOutcome::Server => {
                let mut backends = spec.backends.iter();
                let backend =
                    backends.find(|candidate| Some(&candidate.name) == trace.backend.as_ref());
                let mut servers = backend.unwrap().servers.iter();
                // A test server's response body starts with its name and a slash.
                let is_from_server = |name: &str| response.starts_with(&format!("200 {name}/"));
                assert!(
                    servers.any(|server| is_from_server(&server.name)),
                    "{response}: {}",
                    context()
                );
            }
            RouteOutcome::LocalResponse { status, .. } => {
                let expected = format!("{status} {}", trace.redirect().unwrap_or_default());
                assert!(response.starts_with(&expected), "{response}: {}", context());
            }
            RouteOutcome::Closed => panic!("{response}: {}", context()),
        }
    }
}

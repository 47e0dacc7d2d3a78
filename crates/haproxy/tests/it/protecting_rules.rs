//! An access rule or rate limit matches every request that the same conditions match in a route.
//!
//! Each generated case gets one frontend with a route, and one for each kind of protecting rule. The tests have no model
//! of matching: HAProxy's route decides which requests the other frontends must reject.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use hafleet_haproxy::Proxy;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;

use crate::access_matching::proxy_without_pcre;
use crate::harness::{Home, apply, sandboxed};

/// Each condition, and the number of cases for it. Paths get the most, because only they are normalised.
#[rustfmt::skip]
const CONDITIONS: [(&str, usize); 15] = [
    ("path", 20), ("path_prefix", 20), ("path_suffix", 12), ("path_regex", 16), ("except_paths", 6), ("host", 3), ("hosts", 3),
    ("except_hosts", 3), ("methods", 3), ("headers", 4), ("except_headers", 3), ("query", 4), ("cookies", 4), ("networks", 2),
    ("except_networks", 2),
];
const REQUESTS_PER_CASE: usize = 16;
const ROUTED: u16 = 202;

/// The frontends of a case, in the order of their ports.
const RULES: [&str; 5] = [
    "route",
    "access rule",
    "frontend limit",
    "host limit",
    "backend limit",
];

#[rustfmt::skip]
const PATH_PIECES: &[&str] = &[
    "/", "/", "/", "/a", "/b", "a", "B", "1", ".", "/.", "/..", ";", ";v=1", "\\", "+", ":", "%", "%2F", "%5c", "%2e", "%20", "%23",
    "%3F", "%3b", "%00", "%25", "%252f", "%41", "%C3%A9",
];
const SUFFIXES: &[&str] = &[
    ".css", ".PHP", "/metrics", "/a/b", "a/", "/", ".", "/..", "2F", "0",
];
/// Regexes, each with the start of a path that it may match.
#[rustfmt::skip]
const REGEXES: &[(&str, &str)] = &[
    ("^/p/[^/]+/v", "/p/a%2Fb/v"), ("%20", "/a%20"), (";v=", "/a;v="), ("^/[^a-z]", "/B"), ("^/(?!a)", "/%61"), ("//", "/a//"),
    (r"\\", "/a\\"), ("^/.{7}", "/%41%41%41"), ("[^/]$", "/a"), ("^/a/[^/]*$", "/a/"),
];
const HOST_PATTERNS: &[&str] = &["a.test", "B.Test.", "*.test", "*.a.test", "::1"];
#[rustfmt::skip]
const HOSTS: &[&str] = &["a.test", "A.TEST.:80", "b.test", "b.test:", "x.a.test", ".a.test", "x.y.a.test..", "[::1]:80", "c.test,a.test", "other"];
const METHODS: &[&str] = &["GET", "POST", "get", "PURGE", "Purge"];
const VALUES: &[&str] = &["a", "A", "a+b", "a%20b", "a,b", "b,a", "%61", ""];

#[derive(Debug, Clone)]
struct Request {
    client: Ipv4Addr,
    method: &'static str,
    host: &'static str,
    path: String,
    /// The values of the query parameter, the header and the cookie `v`, each of which appears once per value.
    values: Vec<&'static str>,
}

impl Request {
    async fn status(&self, port: u16) -> u16 {
        let Self {
            method, host, path, ..
        } = self;
        let each = |before: &str, after: &str| -> String {
            self.values
                .iter()
                .flat_map(|value| [before, value, after])
                .collect()
        };
        let (query, headers, cookies) = (each("v=", "&"), each("V: ", "\r\n"), each("v=", "; "));
        let head = format!(
            "{method} {path}?{query} HTTP/1.1\r\nHost: {host}\r\n{headers}Cookie: {cookies}\r\nConnection: close\r\n\r\n"
        );
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((self.client, 0).into()).unwrap();
        let mut stream = socket
            .connect((Ipv4Addr::LOCALHOST, port).into())
            .await
            .unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).await.unwrap();
        let start = String::from_utf8_lossy(&start);
        start.split_once(' ').unwrap().1.parse().unwrap()
    }
}

#[derive(Debug)]
struct Case {
    field: &'static str,
    value: Value,
    requests: Vec<Request>,
}

fn pieces(count: std::ops::Range<usize>) -> impl Strategy<Value = String> {
    vec(select(PATH_PIECES), count).prop_map(|pieces| pieces.concat())
}

/// Generates a value for the condition `field`, and a text from which the paths of requests are built.
fn any_value(field: &str) -> BoxedStrategy<(Value, String)> {
    let path = pieces(0..6).prop_map(|rest| format!("/{rest}"));
    let without_path = |value: Value| (value, "/".to_owned());
    let list = |items: &'static [&'static str]| {
        subsequence(items, 1..3)
            .prop_map(move |items| without_path(json!(items)))
            .boxed()
    };
    match field {
        "path" | "path_prefix" => path.prop_map(|path| (json!(path), path)).boxed(),
        "except_paths" => select(&["/a", "/A/", "/a/b"][..])
            .prop_map(|path| (json!([path]), "/a".to_owned()))
            .boxed(),
        "path_suffix" => select(SUFFIXES)
            .prop_map(|suffix| (json!([suffix]), suffix.to_owned()))
            .boxed(),
        "path_regex" => select(REGEXES)
            .prop_map(|(regex, path)| (json!(regex), path.to_owned()))
            .boxed(),
        "host" => select(HOST_PATTERNS)
            .prop_map(move |host| without_path(json!(host)))
            .boxed(),
        "hosts" | "except_hosts" => list(HOST_PATTERNS),
        "methods" => list(&["GET", "POST", "PURGE"]),
        "networks" | "except_networks" => list(&["127.0.0.2", "127.0.0.2/31", "::1"]),
        _ => {
            let patterns = [json!({"contains": ["A"]}), json!({"regex": "^a.b$"})];
            let values = [json!(null), json!("a"), json!("a b"), json!("a,b")];
            let values: Vec<_> = values.into_iter().chain(patterns).collect();
            select(values)
                .prop_map(move |value| without_path(json!({"v": value})))
                .boxed()
        }
    }
}

/// Generates requests whose path contains `text`.
fn any_request(text: String) -> impl Strategy<Value = Request> {
    let before = prop_oneof![Just(String::new()), pieces(1..4)];
    let after = prop_oneof![2 => Just(String::new()), 1 => pieces(1..4), 1 => pieces(0..4).prop_map(|rest| format!("/{rest}"))];
    let path = (before, after).prop_map(move |(before, after)| {
        let path = format!("{before}{text}{after}");
        format!("/{}", path.strip_prefix('/').unwrap_or(&path))
    });
    let values = vec(select(VALUES), 0..3);
    (1..4_u8, select(METHODS), select(HOSTS), path, values).prop_map(
        |(client, method, host, path, values)| Request {
            client: Ipv4Addr::new(127, 0, 0, client),
            method,
            host,
            path,
            values,
        },
    )
}

/// Generates the cases from a fixed seed.
fn cases() -> Vec<Case> {
    let mut runner = TestRunner::deterministic();
    let fields = CONDITIONS
        .into_iter()
        .flat_map(|(field, count)| std::iter::repeat_n(field, count));
    let cases = fields.map(|field| {
        let (value, text) = any_value(field).new_tree(&mut runner).unwrap().current();
        let requests = vec(any_request(text), REQUESTS_PER_CASE);
        let requests = requests.new_tree(&mut runner).unwrap().current();
        Case {
            field,
            value,
            requests,
        }
    });
    cases.collect()
}

fn port(case: usize, rule: usize) -> u16 {
    u16::try_from(10_000 + case * RULES.len() + rule).unwrap()
}

fn spec(cases: &[Case]) -> String {
    let respond = |status: u16| [format!("http-request return status {status}")];
    let mut frontends = Vec::new();
    let mut backends = vec![
        json!({"name": "routed", "raw": respond(ROUTED)}),
        json!({"name": "other", "raw": respond(200)}),
    ];
    for (index, case) in cases.iter().enumerate() {
        let with_condition = |mut rule: Value| {
            rule[case.field] = case.value.clone();
            [rule]
        };
        let limits = with_condition(json!({"requests": 1, "per": "1h"}));
        let limited = format!("limited{index}");
        // A backend without servers responds with 503, after its limits.
        backends.push(json!({"name": limited, "rate_limits": limits}));
        let fields = [
            json!({"routes": with_condition(json!({"backend": "routed"}))}),
            json!({"access": with_condition(json!({"deny": "all"}))}),
            json!({"rate_limits": limits}),
            json!({"host_policies": [{"hosts": ["*.test", "::1", "other"], "rate_limits": limits}]}),
            json!({"default_backend": limited}),
        ];
        for (rule, mut frontend) in fields.into_iter().enumerate() {
            let port = port(index, rule);
            frontend["name"] = json!(format!("web{port}"));
            frontend["binds"] = json!([{"address": "127.0.0.1", "port": port}]);
            if frontend["default_backend"].is_null() {
                frontend["default_backend"] = json!("other");
            }
            frontends.push(frontend);
        }
    }
    json!({"version": 1, "global": {"threads": 1}, "frontends": frontends, "backends": backends})
        .to_string()
}

async fn assert_rules_cover_routes(mut proxy: Proxy) {
    let cases = cases();
    apply(&mut proxy, &spec(&cases), 1).await;
    let mut misses = Vec::new();
    let mut denials = BTreeMap::from(CONDITIONS.map(|(field, _)| (field, 0)));
    for (
        index,
        Case {
            field,
            value,
            requests,
        },
    ) in cases.iter().enumerate()
    {
        for request in requests {
            if request.status(port(index, 0)).await != ROUTED {
                continue;
            }
            for (rule, name) in RULES.iter().enumerate().skip(1) {
                // A limit admits a client's first request. Status 400 rejects a request that cannot be normalised.
                let is_rejected = |status| [400, 403, 429].contains(&status);
                let mut status = request.status(port(index, rule)).await;
                if !is_rejected(status) {
                    status = request.status(port(index, rule)).await;
                }
                if !is_rejected(status) {
                    misses.push(format!(
                        "{name} with {field}: {value}: {status} for {request:?}"
                    ));
                }
                *denials.get_mut(field).unwrap() += usize::from(status == 403);
            }
        }
    }
    assert!(misses.is_empty(), "{}", misses.join("\n"));
    assert!(
        denials.values().all(|count| *count >= 3),
        "a condition is hardly tested: {denials:?}"
    );
}

#[test]
fn protecting_rules_match_whatever_a_route_matches() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        assert_rules_cover_routes(proxy).await;
    });
}

#[test]
fn protecting_rules_match_whatever_a_route_matches_without_pcre() {
    sandboxed(async || {
        let home = Home::new();
        assert_rules_cover_routes(proxy_without_pcre(&home).await).await;
    });
}

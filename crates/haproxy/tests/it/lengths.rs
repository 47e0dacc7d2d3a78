//! Every value that `apply` accepts works at its greatest length, also with messages that fill HAProxy's buffers.

use hafleet_haproxy::Proxy;
use hafleet_model::spec::{SpecPermission, check_proposal, load};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{Response, curl, echo_backends, get};

/// The size of a body that fills any buffer.
const LARGE: usize = 100_000;
/// The number of times that each message is sent. Whether a buffer is full depends on timing.
const ROUNDS: usize = 5;
const PASSWORD_HASH: &str = "$5$rounds=1000$spelling$7fJT3M/DA9FLdxwoaRDOO474g4dsob73noA7M9dp5p1";

/// A spec in which `VALUE` stands for the text under test.
struct Template(String);

impl Template {
    fn new(frontend: &str, backend: &str) -> Self {
        Self(format!(
            "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], forwarded: true, default_backend: app, {frontend}}}]
backends: [{{name: app, servers: [{{name: s, address: 127.0.0.1, port: 9000}}], {backend}}}]"
        ))
    }

    fn with_route(fields: &str) -> Self {
        Self::new(&format!("routes: [{{path_prefix: /x, {fields}}}]"), "")
    }

    fn spec(&self, value: &str) -> String {
        self.0.replace("VALUE", value)
    }

    fn rejection(&self, length: usize) -> Option<String> {
        let loaded = load(&self.spec(&"v".repeat(length)));
        let checked =
            loaded.and_then(|loaded| check_proposal(&loaded, SpecPermission::Apply, None));
        checked.err().map(|errors| errors.to_string())
    }

    /// Applies the spec with the longest accepted value, and returns that value.
    async fn apply_longest(&self, proxy: &mut Proxy, sequence: u64) -> String {
        assert_eq!(self.rejection(1), None);
        let lengths = Vec::from_iter(1..LARGE);
        let longest = lengths.partition_point(|length| self.rejection(*length).is_none());
        let rejection = self.rejection(longest + 1).unwrap_or_default();
        assert!(
            ["at most 15000", "at most 3800", "up to 128"]
                .iter()
                .any(|limit| rejection.contains(limit)),
            "{}\nhas no stated limit: {rejection:.300}",
            self.0
        );
        let value = "v".repeat(longest);
        apply(proxy, &self.spec(&value), sequence).await;
        value
    }
}

/// Starts a server on port 9000 that sends each request's head back, at the start of a large body.
async fn spawn_large_app() {
    let listener = TcpListener::bind("127.0.0.1:9000").await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond_with_large_body(stream));
        }
    });
}

async fn respond_with_large_body(mut stream: TcpStream) -> std::io::Result<()> {
    let mut reader = tokio::io::BufReader::new(&mut stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(reader.read_u8().await?.into());
    }
    if head.contains(&format!("content-length: {LARGE}")) {
        reader.read_exact(&mut vec![0; LARGE]).await?;
    }
    let body = head + &"b".repeat(LARGE);
    let length = body.len();
    let response =
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await
}

/// Posts `body_size` bytes with a large cookie to `/x/y`, over HTTP/1.1 and HTTP/2, and returns the responses.
async fn post(body_size: usize) -> Vec<Response> {
    let (body, cookie) = ("b".repeat(body_size), format!("c={}", "c".repeat(14_000)));
    let send = move |version| {
        let headers = ["-H", "Origin: https://app.test", "-H", "Expect:"];
        let request = [version, "-b", &cookie, "-d", &body, "127.0.0.1:8080/x/y"];
        curl(&[&headers[..], &request].concat())
    };
    let versions = ["--http1.1", "--http2-prior-knowledge"].repeat(ROUNDS);
    let posts = tokio::task::spawn_blocking(move || versions.into_iter().map(send).collect());
    posts.await.unwrap()
}

/// Asserts that each template's longest value reaches the client or the server whole, with the given status.
async fn assert_delivers_longest_values(body_size: usize, templates: Vec<(Template, u16)>) {
    let (_home, mut proxy) = Home::with_proxy().await;
    spawn_large_app().await;
    for (sequence, (template, status)) in (1..).zip(templates) {
        let value = template.apply_longest(&mut proxy, sequence).await;
        for response in post(body_size).await {
            let mut texts = response.headers.values().chain([&response.body]);
            let has_value = texts.any(|text| text.contains(&value));
            assert_eq!(
                (response.status, has_value),
                (status, true),
                "{}",
                template.0
            );
        }
    }
}

/// Returns a template for each level of policy with the `fields`, and one that has them on all levels.
fn on_each_level(fields: &str) -> Vec<(Template, u16)> {
    let host = format!("host_policies: [{{hosts: [127.0.0.1], {fields}}}]");
    let twice = format!("host_policies: [&policy {{hosts: [127.0.0.1], {fields}}}, *policy]");
    let route = format!("routes: [{{path_prefix: /x, backend: app, {fields}}}]");
    let templates = [
        Template::new(fields, ""),
        Template::new(&host, ""),
        Template::new(&route, ""),
        Template::new("", fields),
        Template::new(&format!("{fields}, {twice}, {route}"), fields),
    ];
    templates.map(|template| (template, 200)).into()
}

#[test]
fn longest_response_headers_reach_the_client() {
    sandboxed(async || {
        assert_delivers_longest_values(
            LARGE,
            on_each_level("response_headers: {add: {X-Long: VALUE}}"),
        )
        .await;
    });
}

#[test]
fn longest_request_headers_and_paths_reach_the_server() {
    sandboxed(async || {
        let mut templates = on_each_level("request_headers: {add: {X-Long: VALUE}}");
        for field in ["replace_path", "replace_prefix"] {
            templates.push((
                Template::with_route(&format!("backend: app, {field}: /VALUE")),
                200,
            ));
        }
        assert_delivers_longest_values(LARGE, templates).await;
    });
}

#[test]
fn longest_values_of_generated_responses_reach_the_client() {
    sandboxed(async || {
        let (page, header) = (
            "p".repeat(15_000),
            "response_headers: {set: {X-Long: VALUE}}",
        );
        let frontend = |fields: &str| Template::new(fields, "");
        let users = format!("users: {{ada: '{PASSWORD_HASH}'}}");
        // The request is small, because curl fails if HAProxy responds before it has read the body.
        assert_delivers_longest_values(
            0,
            vec![
                (
                    Template::with_route(&format!("respond: {{body: {page}}}, {header}")),
                    200,
                ),
                (
                    frontend(&format!(
                        "access: [{{deny: all}}], error_pages: {{'403': {page}}}, {header}"
                    )),
                    403,
                ),
                (
                    frontend(&format!(
                        "access: [{{{users}, realm: VALUE}}], error_pages: {{'401': {page}}}"
                    )),
                    401,
                ),
                (frontend("redirects: [{location: 'https://VALUE'}]"), 302),
                (frontend("redirects: [{prefix: 'https://VALUE'}]"), 302),
                (
                    frontend("redirects: [{path_prefix: /x, replace_prefix: /VALUE}]"),
                    302,
                ),
                (
                    frontend("cors: {origins: ['https://app.test'], expose: [VALUE]}"),
                    200,
                ),
                (Template::new("", "cookie: {name: VALUE}"), 200),
            ],
        )
        .await;
    });
}

#[test]
fn many_headers_reach_an_http2_client() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_large_app().await;
        let headers = Vec::from_iter((0..500).map(|index| format!("X-{index}: a")));
        let fields = format!("response_headers: {{set: {{{}}}}}", headers.join(", "));
        apply(&mut proxy, &Template::new(&fields, "").0, 1).await;
        for response in post(LARGE).await {
            assert_eq!(response.header("x-499"), Some("a"), "{}", response.status);
        }
    });
}

#[test]
fn longest_conditions_compare_the_whole_value() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        spawn_large_app().await;
        let conditions = [
            ("path: /VALUE", "/VALUE", "X: x"),
            ("path_prefix: /VALUE", "/VALUE/y", "X: x"),
            ("path_suffix: [.VALUE]", "/y.VALUE", "X: x"),
            ("headers: {X: VALUE}", "/", "X: VALUE"),
            ("query: {x: VALUE}", "/?x=VALUE", "X: x"),
            ("cookies: {x: VALUE}", "/", "Cookie: x=VALUE"),
        ];
        let rules = [
            "routes: [{CONDITION, respond: {status: 403}}]",
            "access: [{CONDITION, deny: all}]",
        ];
        let cases = rules
            .iter()
            .flat_map(|rule| conditions.map(|case| (rule, case)));
        for (sequence, (rule, (condition, path, header))) in (1..).zip(cases) {
            let template = Template::new(&rule.replace("CONDITION", condition), "");
            let value = template.apply_longest(&mut proxy, sequence).await;
            let other = format!("{}w", &value[1..]);
            for (value, status) in [(value, 403), (other, 200)] {
                let url = format!("a{}", path.replace("VALUE", &value));
                let response = get(&url, &[&header.replace("VALUE", &value)]).await;
                assert_eq!(response.status, status, "{}", template.0);
            }
        }
    });
}

#[test]
fn longest_health_check_passes() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let listener = TcpListener::bind("127.0.0.1:9000").await.unwrap();
        for (sequence, fields) in (1..).zip([
            "path: /VALUE",
            "host: VALUE",
            "headers: {A: VALUE, B: VALUE}",
        ]) {
            let check = format!("health_check: {{type: http, interval: 50ms, {fields}}}");
            let value = Template::new("", &check)
                .apply_longest(&mut proxy, sequence)
                .await;
            wait_until("the server receives the whole check", async || {
                let (mut stream, _) = listener.accept().await.unwrap();
                let request = crate::web::read_request(&mut stream)
                    .await
                    .unwrap_or_default();
                let line = match sequence {
                    1 => format!(" /{value} "),
                    _ => format!(": {value}\r\n"),
                };
                String::from_utf8_lossy(&request).contains(&line)
            })
            .await;
        }
    });
}

#[test]
fn rate_limits_distinguish_keys_by_their_last_byte() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("app", "")]).await;
        let limits = [
            "by: header, header: Authorization",
            "by: header, header: Authorization, count_rejected: false",
            "by: path",
            "by: path, count_rejected: false",
        ];
        for (sequence, limit) in (1..).zip(limits) {
            let spec = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app, rate_limits: [{{requests: 2, per: 1h, {limit}}}]}}]
{backends}"
            );
            apply(&mut proxy, &spec, sequence).await;
            for length in [1, 127, 128, 1_000, 14_000] {
                let mut statuses = Vec::new();
                for last in ["a", "a", "a", "b"] {
                    let key = "k".repeat(length) + last;
                    let response = match limit.starts_with("by: path") {
                        true => get(&format!("a/{key}"), &[]).await,
                        false => get("a/", &[&format!("Authorization: {key}")]).await,
                    };
                    statuses.push(response.status);
                }
                assert_eq!(statuses, [200, 200, 429, 200], "{limit}, {length} bytes");
            }
        }
    });
}

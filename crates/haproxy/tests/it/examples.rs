//! Applies each spec that `hafleet spec examples` prints and sends requests through it. A second HAProxy provides the
//! HTTP servers, and small echo servers provide the TCP servers.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use hafleet_model::spec::{EXAMPLES, Mode, Proto, Spec, SpecPermission, check_proposal, load};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::route_traces::{ObservedRequest, trace_requests};
use crate::web::curl;

/// The networks that the examples use. The test routes them to the loopback interface.
const NETWORKS: [&str; 4] = [
    "10.0.0.0/8",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
];

/// An HAProxy that acts as a spec's HTTP servers. Each server responds with
/// `NAME/HTTP-VERSION PATH X-Forwarded-For X-Forwarded-Proto X-Client-Subject`.
struct HttpServers(Child);

impl Drop for HttpServers {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl HttpServers {
    fn start(home: &Home, spec: &Spec) -> Self {
        let certificate = home.path().join("certs/any.pem");
        let serving = home.path().join("serving");
        std::fs::write(&serving, [0, 0, 0, 0, 2, 8, 1]).unwrap();
        let grpc_health = format!(
            "http-request return status 200 content-type application/grpc file {} if {{ path_beg /grpc.health. }}",
            serving.display()
        );
        let mut text =
            "defaults\n mode http\n timeout client 5s\n timeout server 5s\n timeout connect 5s\n"
                .to_owned();
        let http = spec
            .backends
            .iter()
            .filter(|backend| backend.mode == Mode::Http);
        for (backend, server) in
            http.flat_map(|backend| backend.servers.iter().map(move |server| (backend, server)))
        {
            let tls = match (&server.tls, backend.proto) {
                (Some(_), Some(Proto::H2)) => format!(" ssl crt {} alpn h2", certificate.display()),
                (Some(_), None) => format!(" ssl crt {}", certificate.display()),
                (None, _) => String::new(),
            };
            let _ = write!(
                text,
                "frontend {}:{}\n bind {}:{}{tls}\n {grpc_health}\n http-request return status 200 content-type text/plain lf-string \
                 \"{}/%[req.ver] %[path] %[req.fhdr(x-forwarded-for)] %[req.fhdr(x-forwarded-proto)] %[req.fhdr(x-client-subject)]\"\n",
                backend.name, server.name, server.address, server.port, server.name
            );
        }
        if spec
            .backends
            .iter()
            .any(|backend| backend.name == "primary")
        {
            // Patroni's REST API for the `postgres` example, in which db1 is the primary.
            text += "frontend patroni\n bind :8008\n acl is_primary dst 10.0.9.11\n \
                     http-request return status 200 if is_primary { path /primary } || !is_primary { path /replica }\n";
        }
        if !text.contains("frontend") {
            // HAProxy does not start without a listener.
            text += "frontend none\n bind 127.0.0.1:1\n";
        }
        let file = home.path().join("servers.cfg");
        std::fs::write(&file, text).unwrap();
        let mut command = Command::new("haproxy");
        command
            .args(["-q", "-db", "-f"])
            .arg(file)
            .stdin(Stdio::null());
        Self(command.spawn().unwrap())
    }
}

/// Starts the TCP servers of `spec` that are not running yet.
fn start_tcp_servers(spec: &Spec) {
    let backends = spec.backends.iter();
    for backend in backends.filter(|backend| backend.mode == Mode::Tcp) {
        let (greeting, reply_prefix): (&[u8], &[u8]) = match backend.name.as_str() {
            "postfix" => (b"220 mx\r\n", b"250 "),
            _ => (b"", b""),
        };
        for server in &backend.servers {
            let address = format!("{}:{}", server.address, server.port);
            start_echo_server(address.parse().unwrap(), greeting, reply_prefix);
        }
    }
}

/// Starts an echo server at `address`, unless one exists. The server sends `greeting` on each new connection, and
/// `reply_prefix` before each echo.
fn start_echo_server(address: SocketAddr, greeting: &'static [u8], reply_prefix: &'static [u8]) {
    static BOUND: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    if !BOUND.lock().unwrap().insert(address) {
        return;
    }
    let socket = TcpSocket::new_v4().unwrap();
    // Share the port, because HAProxy may bind the same port on the wildcard address.
    socket.set_reuseport(true).unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap();
    let listener = socket.listen(64).unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(greeting).await?;
                let mut buffer = vec![0; 1024];
                loop {
                    let length = stream.read(&mut buffer).await?;
                    if length == 0 {
                        return std::io::Result::Ok(());
                    }
                    // An SMTP health check could take a second write for the reply to its next command.
                    let reply = [reply_prefix, &buffer[..length]].concat();
                    stream.write_all(&reply).await?;
                }
            });
        }
    });
}

/// Sends `payload` from the client address `from` to `port`. Returns all data received until `payload` is echoed.
async fn tcp_exchange(from: &str, port: u16, payload: &[u8]) -> Option<String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let address: SocketAddr = format!("127.0.0.1:{port}").parse().unwrap();
    let mut stream: TcpStream = socket.connect(address).await.ok()?;
    stream.write_all(payload).await.ok()?;
    let mut received = Vec::new();
    while !received.ends_with(payload) {
        if stream.read_buf(&mut received).await.ok()? == 0 {
            return None;
        }
    }
    Some(String::from_utf8_lossy(&received).into_owned())
}

/// Runs `curl` and returns the status, the redirect location and the body.
fn curl_summary(arguments: &str) -> String {
    let mut arguments: Vec<_> = arguments.split(' ').collect();
    let resolve_to_loopback = ["--connect-to", "::127.0.0.1:"];
    arguments.splice(0..0, resolve_to_loopback);
    let response = curl(&arguments);
    let location = response.headers.get("location").map_or("", String::as_str);
    format!("{} {location}{}", response.status, response.body)
}

/// The `curl` arguments that imitate the CDN of the `shop` example. The caller appends the client's address.
const FROM_CDN_FORWARDED_FOR: &str = "--interface 198.51.100.7 -H X-Forwarded-For:";

/// Returns the requests for the example `name`. Each is a pair of `curl` arguments and a text that the [`curl_summary`]
/// must contain. In the arguments, `@CERTS@` stands for the certificate directory.
fn test_requests(name: &str) -> Vec<(String, &'static str)> {
    let cases: &[(&str, &str)] = match name {
        "website" => &[
            ("http://www.example.com/a", "308 https://www.example.com/a"),
            ("https://other.example.com/a", "404"),
            ("https://example.com/a", "301 https://www.example.com/a"),
            ("https://www.example.com/a", "/a 127.0.0.1 https"),
        ],
        "shop" => &[
            (
                "--interface 192.0.2.5 https://shop.example.com/admin",
                "/admin 192.0.2.5 https",
            ),
            ("https://shop.example.com/admin", "403"),
            ("--interface 203.0.113.66 https://shop.example.com/", "403"),
        ],
        "wordpress" => &[
            (
                "http://blog.example.com/a",
                "308 https://blog.example.com/a",
            ),
            (
                "https://www.news.example.org/a",
                "301 https://news.example.org/a",
            ),
            (
                "https://blog.example.com/a",
                "200 10.0.3.11:8080/1.1 /a 127.0.0.1 https",
            ),
            ("https://news.example.org/a", "200 10.0.3.21:8080"),
            ("https://news.example.org/xmlrpc.php", "403"),
        ],
        "api" => &[
            (
                "https://api.example.com/v1/items",
                "200 10.0.4.11:8080/1.1 /items",
            ),
            ("https://api.example.com/items", "200 10.0.4.2"),
            (
                "-X POST https://api.example.com/items",
                "200 10.0.4.31:8080",
            ),
            (
                "-X OPTIONS -H Origin:https://app.example.com -H Access-Control-Request-Method:PUT https://api.example.com/",
                "204",
            ),
        ],
        "grpc" => &[
            (
                "--http2 https://grpc.example.com/shop.Orders/Get",
                "200 orders",
            ),
            (
                "--http2 https://grpc.example.com/shop.Stock/Get",
                "200 stock1/2.0",
            ),
        ],
        "chat" => &[
            ("https://chat.example.com/socket", "200 chat"),
            ("https://chat.example.com/", "200 pages1"),
        ],
        "aws" => &[("http://www.example.com/a", "308 https://www.example.com/a")],
        "keepalived" => &[("http://192.0.2.20/a", "200 10.0.1.1")],
        "blue-green" => &[(
            "-H X-Version:green http://www.example.com/",
            "200 10.0.7.21:8080",
        )],
        "intranet" => &[
            ("https://wiki.example.com/", "401"),
            (
                "-u ada:change-me https://wiki.example.com/",
                "200 10.0.8.11:8080",
            ),
            (
                "--interface 192.0.2.5 https://wiki.example.com/",
                "200 10.0.8.11:8080",
            ),
            (
                "-H X-Client-Subject:CN=root https://tools.example.com/",
                "200 10.0.8.21:8080/1.1 / 127.0.0.1 https ",
            ),
            (
                "--cert @CERTS@/staff-ca.pem https://tools.example.com/",
                "https CN=rcgen",
            ),
        ],
        _ => &[],
    };
    let cases = cases
        .iter()
        .map(|(arguments, expected)| ((*arguments).to_owned(), *expected));
    let mut requests: Vec<_> = cases.collect();
    if name == "shop" {
        let via_cdn = |path: &str| {
            format!("{FROM_CDN_FORWARDED_FOR}203.0.113.9 https://shop.example.com{path}")
        };
        // The example allows five logins per client and period.
        requests.extend((0..5).map(|_| (via_cdn("/login"), "200 shop")));
        requests.push((via_cdn("/login"), "429"));
        requests.push((via_cdn("/"), "/ 203.0.113.9 https"));
    }
    requests
}

/// Writes the certificates that the binds of `spec` refer to, and `any.pem` for [`HttpServers`].
fn write_certificates(home: &Home, spec: &Spec) {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let tls = binds.filter_map(|bind| bind.tls.as_ref());
    let certificate_files = tls.flat_map(|tls| tls.certificates.iter().chain(&tls.client_ca));
    for file in certificate_files {
        home.write_certificate(file, file.trim_end_matches(".pem"));
    }
    home.write_certificate("any.pem", "any");
}

/// Sends the HTTP requests of the example `name` and checks the responses. Returns the requests with their results.
async fn assert_http_responses(home: &Home, name: &str) -> Vec<ObservedRequest> {
    let certs = home.path().join("certs").display().to_string();
    let mut observed = Vec::new();
    for (arguments, expected) in test_requests(name) {
        let arguments = arguments.replace("@CERTS@", &certs);
        let mut response = String::new();
        // A site returns 503 until its servers are up and have passed their checks.
        wait_until(
            &format!("{name}: {arguments} gets a response"),
            async || {
                response = curl_summary(&arguments);
                !response.starts_with("503")
            },
        )
        .await;
        assert!(
            response.contains(expected),
            "{name}: {arguments}: {response}"
        );
        observed.push(ObservedRequest::from_curl(&arguments, response));
    }
    observed
}

/// Like [`assert_http_responses`], for the TCP frontends of the example `name`.
async fn assert_tcp_responses(name: &str, spec: &Spec) -> Vec<ObservedRequest> {
    let mut observed = Vec::new();
    // Each case is a client address, a port, and a fragment of the data that the client must receive.
    let tcp_cases: &[(&str, u16, &str)] = match name {
        "postgres" => &[("10.1.1.1", 5432, "select"), ("10.1.1.1", 5433, "select")],
        "mail" => &[
            ("203.0.113.5", 25, "PROXY TCP4 203.0.113.5 127.0.0.1"),
            // The signature of PROXY protocol v2.
            ("203.0.113.5", 993, "\r\n\r\n\0\r\nQUIT\n"),
        ],
        _ => &[],
    };
    for (from, port, expected) in tcp_cases {
        wait_until(&format!("{name}: port {port} responds"), async || {
            let received = tcp_exchange(from, *port, b"select").await;
            received.is_some_and(|received| received.contains(expected))
        })
        .await;
    }
    if name == "postgres" {
        let denied_client = "203.0.113.5";
        assert_eq!(tcp_exchange(denied_client, 5432, b"select").await, None);
        observed.push(ObservedRequest::from_tcp(denied_client, 5432, None));
    }
    for (from, port, _) in tcp_cases {
        let frontend = spec
            .frontends
            .iter()
            .find(|frontend| frontend.binds[0].port == *port);
        let backend = frontend.unwrap().default_backend.clone();
        observed.push(ObservedRequest::from_tcp(from, *port, backend));
    }
    observed
}

#[test]
fn every_example_applies_and_serves_requests() {
    sandboxed(async || {
        for network in NETWORKS {
            let route = ["route", "add", "local", network, "dev", "lo"];
            let added = Command::new("ip").args(route).status().unwrap();
            assert!(added.success(), "{network}");
        }
        let (home, mut proxy) = Home::with_proxy().await;
        for (example, sequence) in EXAMPLES.into_iter().zip(1..) {
            let name = example.name;
            let loaded = load(example.spec).unwrap_or_else(|error| panic!("{name}: {error}"));
            check_proposal(&loaded, SpecPermission::Apply, None).unwrap();
            let spec = loaded.spec;
            write_certificates(&home, &spec);
            let _servers = HttpServers::start(&home, &spec);
            // Start the TCP servers before the apply, so that they pass the first health check. Those of the `postgres`
            // example start only after the apply, because they share a port with HAProxy, which must bind it first.
            if name != "postgres" {
                start_tcp_servers(&spec);
            }
            apply(&mut proxy, example.spec, sequence).await;
            start_tcp_servers(&spec);

            let mut observed = assert_http_responses(&home, name).await;
            observed.extend(assert_tcp_responses(name, &spec).await);

            // Run the same requests as routing tests, in a dry run. Its traces must match the observed results.
            let tests: Vec<_> = observed
                .iter()
                .map(|request| request.test.clone())
                .collect();
            let traces_per_request = trace_requests(&home, example.spec, &tests).await;
            for (request, traces) in observed.iter().zip(traces_per_request) {
                for trace in &traces {
                    request.assert_matches(&spec, trace);
                }
            }
        }
    });
}

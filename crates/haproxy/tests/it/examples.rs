//! The specs that `hafleet spec examples` prints, each applied and asked. Their servers are frontends of another HAProxy, and for
//! what is not HTTP a few lines here.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use hafleet_model::spec::{EXAMPLES, Mode, Proto, Spec, Standing, examine, load};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::sandbox::{Home, apply, sandboxed, until};
use crate::ways::{Asked, ways};
use crate::web::curl;

/// Networks that the examples speak of: their addresses are this machine's here.
const NETWORKS: [&str; 4] = [
    "10.0.0.0/8",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
];

/// The servers of a spec, which say who they are and what they are told.
struct Servers(Child);

impl Drop for Servers {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Servers {
    fn start(home: &Home, spec: &Spec) -> Self {
        let certificate = home.path().join("certs/any.pem");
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
                "frontend {}:{}\n bind {}:{}{tls}\n http-request return status 200 content-type text/plain lf-string \
                 \"{}/%[req.ver] %[path] %[req.fhdr(x-forwarded-for)] %[req.fhdr(x-forwarded-proto)] %[req.fhdr(x-client-subject)]\"\n",
                backend.name, server.name, server.address, server.port, server.name
            );
        }
        if !text.contains("frontend") {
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

/// Starts the servers of `spec` that do not speak HTTP, and are not there yet.
fn speak(spec: &Spec) {
    let backends = spec.backends.iter();
    for backend in backends.filter(|backend| backend.mode == Mode::Tcp) {
        let (greeting, answer): (&[u8], &[u8]) = match backend.name.as_str() {
            "postfix" => (b"220 mx\r\n", b"250 "),
            "dovecot" => (b"", b""),
            _ => (b"", b"R\0\0\0\x08\0\0\0\0"),
        };
        for server in &backend.servers {
            let address = format!("{}:{}", server.address, server.port);
            listen(address.parse().unwrap(), greeting, answer);
        }
    }
}

/// Starts a server at `address`, unless there is one, which says `greeting`, and then what it is told behind `answer`.
fn listen(address: SocketAddr, greeting: &'static [u8], answer: &'static [u8]) {
    static TAKEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    if !TAKEN.lock().unwrap().insert(address) {
        return;
    }
    let socket = TcpSocket::new_v4().unwrap();
    // HAProxy listens on the same port of all addresses.
    socket.set_reuseport(true).unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap();
    let listener = socket.listen(64).unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(greeting).await?;
                let mut heard = vec![0; 1024];
                loop {
                    let length = stream.read(&mut heard).await?;
                    if length == 0 {
                        return std::io::Result::Ok(());
                    }
                    stream.write_all(answer).await?;
                    stream.write_all(&heard[..length]).await?;
                }
            });
        }
    });
}

/// What a client at `from` is told on port `port` when it has said `words`.
async fn told(from: &str, port: u16, words: &[u8]) -> Option<String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let web: SocketAddr = format!("127.0.0.1:{port}").parse().unwrap();
    let mut stream: TcpStream = socket.connect(web).await.ok()?;
    stream.write_all(words).await.ok()?;
    let mut heard = Vec::new();
    while !heard.ends_with(words) {
        if stream.read_buf(&mut heard).await.ok()? == 0 {
            return None;
        }
    }
    Some(String::from_utf8_lossy(&heard).into_owned())
}

/// What `curl` is told: the status, where it is sent, and the body.
fn ask(arguments: &str) -> String {
    let mut arguments: Vec<_> = arguments.split(' ').collect();
    // Names are this machine's.
    let any = ["--connect-to", "::127.0.0.1:"];
    arguments.splice(0..0, any);
    let answer = curl(&arguments);
    let place = answer.headers.get("location").map_or("", String::as_str);
    format!("{} {place}{}", answer.status, answer.body)
}

const CDN: &str = "--interface 198.51.100.7 -H X-Forwarded-For:";

/// What is asked of each example, and a part of what is answered.
fn questions(name: &str) -> Vec<(String, &'static str)> {
    let plain: &[(&str, &str)] = match name {
        "website" => &[
            ("http://www.example.com/a", "301 https://www.example.com/a"),
            (
                "http://www.example.com/.well-known/acme-challenge/t",
                "200 site",
            ),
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
                "301 https://blog.example.com/a",
            ),
            (
                "https://www.news.example.org/a",
                "301 https://news.example.org/a",
            ),
            (
                "https://blog.example.com/a",
                "200 blog1/1.1 /a 127.0.0.1 https",
            ),
            ("https://news.example.org/a", "200 news1"),
            ("https://news.example.org/xmlrpc.php", "403"),
        ],
        "api" => &[
            ("https://api.example.com/v1/items", "200 old1/1.1 /items"),
            ("https://api.example.com/items", "200 read"),
            ("-X POST https://api.example.com/items", "200 write1"),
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
        "aws" => &[("http://www.example.com/a", "301 https://www.example.com/a")],
        "keepalived" => &[("http://192.0.2.20/a", "200 site")],
        "blue-green" => &[("-H X-Version:green http://www.example.com/", "200 green1")],
        "intranet" => &[
            ("https://wiki.example.com/", "401"),
            ("-u ada:change-me https://wiki.example.com/", "200 wiki1"),
            (
                "--interface 192.0.2.5 https://wiki.example.com/",
                "200 wiki1",
            ),
            (
                "-H X-Client-Subject:CN=root https://tools.example.com/",
                "200 tools1/1.1 / 127.0.0.1 https ",
            ),
            (
                "--cert @CERTS@/staff-ca.pem https://tools.example.com/",
                "https CN=rcgen",
            ),
        ],
        _ => &[],
    };
    let plain = plain
        .iter()
        .map(|(asked, told)| ((*asked).to_owned(), *told));
    let mut all: Vec<_> = plain.collect();
    if name == "shop" {
        let of_customer = |path: &str| format!("{CDN}203.0.113.9 https://shop.example.com{path}");
        all.extend((0..5).map(|_| (of_customer("/login"), "200 shop")));
        all.push((of_customer("/login"), "429"));
        all.push((of_customer("/"), "/ 203.0.113.9 https"));
    }
    all
}

#[test]
fn every_example_is_applied_and_answers() {
    sandboxed(async || {
        for network in NETWORKS {
            let route = ["route", "add", "local", network, "dev", "lo"];
            let added = Command::new("ip").args(route).status().unwrap();
            assert!(added.success(), "{network}");
        }
        let (home, mut proxy) = Home::opened().await;
        for (example, sequence) in EXAMPLES.into_iter().zip(1..) {
            let name = example.name;
            let loaded = load(example.spec).unwrap_or_else(|fault| panic!("{name}: {fault}"));
            examine(&loaded, Standing::MayApply, None).unwrap();
            let spec = loaded.spec;
            let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
            let tls = binds.filter_map(|bind| bind.tls.as_ref());
            let named = tls.flat_map(|tls| tls.certificates.iter().chain(&tls.client_ca));
            for file in named {
                home.certify(file, file.trim_end_matches(".pem"));
            }
            home.certify("any.pem", "any");
            let _servers = Servers::start(&home, &spec);
            // They are there at the first check, unless they listen on the same port.
            if name != "postgres" {
                speak(&spec);
            }
            apply(&mut proxy, example.spec, sequence).await;
            speak(&spec);
            let certs = home.path().join("certs").display().to_string();
            let mut all = Vec::new();
            for (asked, expected) in questions(name) {
                let asked = asked.replace("@CERTS@", &certs);
                let mut answer = String::new();
                // Until its servers are there and checks have found them, a site is down.
                until(&format!("{name}: {asked} gets a response"), async || {
                    answer = ask(&asked);
                    !answer.starts_with("503")
                })
                .await;
                assert!(answer.contains(expected), "{name}: {asked}: {answer}");
                all.push(Asked::of_curl(&asked, answer));
            }
            let spoken: &[(&str, u16, &str)] = match name {
                "postgres" => &[("10.1.1.1", 5432, "select"), ("10.1.1.1", 5433, "select")],
                "mail" => &[
                    ("203.0.113.5", 25, "PROXY TCP4 203.0.113.5 127.0.0.1"),
                    ("203.0.113.5", 993, "\r\n\r\n\0\r\nQUIT\n"),
                ],
                _ => &[],
            };
            for (from, port, expected) in spoken {
                until(&format!("{name}: port {port} responds"), async || {
                    let told = told(from, *port, b"select").await;
                    told.is_some_and(|told| told.contains(expected))
                })
                .await;
            }
            if name == "postgres" {
                assert_eq!(told("203.0.113.5", 5432, b"select").await, None);
                all.push(Asked::of_tcp("203.0.113.5", 5432, None));
            }
            all.extend(spoken.iter().map(|(from, port, _)| {
                let mut backends = spec.frontends.iter();
                let frontend = backends.find(|frontend| frontend.binds[0].port == *port);
                Asked::of_tcp(from, *port, frontend.unwrap().default_backend.clone())
            }));
            // The same without servers.
            let tests: Vec<_> = all.iter().map(|asked| asked.test.clone()).collect();
            for (asked, way) in all.iter().zip(ways(&home, example.spec, &tests).await) {
                asked.expect(&spec, &way);
            }
        }
    });
}

//! A real issuer of certificates: Let's Encrypt's own for tests, which refuses whatever an issuer may refuse.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rcgen::{CertificateParams, KeyPair};

use crate::machine::repository;
use crate::namespace::Namespace;
use crate::scratch::Scratch;
use crate::wait_until;

const PORT: u16 = 14_000;
/// Where it asks for answers, as every issuer does.
const HTTP_PORT: u16 = 80;

/// What CAA records call it.
pub const IDENTITY: &str = "pebble.letsencrypt.org";

/// The id and the HMAC key of a customer.
pub const CUSTOMER: (&str, &str) = ("customer-1", "YSBrZXkgb2YgdGhpcnR5LXR3byBieXRlcywgb3Igc28u");

/// A running pebble. It is killed when it is dropped.
#[derive(Debug)]
pub struct Pebble {
    child: Child,
    address: Ipv4Addr,
    authority: String,
    log: PathBuf,
}

/// What it is told besides.
#[derive(Default)]
struct Told<'a> {
    environment: &'a [(&'a str, &'a str)],
    arguments: &'a [&'a str],
    for_customers: bool,
}

impl Pebble {
    /// Starts one in `namespace`, where `address` is, and waits until it answers. `environment` has its own variables. `make
    /// test-tools` installs it.
    ///
    /// # Panics
    /// When it is not installed, or does not answer.
    pub fn start(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &Scratch,
        environment: &[(&str, &str)],
    ) -> Self {
        let told = Told {
            environment,
            ..Told::default()
        };
        Self::start_with(namespace, address, scratch, &told)
    }

    /// The same, which has accounts for its [`CUSTOMER`] alone.
    ///
    /// # Panics
    /// As [`Pebble::start`].
    pub fn start_for_customers(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &Scratch,
        environment: &[(&str, &str)],
    ) -> Self {
        let told = Told {
            environment,
            for_customers: true,
            ..Told::default()
        };
        Self::start_with(namespace, address, scratch, &told)
    }

    /// The same, which asks the name server at `dns` alone.
    ///
    /// # Panics
    /// As [`Pebble::start`].
    pub fn start_asking(
        dns: SocketAddr,
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &Scratch,
        environment: &[(&str, &str)],
    ) -> Self {
        let arguments = ["-dnsserver", &dns.to_string()];
        let told = Told {
            environment,
            arguments: &arguments,
            ..Told::default()
        };
        Self::start_with(namespace, address, scratch, &told)
    }

    fn start_with(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &Scratch,
        told: &Told<'_>,
    ) -> Self {
        let program = repository().join(".tools/pebble/pebble");
        assert!(
            program.is_file(),
            "{} is missing; run `make test-tools`",
            program.display()
        );
        let key = KeyPair::generate().unwrap();
        let names = CertificateParams::new([address.to_string()]).unwrap();
        let authority = names.self_signed(&key).unwrap().pem();
        let settings = serde_json::json!({"pebble": {
            "listenAddress": format!("{address}:{PORT}"),
            "certificate": scratch.file("pebble.pem", &authority),
            "privateKey": scratch.file("pebble.key", &key.serialize_pem()),
            "httpPort": HTTP_PORT,
            "tlsPort": 443,
            "externalAccountBindingRequired": told.for_customers,
            "externalAccountMACKeys": {CUSTOMER.0: CUSTOMER.1},
            "profiles": {"default": {"description": "usual", "validityPeriod": 5_529_600}},
        }});
        let settings = scratch.file("pebble.json", &settings.to_string());
        let path = scratch.new_path("pebble.log");
        let log = std::fs::File::create(&path).expect("file should be writable");
        let mut command = Command::new(program);
        command
            .args(["-strict", "-config"])
            .arg(settings)
            .args(told.arguments)
            .env("PEBBLE_VA_NOSLEEP", "1")
            .envs(told.environment.iter().copied())
            .stdin(Stdio::null())
            .stderr(log.try_clone().expect("file should be writable"))
            .stdout(log);
        let child = namespace.spawn(&mut command);
        wait_until("Pebble accepts connections", Duration::from_secs(30), || {
            namespace.run(|| TcpStream::connect((address, PORT)).is_ok())
        });
        Self {
            child,
            address,
            authority,
            log: path,
        }
    }

    /// How often it has done what its log says with `words`, such as `Issued certificate`.
    pub fn count(&self, words: &str) -> usize {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().filter(|line| line.contains(words)).count()
    }

    /// The address of its directory.
    pub fn directory(&self) -> String {
        format!("https://{}:{PORT}/dir", self.address)
    }

    /// The authority of its own TLS, as PEM.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// What `issuers` of a certificate in a spec has for it. The spec needs [`Pebble::file`].
    pub fn issuer(&self) -> String {
        let directory = self.directory();
        format!("{{name: pebble, directory: '{directory}', ca: pebble.pem}}")
    }

    /// The authority of its own TLS, as `files` of a spec has it.
    pub fn file(&self) -> String {
        format!("pebble.pem: {:?}", self.authority)
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

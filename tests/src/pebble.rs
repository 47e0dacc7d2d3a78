//! Runs Pebble, the ACME test server of Let's Encrypt, in strict mode.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rcgen::{CertificateParams, KeyPair};

use crate::fleet::FLEET_TIMEOUT;
use crate::host::repository_root;
use crate::namespace::Namespace;
use crate::scratch::ScratchDir;
use crate::wait_until;

const PORT: u16 = 14_000;
const MANAGEMENT_PORT: u16 = 15_000;
/// The standard port for HTTP-01 validation.
const HTTP_PORT: u16 = 80;
/// The validity period of issued certificates: 64 days.
const CERTIFICATE_VALIDITY_SECS: u32 = 5_529_600;

/// The name that identifies Pebble in CAA records.
pub const CAA_IDENTITY: &str = "pebble.letsencrypt.org";

/// The credentials for external account binding (EAB), as (key ID, HMAC key).
pub const EAB_CREDENTIALS: (&str, &str) =
    ("customer-1", "YSBrZXkgb2YgdGhpcnR5LXR3byBieXRlcywgb3Igc28u");

/// A running Pebble, which is killed on drop.
#[derive(Debug)]
pub struct Pebble {
    child: Child,
    address: Ipv4Addr,
    ca_pem: String,
    log: PathBuf,
}

#[derive(Default)]
struct PebbleOptions<'a> {
    environment: &'a [(&'a str, &'a str)],
    arguments: &'a [&'a str],
    requires_eab: bool,
}

impl Pebble {
    /// Starts Pebble at `address` in `namespace`, and waits until it listens. `environment` lists additional
    /// environment variables.
    ///
    /// # Panics
    /// Panics if Pebble is not installed (`make test-tools`) or fails to start.
    pub fn start(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &ScratchDir,
        environment: &[(&str, &str)],
    ) -> Self {
        let options = PebbleOptions {
            environment,
            ..PebbleOptions::default()
        };
        Self::start_with(namespace, address, scratch, &options)
    }

    /// Like [`Self::start`], but requires external account binding with [`EAB_CREDENTIALS`].
    ///
    /// # Panics
    /// Panics if Pebble is not installed or fails to start.
    pub fn start_with_eab(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &ScratchDir,
        environment: &[(&str, &str)],
    ) -> Self {
        let options = PebbleOptions {
            environment,
            requires_eab: true,
            ..PebbleOptions::default()
        };
        Self::start_with(namespace, address, scratch, &options)
    }

    /// Like [`Self::start`], but resolves all names through the DNS server at `dns`.
    ///
    /// # Panics
    /// Panics if Pebble is not installed or fails to start.
    pub fn start_with_resolver(
        dns: SocketAddr,
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &ScratchDir,
        environment: &[(&str, &str)],
    ) -> Self {
        let arguments = ["-dnsserver", &dns.to_string()];
        let options = PebbleOptions {
            environment,
            arguments: &arguments,
            ..PebbleOptions::default()
        };
        Self::start_with(namespace, address, scratch, &options)
    }

    fn start_with(
        namespace: &Namespace,
        address: Ipv4Addr,
        scratch: &ScratchDir,
        options: &PebbleOptions<'_>,
    ) -> Self {
        let program = repository_root().join(".tools/pebble/pebble");
        assert!(
            program.is_file(),
            "{} is missing; run `make test-tools`",
            program.display()
        );
        // Pebble's HTTPS certificate is self-signed, so clients also use it as the CA certificate.
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([address.to_string()]).unwrap();
        let ca_pem = params.self_signed(&key).unwrap().pem();
        let settings = serde_json::json!({"pebble": {
            "listenAddress": format!("{address}:{PORT}"),
            "managementListenAddress": format!("{address}:{MANAGEMENT_PORT}"),
            "certificate": scratch.file("pebble.pem", &ca_pem),
            "privateKey": scratch.file("pebble.key", &key.serialize_pem()),
            "httpPort": HTTP_PORT,
            "tlsPort": 443,
            "externalAccountBindingRequired": options.requires_eab,
            "externalAccountMACKeys": {EAB_CREDENTIALS.0: EAB_CREDENTIALS.1},
            "profiles": {"default": {"description": "default profile", "validityPeriod": CERTIFICATE_VALIDITY_SECS}},
        }});
        let settings = scratch.file("pebble.json", &settings.to_string());
        let log_path = scratch.new_path("pebble.log");
        let log = std::fs::File::create(&log_path).expect("file should be writable");
        let mut command = Command::new(program);
        command
            .args(["-strict", "-config"])
            .arg(settings)
            .args(options.arguments)
            .env("PEBBLE_VA_NOSLEEP", "1")
            .envs(options.environment.iter().copied())
            .stdin(Stdio::null())
            .stderr(log.try_clone().expect("file should be writable"))
            .stdout(log);
        let child = namespace.spawn(&mut command);
        wait_until("Pebble accepts connections", FLEET_TIMEOUT, || {
            namespace.run(|| TcpStream::connect((address, PORT)).is_ok())
        });
        Self {
            child,
            address,
            ca_pem,
            log: log_path,
        }
    }

    /// Counts the log lines that contain `fragment`, such as `Issued certificate`.
    pub fn count_log_lines(&self, fragment: &str) -> usize {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().filter(|line| line.contains(fragment)).count()
    }

    pub fn directory_url(&self) -> String {
        format!("https://{}:{PORT}/dir", self.address)
    }

    /// Returns the certificate that clients must trust to connect to Pebble.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns the root of the certificates that Pebble issues. Pebble generates a new root at each start.
    pub fn root_pem(&self, namespace: &Namespace) -> String {
        let url = format!("https://{}:{MANAGEMENT_PORT}/roots/0", self.address);
        let mut curl = Command::new("curl");
        curl.args([
            "-fsSk",
            "--noproxy",
            "*",
            "--retry",
            "5",
            "--retry-connrefused",
            &url,
        ]);
        namespace.output(&mut curl)
    }

    /// Returns the YAML that names Pebble as the ACME CA in a certificate's `issuers` list. The spec must also include
    /// [`Self::files_entry`].
    pub fn issuers_entry(&self) -> String {
        let directory = self.directory_url();
        format!("{{name: pebble, directory: '{directory}', ca: pebble.pem}}")
    }

    /// Returns an entry for a spec's `files` section. It defines the file `pebble.pem` as [`Self::ca_pem`].
    pub fn files_entry(&self) -> String {
        format!("pebble.pem: {:?}", self.ca_pem)
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! Runs etcd, kube-apiserver and kube-controller-manager in a network namespace.

use std::env;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::CertificateDer;
use serde_json::json;

use super::api_client::ApiClient;
use crate::agent::log_tail;
use crate::deadline::wait_for;
use crate::etcd;
use crate::host::repository_root;
use crate::namespace::Namespace;
use crate::scratch::ScratchDir;

const PORT: u16 = 6443;
const ADMIN_TOKEN: &str = "admin-token";
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// The Kubernetes controllers to run. The Node lifecycle controller is left out, because the test's Nodes have no
/// kubelet and it would mark them as not ready.
const CONTROLLERS: &str = "endpointslice-controller,serviceaccount-controller,serviceaccount-token-controller,\
                           garbage-collector-controller";

/// Returns the directory with the Kubernetes binaries. This is `$HAFLEET_KUBERNETES` if set, and otherwise the
/// directory into which `make test-kubernetes` installs them.
fn program_directory() -> PathBuf {
    let default = || repository_root().join(".tools/kubernetes/bin");
    env::var_os("HAFLEET_KUBERNETES").map_or_else(default, PathBuf::from)
}

pub fn is_installed() -> bool {
    program_directory().join("kube-apiserver").is_file()
}

/// A control plane with RBAC and service account tokens. Dropping it stops its processes. If the test has failed, it
/// also prints the end of their logs.
#[derive(Debug)]
pub struct ControlPlane {
    api_server: Option<Daemon>,
    /// etcd and the controller manager.
    daemons: Vec<Daemon>,
    admin: ApiClient,
    address: SocketAddr,
    namespace: Arc<Namespace>,
    /// The working directory of all programs, with their keys, data and logs.
    directory: ScratchDir,
}

impl ControlPlane {
    /// Starts a control plane and waits until the API server is ready. `address` must be assigned in `namespace`.
    ///
    /// # Panics
    /// Panics if Kubernetes is not installed or fails to start.
    pub fn start(namespace: Namespace, address: Ipv4Addr) -> Self {
        assert!(
            is_installed(),
            "{} has no kube-apiserver; `make test-kubernetes` installs it",
            program_directory().display()
        );
        let (namespace, directory) = (Arc::new(namespace), ScratchDir::new());
        let address = SocketAddr::from((address, PORT));
        let ca = write_credentials(&directory, address);
        let mut plane = Self {
            api_server: None,
            daemons: Vec::new(),
            admin: ApiClient::new(Arc::clone(&namespace), address, ca, ADMIN_TOKEN),
            address,
            namespace,
            directory,
        };
        let etcd = etcd::command(Ipv4Addr::LOCALHOST, &plane.directory.path().join("etcd"));
        plane.daemons.push(plane.spawn("etcd", etcd));
        plane.start_api_server();
        let mut controllers = plane.command("kube-controller-manager");
        controllers
            .arg(format!("--controllers={CONTROLLERS}"))
            .args([
                "--kubeconfig=admin.kubeconfig",
                "--leader-elect=false",
                "--secure-port=0",
                "--service-account-private-key-file=key.pem",
                "--root-ca-file=ca.pem",
            ]);
        plane.daemons.push(plane.spawn("controllers", controllers));
        plane
    }

    /// Returns the API server's URL, which is also the issuer of service account tokens.
    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub fn ca_path(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns a client with all permissions.
    pub fn admin(&self) -> &ApiClient {
        &self.admin
    }

    /// Runs kubectl with all permissions in the repository's root, and returns its output.
    ///
    /// # Panics
    /// Panics if kubectl fails.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        let mut command = self.command("kubectl");
        self.namespace
            .output(command.current_dir(repository_root()).args(arguments))
    }

    /// Creates hafleet's read-only service account as the manual describes, and returns the account's kubeconfig.
    pub fn install_reader(&self) -> String {
        self.kubectl(&["apply", "-f", "deploy/kubernetes/reader.yaml"]);
        let script = repository_root().join("deploy/kubernetes/print-kubeconfig");
        self.namespace.output(&mut self.command(script))
    }

    /// Issues a token for an existing service account. `options` are passed to `kubectl create token`.
    pub fn service_account_token(
        &self,
        kube_namespace: &str,
        name: &str,
        options: &[&str],
    ) -> String {
        let arguments = [
            &["create", "token", name, "--namespace", kube_namespace],
            options,
        ]
        .concat();
        self.kubectl(&arguments).trim().to_owned()
    }

    /// Kills the API server with SIGKILL.
    pub fn kill_api_server(&mut self) {
        self.api_server = None;
    }

    /// Starts or restarts the API server, and waits until it is ready.
    pub fn start_api_server(&mut self) {
        self.kill_api_server();
        let mut command = self.command("kube-apiserver");
        command
            .arg(format!(
                "--etcd-servers={}",
                etcd::client_url(Ipv4Addr::LOCALHOST)
            ))
            .arg(format!("--bind-address={}", self.address.ip()))
            .arg(format!("--advertise-address={}", self.address.ip()))
            .arg(format!("--service-account-issuer={}", self.url()))
            .args([
                "--tls-cert-file=cert.pem",
                "--tls-private-key-file=key.pem",
                "--token-auth-file=tokens.csv",
                "--authorization-mode=RBAC",
                "--service-account-key-file=cert.pem",
                "--service-account-signing-key-file=key.pem",
                "--service-cluster-ip-range=10.96.0.0/16",
            ]);
        self.api_server = Some(self.spawn("api-server", command));
        wait_for("the API server is ready", START_TIMEOUT, || {
            self.admin.request("GET", "/readyz", "")
        });
    }

    /// Suspends the API server with SIGSTOP. Its connections stay open.
    pub fn suspend_api_server(&self) {
        self.signal_api_server(Signal::STOP);
    }

    pub fn resume_api_server(&self) {
        self.signal_api_server(Signal::CONT);
    }

    /// Discards etcd's history. Once restarted, the API server rejects earlier resource versions with status 410.
    pub fn compact_etcd(&self) {
        etcd::compact(&self.namespace, Ipv4Addr::LOCALHOST);
    }

    /// Returns the number of open watches on `resource`, such as `services`, including the control plane's own.
    pub fn watch_count(&self, resource: &str) -> u32 {
        let label = format!("resource=\"{resource}\"");
        let metrics = self.admin.get("/metrics");
        let samples = metrics.lines().filter(|line| {
            line.starts_with("apiserver_longrunning_requests{")
                && line.contains(&label)
                && line.contains("verb=\"WATCH\"")
        });
        samples
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok())
            .sum()
    }

    fn signal_api_server(&self, signal: Signal) {
        let Daemon(child) = self
            .api_server
            .as_ref()
            .expect("API server should be running");
        kill_process(Pid::from_child(child), signal).expect("API server should accept the signal");
    }

    /// Returns a command that ignores the user's kubeconfig and proxy settings.
    fn command(&self, program: impl Into<PathBuf>) -> Command {
        let system_path = env::var("PATH").unwrap_or_default();
        let mut command = Command::new(program_directory().join(program.into()));
        command
            .current_dir(self.directory.path())
            .env_clear()
            .env(
                "PATH",
                format!("{}:{system_path}", program_directory().display()),
            )
            .env("HOME", self.directory.path())
            .env("KUBECONFIG", self.directory.path().join("admin.kubeconfig"));
        command
    }

    fn spawn(&self, name: &str, mut command: Command) -> Daemon {
        let log = File::create(self.log_path(name)).expect("log should be writable");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        Daemon(self.namespace.spawn(&mut command))
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in ["etcd", "api-server", "controllers"] {
                eprintln!(
                    "--- end of the log of {name}:\n{}",
                    log_tail(&self.log_path(name), 5)
                );
            }
        }
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes the API server's certificate and key, and the admin's credentials. The key also signs service account tokens.
/// Returns the CA certificate.
fn write_credentials(directory: &ScratchDir, address: SocketAddr) -> CertificateDer<'static> {
    let generate = || -> Result<_, rcgen::Error> {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "kubernetes");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let certificate =
            CertificateParams::new([address.ip().to_string()])?.signed_by(&key, &ca)?;
        Ok((ca, certificate, key))
    };
    let (ca, certificate, key) = generate().expect("certificates should be generated");
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": format!("https://{address}"), "certificate-authority": "ca.pem"}}],
        "users": [{"name": "admin", "user": {"token": ADMIN_TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    });
    for (name, content) in [
        ("ca.pem", ca.pem()),
        ("cert.pem", certificate.pem()),
        ("key.pem", key.serialize_pem()),
        (
            "tokens.csv",
            format!("{ADMIN_TOKEN},admin,admin,system:masters\n"),
        ),
        ("admin.kubeconfig", kubeconfig.to_string()),
    ] {
        fs::write(directory.path().join(name), content).expect("credentials should be writable");
    }
    ca.der().clone()
}

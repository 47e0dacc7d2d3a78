//! Detects security weaknesses of this node. `hafleet check security` combines the results of all nodes.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use hafleet_cluster::{Cluster, LinkState, View};
use hafleet_dataplane::Renderer;
use hafleet_haproxy::Inspector;
use hafleet_identity::sealing::SealedText;
use hafleet_identity::{Holder, Revocations};
use hafleet_kit::file;
use hafleet_model::{DocumentKind, NodeId};
use hafleet_query::{Level, Problem};
use hafleet_state::clocks;
use rustix::process::geteuid;

use super::revocations;
use crate::config::Config;
use crate::health::{condition_problems, outdated_haproxy_problem};

/// The file name that `hafleet pki init` uses for the root CA's key.
const ROOT_CA_KEY_NAME: &str = "ca-key.pem";
/// The path at which `hafleet init` leaves the root CA's key.
const INIT_ROOT_CA_KEY_PATH: &str = "/etc/hafleet/authority/ca-key.pem";
/// The IDs of the `hafleet status` problems that are also security problems: an ELB API listener without TLS, and a
/// registered server with a loopback address.
const STATUS_PROBLEM_IDS: [&str; 2] = ["elb-in-clear", "server-on-loopback"];
/// The clock skew, in seconds, at which AWS and name servers start to reject signed requests.
const CRITICAL_CLOCK_SKEW_S: u64 = 300;

// Unix permission bits for users other than the owner and the group.
const OTHERS_ANY_ACCESS: u32 = 0o007;
const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;

#[derive(Debug, Clone)]
pub(crate) struct SecurityChecker {
    node: NodeId,
    node_key_path: PathBuf,
    /// The paths at which the root CA's key may have been copied to this node or left behind.
    root_ca_key_paths: [PathBuf; 2],
    /// The non-root Unix users in `lb_agent.users`. They may post any HAProxy configuration without a token.
    local_users: Vec<String>,
    elb_access_log_dir: Option<PathBuf>,
    agent_binary: Option<PathBuf>,
}

struct ProblemText {
    symptom: String,
    cause: String,
    remedy: String,
}

impl SecurityChecker {
    pub(crate) fn new(config: &Config) -> Self {
        let allowed_users = config.lb_agent.as_ref().map(|lb_agent| {
            let (resolved, _unresolved) = lb_agent.local_users();
            resolved
        });
        let user_labels = allowed_users
            .iter()
            .flat_map(|users| users.non_root_labels());
        Self {
            node: config.node_id.clone(),
            node_key_path: config.tls.key.clone(),
            root_ca_key_paths: [
                config.tls.ca.with_file_name(ROOT_CA_KEY_NAME),
                INIT_ROOT_CA_KEY_PATH.into(),
            ],
            local_users: user_labels.map(str::to_owned).collect(),
            elb_access_log_dir: config.elb.as_ref().and_then(|elb| elb.access_logs.clone()),
            agent_binary: std::env::current_exe().ok(),
        }
    }

    /// Runs all checks. This spawns a child process, so it blocks for a few milliseconds.
    pub(crate) fn problems(
        &self,
        cluster: &Cluster,
        renderer: &Renderer,
        revocations: &Revocations,
    ) -> Vec<Problem> {
        let view = cluster.view().borrow().clone();
        let inspector = &renderer.inspector;
        let haproxy = inspector.binary().map(|binary| binary.path.clone());
        let binaries = [self.agent_binary.as_deref(), haproxy.as_deref()];
        let binary_permissions = match geteuid().is_root() {
            true => self.check_binary_permissions(binaries),
            false => None,
        };
        let check_results = [
            self.check_key_permissions(),
            self.check_root_ca_key(),
            self.check_local_users(),
            self.check_access_logs(),
            self.check_agent_exposure(renderer),
            self.check_secrets_encrypted(cluster),
            self.check_secrets_recipients(cluster, &view, revocations),
            self.check_haproxy_user(inspector),
            binary_permissions,
            self.check_sandbox(inspector),
            self.check_revocations(&view, revocations),
            self.check_fleet_identity(&view),
            self.check_clock_skew(&view),
        ];
        let problems = check_results.into_iter().flatten();
        problems.chain(status_problems(&view)).collect()
    }

    fn problem(&self, id: &str, level: Level, texts: ProblemText) -> Problem {
        let ProblemText {
            symptom,
            cause,
            remedy,
        } = texts;
        Problem {
            id: id.to_owned(),
            level,
            subject: String::new(),
            nodes: vec![self.node.to_string()],
            since: None,
            symptom,
            cause,
            remedy,
        }
    }

    fn check_key_permissions(&self) -> Option<Problem> {
        let mode = std::fs::metadata(&self.node_key_path)
            .ok()?
            .permissions()
            .mode();
        let path = self.node_key_path.display();
        (mode & OTHERS_ANY_ACCESS != 0).then(|| {
            let texts = ProblemText {
                symptom: "The node's key is world-readable".to_owned(),
                cause: format!(
                    "Anyone who has {path} can distribute specs as if they were the leader"
                ),
                remedy: format!(
                    "chmod o= {path}, then revoke the certificate if the machine has other users"
                ),
            };
            self.problem("key-readable", Level::Critical, texts)
        })
    }

    fn check_root_ca_key(&self) -> Option<Problem> {
        // `try_exists` fails if the key's directory exists but the agent's user has no access to it. The key is then
        // assumed to exist, because root has probably left it there.
        let mut keys = self.root_ca_key_paths.iter();
        let key = keys.find(|key| key.try_exists().unwrap_or(true))?;
        let texts = ProblemText {
            symptom: "The root CA's key is on a load balancer".to_owned(),
            cause: format!(
                "Anyone who has {} can impersonate any node or user",
                key.display()
            ),
            remedy: "move the key to a machine that serves no traffic; agents need only ca.pem"
                .to_owned(),
        };
        Some(self.problem("authority-key-here", Level::Warning, texts))
    }

    fn check_local_users(&self) -> Option<Problem> {
        (!self.local_users.is_empty()).then(|| {
            let texts = ProblemText {
                symptom: format!(
                    "Local users with root-equivalent access: {}",
                    self.local_users.join("; ")
                ),
                cause: "lb_agent.users lets them send any HAProxy configuration without a token"
                    .to_owned(),
                remedy: "remove the users who do not need access, or use lb_agent.tokens instead"
                    .to_owned(),
            };
            self.problem("lb-agent-open", Level::Information, texts)
        })
    }

    /// Detects world-readable access logs. Agents up to version 0.2.0 created the logs with such permissions.
    fn check_access_logs(&self) -> Option<Problem> {
        let directory = self.elb_access_log_dir.as_ref()?;
        let readable_file = find_world_readable_file(directory)?;
        let texts = ProblemText {
            symptom: "Access logs are world-readable".to_owned(),
            cause: format!(
                "Request URLs may contain tokens, for example in {}",
                readable_file.display()
            ),
            remedy: format!("chmod -R o= {}", directory.display()),
        };
        Some(self.problem("access-logs-readable", Level::Warning, texts))
    }

    /// Detects a spec in which a backend server points at an agent's port. The user may not know about this, because
    /// agents up to version 0.2.0 accepted such a spec without a warning.
    fn check_agent_exposure(&self, renderer: &Renderer) -> Option<Problem> {
        let spec = renderer.fleet.specs.newest()?;
        let warnings = renderer.resolver.known().agents.warnings(&spec.spec);
        let texts = ProblemText {
            symptom: "Clients can reach an agent through HAProxy".to_owned(),
            cause: format!("In the spec, {}", warnings.first()?),
            remedy: "run `hafleet spec get > spec.yaml`, remove the server, and apply the file"
                .to_owned(),
        };
        Some(self.problem("clients-reach-agent", Level::Warning, texts))
    }

    /// Detects that a non-root user can replace the agent's or HAProxy's binary. Called only if the agent runs as root.
    fn check_binary_permissions(&self, binaries: [Option<&Path>; 2]) -> Option<Problem> {
        let mut binaries = binaries.into_iter().flatten();
        let (binary, writable) = binaries.find_map(|binary| {
            let binary = binary.canonicalize().ok()?;
            let writable = file::find_writable_by_non_root(&binary)?.to_owned();
            Some((binary, writable))
        })?;
        let texts = ProblemText {
            symptom: "Other users can modify a binary that root runs".to_owned(),
            cause: format!(
                "They can write to {}, and so make {} run arbitrary code",
                writable.display(),
                binary.display()
            ),
            remedy: "install the binary where only root can write, such as /usr/local/bin, and \
                   update its path in the agent's unit or agent.toml"
                .to_owned(),
        };
        Some(self.problem("program-open", Level::Warning, texts))
    }

    fn check_haproxy_user(&self, inspector: &Inspector) -> Option<Problem> {
        let reason = inspector.process_user()?.root_reason?;
        let texts = ProblemText {
            symptom: "HAProxy serves traffic as root".to_owned(),
            cause: reason,
            remedy:
                "set global.user in the spec to an unprivileged user, unless a feature needs root"
                    .to_owned(),
        };
        Some(self.problem("haproxy-as-root", Level::Warning, texts))
    }

    /// Detects a missing layer of the sandbox that validates specs: seccomp (`layers.calls`) or Landlock
    /// (`layers.files`).
    fn check_sandbox(&self, inspector: &Inspector) -> Option<Problem> {
        let (id, level, texts) = match inspector.sandbox().layers() {
            Ok(layers) if !layers.calls => (
                "specs-unfiltered",
                Level::Warning,
                ProblemText {
                    symptom: "Viewers and operators cannot check specs, and other specs are \
                               checked in a weaker sandbox"
                        .to_owned(),
                    cause: "System call filtering (seccomp) is unavailable".to_owned(),
                    remedy: "copy SystemCallFilter= from the packaged unit to the agent's unit"
                        .to_owned(),
                },
            ),
            Ok(layers) if !layers.files => (
                "specs-see-files",
                Level::Information,
                ProblemText {
                    symptom:
                        "Only file permissions restrict what a spec can read during validation"
                            .to_owned(),
                    cause:
                        "Landlock is unavailable: Linux is older than 5.13, or the unit forbids it"
                            .to_owned(),
                    remedy: "upgrade the kernel, or use SystemCallFilter= from the packaged unit"
                        .to_owned(),
                },
            ),
            Ok(_) => return None,
            Err(error) => (
                "specs-unchecked",
                Level::Warning,
                ProblemText {
                    symptom: "The node cannot validate any spec".to_owned(),
                    cause: error.to_string(),
                    remedy: format!("check the agent's log on {}", self.node),
                },
            ),
        };
        Some(self.problem(id, level, texts))
    }

    /// Detects that a peer has a newer revocation list than this node. Each CA numbers its lists in increasing order.
    fn check_revocations(&self, view: &View, local_crls: &Revocations) -> Option<Problem> {
        let numbers = local_crls.numbers();
        let local_number = |authority| numbers.get(authority).copied().unwrap_or_default();
        let sources = revocations::crl_sources(view, local_crls, &BTreeSet::new());
        let source = sources
            .iter()
            .find(|source| source.number > local_number(&source.authority))?;
        let texts = ProblemText {
            symptom: "Revoked certificates are still accepted".to_owned(),
            cause: format!(
                "{} has revocation list {}, but this node has list {}",
                source.node,
                source.number,
                local_number(&source.authority)
            ),
            remedy: format!("hafleet --endpoint {} pki publish-revocations", self.node),
        };
        Some(self.problem("revocation-missing", Level::Warning, texts))
    }

    /// Detects that this node stores a spec but has no fleet ID. The ID keeps another fleet's documents from replacing
    /// this fleet's (I14). Before the first spec, a missing ID is normal.
    fn check_fleet_identity(&self, view: &View) -> Option<Problem> {
        let report = &view.local_member()?.report;
        if report.fleet_id.is_some() || !report.stored_revisions.contains_key(&DocumentKind::Spec) {
            return None;
        }
        let texts = ProblemText {
            symptom: "The fleet has no identity, so another fleet's spec could replace its own"
                .to_owned(),
            cause: "An identity is assigned once a quorum stores it".to_owned(),
            remedy: "make sure that a quorum is live".to_owned(),
        };
        Some(self.problem("fleet-nameless", Level::Warning, texts))
    }

    fn check_clock_skew(&self, view: &View) -> Option<Problem> {
        let skew_s = *clocks::skews(view).get(&self.node)?;
        let level = match skew_s.unsigned_abs() >= CRITICAL_CLOCK_SKEW_S {
            true => Level::Critical,
            false => Level::Warning,
        };
        let direction = if skew_s > 0 { "ahead of" } else { "behind" };
        let texts = ProblemText {
            symptom: format!(
                "The clock is {} s {direction} the other nodes",
                skew_s.unsigned_abs()
            ),
            cause: "Certificates become valid and expire at the wrong time on this node".to_owned(),
            remedy: "synchronise the clock with chrony or systemd-timesyncd".to_owned(),
        };
        Some(self.problem("clock-apart", level, texts))
    }

    fn check_secrets_encrypted(&self, cluster: &Cluster) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        (!SealedText::is_sealed(secrets.body())).then(|| {
            let texts = ProblemText {
                symptom: "The private keys of TLS certificates are stored unencrypted".to_owned(),
                cause: "They come from the store of an early release".to_owned(),
                remedy: "make sure that a quorum is live; the leader then encrypts the keys within a minute"
                    .to_owned(),
            };
            self.problem("secrets-open", Level::Warning, texts)
        })
    }

    /// Detects secrets that a revoked node can decrypt. The secrets are encrypted for a list of nodes, the recipients.
    /// Leaders up to version 0.2.0 left revoked nodes on that list, even when writing new secrets.
    fn check_secrets_recipients(
        &self,
        cluster: &Cluster,
        view: &View,
        revocations: &Revocations,
    ) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        let sealed = SealedText::parse(secrets.body()).ok()?;
        let mut nodes = sealed
            .nodes()
            .filter_map(|node| node.parse::<NodeId>().ok());
        let node = nodes.find(|node| is_node_revoked(node, view, revocations))?;
        let texts = ProblemText {
            symptom: "A revoked node can decrypt the private keys of TLS certificates".to_owned(),
            cause: format!("The keys are also encrypted for {node}"),
            remedy:
                "run `hafleet certificate rotate-key`, then reissue the certificates with new keys"
                    .to_owned(),
        };
        Some(self.problem("secrets-of-revoked", Level::Warning, texts))
    }
}

fn is_node_revoked(node: &NodeId, view: &View, revocations: &Revocations) -> bool {
    // A connected node is not revoked, because it needs a valid certificate to connect. Check this first, because the
    // node may have reused the ID of a revoked machine, and that ID is still on the revocation list.
    let is_connected = view
        .member(node)
        .is_some_and(|member| member.is_self || member.link == Some(LinkState::Connected));
    if is_connected {
        return false;
    }
    let holder = Holder::Node(node.clone());
    revocations
        .lists()
        .any(|list| list.holders().contains_key(&holder))
}

/// Returns this node's problems from `hafleet status` that also affect security.
fn status_problems(view: &View) -> Vec<Problem> {
    let mut problems = condition_problems(view.local_member().into_iter());
    problems.retain(|problem| STATUS_PROBLEM_IDS.contains(&&*problem.id));
    let local_report = view.local_member().map(|local| &*local.report);
    let outdated = outdated_haproxy_problem(local_report.into_iter()).map(|problem| Problem {
        symptom: "The running HAProxy or one of its libraries is older than the installed version"
            .to_owned(),
        remedy: "hafleet node reload NODE".to_owned(),
        ..problem
    });
    problems.extend(outdated);
    problems
}

/// Searches `directory` recursively for a file that every local user can read.
fn find_world_readable_file(directory: &Path) -> Option<PathBuf> {
    let mode = |path: &Path| {
        let metadata = path.metadata();
        metadata.map_or(0, |metadata| metadata.permissions().mode())
    };
    if mode(directory) & OTHERS_SEARCH == 0 {
        return None;
    }
    let mut entries = directory.read_dir().ok()?.flatten();
    entries.find_map(|entry| {
        let (file_type, path) = (entry.file_type().ok()?, entry.path());
        match file_type.is_dir() {
            true => find_world_readable_file(&path),
            false => (file_type.is_file() && mode(&path) & OTHERS_READ != 0).then_some(path),
        }
    })
}

#[cfg(test)]
#[path = "security_tests.rs"]
mod tests;

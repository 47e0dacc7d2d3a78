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
use crate::health::{machines, outdated};

/// The file name that `hafleet pki init` uses for the root CA's key.
const AUTHORITY_KEY: &str = "ca-key.pem";
/// The path at which `hafleet init` leaves the root CA's key.
const LEFT_BY_INIT: &str = "/etc/hafleet/authority/ca-key.pem";
/// The IDs of the `hafleet status` problems that are also security problems.
const ALSO_HERE: [&str; 2] = ["elb-in-clear", "server-on-loopback"];
/// The clock skew, in seconds, at which AWS and name servers start to reject signed requests.
const REFUSED_CLOCK_S: u64 = 300;

/// The security checks of this node, with the parts of the agent configuration that they need.
#[derive(Debug, Clone)]
pub(crate) struct Guarded {
    node: NodeId,
    key: PathBuf,
    /// The paths at which the root CA's key may have been copied to this node or left behind.
    authority_keys: [PathBuf; 2],
    /// The local users, other than root, who may change HAProxy's configuration without a token.
    local_users: Vec<String>,
    /// The directory of the ELB access logs.
    access_logs: Option<PathBuf>,
    /// The path of the agent's binary at startup.
    program: Option<PathBuf>,
}

impl Guarded {
    pub(crate) fn new(config: &Config) -> Self {
        let users = config.lb_agent.as_ref().map(|lb_agent| lb_agent.local_users().0);
        let users = users.iter().flat_map(|users| users.besides_root());
        Self {
            node: config.node_id.clone(),
            key: config.tls.key.clone(),
            authority_keys: [
                config.tls.ca.with_file_name(AUTHORITY_KEY),
                LEFT_BY_INIT.into(),
            ],
            local_users: users.map(str::to_owned).collect(),
            access_logs: config.elb.as_ref().and_then(|elb| elb.access_logs.clone()),
            program: std::env::current_exe().ok(),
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
        let binaries = [self.program.as_deref(), inspector.program()];
        let problems = [
            self.readable_key(),
            self.authority_key(),
            self.local_users(),
            self.access_logs(),
            self.reached_agent(renderer),
            self.open_secrets(cluster),
            self.secrets_of_revoked(cluster, &view, revocations),
            self.root(inspector),
            geteuid()
                .is_root()
                .then(|| self.open_program(binaries))
                .flatten(),
            self.unbounded_checks(inspector),
            self.missing_revocations(&view, revocations),
            self.nameless_fleet(&view),
            self.clock(&view),
        ];
        let status_problems = machines(view.own().into_iter());
        let status_problems = status_problems
            .into_iter()
            .filter(|problem| ALSO_HERE.contains(&&*problem.id));
        let own = view.own().into_iter();
        let outdated = outdated(own.map(|own| &*own.report)).map(|problem| Problem {
            sentence: "The running HAProxy is older than the installed version".to_owned(),
            next: "hafleet node reload NODE".to_owned(),
            ..problem
        });
        let problems = problems.into_iter().flatten();
        problems.chain(status_problems).chain(outdated).collect()
    }

    fn problem(&self, id: &str, level: Level, texts: [String; 3]) -> Problem {
        let [sentence, cause, next] = texts;
        Problem {
            id: id.to_owned(),
            level,
            subject: String::new(),
            nodes: vec![self.node.to_string()],
            since: None,
            sentence,
            cause,
            next,
        }
    }

    fn readable_key(&self) -> Option<Problem> {
        let mode = std::fs::metadata(&self.key).ok()?.permissions().mode();
        let path = self.key.display();
        (mode & 0o007 != 0).then(|| {
            let texts = [
                "The node's key is world-readable".to_owned(),
                format!("Anyone who has {path} can distribute specs as if they were the leader"),
                format!("chmod o= {path}, then revoke the certificate if the machine has other users"),
            ];
            self.problem("key-readable", Level::Critical, texts)
        })
    }

    fn authority_key(&self) -> Option<Problem> {
        // If root left the key in a directory that the agent's user cannot search, assume that it is still there.
        let mut keys = self.authority_keys.iter();
        let key = keys.find(|key| key.try_exists().unwrap_or(true))?;
        let texts = [
            "The root CA's key is on a load balancer".to_owned(),
            format!("Anyone who has {} can impersonate any node or user", key.display()),
            "move the key to a machine that serves no traffic; agents need only ca.pem".to_owned(),
        ];
        Some(self.problem("authority-key-here", Level::Warning, texts))
    }

    fn local_users(&self) -> Option<Problem> {
        (!self.local_users.is_empty()).then(|| {
            let texts = [
                format!(
                    "Local users with root-equivalent access: {}",
                    self.local_users.join("; ")
                ),
                "lb_agent.users lets them send any HAProxy configuration without a token"
                    .to_owned(),
                "remove the users who do not need access, or use lb_agent.tokens instead".to_owned(),
            ];
            self.problem("lb-agent-open", Level::Information, texts)
        })
    }

    /// Detects world-readable access logs, which agents up to 0.2.0 wrote.
    fn access_logs(&self) -> Option<Problem> {
        let directory = self.access_logs.as_ref()?;
        let texts = [
            "Access logs are world-readable".to_owned(),
            format!(
                "Request URLs may contain tokens, for example in {}",
                open_file(directory)?.display()
            ),
            format!("chmod -R o= {}", directory.display()),
        ];
        Some(self.problem("access-logs-readable", Level::Warning, texts))
    }

    /// Detects a spec that routes clients to an agent. Users may do that deliberately, but versions up to 0.2.0 did not
    /// warn them.
    fn reached_agent(&self, renderer: &Renderer) -> Option<Problem> {
        let spec = renderer.fleet.specs.newest()?;
        let warnings = renderer.resolver.known().agents.warnings(&spec.spec);
        let texts = [
            "Clients can reach an agent through HAProxy".to_owned(),
            format!("In the spec, {}", warnings.first()?),
            "run `hafleet spec get > spec.yaml`, remove the server, and apply the file".to_owned(),
        ];
        Some(self.problem("clients-reach-agent", Level::Warning, texts))
    }

    /// Detects a binary that root runs and that other users can replace.
    fn open_program(&self, binaries: [Option<&Path>; 2]) -> Option<Problem> {
        let mut binaries = binaries.into_iter().flatten();
        let (binary, writable) = binaries.find_map(|binary| {
            let binary = binary.canonicalize().ok()?;
            let writable = file::open_to_others(&binary)?.to_owned();
            Some((binary, writable))
        })?;
        let texts = [
            "Other users can modify a binary that root runs".to_owned(),
            format!("They can write to {}, and so make {} run arbitrary code", writable.display(), binary.display()),
            "install the binary where only root can write, such as /usr/local/bin, and update its \
             path in the agent's unit or agent.toml".to_owned(),
        ];
        Some(self.problem("program-open", Level::Warning, texts))
    }

    fn root(&self, inspector: &Inspector) -> Option<Problem> {
        let reason = inspector.process_user()?.root_because?;
        let texts = [
            "HAProxy serves traffic as root".to_owned(),
            reason,
            "set global.user in the spec to an unprivileged user, unless a feature needs root".to_owned(),
        ];
        Some(self.problem("haproxy-as-root", Level::Warning, texts))
    }

    fn unbounded_checks(&self, inspector: &Inspector) -> Option<Problem> {
        let (id, level, texts) = match inspector.sandbox().layers() {
            Ok(layers) if !layers.calls => (
                "specs-unfiltered",
                Level::Warning,
                [
                    "Viewers and operators cannot check specs, and other specs are checked in a weaker sandbox",
                    "System call filtering (seccomp) is unavailable",
                    "copy SystemCallFilter= from the packaged unit to the agent's unit",
                ]
                .map(str::to_owned),
            ),
            Ok(layers) if !layers.files => (
                "specs-see-files",
                Level::Information,
                [
                    "Only file permissions restrict what a spec can read during validation",
                    "Landlock is unavailable: Linux is older than 5.13, or the unit forbids it",
                    "upgrade the kernel, or use SystemCallFilter= from the packaged unit",
                ]
                .map(str::to_owned),
            ),
            Ok(_) => return None,
            Err(error) => (
                "specs-unchecked",
                Level::Warning,
                [
                    "The node cannot validate any spec".to_owned(),
                    error.to_string(),
                    format!("check the agent's log on {}", self.node),
                ],
            ),
        };
        Some(self.problem(id, level, texts))
    }

    fn missing_revocations(&self, view: &View, revoked: &Revocations) -> Option<Problem> {
        let numbers = revoked.numbers();
        let local_number = |authority| numbers.get(authority).copied().unwrap_or_default();
        let sources = revocations::leads(view, revoked, &BTreeSet::new());
        let source = sources
            .iter()
            .find(|source| source.number > local_number(&source.authority))?;
        let texts = [
            "Revoked certificates are still accepted".to_owned(),
            format!(
                "{} has revocation list {}, but this node has list {}",
                source.node,
                source.number,
                local_number(&source.authority)
            ),
            format!("hafleet --endpoint {} pki publish-revocations", self.node),
        ];
        Some(self.problem("revocation-missing", Level::Warning, texts))
    }

    /// Detects a fleet without an identity. A fleet cannot have an identity until it has a spec.
    fn nameless_fleet(&self, view: &View) -> Option<Problem> {
        let own = &view.own()?.report;
        if own.origin.is_some() || !own.held.contains_key(&DocumentKind::Spec) {
            return None;
        }
        let texts = [
            "The fleet has no identity, so another fleet's spec could replace its own".to_owned(),
            "An identity is assigned once all live agents support it and a quorum stores it".to_owned(),
            "upgrade all agents, and make sure that a quorum is live".to_owned(),
        ];
        Some(self.problem("fleet-nameless", Level::Warning, texts))
    }

    fn clock(&self, view: &View) -> Option<Problem> {
        let skew_s = *clocks::apart(view).get(&self.node)?;
        let level = match skew_s.unsigned_abs() >= REFUSED_CLOCK_S {
            true => Level::Critical,
            false => Level::Warning,
        };
        let direction = if skew_s > 0 { "ahead of" } else { "behind" };
        let texts = [
            format!("The clock is {} s {direction} the other nodes", skew_s.unsigned_abs()),
            "Certificates become valid and expire at the wrong time on this node".to_owned(),
            "synchronise the clock with chrony or systemd-timesyncd".to_owned(),
        ];
        Some(self.problem("clock-apart", level, texts))
    }

    fn open_secrets(&self, cluster: &Cluster) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        (!SealedText::is_sealed(secrets.body())).then(|| {
            let texts = [
                "The private keys of TLS certificates are stored unencrypted".to_owned(),
                "A live agent is too old to read encrypted keys".to_owned(),
                "upgrade all agents; the keys are then encrypted within a minute".to_owned(),
            ];
            self.problem("secrets-open", Level::Warning, texts)
        })
    }

    /// Detects secrets that a revoked node can decrypt. Leaders up to 0.2.0 also encrypt new keys for revoked nodes.
    fn secrets_of_revoked(
        &self,
        cluster: &Cluster,
        view: &View,
        revocations: &Revocations,
    ) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        let sealed = SealedText::parse(secrets.body()).ok()?;
        let is_revoked = |node: &NodeId| {
            let holder = Holder::Node(node.clone());
            // A new machine may have taken over the node ID. A connected node cannot be revoked.
            let mut members = view.members.iter();
            let is_active = members.any(|member| {
                let is_connected = member.link == Some(LinkState::Connected);
                member.report.id == *node && (member.is_self || is_connected)
            });
            !is_active
                && revocations
                    .lists()
                    .any(|list| list.holders().contains_key(&holder))
        };
        let mut nodes = sealed.nodes().filter_map(|node| node.parse().ok());
        let node = nodes.find(is_revoked)?;
        let texts = [
            "A revoked node can decrypt the private keys of TLS certificates".to_owned(),
            format!("The keys are also encrypted for {node}"),
            "run `hafleet certificate rotate-key`, then reissue the certificates with new keys".to_owned(),
        ];
        Some(self.problem("secrets-of-revoked", Level::Warning, texts))
    }
}

/// Searches `directory` recursively for a file that every local user can read.
fn open_file(directory: &Path) -> Option<PathBuf> {
    let mode = |path: &Path| {
        let metadata = path.metadata();
        metadata.map_or(0, |metadata| metadata.permissions().mode())
    };
    if mode(directory) & 0o001 == 0 {
        return None;
    }
    let mut entries = directory.read_dir().ok()?.flatten();
    entries.find_map(|entry| {
        let (file_type, path) = (entry.file_type().ok()?, entry.path());
        match file_type.is_dir() {
            true => open_file(&path),
            false => (file_type.is_file() && mode(&path) & 0o004 != 0).then_some(path),
        }
    })
}

#[cfg(test)]
#[path = "security_tests.rs"]
mod tests;

//! Weak points of this node's security. Each node judges itself, and `hafleet check security` puts the answers together.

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

/// The name that `hafleet pki init` gives the authority's key.
const AUTHORITY_KEY: &str = "ca-key.pem";
/// Where `hafleet init` leaves it.
const LEFT_BY_INIT: &str = "/etc/hafleet/authority/ca-key.pem";
/// What of the problems in `hafleet status` is one here, too.
const ALSO_HERE: [&str; 2] = ["elb-in-clear", "server-on-loopback"];
/// From so many seconds on AWS and name servers refuse who signs with a wrong clock.
const REFUSED_CLOCK_S: u64 = 300;

/// What an agent's file says that matters here.
#[derive(Debug, Clone)]
pub(crate) struct Guarded {
    node: NodeId,
    key: PathBuf,
    /// Where the key of the fleet's authority would be, if somebody had copied it here or not taken it away.
    authority_keys: [PathBuf; 2],
    /// The users who may change what HAProxy serves without a token, besides root.
    local_users: Vec<String>,
    /// Where access logs are written.
    access_logs: Option<PathBuf>,
    /// The agent's program, as it was at the start.
    program: Option<PathBuf>,
}

impl Guarded {
    pub(crate) fn new(config: &Config) -> Self {
        let users = config.lb_agent.as_ref().map(|part| part.local_users().0);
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

    /// What is wrong on this node. A child is started for it, which takes some milliseconds.
    pub(crate) fn problems(
        &self,
        cluster: &Cluster,
        renderer: &Renderer,
        revoked: &Revocations,
    ) -> Vec<Problem> {
        let view = cluster.view().borrow().clone();
        let inspector = &renderer.inspector;
        let programs = [self.program.as_deref(), inspector.program()];
        let found = [
            self.readable_key(),
            self.authority_key(),
            self.local_users(),
            self.access_logs(),
            self.reached_agent(renderer),
            self.open_secrets(cluster),
            self.secrets_of_revoked(cluster, &view, revoked),
            self.root(inspector),
            geteuid()
                .is_root()
                .then(|| self.open_program(programs))
                .flatten(),
            self.unbounded_checks(inspector),
            self.missing_revocations(&view, revoked),
            self.nameless_fleet(&view),
            self.clock(&view),
        ];
        let told = machines(view.own().into_iter());
        let told = told
            .into_iter()
            .filter(|problem| ALSO_HERE.contains(&&*problem.id));
        let own = view.own().into_iter();
        let outdated = outdated(own.map(|own| &*own.report)).map(|problem| Problem {
            sentence: "The running HAProxy is older than the installed version".to_owned(),
            next: "hafleet node reload NODE".to_owned(),
            ..problem
        });
        let found = found.into_iter().flatten();
        found.chain(told).chain(outdated).collect()
    }

    fn problem(&self, id: &str, level: Level, words: [String; 3]) -> Problem {
        let [sentence, cause, next] = words;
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
            let words = [
                "The node's key is world-readable".to_owned(),
                format!("Anyone who has {path} can distribute specs as if they were the leader"),
                format!("chmod o= {path}, then revoke the certificate if the machine has other users"),
            ];
            self.problem("key-readable", Level::Critical, words)
        })
    }

    fn authority_key(&self) -> Option<Problem> {
        // The agent's user may not look where root has left it, and need not: it is there.
        let mut keys = self.authority_keys.iter();
        let key = keys.find(|key| key.try_exists().unwrap_or(true))?;
        let words = [
            "The root CA's key is on a load balancer".to_owned(),
            format!("Anyone who has {} can impersonate any node or user", key.display()),
            "move the key to a machine that serves no traffic; agents need only ca.pem".to_owned(),
        ];
        Some(self.problem("authority-key-here", Level::Warning, words))
    }

    fn local_users(&self) -> Option<Problem> {
        (!self.local_users.is_empty()).then(|| {
            let words = [
                format!(
                    "Local users with root-equivalent access: {}",
                    self.local_users.join("; ")
                ),
                "lb_agent.users lets them send any HAProxy configuration without a token"
                    .to_owned(),
                "remove the users who do not need access, or use lb_agent.tokens instead".to_owned(),
            ];
            self.problem("lb-agent-open", Level::Information, words)
        })
    }

    /// Those that agents of 0.2.0 and before have written.
    fn access_logs(&self) -> Option<Problem> {
        let directory = self.access_logs.as_ref()?;
        let words = [
            "Access logs are world-readable".to_owned(),
            format!(
                "Request URLs may contain tokens, for example in {}",
                open_file(directory)?.display()
            ),
            format!("chmod -R o= {}", directory.display()),
        ];
        Some(self.problem("access-logs-readable", Level::Warning, words))
    }

    /// People may lead clients there. Who did it with 0.2.0 and before was not warned.
    fn reached_agent(&self, renderer: &Renderer) -> Option<Problem> {
        let spec = renderer.fleet.specs.newest()?;
        let warnings = renderer.resolver.known().agents.warnings(&spec.spec);
        let words = [
            "Clients can reach an agent through HAProxy".to_owned(),
            format!("In the spec, {}", warnings.first()?),
            "run `hafleet spec get > spec.yaml`, remove the server, and apply the file".to_owned(),
        ];
        Some(self.problem("clients-reach-agent", Level::Warning, words))
    }

    /// A program that root runs, and that others can replace.
    fn open_program(&self, programs: [Option<&Path>; 2]) -> Option<Problem> {
        let mut programs = programs.into_iter().flatten();
        let (program, open) = programs.find_map(|program| {
            let program = program.canonicalize().ok()?;
            let open = file::open_to_others(&program)?.to_owned();
            Some((program, open))
        })?;
        let words = [
            "Other users can modify a binary that root runs".to_owned(),
            format!("They can write to {}, and so make {} run arbitrary code", open.display(), program.display()),
            "install the binary where only root can write, such as /usr/local/bin, and update its \
             path in the agent's unit or agent.toml".to_owned(),
        ];
        Some(self.problem("program-open", Level::Warning, words))
    }

    fn root(&self, inspector: &Inspector) -> Option<Problem> {
        let because = inspector.process_user()?.root_because?;
        let words = [
            "HAProxy serves traffic as root".to_owned(),
            because,
            "set global.user in the spec to an unprivileged user, unless a feature needs root".to_owned(),
        ];
        Some(self.problem("haproxy-as-root", Level::Warning, words))
    }

    fn unbounded_checks(&self, inspector: &Inspector) -> Option<Problem> {
        let (id, level, words) = match inspector.sandbox().layers() {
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
        Some(self.problem(id, level, words))
    }

    fn missing_revocations(&self, view: &View, revoked: &Revocations) -> Option<Problem> {
        let numbers = revoked.numbers();
        let known = |authority| numbers.get(authority).copied().unwrap_or_default();
        let leads = revocations::leads(view, revoked, &BTreeSet::new());
        let lead = leads
            .iter()
            .find(|lead| lead.number > known(&lead.authority))?;
        let words = [
            "Revoked certificates are still accepted".to_owned(),
            format!(
                "{} has revocation list {}, but this node has list {}",
                lead.node,
                lead.number,
                known(&lead.authority)
            ),
            format!("hafleet --endpoint {} pki publish-revocations", self.node),
        ];
        Some(self.problem("revocation-missing", Level::Warning, words))
    }

    /// Only a fleet that has a spec can have an identity.
    fn nameless_fleet(&self, view: &View) -> Option<Problem> {
        let own = &view.own()?.report;
        if own.origin.is_some() || !own.held.contains_key(&DocumentKind::Spec) {
            return None;
        }
        let words = [
            "The fleet has no identity, so another fleet's spec could replace its own".to_owned(),
            "An identity is assigned once all live agents support it and a quorum stores it".to_owned(),
            "upgrade all agents, and make sure that a quorum is live".to_owned(),
        ];
        Some(self.problem("fleet-nameless", Level::Warning, words))
    }

    fn clock(&self, view: &View) -> Option<Problem> {
        let ahead = *clocks::apart(view).get(&self.node)?;
        let level = match ahead.unsigned_abs() >= REFUSED_CLOCK_S {
            true => Level::Critical,
            false => Level::Warning,
        };
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        let words = [
            format!("The clock is {} s {side} the other nodes", ahead.unsigned_abs()),
            "Certificates become valid and expire at the wrong time on this node".to_owned(),
            "synchronise the clock with chrony or systemd-timesyncd".to_owned(),
        ];
        Some(self.problem("clock-apart", level, words))
    }

    fn open_secrets(&self, cluster: &Cluster) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        (!SealedText::is_sealed(secrets.body())).then(|| {
            let words = [
                "The private keys of TLS certificates are stored unencrypted".to_owned(),
                "A live agent is too old to read encrypted keys".to_owned(),
                "upgrade all agents; the keys are then encrypted within a minute".to_owned(),
            ];
            self.problem("secrets-open", Level::Warning, words)
        })
    }

    /// Leaders of 0.2.0 and before seal new keys to revoked nodes, too.
    fn secrets_of_revoked(
        &self,
        cluster: &Cluster,
        view: &View,
        revoked: &Revocations,
    ) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        let sealed = SealedText::parse(secrets.body()).ok()?;
        let is_out = |node: &NodeId| {
            let holder = Holder::Node(node.clone());
            // Another machine may have come in its place: who is connected is not revoked.
            let mut members = view.members.iter();
            let is_in = members.any(|member| {
                let is_connected = member.link == Some(LinkState::Connected);
                member.report.id == *node && (member.is_self || is_connected)
            });
            !is_in
                && revoked
                    .lists()
                    .any(|list| list.holders().contains_key(&holder))
        };
        let mut nodes = sealed.nodes().filter_map(|node| node.parse().ok());
        let node = nodes.find(is_out)?;
        let words = [
            "A revoked node can decrypt the private keys of TLS certificates".to_owned(),
            format!("The keys are also encrypted for {node}"),
            "run `hafleet certificate rotate-key`, then reissue the certificates with new keys".to_owned(),
        ];
        Some(self.problem("secrets-of-revoked", Level::Warning, words))
    }
}

/// A file in `directory` that every user of the machine can read.
fn open_file(directory: &Path) -> Option<PathBuf> {
    let mode = |path: &Path| {
        let found = path.metadata();
        found.map_or(0, |found| found.permissions().mode())
    };
    if mode(directory) & 0o001 == 0 {
        return None;
    }
    let mut entries = directory.read_dir().ok()?.flatten();
    entries.find_map(|entry| {
        let (kind, path) = (entry.file_type().ok()?, entry.path());
        match kind.is_dir() {
            true => open_file(&path),
            false => (kind.is_file() && mode(&path) & 0o004 != 0).then_some(path),
        }
    })
}

#[cfg(test)]
#[path = "security_tests.rs"]
mod tests;

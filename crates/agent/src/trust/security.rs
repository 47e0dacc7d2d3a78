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
            sentence: "An older HAProxy runs than is installed".to_owned(),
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
                "Every user of the machine can read the node's key".to_owned(),
                format!("Whoever has {path} can hand out specs as a leader does"),
                format!("chmod o= {path}, then revoke the certificate if others use the machine"),
            ];
            self.problem("key-readable", Level::Critical, words)
        })
    }

    fn authority_key(&self) -> Option<Problem> {
        // The agent's user may not look where root has left it, and need not: it is there.
        let mut keys = self.authority_keys.iter();
        let key = keys.find(|key| key.try_exists().unwrap_or(true))?;
        let words = [
            "The key of the fleet's authority is on a load balancer".to_owned(),
            format!("Whoever has {} can be anyone in the fleet", key.display()),
            "move it to a machine that serves nobody; agents need ca.pem alone".to_owned(),
        ];
        Some(self.problem("authority-key-here", Level::Warning, words))
    }

    fn local_users(&self) -> Option<Problem> {
        (!self.local_users.is_empty()).then(|| {
            let words = [
                format!(
                    "As good as root on the machine: {}",
                    self.local_users.join("; ")
                ),
                "lb_agent.users names them: they give HAProxy any configuration without a token"
                    .to_owned(),
                "leave out whoever need not be, or name lb_agent.tokens in its place".to_owned(),
            ];
            self.problem("lb-agent-open", Level::Information, words)
        })
    }

    /// Those that agents of 0.2.0 and before have written.
    fn access_logs(&self) -> Option<Problem> {
        let directory = self.access_logs.as_ref()?;
        let words = [
            "Every user of the machine can read access logs".to_owned(),
            format!(
                "Addresses of requests may have tokens in them, such as in {}",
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
            "Clients reach an agent through HAProxy".to_owned(),
            format!("In the spec, {}", warnings.first()?),
            "take it out: hafleet spec get > spec.yaml, and apply that again".to_owned(),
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
            "Others than root can change a program that root runs".to_owned(),
            format!("They can write {}, and have {} do what they like", open.display(), program.display()),
            "install it where root alone writes, such as /usr/local/bin, and have the agent's unit or agent.toml name it there".to_owned(),
        ];
        Some(self.problem("program-open", Level::Warning, words))
    }

    fn root(&self, inspector: &Inspector) -> Option<Problem> {
        let because = inspector.process_user()?.root_because?;
        let words = [
            "HAProxy faces the world as root".to_owned(),
            because,
            "name another user in the spec's global.user, where nothing needs root".to_owned(),
        ];
        Some(self.problem("haproxy-as-root", Level::Warning, words))
    }

    fn unbounded_checks(&self, inspector: &Inspector) -> Option<Problem> {
        let (id, level, words) = match inspector.sandbox().layers() {
            Ok(layers) if !layers.calls => (
                "specs-unfiltered",
                Level::Warning,
                [
                    "Specs of viewers and operators are not checked, and others with fewer bounds",
                    "System calls cannot be filtered here",
                    "give the agent's unit the SystemCallFilter= of the delivered one",
                ]
                .map(str::to_owned),
            ),
            Ok(layers) if !layers.files => (
                "specs-see-files",
                Level::Information,
                [
                    "Only the user's rights hold files back from specs that are checked",
                    "Landlock is missing: Linux before 5.13, or a unit that forbids it",
                    "take a newer kernel, or the SystemCallFilter= of the delivered unit",
                ]
                .map(str::to_owned),
            ),
            Ok(_) => return None,
            Err(error) => (
                "specs-unchecked",
                Level::Warning,
                [
                    "No spec can be checked".to_owned(),
                    error.to_string(),
                    format!("look at the agent's log on {}", self.node),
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
            "Revoked certificates are still let in".to_owned(),
            format!(
                "{} has list {} of revoked certificates, and this is at list {}",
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
            "It gets one when all live agents know identities and a majority stores it".to_owned(),
            "upgrade all agents, and see that a majority is live".to_owned(),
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
            format!("The clock is {} s {side} the others'", ahead.unsigned_abs()),
            "Certificates begin and end at the wrong time there".to_owned(),
            "let chrony or systemd-timesyncd keep it".to_owned(),
        ];
        Some(self.problem("clock-apart", level, words))
    }

    fn open_secrets(&self, cluster: &Cluster) -> Option<Problem> {
        let secrets = cluster.document(DocumentKind::Secrets).borrow().clone()?;
        (!SealedText::is_sealed(secrets.body())).then(|| {
            let words = [
                "The keys of the traffic's certificates are on the disk in clear".to_owned(),
                "A live agent is of a version that could not read them sealed".to_owned(),
                "upgrade all agents; they are sealed within a minute after that".to_owned(),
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
            "A revoked node can read the keys of the traffic's certificates".to_owned(),
            format!("They are sealed to {node}, too"),
            "hafleet certificate rotate-key, and then give the certificates new keys".to_owned(),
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

//! Has nodes run a candidate, once it is proved and its sources have answered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_cluster::{Member, WriteError};
use hafleet_haproxy::elb;
use hafleet_kit::{Stopwatch, occupy};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Change, Plan, Rollout};
use hafleet_model::spec::Finding;
use hafleet_model::{Digest, Document, DocumentKind, NodeId, Overrides, Revision, Texts};

use super::{ended, words};
use crate::api::AdminApi;
use crate::leader::overrides::write::Rewrite;
use crate::leader::written::unwritten;
use crate::node::candidate::Origin;
use crate::node::overrides::now_ms;

/// How long sources get to answer before a spec that names them is tried.
const HEARING: Duration = Duration::from_secs(10);

/// What begins: who runs it, and how it goes on.
pub(in crate::api) struct Trial {
    pub(in crate::api) nodes: BTreeSet<NodeId>,
    pub(in crate::api) plan: Option<Plan>,
    pub(in crate::api) provenance: Provenance,
}

impl AdminApi {
    /// Has the nodes of `trial` run `spec` beside the fleet's, which is the `expected` one if any is. Returns what was written, and what is
    /// to be known of it.
    pub(in crate::api) async fn begin(
        &self,
        (spec, origin): (&str, Origin),
        expected: Option<Revision>,
        trial: Trial,
    ) -> Result<(Arc<Rollout>, Option<hafleet_cluster::Written>, Vec<Finding>), Failure> {
        let base = self.documents.specs.document().ok_or(Failure::NoSpec)?;
        let expected = expected.unwrap_or_else(|| base.revision());
        expect_spec(expected, &base)?;
        let wrong = |field, problem: String| Failure::InvalidArgument { field, problem };
        if base.body() == spec {
            let words = format!("it is the fleet's spec {expected} already");
            return Err(wrong("spec", words));
        }
        let mut unmeasured = Stopwatch::default();
        let proved = self.prove((spec, origin), &mut unmeasured);
        let (files, mut warnings) = proved.await?;
        if let Ok(tried) = self.documents.specs.read_text(spec) {
            let accepted = trial.plan.as_ref().map(|plan| plan.accept.clone());
            warnings.extend(self.caveats(&tried.spec, &accepted.unwrap_or_default()));
        }
        let change = occupy(|| Change::between(base.body(), spec));
        if change.size() > Change::MAX_BYTES {
            let (bytes, most) = (change.size(), Change::MAX_BYTES);
            let words = format!(
                "{bytes} bytes differ from the fleet's spec, and {most} can be tried: try it in parts"
            );
            return Err(wrong("spec", words));
        }
        self.keep_serving(spec, &trial.provenance.author).await;
        let before = self.documents.rollout();
        let Trial {
            nodes,
            plan,
            provenance,
        } = trial;
        let mut rollout = Rollout {
            given: change.makes,
            changes: vec![change],
            nodes,
            plan,
            provenance,
        };
        rollout.renew(now_ms());
        let rollout = Arc::new(rollout);
        let unasked = self.unasked(&base, spec);
        if !unasked.is_empty() {
            // No node runs it before its sources have answered.
            let nodes = BTreeSet::new();
            let asking = Rollout::clone(&rollout);
            let asking = Arc::new(Rollout { nodes, ..asking });
            self.note_rollout(&asking, &files, expected).await?;
            self.hear_of(&unasked).await;
        }
        let written = self.note_rollout(&rollout, &files, expected).await?;
        if let Some((before, _)) = before.filter(|(before, _)| !before.is_of(&rollout)) {
            warnings.push(Finding::new("", ended(&before)));
        }
        Ok((rollout, written, warnings))
    }

    /// Returns the nodes in `names`, or else the one with the most traffic for the change to `spec`.
    pub(super) async fn canaries(
        &self,
        names: &[String],
        spec: &str,
    ) -> Result<BTreeSet<NodeId>, Failure> {
        let view = Arc::clone(&self.cluster.view().borrow());
        if !names.is_empty() {
            let named = names.iter().map(|name| -> Result<NodeId, Failure> {
                let id: NodeId = hafleet_api::call::required("node_ids", name)?;
                let member = view.member(&id);
                let member = member.ok_or_else(|| Failure::UnknownNode(id.clone()))?;
                match obstacle(member) {
                    Some(failure) => Err(failure),
                    None => Ok(id),
                }
            });
            return named.collect();
        }
        let eligible = self.eligible(spec).await;
        let chosen = eligible.iter().min_by_key(|one| (one.rank(), &one.node));
        let chosen = chosen.ok_or_else(|| Failure::InvalidArgument {
            field: "node_ids",
            problem: "no live load balancer follows the fleet".to_owned(),
        })?;
        Ok([chosen.node.clone()].into())
    }

    /// Has the overrides say that the nodes of `rollout` run its candidate, whose files these are, beside the spec `expected`.
    async fn note_rollout(
        &self,
        rollout: &Arc<Rollout>,
        files: &Texts,
        expected: Revision,
    ) -> Result<Option<hafleet_cluster::Written>, Failure> {
        let author = &rollout.provenance.author;
        // An edit that is being made would miss it.
        let _turn = self.edits.turn().await;
        let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
            let newest = self.documents.specs.document().ok_or(Failure::NoSpec)?;
            expect_spec(expected, &newest)?;
            let mut overrides = stored.clone();
            let is_other = |before: &Arc<Rollout>| before.given != rollout.given;
            if stored.rollout.as_ref().is_some_and(is_other) {
                overrides.take_back(format!("{author} replaced it with another spec"), now_ms());
            }
            overrides.rollout = Some(Arc::clone(rollout));
            let comment = match words(&rollout.nodes).as_str() {
                "" => "the sources of another spec are asked".to_owned(),
                names => format!("another spec for {names}"),
            };
            Ok(Some(Rewrite {
                overrides,
                comment,
                files: files.clone(),
            }))
        };
        let overrides = &self.documents.overrides;
        overrides.rewrite(author, false, rewrite).await
    }

    /// The backends that get their servers from sources in `spec` alone, and have none yet.
    fn unasked(&self, base: &Document, spec: &str) -> Vec<String> {
        let specs = &self.documents.specs;
        let (Ok(before), Ok(after)) = (specs.read(base), specs.read_text(spec)) else {
            return Vec::new();
        };
        let (before, after) = (elb::expanded(&before.spec), elb::expanded(&after.spec));
        let is_asked = |name: &str| {
            let mut backends = before.backends.iter();
            backends.any(|backend| backend.name == name && !backend.sources.is_empty())
        };
        let sourced = after.backends.iter();
        let sourced = sourced.filter(|backend| !backend.sources.is_empty());
        let names = sourced.map(|backend| &backend.name);
        let names = names.filter(|name| !is_asked(name) && !self.has_found(name));
        names.cloned().collect()
    }

    fn has_found(&self, backend: &str) -> bool {
        let newest = self.documents.endpoints.newest();
        !newest.found.endpoints.of(backend).is_empty()
    }

    /// Waits until there are servers for all of `backends`, for a while.
    async fn hear_of(&self, backends: &[String]) {
        let mut endpoints = self.cluster.document(DocumentKind::Endpoints);
        let found = async {
            while !backends.iter().all(|name| self.has_found(name)) {
                if endpoints.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(HEARING, found).await.is_err() {
            let backends = backends.join(", ");
            tracing::warn!(
                backends,
                "sources have found no servers, and the spec is tried without"
            );
        }
    }

    /// Before `spec` is written: takes back a candidate that nodes would run again beside it. Says whose trial `spec` ends.
    pub(in crate::api) async fn make_way(
        &self,
        spec: &str,
        author: &str,
        force: bool,
    ) -> Result<Option<Finding>, Failure> {
        let current = self.documents.specs.document();
        if current
            .as_ref()
            .is_some_and(|current| current.body() == spec)
        {
            return Ok(None);
        }
        let current = current.map(|current| current.stamp().digest);
        let stored = self.documents.overrides.newest().overrides;
        let Some(rollout) = stored.rollout.as_ref() else {
            let overrides = self.documents.overrides.document();
            if let Some(overrides) = overrides.filter(|_| !force) {
                // Nodes that lack the end of a trial would begin it anew beside an earlier spec.
                let cluster = &self.cluster;
                let holding = cluster
                    .confirm(&overrides, author, Duration::ZERO)
                    .await
                    .holding;
                self.require_commit(holding.is_committed, holding.nodes.len())?;
            }
            return Ok(None);
        };
        let digest = Digest::of(spec.as_bytes());
        if rollout.change_of(digest).is_some() {
            let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
                let mut overrides = stored.clone();
                overrides.take_back(format!("{author} wrote another spec"), now_ms());
                Ok(Some(Rewrite {
                    overrides,
                    comment: "what was tried beside an earlier spec is over".to_owned(),
                    files: Texts::default(),
                }))
            };
            let written = self
                .documents
                .overrides
                .rewrite(author, force, rewrite)
                .await?;
            if let Some(written) = written.filter(|_| !force) {
                self.require_commit(written.committed, written.stored_by.len())?;
            }
            return Ok(None);
        }
        let holding = self.documents.overrides.holding();
        Ok(current.and_then(|current| {
            let rollout = holding.rollout_beside(current)?;
            let is_promoted = rollout.change_of(current)?.makes == digest;
            (!is_promoted).then(|| Finding::new("", ended(rollout)))
        }))
    }

    /// Rejects a spec write while no quorum has stored the end of the last canary, which the spec could revive (invariant I16).
    fn require_commit(&self, is_committed: bool, stored_by: usize) -> Result<(), Failure> {
        let view = Arc::clone(&self.cluster.view().borrow());
        // Without leadership or a quorum, the spec write itself fails with a more precise error.
        if is_committed || !view.leadership.is_leader() || !view.has_majority() {
            return Ok(());
        }
        Err(unwritten(WriteError::NoMajority {
            live: stored_by,
            known: view.known_count(),
            missing: view.absent(now_ms()),
        }))
    }
}

/// Refuses a `newest` spec that is not the one that is `expected`.
pub(super) fn expect_spec(expected: Revision, newest: &Document) -> Result<(), Failure> {
    let current = newest.revision();
    match current == expected {
        true => Ok(()),
        false => Err(Failure::Conflict {
            expected,
            current: Some(current),
        }),
    }
}

/// Why `member` cannot run a candidate.
pub(in crate::api) fn obstacle(member: &Member) -> Option<Failure> {
    let report = &member.report;
    let id = &report.id;
    let wrong = |problem: String| {
        let field = "node_ids";
        Some(Failure::InvalidArgument { field, problem })
    };
    match &report.own_configuration {
        _ if report.is_witness => wrong(format!("{id} is a witness, which has no HAProxy")),
        _ if !member.liveness.is_live() => wrong(format!("{id} does not answer")),
        _ if !report.knows_rollouts => Some(Failure::Outdated(id.to_string())),
        Some(own) if report.tries.is_none() => Some(Failure::HasOwnConfiguration {
            node: id.clone(),
            own: format!(
                "it runs a configuration of its own, given by {}",
                own.author
            ),
        }),
        _ => None,
    }
}

//! How the last wave of a rollout ends. Its spec is already the fleet's, so a rollback writes the previous revision again.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_api::call::Intent;
use hafleet_cluster::{Expect, Written};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Conclusion, Plan, Promotion, Rollout, TakenBack, Verdict};
use hafleet_model::{Overrides, Stamp, Texts};

use crate::api::AdminApi;
use crate::leader::overrides::write::Rewrite;
use crate::node::candidate::Origin;
use crate::node::overrides::now_ms;

/// Why the last wave is over.
#[derive(Debug, Clone)]
pub(crate) enum Ending {
    /// The spec stays, with this verdict of the last wave.
    Completed(Conclusion),
    Failed(String),
    Aborted(String),
    Replaced(String),
}

impl AdminApi {
    /// Restores the revision before the promoted `rollout`, unless a later one exists.
    pub(crate) async fn revert(
        &self,
        rollout: &Rollout,
        author: &str,
        reason: &str,
    ) -> Result<(), Failure> {
        let revision = rollout.promoted().ok_or(Failure::NoRollout)?;
        tracing::warn!(reason, %revision, "rolling back the last wave");
        let parent = self.revision(Some(revision))?.header().parent;
        let parent = parent.ok_or(Failure::UnknownRevision(revision))?;
        let earlier = self.revision(Some(parent.revision))?;
        self.documents.specs.offer(earlier.texts());
        let comment = format!("roll back {revision}: {reason}");
        let intent = Intent::new(author.to_owned(), comment, false);
        let spec = (earlier.body(), Origin::Stored);
        let written = self.commit(spec, &[], Expect::Revision(revision), intent);
        written.await.map(drop)
    }

    /// Records the `ending` of the promoted `rollout` for the commands that wait for it.
    pub(crate) async fn record_ending(
        &self,
        rollout: &Rollout,
        author: &str,
        ending: &Ending,
    ) -> Result<Option<Written>, Failure> {
        let revision = rollout.promoted().ok_or(Failure::NoRollout)?;
        let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
            let mut overrides = stored.clone();
            if (stored.rollout.as_ref()).is_some_and(|stored| stored.is_of(rollout)) {
                overrides.drop_rollout();
            }
            let comment = match ending {
                Ending::Completed(last) => {
                    overrides.promotion = Some(Promotion {
                        spec: rollout.given,
                        revision,
                        at_ms: now_ms(),
                        conclusion: self.overall(rollout, last),
                    });
                    format!("the rollout of {revision} is complete")
                }
                Ending::Failed(reason) | Ending::Aborted(reason) | Ending::Replaced(reason) => {
                    overrides.tried = Some(TakenBack {
                        spec: rollout.given,
                        nodes: rollout.nodes.clone(),
                        at_ms: now_ms(),
                        reason: reason.clone(),
                        does_harm: matches!(ending, Ending::Failed(_)),
                        is_aborted: matches!(ending, Ending::Aborted(_)),
                        provenance: rollout.provenance.clone(),
                    });
                    reason.clone()
                }
            };
            // A rollout that has begun meanwhile keeps its files.
            let current = self.documents.overrides.document();
            let files = current.filter(|_| overrides.rollout.is_some());
            Ok(Some(Rewrite {
                overrides,
                comment,
                files: files.map(|one| one.texts().clone()).unwrap_or_default(),
            }))
        };
        self.documents
            .overrides
            .rewrite(author, false, rewrite)
            .await
    }

    /// Records that a write by `author` has ended the last wave of `rollout`. If the write `replaces` the spec, the rollout
    /// counts as replaced. An edit keeps the spec, so the rollout counts as complete.
    pub(in crate::api) async fn interrupt_last_wave(
        &self,
        rollout: &Rollout,
        author: &str,
        replaces: bool,
    ) {
        let ending = match replaces {
            true => Ending::Replaced(format!("{author} replaced it during the last wave")),
            false => Ending::Completed(Conclusion::inconclusive(format!(
                "a change by {author} ended the analysis of the last wave"
            ))),
        };
        if let Err(failure) = self.record_ending(rollout, author, &ending).await {
            tracing::warn!(%failure, "failed to record the end of a rollout");
        }
    }

    /// Records the revision `stamp`, which was committed without a canary, as a last wave. The leader then analyses it under `plan`.
    pub(in crate::api) async fn guard(
        &self,
        plan: Plan,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<(), Failure> {
        let mut rollout = Rollout {
            changes: Vec::new(),
            given: stamp.digest,
            nodes: BTreeSet::new(),
            plan: Some(Plan {
                promoted: Some(stamp.revision),
                ..plan
            }),
            provenance: Provenance {
                author: intent.author,
                comment: intent.comment,
                since_ms: now_ms(),
                until_ms: None,
            },
        };
        rollout.renew(now_ms());
        let rollout = Arc::new(rollout);
        let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
            let mut overrides = stored.clone();
            let author = &rollout.provenance.author;
            overrides.take_back(format!("{author} applied another spec"), now_ms());
            overrides.rollout = Some(Arc::clone(&rollout));
            Ok(Some(Rewrite {
                overrides,
                comment: "analysing a change without a canary".to_owned(),
                files: Texts::default(),
            }))
        };
        let author = &rollout.provenance.author;
        let written = self.documents.overrides.rewrite(author, false, rewrite);
        written.await.map(drop)
    }

    /// Returns the verdict of a whole rollout. Idle nodes in the last wave take nothing away from the canary's evidence, but alarms do.
    fn overall(&self, rollout: &Rollout, last: &Conclusion) -> Conclusion {
        let Some(plan) = rollout
            .plan
            .as_ref()
            .filter(|_| last.verdict != Verdict::Passed)
        else {
            return last.clone();
        };
        let view = Arc::clone(&self.cluster.view().borrow());
        let reports = view
            .live()
            .filter_map(|member| member.report.analysis.as_ref());
        let reports = reports.filter(|report| Some(report.revision) == plan.promoted);
        let mut alarms = reports.flat_map(|report| &report.alarms);
        let has_alarm =
            alarms.any(|alarm| !alarm.names.iter().any(|name| plan.accept.contains(name)));
        plan.conclusion
            .as_ref()
            .filter(|_| !has_alarm)
            .unwrap_or(last)
            .clone()
    }
}

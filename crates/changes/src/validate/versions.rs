//! What HAProxies of other versions say of a spec. A fleet runs several while it is upgraded, and each version refuses other lines.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok, try_join};
use hafleet_api::{Failure, failure};
use hafleet_cluster::Member;
use hafleet_dataplane::{RenderedSpec, SpecOrigin};
use hafleet_haproxy::Version;
use hafleet_kit::abridged;
use hafleet_model::NodeId;
use hafleet_model::report::{ApplyState, DataPlane};
use hafleet_model::spec::{Finding, Findings};
use hafleet_state::{Peer, Permit, Unanswered};

use super::{HaproxyReport, Validator};

/// How long the nodes of one version may take until one of them has answered.
const DEADLINE: Duration = Duration::from_secs(5);
/// After so long without an answer, a further node of the version is asked too.
const NEXT: Duration = Duration::from_secs(1);
/// So many nodes of a version are asked at most.
const MAX_ASKED: usize = 3;

/// What a version of HAProxy says of a spec.
#[derive(Debug)]
struct Opinion {
    /// The version, and its node or nodes.
    of: String,
    verdict: Verdict,
}

#[derive(Debug)]
enum Verdict {
    /// It takes it; what is to be known of it.
    Takes(Vec<Finding>),
    Refuses {
        why: Vec<Finding>,
        /// Whether its node could not be brought to the fleet's spec either.
        is_behind: bool,
    },
    /// Nobody has said anything, and why.
    Silent(String),
}

impl Validator {
    /// What HAProxy says of `candidate`, which `spec` is: this node's, and one of each other version in the fleet. `turn` is over when
    /// this node's has spoken, since others take turns of their own.
    ///
    /// # Errors
    /// What one of them refuses. A spec that the fleet had before is refused by this node's alone.
    pub(crate) async fn ask_all_versions(
        &self,
        candidate: &RenderedSpec,
        spec: &str,
        origin: SpecOrigin,
        turn: Option<Permit>,
    ) -> Result<HaproxyReport, Failure> {
        let here = async {
            let said = self.ask_haproxy(candidate, spec).await;
            drop(turn);
            said
        };
        let (mut said, others) = match self.renderer.is_witness {
            true => {
                let said = here.await?;
                let others = self.ask_other_versions(&said.by, spec).await;
                (said, others)
            }
            false => {
                let others = self.ask_other_versions(&self.fleet.node, spec);
                try_join(here, others.map(Ok)).await?
            }
        };
        weigh(&mut said.warnings, others, origin != SpecOrigin::Stored)?;
        Ok(said)
    }

    /// Asks one node of each version that `asked` does not have. Agents that do not say that they know rollouts would ask others in
    /// turn, or not understand the spec.
    async fn ask_other_versions(&self, asked: &NodeId, spec: &str) -> Vec<Opinion> {
        let view = self.fleet.view();
        let known = view.member(asked).and_then(version);
        let Some(known) = known else {
            return Vec::new();
        };
        let mut versions: BTreeMap<Version, Vec<&Member>> = BTreeMap::new();
        let others = view.members.iter().filter(|member| member.is_counted);
        let others = others.filter(|member| !member.is_self && member.report.knows_rollouts);
        for member in others {
            if let Some(version) = version(member).filter(|version| *version != known) {
                versions.entry(version).or_default().push(member);
            }
        }
        let versions = versions.into_iter();
        join_all(versions.map(|(version, nodes)| self.ask_version(version, nodes, spec))).await
    }

    async fn ask_version(&self, version: Version, nodes: Vec<&Member>, spec: &str) -> Opinion {
        let names = nodes.iter().map(|member| member.report.id.to_string());
        let names = abridged(names, 4);
        let mut live: Vec<_> = nodes
            .into_iter()
            .filter(|member| member.liveness.is_live())
            .collect();
        live.sort_by_key(|member| is_behind(member));
        let asked = live.into_iter().take(MAX_ASKED).zip(0..);
        let asked = asked.map(|(member, place)| {
            let asked = async move {
                tokio::time::sleep(NEXT * place).await;
                let verdict = self.ask_node(member, spec).await?;
                let of = format!("HAProxy {version} on {}", member.report.id);
                Ok::<_, String>(Opinion { of, verdict })
            };
            asked.boxed()
        });
        let asked: Vec<_> = asked.collect();
        let why = match asked.is_empty() {
            true => "no node with this version is live".to_owned(),
            false => match tokio::time::timeout(DEADLINE, select_ok(asked)).await {
                Ok(Ok((opinion, _))) => return opinion,
                Ok(Err(why)) => why,
                Err(_) => format!("no response within {} s", DEADLINE.as_secs()),
            },
        };
        Opinion {
            of: format!("HAProxy {version} on {names}"),
            verdict: Verdict::Silent(why),
        }
    }

    /// # Errors
    /// Why that node does not say.
    async fn ask_node(&self, member: &Member, spec: &str) -> Result<Verdict, String> {
        let lost = || "the node's agent is unreachable".to_owned();
        let peer = Peer::to(&self.fleet.cluster, &member.report.id);
        let peer = peer.map_err(|_| lost())?;
        // Where requests go is the same in all versions.
        match peer.check(spec, self.files.new_files(spec), true).await {
            Ok(warnings) => Ok(Verdict::Takes(warnings)),
            Err(Unanswered::Final(Failure::Answered(status))) => match failure::findings(&status) {
                why if why.is_empty() => Err(status.message().to_owned()),
                why => Ok(Verdict::Refuses {
                    why,
                    is_behind: is_behind(member),
                }),
            },
            Err(Unanswered::Final(failure)) => Err(failure.to_string()),
            Err(Unanswered::NotSent(_)) => Err(lost()),
        }
    }
}

/// The version with which `member` would start its next HAProxy.
fn version(member: &Member) -> Option<Version> {
    let DataPlane {
        version, installed, ..
    } = &member.report.data_plane;
    installed.as_ref().or(version.as_ref())?.parse().ok()
}

fn is_behind(member: &Member) -> bool {
    matches!(member.report.apply, ApplyState::Failed { .. })
}

/// Adds to the `warnings` of one HAProxy what `others` say beyond them.
///
/// # Errors
/// What others refuse, if that `counts`. Where a node does not have the fleet's spec either, it does not: it would hold up all changes.
fn weigh(warnings: &mut Vec<Finding>, others: Vec<Opinion>, counts: bool) -> Result<(), Failure> {
    let mut faults = Vec::new();
    for Opinion { of, verdict } in others {
        let says = |words: &str, finding: Finding| Finding {
            message: format!("{of}{words}: {}", finding.message),
            ..finding
        };
        match verdict {
            Verdict::Takes(more) => {
                let new = more.into_iter().filter(|found| !warnings.contains(found));
                let new: Vec<_> = new.map(|found| says("", found)).collect();
                warnings.extend(new);
            }
            Verdict::Refuses { why, is_behind } => {
                let why = why.into_iter().map(|fault| says(" rejects the spec", fault));
                match counts && !is_behind {
                    true => faults.extend(why),
                    false => warnings.extend(why),
                }
            }
            Verdict::Silent(why) => {
                warnings.push(Finding::new("", format!("{of} did not validate the spec: {why}")));
            }
        }
    }
    match faults.is_empty() {
        true => Ok(()),
        false => Err(Failure::InvalidSpec(Findings(faults))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_version_refuses_counts_unless_its_node_lacks_the_present_spec_too() {
        let fault = || Finding::new("frontends[0].raw[0]", "unknown keyword 'x'");
        let refuses = |is_behind| Opinion {
            of: "HAProxy 3.4.7 on lb2".to_owned(),
            verdict: Verdict::Refuses {
                why: vec![fault()],
                is_behind,
            },
        };
        let known = || vec![Finding::new("", "known")];
        let Err(Failure::InvalidSpec(faults)) = weigh(&mut known(), vec![refuses(false)], true)
        else {
            panic!("the rejection should be an error");
        };
        let words = "frontends[0].raw[0]: HAProxy 3.4.7 on lb2 rejects the spec: unknown keyword 'x'";
        assert_eq!(faults.to_string(), words);
        for (is_behind, counts) in [(true, true), (false, false)] {
            let mut warnings = known();
            weigh(&mut warnings, vec![refuses(is_behind)], counts).unwrap();
            assert_eq!(warnings[1].to_string(), words);
        }
        let mut warnings = known();
        let others = [
            Verdict::Takes([known(), vec![fault()]].concat()),
            Verdict::Silent("no node with this version is live".to_owned()),
        ];
        let others = others.map(|verdict| Opinion {
            of: "HAProxy 3.4.7 on lb2".to_owned(),
            verdict,
        });
        weigh(&mut warnings, others.into(), true).unwrap();
        let words: Vec<_> = warnings.iter().map(ToString::to_string).collect();
        let expected = [
            "known",
            "frontends[0].raw[0]: HAProxy 3.4.7 on lb2: unknown keyword 'x'",
            "HAProxy 3.4.7 on lb2 did not validate the spec: no node with this version is live",
        ];
        assert_eq!(words, expected);
    }
}

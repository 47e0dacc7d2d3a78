//! The loop that asks the sources while this node leads, and writes what they come to.
//!
//! Whoever leads next begins with the document as it is: until a source has answered to it, what that source had found
//! stays. Sources are asked by the leader alone; another node has none running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::OptionFuture;
use hafleet_api::call::Intent;
use hafleet_api::v1;
use hafleet_cluster::View;
use hafleet_dataplane::agents;
use hafleet_discovery::{Engine, Judgement, Launch};
use hafleet_haproxy::elb::places::{Misplaced, misplaced};
use hafleet_model::report::MachineTrouble;
use hafleet_model::secrets::CertificateName;
use hafleet_model::{AgentPorts, Document, DocumentKind, Endpoints, Header, NodeId, Term};
use hafleet_state::{Fleet, LeaderTask, Outcome, Pace, is_same, watch_for, without};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::requests::{Confirmed, DiscoveryHandle, Request, Unconfirmed};
use super::status::{address_conditions, source_conditions, sources_of};
use super::term_state::{TermState, inaccessible_sources};
use crate::certificates::writer::{CertificateChange, CertificateWriter};
use crate::conditions::ConditionReporter;
use crate::fitness::Fitness;
use crate::fitness::resources::ResourceKind;

/// Sources tell of themselves; the timer is for what nobody tells of. A write that failed is tried again soon.
pub const PACE: Pace = Pace::every_ms(5_000).backoff_ms(500, 10_000);

const CONDITIONS: &[MachineTrouble] = &[
    MachineTrouble::Sources,
    MachineTrouble::Held,
    MachineTrouble::Refused,
    MachineTrouble::Loopback,
];

/// Discovery, as the leader's work.
pub struct DiscoveryController {
    fleet: Fleet,
    fitness: Fitness,
    certificates: CertificateWriter,
    handle: DiscoveryHandle,
    launch: Arc<dyn Launch>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    /// Some nodes may run another spec, which they name.
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// What of the view was last acted upon.
    seen: Option<Standing>,
    lead: Option<TermState>,
    troubles: ConditionReporter,
}

/// Somebody who waits for what they confirmed to be written.
struct Waiting {
    gone: Vec<String>,
    reply: oneshot::Sender<Result<Confirmed, Unconfirmed>>,
}

impl DiscoveryController {
    /// Creates the controller, which starts sources through `launch`.
    pub fn new(
        certificates: CertificateWriter,
        handle: DiscoveryHandle,
        fitness: Fitness,
        launch: Arc<dyn Launch>,
    ) -> Self {
        let cluster = &certificates.fleet.cluster;
        Self {
            handle,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            endpoints: cluster.document(DocumentKind::Endpoints),
            overrides: cluster.document(DocumentKind::Overrides),
            seen: None,
            lead: None,
            troubles: ConditionReporter::new(cluster, CONDITIONS),
            fleet: certificates.fleet.clone(),
            fitness,
            certificates,
            launch,
        }
    }

    /// Has an engine for this term and this spec.
    fn prepare(&mut self, term: Term) -> Result<(), String> {
        if self.lead.as_ref().is_none_or(|lead| lead.term != term) {
            let name = self.fleet.name.as_str();
            self.lead = Some(TermState::new(name, term, Arc::clone(&self.launch)));
        }
        let document = self.spec.borrow_and_update().clone();
        let (Some(lead), Some(document)) = (&mut self.lead, document) else {
            return Ok(());
        };
        let candidate = self.fleet.rollout();
        let candidate = candidate.as_ref().map(|(_, text)| text.as_str());
        lead.follow(&document, candidate, &self.fleet.specs)
    }

    /// Does what others asked for. Returns those who wait for it to be written, and who they are.
    fn serve(&mut self) -> (Vec<Waiting>, Option<String>) {
        let (mut waiting, mut who) = (Vec::new(), None);
        let Some(lead) = &mut self.lead else {
            return (waiting, who);
        };
        for request in self.handle.take() {
            match request {
                Request::Publish { node, result } => {
                    lead.publish(node, result);
                }
                Request::Confirm {
                    backend,
                    expected,
                    author,
                    reply,
                } => match lead.confirm(&backend, &expected) {
                    Ok(gone) => {
                        tracing::info!(backend, author, ?gone, "removals of servers were approved");
                        waiting.push(Waiting { gone, reply });
                        who = Some(author);
                    }
                    Err(unconfirmed) => drop(reply.send(Err(unconfirmed))),
                },
            }
        }
        (waiting, who)
    }

    /// Writes the endpoints that the sources have found, after their certificates. Returns the newest revision.
    async fn follow(&mut self, author: &str) -> Result<Option<Header>, String> {
        let (writer, own_author) = (self.certificates.clone(), self.author());
        let unstored = Mutex::new(None);
        let (writer, own_author, unstored) = (&writer, &own_author, &unstored);
        let written = writer.fleet.endpoints.rewrite(author, |newest| {
            let judgement = self.decide(&newest.found.endpoints);
            async move {
                let (judgement, before) = (judgement?, &newest.found.endpoints);
                let kept = keep_certificates(writer, own_author, &judgement).await;
                let desired = match &kept {
                    Ok(()) => judgement.endpoints,
                    Err((lacking, _)) => without(judgement.endpoints, lacking, before),
                };
                *unstored.lock() = kept.err().map(|(_, reason)| reason);
                (newest.problem.is_some() || !is_same(before, &desired)).then_some(desired)
            }
        });
        let written = written.await?;
        let newest = || Some(writer.fleet.endpoints.document()?.header().clone());
        unstored
            .lock()
            .take()
            .map_or_else(|| Ok(written.or_else(newest)), Err)
    }

    /// Decides which endpoints follow `before`, and publishes the status of the sources.
    fn decide(&mut self, before: &Endpoints) -> Option<Judgement> {
        let lead = self.lead.as_mut()?;
        if let Some(Standing { members, agents }) = &self.seen {
            lead.forget_strangers(before, members);
            lead.engine.set_agents(agents.clone());
        }
        let judgement = lead.engine.decide(before).clone();
        self.show();
        Some(judgement)
    }

    fn show(&mut self) {
        let status = self.lead.as_ref().map(|lead| lead.engine.status());
        let status = status.unwrap_or_default();
        self.fitness
            .set_inaccessible(ResourceKind::Source, inaccessible_sources(&status));
        let mut found = source_conditions(&status);
        found.extend(address_conditions(&status, &self.misplaced()));
        self.troubles.tell(&found);
        let sources = sources_of(status);
        self.handle.show(Some(v1::ListSourcesResponse {
            leader: self.fleet.node.to_string(),
            ..sources
        }));
    }

    /// Instances of load balancers that are not where programs may have them.
    fn misplaced(&self) -> Vec<Misplaced> {
        let Some(spec) = self.fleet.specs.newest() else {
            return Vec::new();
        };
        let known = self.certificates.renderer.resolver.known();
        misplaced(
            &spec.spec,
            &self.fleet.endpoints.newest().found.endpoints,
            &known,
        )
    }

    fn author(&self) -> String {
        format!("{} (discovery)", self.fleet.node)
    }
}

impl LeaderTask for DiscoveryController {
    const NAME: &'static str = "discovery";

    async fn changed(&mut self) {
        let engine = self.lead.as_ref().map(|lead| &lead.engine);
        let told = OptionFuture::from(engine.map(Engine::changed));
        let seen = &self.seen;
        let stands_otherwise = |view: &Arc<View>| Some(Standing::of(view)) != *seen;
        tokio::select! {
            Some(()) = told => {}
            () = watch_for(&mut self.view, stands_otherwise) => {}
            () = self.handle.asked() => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.endpoints.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn observe(&mut self, view: &View) {
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        self.seen = Some(Standing::of(view));
    }

    async fn lead(&mut self, term: Term, _: &View) -> Outcome {
        if let Err(error) = self.prepare(term) {
            return Outcome::Failed(error);
        }
        let (waiting, who) = self.serve();
        if self.lead.as_ref().is_none_or(|lead| lead.spec.is_none()) {
            self.show();
            return Outcome::Inert("the fleet has no spec yet");
        }
        let author = who.unwrap_or_else(|| self.author());
        let followed = self.follow(&author).await;
        for Waiting { gone, reply } in waiting {
            let _ = reply.send(match &followed {
                Ok(header) => Ok(Confirmed {
                    gone,
                    header: header.clone(),
                }),
                Err(error) => Err(Unconfirmed::Unwritten(error.clone())),
            });
        }
        match followed {
            Ok(_) => Outcome::Done,
            Err(error) => Outcome::Failed(error),
        }
    }

    fn step_down(&mut self) {
        self.lead = None;
        self.fitness
            .set_inaccessible(ResourceKind::Source, BTreeMap::new());
        self.troubles.tell(&BTreeMap::new());
        self.handle.close();
    }
}

/// What of a view matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standing {
    members: BTreeSet<NodeId>,
    /// Where their agents listen.
    agents: AgentPorts,
}

impl Standing {
    fn of(view: &View) -> Self {
        let members = view.members.iter().map(|member| member.report.id.clone());
        Self {
            members: members.collect(),
            agents: agents(view),
        }
    }
}

/// Gives the fleet the certificates that came with services and that it does not have. Fails with those that it
/// still does not have, and why.
async fn keep_certificates(
    writer: &CertificateWriter,
    author: &str,
    judgement: &Judgement,
) -> Result<(), (BTreeSet<CertificateName>, String)> {
    if judgement.certificates.is_empty() {
        return Ok(());
    }
    let secrets = writer.fleet.secrets.open().unwrap_or_default();
    let (mut lacking, mut reasons) = (BTreeSet::new(), Vec::new());
    for (name, pem) in &judgement.certificates {
        if secrets.get(name) == Some(pem) {
            continue;
        }
        let change = CertificateChange::Put {
            pem: pem.clone(),
            allow_expired: false,
        };
        let intent = Intent::new(author.to_owned(), String::new(), false);
        if let Err(failure) = writer.write(name, &change, &intent).await {
            reasons.push(format!("certificate {name}: {failure}"));
            lacking.insert(name.clone());
        }
    }
    match lacking.is_empty() {
        true => Ok(()),
        false => Err((lacking, reasons.join("; "))),
    }
}

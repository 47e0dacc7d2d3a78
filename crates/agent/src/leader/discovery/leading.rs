//! The loop that asks the sources while this node leads, and writes what they come to.
//!
//! Whoever leads next begins with the document as it is: until a source has answered to it, what that source had found
//! stays. Sources are asked by the leader alone; another node has none running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use hafleet_api::call::Intent;
use hafleet_api::v1;
use hafleet_cluster::{Cluster, View};
use hafleet_discovery::{Engine, Judgement, Launch};
use hafleet_haproxy::elb::places::{Misplaced, misplaced};
use hafleet_model::secrets::CertificateName;
use hafleet_model::{AgentPorts, Document, DocumentKind, FleetName, Header, NodeId, Stamp, Term};
use tokio::sync::{oneshot, watch};

use super::difference::{is_same, without};
use super::lead::{Lead, inaccessible_sources};
use super::message::sources_of;
use super::requests::{Confirmed, DiscoveryHandle, Request, Unconfirmed};
use super::write::{ATTEMPTS, Unwritten, write};
use crate::leader::certificates::{CertificateChange, CertificateWriter};
use crate::leader::fitness::{Fitness, ResourceKind};
use crate::leader::term_led;
use crate::leader::troubles::{self, Troubles};
use crate::node::endpoints::EndpointsCache;
use crate::node::places::agents;
use crate::node::spec::SpecCache;
use crate::reconcile::{Activation, Outcome, Pace, Reconcile, watch_for};

/// Sources tell of themselves; the timer is for what nobody tells of. A write that failed is tried again soon.
pub(crate) const PACE: Pace = Pace {
    interval: Duration::from_secs(5),
    first_pause: Duration::from_millis(500),
    longest_pause: Duration::from_secs(10),
};

/// How long a newer spec gets to come here before it is looked for again.
const CATCHING_UP: Duration = Duration::from_millis(200);

/// Discovery, as the leader's work.
pub(crate) struct DiscoveryLoop {
    fleet: FleetName,
    node: NodeId,
    fitness: Fitness,
    certificates: CertificateWriter,
    specs: SpecCache,
    cluster: Cluster,
    cache: EndpointsCache,
    handle: DiscoveryHandle,
    launch: Arc<dyn Launch>,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    endpoints: watch::Receiver<Option<Arc<Document>>>,
    /// Some nodes may run another spec, which they name.
    overrides: watch::Receiver<Option<Arc<Document>>>,
    /// What of the view was last acted upon.
    seen: Option<Standing>,
    lead: Option<Lead>,
    troubles: Troubles,
}

/// Somebody who waits for what they confirmed to be written.
struct Waiting {
    gone: Vec<String>,
    reply: oneshot::Sender<Result<Confirmed, Unconfirmed>>,
}

impl DiscoveryLoop {
    pub(crate) fn new(
        (fleet, node): (FleetName, NodeId),
        certificates: CertificateWriter,
        handle: DiscoveryHandle,
        fitness: Fitness,
        launch: Arc<dyn Launch>,
    ) -> Self {
        let cluster = certificates.cluster.clone();
        Self {
            cache: certificates.documents.endpoints.clone(),
            specs: certificates.documents.specs.clone(),
            handle,
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            endpoints: cluster.document(DocumentKind::Endpoints),
            overrides: cluster.document(DocumentKind::Overrides),
            seen: None,
            lead: None,
            troubles: Troubles::of_discovery(&cluster),
            fleet,
            node,
            fitness,
            certificates,
            cluster,
            launch,
        }
    }

    /// Ends all sources, and tells those who wait that this is not the node to ask.
    fn rest(&mut self, reason: &'static str) -> Outcome {
        self.lead = None;
        self.fitness
            .set_inaccessible(ResourceKind::Source, BTreeMap::new());
        self.troubles.tell(&BTreeMap::new());
        self.handle.show(None);
        drop(self.handle.take());
        Outcome::Inert(reason)
    }

    /// Has an engine for this term and this spec.
    fn prepare(&mut self, term: Term) -> Result<(), String> {
        if self.lead.as_ref().is_none_or(|lead| lead.term != term) {
            let name = self.fleet.as_str();
            self.lead = Some(Lead::new(name, term, Arc::clone(&self.launch)));
        }
        let document = self.spec.borrow_and_update().clone();
        let (Some(lead), Some(document)) = (&mut self.lead, document) else {
            return Ok(());
        };
        let candidate = self.certificates.documents.rollout();
        let candidate = candidate.as_ref().map(|(_, text)| text.as_str());
        lead.follow(&document, candidate, &self.specs)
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

    /// Decides, and writes what is different. The newest endpoints after that.
    async fn follow(&mut self, author: &str) -> Result<Option<Header>, String> {
        for _ in 0..ATTEMPTS {
            let newest = self.cache.newest();
            let Some(lead) = &mut self.lead else {
                break;
            };
            if let Some(Standing {
                members, agents, ..
            }) = &self.seen
            {
                lead.forget_strangers(&newest.found.endpoints, members);
                lead.engine.set_agents(agents.clone());
            }
            let before = Arc::clone(&newest.found.endpoints);
            let judgement = lead.engine.decide(&before).clone();
            self.show();
            let kept = self.keep_certificates(&judgement).await;
            let lacking = kept.as_ref().err().map(|(names, _)| names);
            let wanted = match lacking {
                Some(names) => without(judgement.endpoints, names, &before),
                None => judgement.endpoints,
            };
            let kept = kept.map_err(|(_, reason)| reason);
            if newest.problem.is_none() && is_same(&before, &wanted) {
                return kept.map(|()| self.header());
            }
            match write(&self.cluster, &newest, &wanted, author).await {
                Ok(header) => return kept.map(|()| Some(header)),
                Err(Unwritten::Overtaken) => {}
                Err(Unwritten::For(reason)) => return Err(reason),
            }
        }
        Err("the endpoints change all the time".to_owned())
    }

    /// Gives the fleet the certificates that came with services and that it does not have. Fails with those that it
    /// still does not have, and why.
    async fn keep_certificates(
        &self,
        judgement: &Judgement,
    ) -> Result<(), (BTreeSet<CertificateName>, String)> {
        if judgement.certificates.is_empty() {
            return Ok(());
        }
        let secrets = self
            .certificates
            .documents
            .certificates
            .secrets()
            .unwrap_or_default();
        let (mut lacking, mut reasons) = (BTreeSet::new(), Vec::new());
        for (name, pem) in &judgement.certificates {
            if secrets.get(name) == Some(pem) {
                continue;
            }
            let change = CertificateChange::Put {
                pem: pem.clone(),
                allow_expired: false,
            };
            let intent = Intent::new(self.author(), String::new(), false);
            if let Err(failure) = self.certificates.write(name, &change, &intent).await {
                reasons.push(format!("certificate {name}: {failure}"));
                lacking.insert(name.clone());
            }
        }
        match lacking.is_empty() {
            true => Ok(()),
            false => Err((lacking, reasons.join("; "))),
        }
    }

    fn show(&mut self) {
        let status = self.lead.as_ref().map(|lead| lead.engine.status());
        let status = status.unwrap_or_default();
        self.fitness
            .set_inaccessible(ResourceKind::Source, inaccessible_sources(&status));
        let mut found = troubles::of_sources(&status);
        found.extend(troubles::of_places(&status, &self.misplaced()));
        self.troubles.tell(&found);
        let sources = sources_of(status);
        self.handle.show(Some(v1::ListSourcesResponse {
            leader: self.node.to_string(),
            ..sources
        }));
    }

    /// Instances of load balancers that are not where programs may have them.
    fn misplaced(&self) -> Vec<Misplaced> {
        let Some(spec) = self.specs.newest() else {
            return Vec::new();
        };
        let known = self.certificates.documents.places.known();
        misplaced(&spec.spec, &self.cache.newest().found.endpoints, &known)
    }

    fn header(&self) -> Option<Header> {
        let newest = self.cluster.document(DocumentKind::Endpoints);
        let newest = newest.borrow().clone();
        newest.map(|document| document.header().clone())
    }

    fn author(&self) -> String {
        format!("{} (discovery)", self.node)
    }
}

impl Reconcile for DiscoveryLoop {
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

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.endpoints.mark_unchanged();
        self.overrides.mark_unchanged();
        let view = Arc::clone(&self.view.borrow_and_update());
        let standing = Standing::of(&view);
        let term = standing.term;
        self.seen = Some(standing);
        let Some(term) = term else {
            return self.rest("another node leads, or none");
        };
        let spec = self.spec.borrow().clone();
        if is_behind(&view, spec.map(|document| document.stamp())) {
            // By an older spec, servers of backends would go that it does not have yet.
            return Outcome::later(
                CATCHING_UP,
                "another node has a newer spec, which is on its way",
            );
        }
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

    async fn end(&mut self) {
        self.rest("the agent stops");
    }
}

/// What of a view matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standing {
    /// The term that this node leads.
    term: Option<Term>,
    members: BTreeSet<NodeId>,
    /// Where their agents listen.
    agents: AgentPorts,
}

impl Standing {
    fn of(view: &View) -> Self {
        let members = view.members.iter().map(|member| member.report.id.clone());
        Self {
            term: term_led(view),
            members: members.collect(),
            agents: agents(view),
        }
    }
}

/// Whether a live node has a newer spec than `own`.
pub(crate) fn is_behind(view: &View, own: Option<Stamp>) -> bool {
    let live = view.live();
    let held = live.filter_map(|member| member.report.held.get(&DocumentKind::Spec));
    held.max()
        .is_some_and(|newest| own.is_none_or(|own| *newest > own))
}

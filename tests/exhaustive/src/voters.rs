//! A second model, for membership changes: removals, joins and lost disks, on the production quorum and voter rules.
//!
//! Its steps are coarser than those of [`FleetModel`](crate::FleetModel), which explores the messages of a write. Here a
//! write is one step, in which the leader reaches any subset of the nodes.

use std::sync::Arc;

use hafleet_cluster::machines::repair::adopt_fetched;
use hafleet_cluster::machines::write::{Mandate, PendingWrite, WriteStep};
use hafleet_cluster::machines::{Documents, PushOutcome, VoterStep, VoterTask, handlers};
use hafleet_cluster::{Expect, Liveness, View, WriteError, WriteRequest};
use hafleet_model::overrides::{Provenance, Removal, RemovalReason};
use hafleet_model::{DocumentKind, Overrides, RevisionId};
use stateright::{Model, Property};

use crate::node::{Node, id, index_of, view_of};

/// Nodes 0 to 2 found the fleet. The last node is empty, and joins when a leader first reaches it.
const NODES: usize = 4;
const JOINER: usize = NODES - 1;
const KINDS: [DocumentKind; 2] = [DocumentKind::Spec, DocumentKind::Overrides];

pub const COMMITS_SURVIVE: &str = "each committed spec descends from the previous one";
pub const VOTERS_CHANGE: &str = "a spec is committed after a change of the voters";

#[derive(Debug, Clone, Copy)]
pub struct VoterModel {
    /// If false, nodes infer the voters as 0.5.0 does, and the search must find a violation.
    pub lists_voters: bool,
    pub budget: Budget,
}

/// How many more steps of each kind a path may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Steps of any kind.
    pub steps: u8,
    pub terms: u8,
    pub specs: u8,
    pub removals: u8,
    pub wipes: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    Spec,
    Remove(usize),
    /// The next step of the leader's [`VoterTask`].
    Voters,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VoterAction {
    /// `leader` claims a term if it has none, and writes. `reached` is a bit set, which includes the leader. Unless
    /// `is_pushed`, the connections fail after the leader has stored the revision.
    Write {
        leader: usize,
        reached: u8,
        change: Change,
        is_pushed: bool,
    },
    /// `node` fetches the newest revisions of `peer`.
    Repair {
        node: usize,
        peer: usize,
    },
    Wipe(usize),
}

#[derive(Debug, Clone, PartialEq, Hash)]
struct Machine {
    node: Node,
    /// Whether the disk was empty when the machine joined.
    is_new: bool,
    prepared: [Option<Mandate>; KINDS.len()],
    task: VoterTask,
}

#[derive(Debug, Clone, PartialEq, Hash)]
pub struct VoterState {
    machines: Vec<Machine>,
    budget: Budget,
    /// The last committed spec, and the version of the voters under which it was written.
    committed: Option<(RevisionId, u64)>,
    has_lost_commit: bool,
}

fn spend(remaining: &mut u8) -> Option<()> {
    *remaining = remaining.checked_sub(1)?;
    Some(())
}

fn members(reached: u8) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| reached & (1 << node) != 0)
}

impl Machine {
    fn new(index: usize, store: i64, is_new: bool) -> Option<Self> {
        Some(Self {
            node: Node::started(index, store)?,
            is_new,
            prepared: [None, None],
            task: VoterTask::default(),
        })
    }
}

impl VoterState {
    /// Returns the view of `leader`, in which exactly the `reached` nodes are live, and every report is current.
    fn view(&self, leader: usize, reached: u8) -> Option<Arc<View>> {
        let local = &self.machines.get(leader)?.node;
        let (roll, heads) = local.inspect(|documents| (documents.roll(), documents.heads()))?;
        let known = (0..NODES)
            .filter(|node| *node != leader && (*node != JOINER || reached >> JOINER == 1));
        let mut view = Arc::unwrap_or_clone(view_of(
            leader,
            local.leader_term,
            known.map(|node| (node, None)),
        )?);
        for member in &mut view.members {
            let index = index_of(&member.report.id)?;
            let machine = self.machines.get(index)?;
            let report = Arc::make_mut(&mut member.report);
            machine.node.inspect(|documents| {
                report.store_id = documents.store_id();
                report.fleet_id = documents.fleet_id();
                report.stored_revisions = documents.heads().into_iter().collect();
            })?;
            report.is_new = machine.is_new;
            member.is_counted = !roll.removed.contains(&report.id);
            let has_documents = heads
                .iter()
                .all(|(kind, head)| report.stored_revisions.get(kind) >= Some(head));
            if reached & (1 << index) == 0 {
                member.liveness = Liveness::Dead {
                    reason: String::new(),
                };
            } else if has_documents {
                view.voting.ready.insert(report.id.clone());
            }
        }
        view.voting.roll = roll;
        Some(Arc::new(view))
    }

    fn change(
        &mut self,
        leader: usize,
        reached: u8,
        change: Change,
        is_pushed: bool,
    ) -> Option<()> {
        let highest = self
            .machines
            .iter()
            .map(|machine| machine.node.highest_term())
            .max()?;
        let node = &mut self.machines.get_mut(leader)?.node;
        if node.leader_term != Some(node.highest_term()) {
            spend(&mut self.budget.terms)?;
            node.update(|documents| documents.raise_term(highest.next()))?
                .ok()?;
            node.leader_term = Some(highest.next());
        }
        let stored = node.inspect(|documents| documents.newest(DocumentKind::Overrides))?;
        let parsed = stored
            .as_ref()
            .map(|stored| Overrides::parse(stored.body()));
        let mut overrides = parsed.transpose().ok()?.unwrap_or_default();
        let mut request = WriteRequest {
            expect: Expect::unchanged(stored.as_deref()),
            ..WriteRequest::read_barrier(DocumentKind::Overrides)
        };
        match change {
            Change::Spec => {
                spend(&mut self.budget.specs)?;
                (request.kind, request.expect) = (DocumentKind::Spec, Expect::Any);
            }
            Change::Remove(target) => {
                spend(&mut self.budget.removals)?;
                let removal = Removal {
                    generation: 1,
                    reason: RemovalReason::Forgotten,
                    provenance: Provenance::new("a client", "", 0, None),
                };
                overrides.remove(id(target)?, removal);
            }
            Change::Voters => match self
                .machines
                .get(leader)?
                .task
                .next(&*self.view(leader, reached)?)
            {
                VoterStep::Wait => return None,
                VoterStep::Read(mandate) => {
                    for kind in KINDS {
                        self.write(leader, reached, WriteRequest::read_barrier(kind), false)?;
                    }
                    let Machine { node, task, .. } = self.machines.get_mut(leader)?;
                    node.inspect(|documents| task.on_read(documents, mandate))?;
                    return self.change(leader, reached, change, is_pushed);
                }
                VoterStep::Write(change) => {
                    (overrides.voters, request.force) = (change.to, change.force)
                }
            },
        }
        request.body = match change {
            Change::Spec => format!("spec {}", self.budget.specs).into(),
            Change::Remove(_) | Change::Voters => overrides.body().into(),
        };
        self.write(leader, reached, request, is_pushed)
    }

    /// Runs a write. Returns `None` if it is rejected, unless only its precondition fails.
    fn write(
        &mut self,
        leader: usize,
        reached: u8,
        request: WriteRequest,
        is_pushed: bool,
    ) -> Option<()> {
        let (leader_id, view, kind) = (id(leader)?, self.view(leader, reached)?, request.kind);
        let slot = KINDS.iter().position(|other| *other == kind)?;
        let prepared = self.machines.get(leader)?.prepared.get(slot)?.as_ref();
        let (write, mut step) =
            PendingWrite::begin(&leader_id, request, &view, prepared, 0).ok()?;
        let peers = || members(reached).filter(|peer| *peer != leader);
        loop {
            step = match step {
                WriteStep::RequestHeads { .. } => {
                    let mut responses = Vec::new();
                    for peer in peers() {
                        let promise = |documents: &Documents| {
                            handlers::heads(documents, &leader_id, write.term())
                        };
                        let heads = self.machines.get_mut(peer)?.node.update(promise)?.ok()?;
                        responses.push((id(peer)?, Ok(heads)));
                    }
                    let node = &self.machines.get(leader)?.node;
                    node.inspect(|documents| write.on_heads(documents, &responses))?
                }
                WriteStep::Fetch { from, kind } => {
                    self.fetch(leader, index_of(&from)?, kind)?;
                    write.on_fetched(kind, Ok(()))
                }
                WriteStep::Reject { .. } => return None,
                WriteStep::Append => break,
            };
        }
        let machine = self.machines.get_mut(leader)?;
        *machine.prepared.get_mut(slot)? = write.prepared();
        let document = match machine
            .node
            .update(|documents| write.append(documents, 0, |_| true))?
        {
            Ok(document) => document,
            Err(WriteError::PreconditionFailed { .. }) => return Some(()),
            Err(_) => return None,
        };
        let ancestry = machine
            .node
            .inspect(|documents| documents.ancestry(kind, document.revision_id()))?;

        let mut stored_by = Vec::new();
        for peer in peers().filter(|_| is_pushed) {
            let (term, fleet_id) = (write.term(), document.header().fleet_id);
            let leader = handlers::Leader {
                id: &leader_id,
                term,
                fleet_id,
            };
            let store = |documents: &Documents| {
                handlers::store(documents, leader, (*document).clone(), &ancestry)
            };
            let outcome = self.machines.get_mut(peer)?.node.update(store)?;
            if outcome.is_ok_and(|outcome| PushOutcome::from(outcome) == PushOutcome::Stored) {
                stored_by.push(id(peer)?);
            }
        }
        let receipt = write.finish(&document, stored_by);
        let Machine { node, task, .. } = self.machines.get_mut(leader)?;
        node.inspect(|documents| task.on_written(documents, &receipt))?;
        if receipt.committed && kind == DocumentKind::Spec {
            let previous = self
                .committed
                .replace((receipt.header.id, view.voting.roll.voters.version));
            self.has_lost_commit =
                previous.is_some_and(|(previous, _)| !ancestry.contains(&previous));
        }
        Some(())
    }

    /// Returns `None` unless `peer` has a higher revision.
    fn fetch(&mut self, node: usize, peer: usize, kind: DocumentKind) -> Option<()> {
        let fetched = self
            .machines
            .get(peer)?
            .node
            .inspect(|documents| handlers::fetch(documents, kind, None))?;
        let (document, ancestry) = fetched.ok()?;
        self.machines.get_mut(node)?.node.update(|documents| {
            let head = documents.newest(kind).map(|head| head.revision_id());
            (head < Some(document.revision_id())).then_some(())?;
            adopt_fetched(documents, document, &ancestry).ok()
        })?
    }
}

impl VoterModel {
    /// Returns the state in which the founders have committed a spec, and have listed the voters if they should.
    fn founded(&self) -> Option<VoterState> {
        let machines = (0..NODES).map(|index| Machine::new(index, 1, index == JOINER));
        let mut state = VoterState {
            machines: machines.collect::<Option<_>>()?,
            budget: Budget {
                terms: 1,
                specs: 1,
                ..self.budget
            },
            committed: None,
            has_lost_commit: false,
        };
        let founders = (1 << JOINER) - 1;
        state.change(0, founders, Change::Spec, true)?;
        let fleet_id = state
            .machines
            .first()?
            .node
            .inspect(Documents::effective_fleet_id)?;
        for machine in &mut state.machines {
            machine
                .node
                .update(|documents| documents.set_fleet_id(fleet_id))?
                .ok()?;
        }
        while self.lists_voters && state.change(0, founders, Change::Voters, true).is_some() {}
        state.budget = self.budget;
        Some(state)
    }
}

impl Model for VoterModel {
    type State = VoterState;
    type Action = VoterAction;

    fn init_states(&self) -> Vec<VoterState> {
        self.founded().into_iter().collect()
    }

    fn actions(&self, state: &VoterState, actions: &mut Vec<VoterAction>) {
        let Budget {
            steps: 1..,
            specs,
            removals,
            wipes,
            ..
        } = state.budget
        else {
            return;
        };
        for leader in 0..NODES {
            for reached in (0..1 << NODES).filter(|reached| reached & (1 << leader) != 0) {
                let dead = members(!reached).filter(|node| removals > 0 && *node != JOINER);
                let changes = dead
                    .map(Change::Remove)
                    .chain((specs > 0).then_some(Change::Spec))
                    .chain(self.lists_voters.then_some(Change::Voters));
                for change in changes {
                    let outcomes: &[bool] = if change == Change::Spec {
                        &[true]
                    } else {
                        &[true, false]
                    };
                    let write = |is_pushed: &bool| VoterAction::Write {
                        leader,
                        reached,
                        change,
                        is_pushed: *is_pushed,
                    };
                    actions.extend(outcomes.iter().map(write));
                }
            }
            let peers = (0..NODES).filter(|peer| *peer != leader);
            actions.extend(peers.map(|peer| VoterAction::Repair { node: leader, peer }));
            actions.extend((wipes > 0 && leader != JOINER).then_some(VoterAction::Wipe(leader)));
        }
    }

    fn next_state(&self, state: &VoterState, action: VoterAction) -> Option<VoterState> {
        let mut next = state.clone();
        spend(&mut next.budget.steps)?;
        match action {
            VoterAction::Write {
                leader,
                reached,
                change,
                is_pushed,
            } => next.change(leader, reached, change, is_pushed)?,
            VoterAction::Repair { node, peer } => {
                KINDS
                    .map(|kind| next.fetch(node, peer, kind))
                    .into_iter()
                    .flatten()
                    .next()?;
            }
            VoterAction::Wipe(node) => {
                spend(&mut next.budget.wipes)?;
                let machine = next.machines.get_mut(node)?;
                let fleet_id = machine.node.inspect(Documents::fleet_id)?;
                *machine = Machine::new(node, 2 + i64::from(next.budget.wipes), true)?;
                machine
                    .node
                    .update(|documents| documents.set_fleet_id(fleet_id))?
                    .ok()?;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // The first list takes two versions, and so does each change.
        let follows_change =
            |_: &Self, state: &VoterState| state.committed.is_some_and(|(_, version)| version >= 4);
        vec![
            Property::always(COMMITS_SURVIVE, |_, state: &VoterState| {
                !state.has_lost_commit
            }),
            Property::sometimes(VOTERS_CHANGE, follows_change),
        ]
    }
}

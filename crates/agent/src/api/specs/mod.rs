//! Specs: checked, shown as a configuration, planned, written, and those that were.

mod proof;
mod undo;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use hafleet_api::call::{Answer, Intent, caller, note, optional, required};
use hafleet_api::v1::trace_part::Work;
use hafleet_api::{Failure, access, v1};
use hafleet_cluster::{Expect, StoreError, WriteRequest};
use hafleet_haproxy::dry_run;
use hafleet_identity::Caller;
use hafleet_kit::Stopwatch;
use hafleet_model::report::Change;
use hafleet_model::spec::{Finding, Standing};
use hafleet_model::{Document, DocumentKind, Revision, Spec, with_causes};
use tonic::{Request, Response};

use super::rollouts::taken_back_message;
use super::tried_edits::Effect;
use super::turns::Turn;
use super::waves::{ApplyOptions, Delivery};
use super::{AdminApi, received, this_node};
use crate::leader::discovery;
use crate::leader::written::{Written, expect_leader, unwritten};
use crate::node::candidate::{Candidate, Origin};
use crate::peers::Peer;
use hafleet_kit::occupy;
pub(super) use proof::no_haproxy;

pub(super) async fn check(
    api: &AdminApi,
    request: Request<v1::CheckSpecRequest>,
) -> Answer<v1::CheckSpecResponse> {
    let caller = caller(&request)?;
    let turn = api.turn(caller).await?;
    let origin = Origin::Proposed(access::standing(caller));
    let v1::CheckSpecRequest {
        spec,
        files,
        without_tests,
        this_node_only,
    } = request.into_inner();
    let whole = api.proposal(&spec, files, turn.as_ref()).await?;
    let mut candidate = api.documents.read(&whole.text, origin)?;
    candidate.is_tested = !without_tests;
    let said = match this_node_only {
        true => api.ask_haproxy(&candidate, &whole.text).await?,
        false => {
            candidate.check_features(api.features)?;
            let asked = (whole.text.as_str(), origin);
            api.ask_all_versions(&candidate, asked, turn).await?
        }
    };
    let untested = dry_run::untested(said.untested);
    let warnings = said.warnings.into_iter().chain(untested);
    Ok(Response::new(v1::CheckSpecResponse {
        warnings: warnings.map(Into::into).collect(),
    }))
}

/// Marks a call for the audit log if it carries a `spec`. An empty one stands for the stored spec.
pub(super) fn audit_proposal<T>(request: &Request<T>, spec: &str) {
    if !spec.is_empty() {
        note(request).about("a proposed spec");
    }
}

pub(super) async fn render(
    api: &AdminApi,
    request: Request<v1::RenderSpecRequest>,
) -> Answer<v1::RenderSpecResponse> {
    let caller = caller(&request)?;
    let standing = access::standing(caller);
    audit_proposal(&request, &request.get_ref().spec);
    this_node(&request.get_ref().node_id)?;
    let turn = api.turn(caller).await?;
    let request = request.into_inner();
    let candidate = match request.spec.as_str() {
        "" => api
            .documents
            .read(api.revision(None)?.body(), Origin::Stored)?,
        spec => {
            let whole = api.proposal(spec, request.files, turn.as_ref()).await?;
            api.documents
                .read(&whole.text, Origin::Proposed(standing))?
        }
    };
    Ok(Response::new(v1::RenderSpecResponse {
        node_id: api.node.to_string(),
        haproxy_cfg: api.documents.inspector.preview(candidate.rendered()),
    }))
}

pub(super) async fn plan(
    api: &AdminApi,
    request: Request<v1::PlanSpecRequest>,
) -> Answer<v1::PlanSpecResponse> {
    let caller = caller(&request)?;
    let turn = api.turn(caller).await?;
    let standing = access::standing(caller);
    let (origin, author) = (
        Origin::Proposed(standing),
        caller.identity.principal.to_string(),
    );
    let v1::PlanSpecRequest {
        spec,
        this_node_only,
        files,
    } = request.into_inner();
    let whole = api.proposal(&spec, files, turn.as_ref()).await?;
    let spec = whole.text.as_str();
    let mut candidate = api.documents.read(spec, origin)?;
    // Who asks for one node's plan asks others too, and one of them has the tests run.
    candidate.is_tested = !this_node_only;
    if !this_node_only {
        candidate.check_features(api.features)?;
    }
    let mut warnings = api.ask_haproxy(&candidate, spec).await?.warnings;
    warnings.extend(api.caveats(&candidate.spec, &BTreeSet::new()));
    if !this_node_only {
        warnings.extend(api.check_undo(spec, &author, None)?);
    }
    let base = api.documents.specs.document();
    let base_revision = base.as_ref().map(|base| base.revision().to_string());
    let name = base_revision.as_deref().unwrap_or("nothing");
    let text = base.as_ref().map_or("", |base| base.body());
    let diff = occupy(|| api.difference((name, text), ("this spec", spec)));
    let orders = api.orders_of(&candidate, standing).await;
    let mut nodes = Vec::new();
    if !api.is_witness {
        nodes.push(api.plan_here(&candidate).await);
    }
    // The others have turns of their own. Who kept this one for that long could wait for somebody who waits for it.
    drop(turn);
    if !this_node_only {
        let others = api.others_with_haproxy().into_iter();
        let files = api.new_files(spec);
        let others = others.map(|node| Peer::plan(&api.cluster, node, spec, &files));
        nodes.extend(join_all(others).await);
        nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    }
    Ok(Response::new(v1::PlanSpecResponse {
        waves: api.waves_of(spec),
        base_revision: base_revision.unwrap_or_default(),
        diff,
        nodes,
        warnings: warnings.into_iter().map(Into::into).collect(),
        orders,
    }))
}

pub(super) async fn apply(
    api: &AdminApi,
    request: Request<v1::ApplySpecRequest>,
) -> Answer<v1::WriteSpecResponse> {
    let (note, author, mut request) = received(request)?;
    let options = ApplyOptions::of(&mut request);
    let expected = optional("expected_revision", &request.expected_revision)?;
    let seen = optional("seen_revision", &request.seen_revision)?;
    let intent = Intent::new(author, request.comment, request.force_without_majority);
    let intent = intent.after(request.spent);
    let whole = api.proposal(&request.spec, request.files, None).await?;
    // The check for undone changes holds only for the revision that it saw.
    let checked = seen
        .and(api.documents.specs.document())
        .map(|one| one.revision());
    let expect = expected.or(checked).map_or(Expect::Any, Expect::Revision);
    let mut warnings = api.check_undo(&whole.text, &intent.author, seen)?;
    let spec = (whole.text.as_str(), Origin::to_apply(request.without_tests));
    let plan = match api.stage(spec, expect, &intent, options).await? {
        Delivery::Staged(mut response) => {
            response
                .warnings
                .extend(warnings.into_iter().map(Into::into));
            return Ok(Response::new(*response));
        }
        Delivery::Guarded(plan) => Some(*plan),
        Delivery::Aborts(rollout) => {
            warnings.push(api.abort_for_current_spec(&rollout, &intent.author).await?);
            None
        }
        Delivery::Direct => None,
    };
    let mut written = api.write(spec, expect, intent.clone()).await?;
    written.warnings.extend(warnings);
    if let Some(plan) = plan
        && let Err(failure) = api.guard(plan, written.header.stamp, intent).await
    {
        let warning = format!("this change will not be rolled back automatically: {failure}");
        written.warnings.push(Finding::new("", warning));
    }
    Ok(written.answer(&note))
}

pub(super) async fn rollback(
    api: &AdminApi,
    request: Request<v1::RollbackSpecRequest>,
) -> Answer<v1::WriteSpecResponse> {
    let (note, author, request) = received(request)?;
    note.about(request.revision.as_str());
    let revision = required("revision", &request.revision)?;
    let expect = optional("expected_revision", &request.expected_revision)?;
    let expect = expect.map_or(Expect::Any, Expect::Revision);
    expect_leader(&api.cluster.view().borrow())?;
    let earlier = api.revision(Some(revision))?;
    api.documents.specs.offer(earlier.texts());
    let comment = match request.comment.as_str() {
        "" => format!("back to {revision}"),
        _ => request.comment,
    };
    let intent = Intent::new(author, comment, request.force_without_majority);
    let intent = intent.after(request.spent);
    let author = intent.author.clone();
    let mut written = api
        .write((earlier.body(), Origin::Stored), expect, intent)
        .await?;
    // A new revision ends a rollout by itself.
    if let Some((rollout, _)) = api.documents.rollout().filter(|_| written.is_unchanged) {
        written
            .warnings
            .push(api.abort_for_current_spec(&rollout, &author).await?);
    }
    Ok(written.answer(&note))
}

pub(super) async fn get(
    api: &AdminApi,
    request: Request<v1::GetSpecRequest>,
) -> Answer<v1::GetSpecResponse> {
    let revision = optional("revision", &request.get_ref().revision)?;
    let document = api.revision(revision)?;
    Ok(Response::new(v1::GetSpecResponse {
        revision: Some(document.header().clone().into()),
        spec: document.body().to_owned(),
    }))
}

pub(super) async fn history(
    api: &AdminApi,
    request: Request<v1::ListSpecHistoryRequest>,
) -> Answer<v1::ListSpecHistoryResponse> {
    let limit = match request.get_ref().limit {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let kind = DocumentKind::Spec;
    let revisions = api
        .cluster
        .history(kind)
        .map_err(|error| internal(&error))?;
    let revisions = revisions.into_iter().take(limit);
    let conflicts = api.conflicts_of(kind).into_iter().take(limit);
    let dismissed = api.dismissed_of(kind).into_iter().take(limit);
    let tried = occupy(|| api.tried(limit)).map_err(|error| internal(&error))?;
    Ok(Response::new(v1::ListSpecHistoryResponse {
        revisions: revisions.map(Into::into).collect(),
        conflicts: conflicts.map(Into::into).collect(),
        dismissed: dismissed.map(Into::into).collect(),
        tried: tried.into_iter().map(taken_back_message).collect(),
    }))
}

pub(super) async fn diff(
    api: &AdminApi,
    request: Request<v1::DiffSpecRequest>,
) -> Answer<v1::DiffSpecResponse> {
    let request = request.into_inner();
    let from = required("from_revision", &request.from_revision)?;
    let to = optional("to_revision", &request.to_revision)?;
    let (from, to) = (api.revision(Some(from))?, api.revision(to)?);
    let [from_revision, to_revision] = [&from, &to].map(|document| document.revision().to_string());
    let old = (from_revision.as_str(), from.body());
    let diff = occupy(|| api.difference(old, (&to_revision, to.body())));
    Ok(Response::new(v1::DiffSpecResponse {
        from_revision,
        to_revision,
        diff,
    }))
}

pub(super) async fn schema(
    _: &AdminApi,
    _: Request<v1::GetSpecSchemaRequest>,
) -> Answer<v1::GetSpecSchemaResponse> {
    let json_schema = Spec::json_schema().to_string();
    Ok(Response::new(v1::GetSpecSchemaResponse { json_schema }))
}

impl AdminApi {
    /// A turn for having HAProxy and templates read something for `caller`. Who may apply it needs none, and waits for nobody.
    pub(super) async fn turn(&self, caller: &Caller) -> Result<Option<Turn>, Failure> {
        match access::standing(caller) {
            Standing::MayApply => Ok(None),
            Standing::MayLook => self.checks.take(&caller.identity).await.map(Some),
        }
    }

    /// Makes `spec` the fleet's newest, where this node leads.
    pub(super) async fn write(
        &self,
        spec: (&str, Origin),
        expect: Expect,
        intent: Intent,
    ) -> Result<Written, Failure> {
        self.write_edited(spec, &[], expect, intent).await
    }

    /// The same where `edits` have made `spec` of the newest one, if there are any.
    pub(super) async fn write_edited(
        &self,
        spec: (&str, Origin),
        edits: &[v1::SpecEdit],
        expect: Expect,
        intent: Intent,
    ) -> Result<Written, Failure> {
        let (last_wave, author) = (self.documents.promoted(), intent.author.clone());
        let written = self.commit(spec, edits, expect, intent).await?;
        let revision = Some(written.header.stamp.revision);
        if let Some(rollout) = last_wave.filter(|rollout| rollout.promoted() != revision) {
            self.interrupt_last_wave(&rollout, &author, edits.is_empty())
                .await;
        }
        Ok(written)
    }

    /// Validates and stores `spec`, and leaves the record of a last wave to the caller.
    pub(super) async fn commit(
        &self,
        (spec, origin): (&str, Origin),
        edits: &[v1::SpecEdit],
        expect: Expect,
        intent: Intent,
    ) -> Result<Written, Failure> {
        expect_leader(&self.cluster.view().borrow())?;
        let mut stopwatch = Stopwatch::default();
        if !intent.spent.is_zero() {
            stopwatch.done("prepare the call", intent.spent);
        }
        let (texts, mut warnings) = self.prove((spec, origin), &mut stopwatch).await?;
        let current = self.documents.specs.document();
        let effect = match &current {
            Some(current) => self.edit_tried((current, spec), edits, &intent).await?,
            None => Effect::None,
        };
        let is_same = |current: &Arc<Document>| {
            let is_expected = match expect {
                Expect::Any => true,
                Expect::Absent => false,
                Expect::Revision(expected) => expected == current.revision(),
            };
            current.body() == spec && is_expected
        };
        if let Some(current) = current.filter(is_same) {
            let written = Written::as_it_is(&self.cluster, &current, &intent.author);
            return Ok(written.await.with(warnings));
        }
        let request = WriteRequest {
            kind: DocumentKind::Spec,
            body: spec.into(),
            expect,
            author: intent.author,
            comment: intent.comment,
            force: intent.force,
            texts,
        };
        stopwatch.begin("store it on a majority");
        let author = request.author.clone();
        if let Effect::None = effect {
            warnings.extend(self.make_way(spec, &author, request.force).await?);
        }
        self.keep_serving(spec, &author).await;
        let written = self.cluster.write(request).await.map_err(unwritten)?;
        if let Effect::Ends(ending) = effect {
            warnings.push(self.end_tried(ending, &author).await);
        }
        let written = Written::from(written).with(warnings);
        self.traces
            .add(&written.header, Work::Write, &stopwatch.take(), None);
        Ok(written)
    }

    /// Has the servers serve on that `spec` leaves to sources, which have to be asked first. Where that fails, the spec is wanted
    /// all the same.
    pub(super) async fn keep_serving(&self, spec: &str, author: &str) {
        let specs = &self.documents.specs;
        let (Some(before), Ok(after)) = (specs.newest(), specs.read_text(spec)) else {
            return;
        };
        let fleet = (&self.cluster, &self.documents.endpoints);
        let kept = discovery::keep_serving(fleet, (&before.spec, &after.spec), author).await;
        if let Err(reason) = kept {
            tracing::warn!(
                reason,
                "servers that sources take the place of may be missed"
            );
        }
    }

    /// What it would take to run `candidate` here, or why nobody can say.
    async fn plan_here(&self, candidate: &Candidate) -> v1::NodePlan {
        let node_id = self.node.to_string();
        if let Some(own) = self.local_config.newest() {
            return v1::NodePlan {
                node_id,
                change: Change::Nothing.as_str().to_owned(),
                reason: own.words(),
                ..v1::NodePlan::default()
            };
        }
        let newest = self.documents.current();
        let taken = self.taken_here(candidate, newest.as_ref()).into_iter();
        let taken_ports = taken.map(Into::into).collect();
        match candidate.plan(&self.documents.inspector).await {
            Ok(plan) => v1::NodePlan {
                taken_ports,
                node_id,
                change: plan.change.as_str().to_owned(),
                steps: plan.steps.iter().map(ToString::to_string).collect(),
                reason: plan.reason,
                error: String::new(),
            },
            Err(error) => v1::NodePlan {
                node_id,
                error,
                taken_ports,
                ..v1::NodePlan::default()
            },
        }
    }

    /// A revision of the line, or one that lost in a conflict; the newest if none is named.
    pub(super) fn revision(&self, revision: Option<Revision>) -> Result<Arc<Document>, Failure> {
        let Some(revision) = revision else {
            return self.documents.specs.document().ok_or(Failure::NoSpec);
        };
        let kind = DocumentKind::Spec;
        let found = self.cluster.revision(kind, revision);
        if let Some(document) = found.map_err(|error| internal(&error))? {
            return Ok(Arc::new(document));
        }
        let unknown = || Failure::UnknownRevision(revision);
        let lost = self.cluster.conflicts(kind);
        let mut lost = lost.iter().map(|conflict| conflict.header.stamp);
        let stamp = lost
            .find(|stamp| stamp.revision == revision)
            .ok_or_else(unknown)?;
        let document = self.cluster.stamped(kind, stamp);
        let document = document.map_err(|error| internal(&error))?;
        document.map(Arc::new).ok_or_else(unknown)
    }
}

fn internal(error: &StoreError) -> Failure {
    Failure::Internal(with_causes(error))
}

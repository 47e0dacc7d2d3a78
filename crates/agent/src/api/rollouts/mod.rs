//! A spec that some nodes run before the others: begun, shown, made the fleet's, and taken back.

mod analysis;
mod begin;
mod ending;
mod shown;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::call::{Answer, Intent, optional};
use hafleet_api::convert::timestamp;
use hafleet_api::gate::Note;
use hafleet_api::overrides::lasting;
use hafleet_api::{Failure, v1};
use hafleet_kit::occupy;
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::Rollout;
use hafleet_model::{Digest, NodeId, Overrides, Texts};
use tonic::{Request, Response};

use super::{AdminApi, received};
use crate::leader::overrides::write::Rewrite;
use crate::leader::written::{Written, expect_leader};
use crate::node::candidate::Origin;
use crate::node::overrides::now_ms;

pub(super) use begin::{Trial, obstacle};
pub(crate) use ending::Ending;
use shown::{analysis_message, comparison};
pub(super) use shown::{message, taken_back_message};

/// When nodes run the fleet's spec again if nobody says more.
const LASTING: Duration = Duration::from_secs(3_600);

pub(super) async fn start(
    api: &AdminApi,
    request: Request<v1::StartRolloutRequest>,
) -> Answer<v1::StartRolloutResponse> {
    let (note, author, request) = received(request)?;
    expect_leader(&api.cluster.view().borrow())?;
    api.expect_no_waves()?;
    let lasting = lasting(request.lasting)?.unwrap_or(LASTING);
    let whole = api.proposal(&request.spec, request.files, None).await?;
    let nodes = api.canaries(&request.node_ids, &whole.text).await?;
    note.about(words(&nodes));
    let expected = optional("expected_revision", &request.expected_revision)?;
    let since_ms = now_ms();
    let lasting = i64::try_from(lasting.as_millis()).unwrap_or(i64::MAX);
    let trial = Trial {
        nodes,
        plan: None,
        provenance: Provenance {
            author,
            comment: request.comment,
            since_ms,
            until_ms: Some(since_ms.saturating_add(lasting)),
        },
    };
    let spec = (whole.text.as_str(), Origin::to_apply(request.without_tests));
    let (rollout, written, warnings) = api.begin(spec, expected, trial).await?;
    note.made(written.map(|written| written.header.stamp.revision));
    Ok(Response::new(v1::StartRolloutResponse {
        rollout: Some(message(&api.cluster.view().borrow(), &rollout)),
        warnings: warnings.into_iter().map(Into::into).collect(),
    }))
}

pub(super) async fn get(
    api: &AdminApi,
    request: Request<v1::GetRolloutRequest>,
) -> Answer<v1::GetRolloutResponse> {
    let request = request.into_inner();
    // Read first: if the rollout ends in between, the answer has both the rollout and its record, rather than neither.
    let (current, promoted) = (api.documents.rollout(), api.documents.promoted());
    let stored = api.documents.overrides.newest();
    let assess = |revision, accept| analysis_message(api.assess_revision(revision, &accept));
    let requested = optional("revision", &request.revision)?;
    let mut response = v1::GetRolloutResponse {
        taken_back: stored.overrides.tried.clone().map(taken_back_message),
        promotion: stored.overrides.promotion.clone().map(Into::into),
        analysis: requested.map(|revision| assess(revision, request.accept.into_iter().collect())),
        ..v1::GetRolloutResponse::default()
    };
    let Some((rollout, text)) = current else {
        let view = Arc::clone(&api.cluster.view().borrow());
        response.rollout = promoted.map(|rollout| message(&view, &rollout));
        return Ok(Response::new(response));
    };
    let status = api.trial.borrow().clone();
    let status = status.filter(|status| status.spec == rollout.given);
    let mut rollout = Rollout::clone(&rollout);
    if let Some(status) = &status {
        // For a second look no node is named.
        rollout.nodes.clone_from(&status.nodes);
    }
    let diff = match request.brief {
        true => String::new(),
        false => {
            let base = api.revision(None)?;
            let name = base.revision().to_string();
            occupy(|| api.difference((&name, base.body()), ("this spec", &text)))
        }
    };
    let mut rollout = message(&api.cluster.view().borrow(), &rollout);
    if let Some(status) = &status {
        rollout.next = status.next_ms.map(timestamp);
        if !rollout.paused {
            rollout.waits.clone_from(&status.waits);
        }
        let wave = || analysis_message(status.progress.assessment.clone());
        response.analysis.get_or_insert_with(wave);
    }
    Ok(Response::new(v1::GetRolloutResponse {
        rollout: Some(rollout),
        diff,
        comparison: status.map(comparison),
        ..response
    }))
}

pub(super) async fn promote(
    api: &AdminApi,
    request: Request<v1::PromoteRolloutRequest>,
) -> Answer<v1::WriteSpecResponse> {
    let (note, author, request) = received(request)?;
    expect_leader(&api.cluster.view().borrow())?;
    let base = api.documents.specs.document().ok_or(Failure::NoSpec)?;
    let (rollout, _) = api.documents.rollout().ok_or(Failure::NoRollout)?;
    expect_digest(&rollout, &request.expected_digest)?;
    let names = words(&rollout.nodes);
    note.about(names.as_str());
    let comment = [request.comment, rollout.provenance.comment.clone()];
    let comment = comment.into_iter().find(|words| !words.is_empty());
    let comment = comment.unwrap_or_else(|| format!("{names} has tried it"));
    let intent = Intent::new(author, comment, false);
    if let Some(written) = api.go_on(&rollout, request.all, intent).await? {
        return Ok(written.answer(&note));
    }
    let rollout = api.documents.rollout().ok_or(Failure::NoRollout)?.0;
    Ok(Response::new(api.how_far(&base, &rollout, None)))
}

pub(super) async fn pause(
    api: &AdminApi,
    request: Request<v1::PauseRolloutRequest>,
) -> Answer<v1::WriteOverrideResponse> {
    let (note, author, request) = received(request)?;
    let reason = match request.comment.as_str() {
        "" => format!("{author} paused it"),
        words => format!("{author} paused it: {words}"),
    };
    let expected = &request.expected_digest;
    let written = api.hold((&author, &reason), expected, Some(&reason), &note);
    Ok(written.await?.answer(&note))
}

pub(super) async fn resume(
    api: &AdminApi,
    request: Request<v1::ResumeRolloutRequest>,
) -> Answer<v1::WriteOverrideResponse> {
    let (note, author, request) = received(request)?;
    let comment = match request.comment.as_str() {
        "" => "a rollout goes on",
        words => words,
    };
    let expected = &request.expected_digest;
    let written = api.hold((&author, comment), expected, None, &note);
    Ok(written.await?.answer(&note))
}

pub(super) async fn abort(
    api: &AdminApi,
    request: Request<v1::AbortRolloutRequest>,
) -> Answer<v1::WriteOverrideResponse> {
    let (note, author, request) = received(request)?;
    expect_leader(&api.cluster.view().borrow())?;
    let reason = match request.comment.as_str() {
        "" => format!("{author} aborted it"),
        words => format!("{author} aborted it: {words}"),
    };
    if let Some(rollout) = api.documents.promoted() {
        expect_digest(&rollout, &request.expected_digest)?;
        note.about("the last wave");
        api.revert(&rollout, &author, &reason).await?;
        let ending = Ending::Aborted(reason);
        let written = api.record_ending(&rollout, &author, &ending).await?;
        return Ok(Written::from(written.ok_or(Failure::NoRollout)?).answer(&note));
    }
    let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
        let mut overrides = stored.clone();
        let newest = api.documents.specs.document().ok_or(Failure::NoSpec)?;
        let rollout = stored.rollout_beside(newest.stamp().digest);
        let rollout = rollout.ok_or(Failure::NoRollout)?;
        expect_digest(rollout, &request.expected_digest)?;
        note.about(words(&rollout.nodes));
        overrides.take_back(reason.clone(), now_ms());
        if let Some(tried) = &mut overrides.tried {
            tried.is_aborted = true;
        }
        Ok(Some(Rewrite {
            overrides,
            comment: reason.clone(),
            files: Texts::default(),
        }))
    };
    let overrides = &api.documents.overrides;
    let written = overrides.rewrite(&author, request.force_without_majority, rewrite);
    let written = written.await?.ok_or(Failure::NoRollout)?;
    Ok(Written::from(written).answer(&note))
}

impl AdminApi {
    /// Has the rollout stay where it is, as `paused` says why, or go on.
    async fn hold(
        &self,
        authored: (&str, &str),
        expected_digest: &str,
        paused: Option<&str>,
        note: &Note,
    ) -> Result<Written, Failure> {
        expect_leader(&self.cluster.view().borrow())?;
        let spec = self.documents.specs.document().ok_or(Failure::NoSpec)?;
        let is_meant = |rollout: &Rollout| {
            let change = rollout.change_of(spec.stamp().digest);
            change.ok_or(Failure::NoRollout)?;
            expect_digest(rollout, expected_digest)?;
            note.about(words(&rollout.nodes));
            rollout.plan.as_ref().map(drop).ok_or(Failure::NoWaves)
        };
        let change = |rollout: &mut Rollout| {
            if let Some(plan) = &mut rollout.plan {
                plan.paused = paused.map(ToOwned::to_owned);
            }
        };
        let written = self.change_rollout(authored, is_meant, change);
        Ok(written.await?.into())
    }
}

fn expect_digest(rollout: &Rollout, expected: &str) -> Result<(), Failure> {
    let expected: Option<Digest> = optional("expected_digest", expected)?;
    match expected.is_none_or(|expected| rollout.given == expected) {
        true => Ok(()),
        false => Err(Failure::InvalidArgument {
            field: "expected_digest",
            problem: "another spec is being tried by now: look at `hafleet rollout`".to_owned(),
        }),
    }
}

/// That something else takes the place of what `rollout` has nodes run.
pub(super) fn ended(rollout: &Rollout) -> String {
    let names = words(&rollout.nodes);
    let author = &rollout.provenance.author;
    format!("this ends the canary of {author} on {names}")
}

fn words(nodes: &BTreeSet<NodeId>) -> String {
    let names = nodes.iter().map(ToString::to_string);
    names.collect::<Vec<_>>().join(", ")
}

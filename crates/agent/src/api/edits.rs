//! Small changes to the fleet's spec, each made to the newest one.
//!
//! One is made after the other, so that none is refused for another's. Those that come while one is being made, from the same caller,
//! become one revision together.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::call::{Answer, Intent, optional};
use hafleet_api::{Failure, v1, v1::spec_edit::Action};
use hafleet_cluster::Expect;
use hafleet_model::Revision;
use hafleet_model::spec::{Finding, SpecFile};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Request;

use super::files::Whole;
use super::{AdminApi, received};
use crate::leader::edit::edited;
use crate::leader::edit::files::{with_entry, without_entry};
use crate::leader::written::{Written, expect_leader};
use crate::node::candidate::Origin;
use hafleet_kit::abridged;
use hafleet_kit::occupy;

/// So often a change is made anew because another write came between.
const ATTEMPTS: usize = 5;
/// What the first spec of a fleet is made of.
pub(super) const EMPTY: &str = "version: 1\n";
/// The most calls that become one revision.
const TOGETHER: usize = 64;

/// Changes whose turn is yet to come.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    turn: tokio::sync::Mutex<()>,
    waiting: Mutex<Vec<Waiting>>,
}

/// A call that whoever has its turn may answer as well.
#[derive(Debug)]
struct Waiting {
    edits: Arc<[v1::SpecEdit]>,
    author: String,
    answer: oneshot::Sender<Written>,
}

impl Edits {
    /// Waits until no edit is being made. None is begun before what is returned is dropped.
    pub(super) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// The calls of `author` that wait, in the order in which they came, without the one with `edits` itself.
    fn take(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Vec<Waiting> {
        let mut waiting = self.waiting.lock();
        // Who has gone away gets nothing.
        waiting.retain(|call| !Arc::ptr_eq(&call.edits, edits) && !call.answer.is_closed());
        let mut taken = 0;
        let is_taken = |call: &mut Waiting| {
            let is_taken = call.author == author && taken < TOGETHER;
            taken += usize::from(is_taken);
            is_taken
        };
        waiting.extract_if(.., is_taken).collect()
    }
}

pub(super) async fn edit(
    api: &AdminApi,
    request: Request<v1::EditSpecRequest>,
) -> Answer<v1::WriteSpecResponse> {
    let (note, author, mut request) = received(request)?;
    expect_leader(&api.cluster.view().borrow())?;
    let faults = api.read_lists(&mut request.edits)?;
    let edits: Arc<[v1::SpecEdit]> = request.edits.into();
    let words = words(&edits);
    note.about(words.as_str());
    let expected: Option<Revision> = optional("expected_revision", &request.expected_revision)?;
    let is_plain = expected.is_none()
        && request.comment.is_empty()
        && !request.force_without_majority
        && !request.without_tests;
    let comment = match request.comment.as_str() {
        "" => words,
        _ => request.comment,
    };
    let (answer, mut answered) = oneshot::channel();
    if is_plain {
        api.edits.waiting.lock().push(Waiting {
            edits: Arc::clone(&edits),
            author: author.clone(),
            answer,
        });
    }
    let _turn = api.edits.turn().await;
    let mut written = answered.try_recv().ok();
    if written.is_none() && is_plain {
        written = api.make_together(&author, &edits).await;
    }
    let mut written = match written {
        Some(written) => written,
        None => {
            let intent = Intent::new(author, comment, request.force_without_majority);
            let intent = intent.after(request.spent);
            let origin = Origin::to_apply(request.without_tests);
            api.make((&edits, origin), expected, intent).await?
        }
    };
    written
        .warnings
        .extend(api.hidden(&edits).into_iter().chain(faults));
    Ok(written.answer(&note))
}

impl AdminApi {
    /// Makes `edits` and those of the calls of `author` that wait, and answers these. None where there are no others, or where one of
    /// them cannot be had: then each is made alone, and none is refused for another's fault.
    async fn make_together(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Option<Written> {
        let others = self.edits.take(author, edits);
        if others.is_empty() {
            return None;
        }
        let all = others.iter().flat_map(|call| call.edits.iter());
        let all: Vec<_> = edits.iter().chain(all).cloned().collect();
        let intent = Intent::new(author.to_owned(), words(&all), false);
        let origin = Origin::to_apply(false);
        let written = self.make((&all, origin), None, intent).await.ok()?;
        for call in others {
            // Who is not there any more has its change all the same, as if the answer had been lost.
            let _ = call.answer.send(written.clone());
        }
        Some(written)
    }

    /// Makes `edits` to the newest spec, which is to be the revision `expected` if one is given; to an empty one where there is none
    /// yet.
    async fn make(
        &self,
        (edits, origin): (&[v1::SpecEdit], Origin),
        expected: Option<Revision>,
        intent: Intent,
    ) -> Result<Written, Failure> {
        let mut attempts = ATTEMPTS;
        loop {
            attempts -= 1;
            expect_leader(&self.cluster.view().borrow())?;
            let specs = &self.documents.specs;
            let current = specs.document();
            let (body, expect) = match (&current, expected) {
                (Some(current), expected) => {
                    let base = expected.unwrap_or_else(|| current.revision());
                    (current.body(), Expect::Revision(base))
                }
                (None, None) => (EMPTY, Expect::Absent),
                (None, Some(_)) => return Err(Failure::NoSpec),
            };
            let whole = self.with_edits(body, edits);
            let whole = whole.map_err(|failure| match failure {
                // What it names is not there, as nothing is.
                Failure::InvalidArgument {
                    field: field @ ("backend" | "server" | "load_balancer"),
                    ..
                } if current.is_none() => Failure::InvalidArgument {
                    field,
                    problem: Failure::NoSpec.to_string(),
                },
                failure => failure,
            })?;
            let spec = (whole.text.as_str(), origin);
            let written = self.write_edited(spec, edits, expect, intent.clone()).await;
            match written {
                Err(error) if error.is_conflict() && expected.is_none() && attempts > 0 => {}
                written => return written,
            }
        }
    }

    /// The spec `text` with `edits`, and its files.
    pub(super) fn with_edits(&self, text: &str, edits: &[v1::SpecEdit]) -> Result<Whole, Failure> {
        // Whoever writes it finds it read.
        let reader = |text: &str| self.documents.specs.read_text(text);
        let read = reader(text).map_err(Failure::InvalidSpec)?;
        let edited = occupy(|| edited(text, &read.spec, edits, reader))?;
        let edited = occupy(|| with_files(edited.as_deref().unwrap_or(text), edits))?;
        self.whole(&edited, contents(edits))
    }

    /// What operators have asked of servers by hand, and that hides what `edits` set.
    fn hidden(&self, edits: &[v1::SpecEdit]) -> Vec<Finding> {
        let overrides = self.documents.overrides.newest().overrides;
        let set = edits.iter().filter(|edit| edit.action() == Action::Set);
        let hidden = set.filter_map(|edit| {
            let path = format!("{}/{}", edit.backend, edit.server);
            let asked = overrides.servers.get(&path.parse().ok()?)?;
            let weight = asked.weight.filter(|_| edit.fields.contains("weight"))?;
            let message = format!(
                "{path} keeps weight {weight}, which {} has asked for by hand; `hafleet server weight {path}` undoes that",
                asked.provenance.author
            );
            Some(Finding::new("", message))
        });
        hidden.collect()
    }
}

/// `text` with the entries of `files` that `edits` put or remove.
fn with_files(text: &str, edits: &[v1::SpecEdit]) -> Result<String, Failure> {
    let mut text = text.to_owned();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        let name = edit.file.as_str();
        let refused = |field, problem| Err(Failure::InvalidArgument { field, problem });
        if let Some(fault) = SpecFile::fault_of_name(name) {
            return refused("file", fault);
        }
        text = match edit.action() {
            Action::Put => with_entry(&text, name)?,
            Action::Remove => without_entry(&text, name)?,
            _ => return refused("action", "files are put or removed".to_owned()),
        };
    }
    Ok(text)
}

/// The contents that `edits` put, by the names of their files; the last of each counts.
fn contents(edits: &[v1::SpecEdit]) -> HashMap<String, String> {
    let mut contents = HashMap::new();
    for edit in edits.iter().filter(|edit| !edit.file.is_empty()) {
        match edit.action() {
            Action::Put => drop(contents.insert(edit.file.clone(), edit.content.clone())),
            _ => drop(contents.remove(&edit.file)),
        }
    }
    contents
}

/// What the history says of `edits` if nobody says more.
pub(super) fn words(edits: &[v1::SpecEdit]) -> String {
    let words = edits.iter().map(|edit| {
        let action = match edit.action() {
            Action::Add => "add",
            Action::Set => "set",
            Action::Remove => "remove",
            Action::Put => "put",
            Action::Unspecified => "",
        };
        match (edit.load_balancer.as_str(), edit.server.as_str()) {
            _ if !edit.file.is_empty() => format!("{action} file {}", edit.file),
            ("", "") => format!("{action} backend {}", edit.backend),
            ("", server) => format!("{action} server {}/{server}", edit.backend),
            (balancer, _) => format!("{action} load balancer {balancer}"),
        }
    });
    abridged(words, 3)
}

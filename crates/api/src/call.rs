//! What a request says beside its message: who calls, and what the audit log is to say of it; and fields as they are read.

use std::time::Duration;

use hafleet_identity::{Caller, Principal};
use hafleet_model::NodeId;
use tonic::{Request, Response, Status};

use crate::Failure;
use crate::gate::Note;

/// The answer to a call.
pub type Answer<T> = Result<Response<T>, Status>;

/// Who writes, why, and whether without a majority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// Who, as their certificate names them.
    pub author: String,
    /// Why, in their words.
    pub comment: String,
    /// Write even without a live majority.
    pub force: bool,
    /// How long they were at it before they asked.
    pub spent: Duration,
}

impl Intent {
    /// What `author` wants, in the words of a request.
    pub fn new(author: String, comment: String, force: bool) -> Self {
        Self {
            author,
            comment,
            force,
            spent: Duration::ZERO,
        }
    }

    /// The same after so long a preparation; none where that is no length of time.
    pub fn after(self, spent: Option<pbjson_types::Duration>) -> Self {
        let spent = spent.and_then(|spent| spent.try_into().ok());
        Self {
            spent: spent.unwrap_or_default(),
            ..self
        }
    }
}

/// Who calls.
///
/// # Errors
/// When nobody has shown a certificate.
pub fn caller<T>(request: &Request<T>) -> Result<&Caller, Status> {
    let caller = request.extensions().get::<Caller>();
    caller.ok_or_else(|| {
        Status::unauthenticated("no client certificate was shown; see `hafleet pki issue`")
    })
}

/// Who a write is by.
///
/// # Errors
/// As [`caller`].
pub fn author<T>(request: &Request<T>) -> Result<String, Status> {
    Ok(caller(request)?.identity.principal.to_string())
}

/// The node that calls for itself.
///
/// # Errors
/// When it is a person who calls.
pub fn calling_node<T>(request: &Request<T>) -> Result<NodeId, Status> {
    match &caller(request)?.identity.principal {
        Principal::Node(node) => Ok(node.clone()),
        Principal::Person { .. } => Err(Status::permission_denied("only nodes call this")),
    }
}

/// What the audit log will say of a request.
pub fn note<T>(request: &Request<T>) -> Note {
    let note = request.extensions().get::<Note>();
    note.cloned().unwrap_or_default()
}

/// The value of `field`; none when it is empty.
///
/// # Errors
/// When `text` is not one.
pub fn optional<T: std::str::FromStr<Err: std::fmt::Display>>(
    field: &'static str,
    text: &str,
) -> Result<Option<T>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|error: T::Err| Failure::InvalidArgument {
            field,
            problem: error.to_string(),
        })
}

/// The value of `field`.
///
/// # Errors
/// When `text` is empty, or is not one.
pub fn required<T: std::str::FromStr<Err: std::fmt::Display>>(
    field: &'static str,
    text: &str,
) -> Result<T, Failure> {
    let absent = || Failure::InvalidArgument {
        field,
        problem: "it is missing".into(),
    };
    optional(field, text)?.ok_or_else(absent)
}

/// Splits a request for a change into its audit note, its author and its message.
///
/// # Errors
/// As [`caller`].
pub fn received<T>(request: Request<T>) -> Result<(Note, String, T), Status> {
    Ok((note(&request), author(&request)?, request.into_inner()))
}

/// Rejects a malformed `node_id`. The relay has already forwarded calls that name another node.
pub fn this_node(node_id: &str) -> Result<(), Failure> {
    optional::<NodeId>("node_id", node_id).map(drop)
}

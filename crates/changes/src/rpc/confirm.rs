//! The `ConfirmRevisions` handler, with which a caller checks that a node's spec and secrets are up to date.

use hafleet_api::call::{RpcResult, author, caller};
use hafleet_api::{Failure, v1};
use hafleet_identity::{Principal, Role};
use hafleet_model::DocumentKind;
use hafleet_state::{Fleet, confirm_read};
use tonic::{Request, Response};

use crate::apply::Changes;

pub async fn revisions(
    changes: &Changes,
    request: Request<v1::ConfirmRevisionsRequest>,
) -> RpcResult<v1::ConfirmRevisionsResponse> {
    let (fleet, caller, author) = (&changes.fleet, caller(&request)?, author(&request)?);
    fleet.require_leader()?;
    // A confirmation blocks writes, so limit the concurrent calls of non-admins.
    let _permit = changes.permits.acquire_for_validation(caller).await?;
    let is_admin = matches!(
        caller.identity.principal,
        Principal::User {
            role: Role::Admin,
            ..
        }
    );
    let author = (request.get_ref().commit && is_admin).then_some(author.as_str());
    // The locks keep a stream of writes from replacing a revision while it is being confirmed.
    let spec = async {
        let _lock = changes.writer.edit_lock.lock().await;
        confirm(fleet, DocumentKind::Spec, author).await
    };
    let secrets = async {
        let _lock = fleet.secrets.replicated.lock().await;
        confirm(fleet, DocumentKind::Secrets, author).await
    };
    let (spec, secrets) = tokio::join!(spec, secrets);
    Ok(Response::new(v1::ConfirmRevisionsResponse {
        spec: spec?,
        secrets: secrets?,
    }))
}

async fn confirm(
    fleet: &Fleet,
    kind: DocumentKind,
    author: Option<&str>,
) -> Result<String, Failure> {
    let read = fleet.cluster.document(kind).borrow().clone();
    confirm_read(&fleet.cluster, kind, read.as_deref(), author).await?;
    Ok(read.map_or_else(String::new, |read| read.revision().to_string()))
}

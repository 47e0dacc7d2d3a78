//! Reads teams' parts through the API.

use std::collections::{BTreeMap, HashMap};

use hafleet_api::v1;
use hafleet_model::spec::PartId;
use tonic::Code;

use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::WriteArgs;

/// In a request, an empty revision selects the latest one.
pub(super) const LATEST_REVISION: &str = "";
const ALL_TEAMS: &str = "";

/// Returns the request that replaces the `current` parts with the `restored` ones. Like any rollback, it skips tests.
pub(super) fn restoration(
    current: &[v1::PartInfo],
    restored: &[v1::PartInfo],
) -> v1::ApplyPartsRequest {
    let texts = restored
        .iter()
        .map(|part| (part.name.clone(), part.text.clone()));
    let parts: HashMap<_, _> = texts.collect();
    let names = current.iter().map(|part| part.name.clone());
    v1::ApplyPartsRequest {
        remove: names.filter(|name| !parts.contains_key(name)).collect(),
        parts,
        without_tests: true,
        ..v1::ApplyPartsRequest::default()
    }
}

pub(super) fn require_quorum(write: &WriteArgs) -> Result<(), Failure> {
    match write.force_without_majority {
        true => Err(Failure::invalid(
            "a change to a part needs a quorum; omit --force-without-majority",
        )),
        false => Ok(()),
    }
}

/// Returns the digest that the part had at the revision given with `--expect`, or `None` without that flag.
///
/// The leader writes the part only if it still has this digest. Unlike the spec's revision, the digest is unaffected
/// when another team changes its own part.
pub(super) async fn expected_digest(
    client: &mut Client,
    id: &PartId,
    write: &WriteArgs,
) -> Result<Option<String>, Failure> {
    match write.expect {
        Some(revision) => digest_at(client, id, &revision.to_string()).await.map(Some),
        None => Ok(None),
    }
}

/// Returns the digest of the part at `revision`, or an empty string if the part did not exist.
async fn digest_at(client: &mut Client, id: &PartId, revision: &str) -> Result<String, Failure> {
    Ok(fetch(client, id, revision)
        .await?
        .unwrap_or_default()
        .digest)
}

/// Fetches a part with its text, if it exists at `revision`.
pub(super) async fn fetch(
    client: &mut Client,
    id: &PartId,
    revision: &str,
) -> Result<Option<v1::PartInfo>, Failure> {
    let request = client.request(v1::ListPartsRequest {
        revision: revision.to_owned(),
        name: id.to_string(),
        with_text: true,
        ..v1::ListPartsRequest::default()
    });
    let mut response = into_message(client.admin.list_parts(request).await)?;
    Ok(response.parts.pop())
}

/// Fetches the parts of `team` at `revision` with their text. An empty `team` selects all teams.
pub(super) async fn fetch_with_text(
    client: &mut Client,
    revision: &str,
    team: &str,
) -> Result<Vec<v1::PartInfo>, Failure> {
    let request = client.request(v1::ListPartsRequest {
        revision: revision.to_owned(),
        team: team.to_owned(),
        with_text: true,
        ..v1::ListPartsRequest::default()
    });
    Ok(into_message(client.admin.list_parts(request).await)?.parts)
}

/// Like [`fetch_with_text`], but omits the text. The list is empty if the fleet has no spec.
pub(super) async fn list(
    client: &mut Client,
    revision: &str,
    team: &str,
) -> Result<Vec<v1::PartInfo>, Failure> {
    let request = client.request(v1::ListPartsRequest {
        revision: revision.to_owned(),
        team: team.to_owned(),
        ..v1::ListPartsRequest::default()
    });
    match client.admin.list_parts(request).await {
        Err(status) if status.code() == Code::NotFound => Ok(Vec::new()),
        response => Ok(into_message(response)?.parts),
    }
}

/// Returns a map from part name to digest, for the parts at `revision`.
pub(super) async fn fetch_digests(
    client: &mut Client,
    revision: &str,
) -> Result<BTreeMap<String, String>, Failure> {
    let parts = list(client, revision, ALL_TEAMS).await?.into_iter();
    Ok(parts.map(|part| (part.name, part.digest)).collect())
}

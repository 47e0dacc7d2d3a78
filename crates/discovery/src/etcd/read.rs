//! Paginated reads of all keys under a prefix at one etcd revision. A [`Member`] is one server of the etcd cluster.

use std::collections::BTreeMap;

use etcd_client::{GetOptions, GetResponse, KvClient};

use super::cluster::{Member, is_out_of_range};
use super::keys::Keys;
use crate::response::SourceError;

/// The number of keys per page. It is divided by eight whenever a page is too large for one message.
const INITIAL_PAGE_SIZE: i64 = 4096;

/// The size limit of a gRPC message. One value always fits, because etcd limits values to 1.5 MB by default
/// (`--max-request-bytes`).
pub(super) const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;

/// The maximum number of keys under a prefix. The limit is far above any real fleet's needs. It protects the agent's
/// memory if a mistyped prefix matches too many keys.
pub(super) const MAX_KEYS: usize = 200_000;

/// Reads all keys under `prefix` with a linearizable read. All pages are read at the same revision.
pub(super) async fn read_all(member: &Member, prefix: &str) -> Result<Keys, SourceError> {
    let mut page_size = INITIAL_PAGE_SIZE;
    loop {
        match read_pages(member, prefix, page_size).await? {
            Some(keys) => return Ok(keys),
            // The page was too large or the revision was compacted. Retry with smaller pages at the latest revision.
            None if page_size > 1 => page_size /= 8,
            None => {
                let reason = "a key is too large, or the history is compacted faster than the keys can be read";
                return Err(malformed(member, reason.to_owned()));
            }
        }
    }
}

/// Returns the number of keys under `prefix` and the cluster's revision, as confirmed by etcd's quorum.
pub(super) async fn count(member: &Member, prefix: &str) -> Result<(usize, i64), SourceError> {
    let options = range(prefix).with_count_only();
    let response = client(member).get(prefix, Some(options)).await;
    let response = response.map_err(|error| member.error(&error))?;
    let count = usize::try_from(response.count()).unwrap_or_default();
    Ok((count, revision(member, &response)?))
}

/// Reads all pages, or returns `None` if the read must be retried with smaller pages.
async fn read_pages(
    member: &Member,
    prefix: &str,
    page_size: i64,
) -> Result<Option<Keys>, SourceError> {
    let mut values = BTreeMap::new();
    // Revision 0 means the latest revision. Later pages are read at the revision that the first page reports.
    let mut read_revision = 0;
    let mut start_key = prefix.as_bytes().to_vec();
    loop {
        let options = range(prefix)
            .with_limit(page_size)
            .with_revision(read_revision);
        let mut response = match client(member).get(start_key.clone(), Some(options)).await {
            Ok(response) => response,
            Err(error) if is_out_of_range(&error) => return Ok(None),
            Err(error) => return Err(member.error(&error)),
        };
        if read_revision == 0 {
            read_revision = revision(member, &response)?;
        }
        let has_more = response.more();
        for pair in response.take_kvs() {
            let (key, value) = pair.into_key_value();
            values.insert(key, value);
        }
        check_key_limit(member, prefix, values.len())?;

        let Some(last_key) = values.keys().next_back().filter(|_| has_more) else {
            return Ok(Some(Keys::new(values, read_revision)));
        };
        // Appending a zero byte gives the smallest key that sorts after `last_key`.
        let mut next_start_key = last_key.clone();
        next_start_key.push(0);
        if next_start_key <= start_key {
            let reason = "a page ended before its start key".to_owned();
            return Err(malformed(member, reason));
        }
        start_key = next_start_key;
    }
}

pub(super) fn check_key_limit(
    member: &Member,
    prefix: &str,
    count: usize,
) -> Result<(), SourceError> {
    if count <= MAX_KEYS {
        return Ok(());
    }
    let reason = format!("{prefix} has more than {MAX_KEYS} keys: use a more specific prefix");
    Err(malformed(member, reason))
}

fn client(member: &Member) -> KvClient {
    let client = member.client.kv_client();
    client.max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns options that read from the requested key to the end of `prefix`.
fn range(prefix: &str) -> GetOptions {
    GetOptions::new().with_range(range_end(prefix))
}

/// Returns the smallest key after all keys that start with `prefix`, which must end in a slash.
pub(super) fn range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        // The byte after `/` is `0`, so the range of `/a/` ends at `/a0`.
        *last += 1;
    }
    end
}

fn revision(member: &Member, response: &GetResponse) -> Result<i64, SourceError> {
    let header = response.header();
    let revision = header.map_or(0, etcd_client::ResponseHeader::revision);
    if revision > 0 {
        return Ok(revision);
    }
    Err(malformed(member, "missing revision".to_owned()))
}

fn malformed(member: &Member, reason: String) -> SourceError {
    SourceError::malformed(format!("etcd at {}", member.url), reason)
}

//! RPC handlers that block and unblock user agents.

use hafleet_api::call::{RpcResult, WriteIntent, required, split_write_request};
use hafleet_api::overrides::parse_duration;
use hafleet_api::{Failure, v1};
use hafleet_model::blocks::{MAX_USER_AGENT_BLOCKS, UserAgentText};
use hafleet_model::overrides::Provenance;
use tonic::Request;

use super::controller::BlocklistHandle;
use super::request::check_size;
use super::rpc::EditOutcome;

/// Blocks a user agent. Unless the request sets `force`, rejects a text that common browsers send.
pub async fn block(
    blocklist: &BlocklistHandle,
    request: Request<v1::BlockUserAgentRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let text: UserAgentText = required("text", &request.text)?;
    audit.set_subject(text.as_str());
    check_size(&[], &request.comment)?;
    let ttl = parse_duration(request.lasting)?;
    if let Some(browser) = text.matching_browser().filter(|_| !request.force) {
        let problem = format!(
            "{:?} also matches {browser}; use a more specific text, or --force",
            text.as_str()
        );
        return Err(Failure::invalid("text", problem).into());
    }
    blocklist.fleet.require_supported_agents()?;
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let summary = format!("block user agent {:?}", text.as_str());
    let written = blocklist.change_blocks(&intent, &summary, &audit, |blocks, now_ms| {
        let block = Provenance::new(&intent.author, &intent.comment, now_ms, ttl);
        let has_changed = blocks.add_user_agent(text.clone(), block);
        if blocks.user_agents.len() > MAX_USER_AGENT_BLOCKS {
            let problem = format!(
                "{MAX_USER_AGENT_BLOCKS} user agents are blocked, which is the limit; remove one, or use an access rule in the spec"
            );
            return Err(Failure::invalid("text", problem));
        }
        Ok(EditOutcome::new(has_changed))
    });
    written.await
}

pub async fn unblock(
    blocklist: &BlocklistHandle,
    request: Request<v1::UnblockUserAgentRequest>,
) -> RpcResult<v1::WriteBlocksResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let text: UserAgentText = required("text", &request.text)?;
    audit.set_subject(text.as_str());
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority);
    let summary = format!("unblock user agent {:?}", text.as_str());
    let written = blocklist.change_blocks(&intent, &summary, &audit, |blocks, _| {
        let has_changed = blocks.user_agents.remove(&text).is_some();
        // Without this error, a client that sends `text` would seem to be unblocked.
        if let Some(other) = blocks
            .user_agents
            .keys()
            .find(|other| other.matches(text.as_str()))
        {
            let problem = format!(
                "{:?} is also blocked and matches it; unblock that first",
                other.as_str()
            );
            return Err(Failure::invalid("text", problem));
        }
        Ok(EditOutcome::new(has_changed))
    });
    written.await
}

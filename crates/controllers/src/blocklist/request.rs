//! Validates requests that add or remove blocks.

use std::collections::BTreeSet;

use hafleet_api::gate::AuditContext;
use hafleet_api::{Failure, v1};
use hafleet_cluster::MAX_COMMENT_LEN;
use hafleet_model::blocks::MAX_BLOCKS;
use hafleet_model::spec::{Network, parse_networks};
use hafleet_model::{BodyError, DocumentKind, with_causes};

const MAX_OWNER_LEN: usize = 255;

/// The blocks that a request refers to.
pub(super) struct Selection {
    pub(super) networks: Vec<Network>,
    /// A label that lets a program, such as fail2ban, add and remove only its own blocks. A network can have one block
    /// per owner. The label is not used for access control.
    pub(super) owner: Option<String>,
}

impl Selection {
    /// Parses the networks and owner of a request, and records the networks as the subject for the audit log.
    ///
    /// A request sets either `networks` or `selection`, and only `selection` can name an owner. `selection` is the
    /// `owned` field of `BlockNetworksRequest`, or the `exact` field of `UnblockNetworksRequest`.
    pub(super) fn parse(
        networks: Vec<String>,
        selection: Option<v1::BlockSelection>,
        audit: &AuditContext,
    ) -> Result<Self, Failure> {
        let (networks, owner) = match selection {
            None => (networks, String::new()),
            Some(selection) if networks.is_empty() => (selection.networks, selection.owner),
            Some(_) => {
                let problem = "must be empty if `owned` or `exact` is set";
                return Err(Failure::invalid("networks", problem));
            }
        };
        audit.set_subject(networks.join(" "));
        if owner.len() > MAX_OWNER_LEN || !owner.bytes().all(|byte| byte.is_ascii_graphic()) {
            let owner: String = owner.chars().take(MAX_OWNER_LEN).collect();
            let problem = format!(
                "{owner:?} is invalid; use up to {MAX_OWNER_LEN} printable ASCII characters without spaces"
            );
            return Err(Failure::invalid("owner", problem));
        }
        Ok(Self {
            networks: parse_client_networks(&networks)?,
            owner: Some(owner).filter(|owner| !owner.is_empty()),
        })
    }
}

/// Parses CIDRs. An IPv6 address is widened to its /64, because the same client can use any address in that prefix.
fn parse_client_networks(texts: &[String]) -> Result<Vec<Network>, Failure> {
    if texts.is_empty() {
        return Err(Failure::invalid("networks", "a value is required"));
    }
    let mut networks = Vec::new();
    for text in texts {
        let parsed = parse_networks(text)
            .map_err(|error| Failure::invalid("networks", error.to_string()))?;
        networks.extend(parsed.into_iter().map(Network::widen_to_client));
    }
    Ok(networks)
}

/// Rejects an oversized request. Call this before creating the blocks: each block copies the comment, so an oversized
/// request would use a lot of memory.
pub(super) fn check_size(networks: &[Network], comment: &str) -> Result<(), Failure> {
    if comment.len() > MAX_COMMENT_LEN {
        return Err(Failure::invalid(
            "comment",
            format!(
                "{} bytes exceed the limit of {MAX_COMMENT_LEN}; shorten the comment",
                comment.len()
            ),
        ));
    }
    match networks.iter().collect::<BTreeSet<_>>().len() {
        0..=MAX_BLOCKS => Ok(()),
        found => Err(too_many_blocks(&BodyError::TooMany {
            kind: DocumentKind::Blocks,
            found,
            limit: MAX_BLOCKS,
        })),
    }
}

pub(super) fn too_many_blocks(error: &BodyError) -> Failure {
    Failure::invalid(
        "networks",
        format!(
            "{}; put a longer list in a file and reference it with `access.deny_file` in the spec",
            with_causes(error)
        ),
    )
}

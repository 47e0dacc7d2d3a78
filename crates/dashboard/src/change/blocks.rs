//! Handlers for blocking a client from the dashboard's Traffic page, and for undoing that block.
//!
//! Each handler returns a [`Notice`], the message that the next page shows. The notice's undo form stores the block's
//! creation time in the hidden field `since`. The undo is rejected if another user has changed the block since then.

use hafleet_api::v1;

use super::{conflict_error, form_field, override_version, requested_duration};
use crate::Session;
use crate::client::RequestError;
use crate::fields::Fields;
use crate::notice::Notice;

/// The `min_revision` that reads the blocklist without waiting for a particular revision.
const ANY_REVISION: &str = "";

impl Session {
    pub(super) async fn block(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let network = fields.text("network");
        let was_blocked = !self.block_version(network, ANY_REVISION).await?.is_empty();
        let request = v1::BlockNetworksRequest {
            networks: vec![network.to_owned()],
            lasting: requested_duration(fields),
            comment: fields.text("comment").to_owned(),
            ..Default::default()
        };
        let response = self
            .fleet
            .write(|mut admin| async move { admin.block_networks(request).await });
        let response = response.await?;

        let failing = response
            .nodes
            .iter()
            .filter(|node| !node.problem.is_empty());
        let failures: String = failing
            .map(|node| format!(" Not applied on {}: {}.", node.node_id, node.problem))
            .collect();
        let notice = Notice {
            is_error: !failures.is_empty(),
            ..Notice::success(format!("{network} is blocked.{failures}"))
        };
        if was_blocked {
            // Offer no undo, because it would also remove the earlier block.
            return Ok(notice);
        }

        let revision = response.revision.unwrap_or_default().revision;
        let since = self
            .block_version(network, &revision)
            .await
            .unwrap_or_default();
        let undo_fields = vec![form_field("network", network), form_field("since", &since)];
        Ok(notice.with_undo("unblock", undo_fields))
    }

    pub(super) async fn unblock(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let network = fields.text("network");
        if self.block_version(network, ANY_REVISION).await? != fields.text("since") {
            return Err(conflict_error(network));
        }
        let request = v1::UnblockNetworksRequest {
            networks: vec![network.to_owned()],
            ..Default::default()
        };
        self.fleet
            .write(|mut admin| async move { admin.unblock_networks(request).await })
            .await?;
        Ok(Notice::success(format!("{network} is no longer blocked.")))
    }

    /// Returns the creation time of the block of `network`, which serves as its version. Returns an empty string if
    /// `network` is not blocked. First waits briefly for the blocklist to reach `min_revision`.
    async fn block_version(
        &self,
        network: &str,
        min_revision: &str,
    ) -> Result<String, RequestError> {
        let blocks = self.fleet.blocks(min_revision).await?;
        let block = blocks.iter().find(|block| block.network == network);
        Ok(override_version(
            block.and_then(|block| block.provenance.as_ref()),
        ))
    }
}

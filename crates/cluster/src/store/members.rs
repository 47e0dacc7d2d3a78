//! The persisted member list. Without it, a node that restarts on the minority side of a partition would not know that
//! the rest of the fleet exists, and would mistake that minority for a quorum.

use hafleet_model::report::NodeReport;
use redb::{ReadableTable as _, TableDefinition};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Store, StoreError};

/// Node id → JSON of [`KnownMember`].
pub(super) const MEMBERS: TableDefinition<'_, &str, &str> = TableDefinition::new("members");

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    /// The peer's report when the entry was last written.
    pub report: NodeReport,
    /// The Unix time at which the peer was last seen live.
    pub last_seen_ms: i64,
}

impl KnownMember {
    /// Adds the flags without which 0.5.0, after a downgrade, would reject most specs while this member is down.
    fn to_json(&self) -> serde_json::Result<String> {
        let mut member = serde_json::to_value(self)?;
        if let Some(Value::Object(report)) = member.get_mut("report") {
            let flags = ["origins", "issuers", "files", "rollouts"];
            report.extend(flags.map(|flag| (format!("knows_{flag}"), Value::Bool(true))));
        }
        Ok(member.to_string())
    }
}

impl Store {
    pub(crate) fn members(&self) -> Result<Vec<KnownMember>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(MEMBERS)?;
            let mut members = Vec::new();
            for entry in table.iter()? {
                let (_id, json) = entry?;
                members.push(serde_json::from_str(json.value())?);
            }
            Ok(members)
        })
    }

    pub(crate) fn update_members(
        &self,
        updated: &[KnownMember],
        expired: &[String],
    ) -> Result<(), StoreError> {
        self.write(|transaction, _| {
            let mut table = transaction.open_table(MEMBERS)?;
            for member in updated {
                table.insert(member.report.id.as_str(), member.to_json()?.as_str())?;
            }
            for id in expired {
                table.remove(id.as_str())?;
            }
            Ok(())
        })
    }
}

//! `hafleet agent forget-fleet`: removes this machine's [`FleetRecord`], so that a node without documents can found a
//! new fleet.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::config::DEFAULT_DATA_DIR;
use hafleet_agent::{Config, FleetRecord};
use serde_json::json;

use crate::failure::{Exit, Failure};
use crate::options::AGENT_CONFIG_PATH;
use crate::print::Printer;

/// The time within which a running agent that keeps its fleet ID writes the record again.
const REWRITE_DELAY: Duration = Duration::from_secs(3);

pub(crate) async fn run(config: &Path, printer: Printer) -> Result<(), Failure> {
    // A container may be configured through its environment alone.
    let data_dir = match config == Path::new(AGENT_CONFIG_PATH) && !config.exists() {
        true => DEFAULT_DATA_DIR.into(),
        false => Config::load(config).map_err(Failure::invalid)?.data_dir,
    };
    let record = FleetRecord::beside(&data_dir);
    let path = record.path().display();
    if !record.remove().with_context(|| path.to_string())? {
        return printer.print(&json!({"removed": false}), |_| {
            format!("{path} does not exist; nothing was changed")
        });
    }
    tokio::time::sleep(REWRITE_DELAY).await;
    if record.path().exists() {
        return Err(Failure::new(
            Exit::Refused,
            "this node keeps its fleet, because it has documents or reaches other members. If \
                 all nodes have lost their data, stop all agents, and run this command on each node",
        ));
    }
    printer.print(&json!({"removed": true}), |_| format!(
        "Removed {path}. Unless this node has documents, it founds or joins a new fleet; then run \
         `hafleet restore` or `hafleet apply`."
    ))
}

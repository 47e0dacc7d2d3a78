//! `hafleet compat update`: configures a standalone HAProxy from EC2 security groups, without a fleet.
//!
//! An update queries EC2 ([`inventory`]) and renders a template ([`template`]). If the result differs from HAProxy's
//! configuration file ([`target`]), the update validates and writes it. The update then finds the HAProxy process
//! ([`running`]) and reloads it ([`reload`]). A failure before the write leaves everything unchanged.

mod inventory;
mod mako;
mod reload;
mod removals;
mod running;
mod service;
mod target;
mod template;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_aws::Ec2Api;
use hafleet_haproxy::{Binary, Sandbox};
use serde::Serialize;

use inventory::Inventory;
use running::RunMode;
use target::Target;

pub use reload::ProcessChange;
pub use template::Template;

#[derive(Debug)]
pub struct Settings {
    /// The security groups, by ID or name, whose running instances become servers.
    pub security_groups: Vec<String>,
    /// The regions to query. Defaults to the region in the AWS environment, or to all regions if none is set there.
    pub regions: Vec<String>,
    pub config_file: PathBuf,
    /// The HAProxy binary. Located automatically if unset.
    pub haproxy: Option<PathBuf>,
    /// The PID file of the running HAProxy. If the update starts a new daemon, that daemon writes this file.
    pub pid_file: PathBuf,
    /// The service that runs HAProxy. If unset, it is detected from the running HAProxy process.
    pub service: Option<String>,
    /// Whether to continue if a group has no instances.
    pub allow_empty: bool,
    /// The minimum age of an instance. Instances launched more recently are omitted.
    pub delay: Duration,
    /// The EC2 client. Instances that it reports as not in service are omitted.
    pub ec2: Arc<dyn Ec2Api>,
    /// The timeout for all EC2 queries together.
    pub timeout: Duration,
    /// The callback for warnings, called once per line.
    pub warn: fn(&str),
}

#[derive(Debug, Serialize)]
pub struct Outcome {
    pub instances: usize,
    /// The number of instances per group, keyed by the ID or name given on the command line.
    pub groups: BTreeMap<String, usize>,
    pub config: PathBuf,
    pub changed: bool,
    #[serde(flatten)]
    pub process: ProcessChange,
}

/// The category of an [`UpdateError`], which determines the exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateErrorKind {
    /// A setting or an input file is invalid.
    Invalid,
    /// EC2 rejected the request, or a safety check stopped the update.
    Rejected,
    /// EC2 did not respond in time.
    Unreachable,
    /// Any other failure, such as an I/O error or a failed reload.
    Failed,
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct UpdateError {
    pub kind: UpdateErrorKind,
    message: String,
}

impl UpdateError {
    fn new(kind: UpdateErrorKind, message: impl fmt::Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
        }
    }

    fn invalid(message: impl fmt::Display) -> Self {
        Self::new(UpdateErrorKind::Invalid, message)
    }
}

#[derive(Debug)]
pub struct Updater {
    settings: Settings,
}

impl Updater {
    pub fn new(settings: Settings) -> Self {
        Self { settings }
    }

    /// Renders `template` with the current EC2 instances, and reloads HAProxy if needed.
    ///
    /// # Errors
    /// Fails if any step fails. The message says whether the configuration file was already changed.
    pub async fn run_once(&self, template: &Template) -> Result<Outcome, UpdateError> {
        let settings = &self.settings;
        // Detect local problems before querying EC2 or changing anything.
        let binary = Binary::find(settings.haproxy.as_deref()).await;
        let binary = binary.map_err(UpdateError::invalid)?;
        let target = Target::lock(&settings.config_file)?;

        // The `.regions` file, next to the configuration file, lists the regions that had servers in the last update.
        // If one of those regions cannot be queried now, the update fails, so that the region's servers are kept.
        let recorded_regions = target.read_regions()?;
        let previous_regions = recorded_regions.clone().unwrap_or_default();
        let inventory = self.query_ec2(&previous_regions).await?;
        if !settings.allow_empty {
            check_has_servers(&inventory, template)?;
        }

        let text = template.render(&inventory, &Sandbox::current_exe(), settings.warn)?;
        let current_text = target.read_text()?;
        if let (None, Some(current_text)) = (&recorded_regions, &current_text) {
            check_unrecorded_regions(&inventory, current_text, &text)?;
        }
        let changed = current_text.as_ref() != Some(&text);
        // Warn only when the configuration changes. Otherwise, cron would mail the same warning after every run.
        if changed && let Some(warning) = &inventory.warning {
            (settings.warn)(warning);
        }
        if !changed && !target.is_reload_pending() {
            update_regions_file(&target, recorded_regions.as_ref(), &inventory)?;
            return Ok(outcome(inventory, &target, changed, ProcessChange::Kept));
        }

        // The configuration has changed, or an earlier update wrote the file but did not reload HAProxy. Validate the
        // new text in a temporary file, and find the HAProxy process, before replacing the real file.
        let staged_file = if changed {
            let staged_file = target.stage(&text)?;
            staged_file.check(&binary.path, target.path()).await?;
            Some(staged_file)
        } else {
            None
        };
        let run_mode = RunMode::find(settings, &binary.path, target.path()).await?;
        if let Some(staged_file) = staged_file {
            target.replace(staged_file)?;
        }
        update_regions_file(&target, recorded_regions.as_ref(), &inventory)?;
        let process_change =
            reload::reload(&run_mode, &binary.path, target.path(), &settings.pid_file).await?;
        target.mark_loaded()?;
        Ok(outcome(inventory, &target, changed, process_change))
    }

    async fn query_ec2(
        &self,
        previous_regions: &BTreeSet<String>,
    ) -> Result<Inventory, UpdateError> {
        let settings = &self.settings;
        let query = inventory::instances(settings, previous_regions);
        let result = tokio::time::timeout(settings.timeout, query).await;
        result.map_err(|_| {
            let message = format!(
                "no complete response from EC2 within {:?} (--timeout)",
                settings.timeout
            );
            UpdateError::new(UpdateErrorKind::Unreachable, message)
        })?
    }
}

/// Writes the regions that have servers to the `.regions` file. An existing file is updated if the regions have
/// changed. A missing file is created only if no region was specified.
fn update_regions_file(
    target: &Target,
    recorded_regions: Option<&BTreeSet<String>>,
    inventory: &Inventory,
) -> Result<(), UpdateError> {
    let regions = inventory.regions();
    let needs_write = match recorded_regions {
        Some(recorded_regions) => !recorded_regions.iter().eq(&regions),
        None => inventory.is_all_regions,
    };
    if needs_write {
        target.record_regions(&regions)?;
    }
    Ok(())
}

/// Fails if regions were skipped and `new_text` lacks a server of `current_text`. Without a `.regions` file, as after an
/// upgrade, any server may be in a skipped region.
fn check_unrecorded_regions(
    inventory: &Inventory,
    current_text: &str,
    new_text: &str,
) -> Result<(), UpdateError> {
    let Some(skipped) = &inventory.warning else {
        return Ok(());
    };
    let ids: Vec<_> = inventory
        .instances
        .iter()
        .map(|instance| instance.id.as_str())
        .collect();
    let Some(server) = removals::first_removed_server(current_text, new_text, &ids) else {
        return Ok(());
    };
    let message = format!(
        "server {server:?} would be removed, but may be in a region that cannot be queried ({skipped}); nothing was \
         changed. Restore access, or run one update that names the regions to use with --region"
    );
    Err(UpdateError::new(UpdateErrorKind::Rejected, message))
}

fn check_has_servers(inventory: &Inventory, template: &Template) -> Result<(), UpdateError> {
    let empty_groups = inventory.empty_groups();
    if !empty_groups.is_empty() {
        let message = format!(
            "no running instance was found in {}: nothing was changed (--allow-empty permits it)",
            empty_groups.join(", ")
        );
        return Err(UpdateError::new(UpdateErrorKind::Rejected, message));
    }
    if template.would_have_no_servers(inventory) {
        let message = "no instance has a private IPv4 address, which the built-in template needs: nothing was changed \
                       (use --template, or --allow-empty)";
        return Err(UpdateError::new(UpdateErrorKind::Rejected, message));
    }
    Ok(())
}

fn outcome(
    inventory: Inventory,
    target: &Target,
    changed: bool,
    process: ProcessChange,
) -> Outcome {
    let groups = inventory.groups.into_iter();
    Outcome {
        instances: inventory.instances.len(),
        groups: groups
            .map(|(group, instances)| (group, instances.len()))
            .collect(),
        config: target.path().to_owned(),
        changed,
        process,
    }
}

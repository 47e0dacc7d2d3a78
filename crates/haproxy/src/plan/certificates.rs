//! Plans the steps that replace fleet certificates, add them to binds, and remove them from binds. If a change requires
//! a reload instead, the functions return the reason as an `Err`.
//!
//! A *fleet certificate* ([`InstalledCertificate`]) is installed on the nodes by hafleet, not by the operator. Only
//! fleet certificates can be added or replaced without a reload.
//!
//! Planning uses three states:
//!
//! - `running`: the state that the HAProxy process reports. A list or certificate in it is *loaded*.
//! - `applied`: the record of the configuration that the agent last applied.
//! - `desired`: the configuration to apply now.

use super::{AppliedConfig, PlanBuilder, RuntimeState, Step};
use crate::certificates::InstalledCertificate;
use crate::render::{CertificateList, RenderedConfig};

/// A `crt-list` as the process reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningCrtList {
    /// The path from which the list was loaded. Commands use it even if the file no longer exists.
    pub path: String,
    /// The certificate files, in HAProxy's order.
    pub files: Vec<String>,
}

/// Appends to `builder` the steps that reconcile the loaded certificates with `desired`.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Result<(), String> {
    let is_config_unchanged = desired.digest() == applied.digest;
    let mut added = Vec::new();
    for list in desired.certificate_lists() {
        match running.certificate_lists.get(&list.name) {
            Some(loaded) => added.extend(plan_list_changes(builder, loaded, list, desired)?),
            // The process has not loaded this list even though it runs the desired configuration. A reload would load
            // the same configuration again and fix nothing.
            None if is_config_unchanged => {}
            None => return Err(format!("HAProxy has not loaded bind {}", list.name)),
        }
    }
    // A certificate that was just added is already current. Any other certificate may need to be replaced.
    let certificates = desired.certificates().iter();
    for certificate in
        certificates.filter(|installed| !added.iter().any(|path| *path == installed.path()))
    {
        builder
            .steps
            .extend(replacement(running, applied, certificate)?);
    }
    Ok(())
}

/// Appends to `builder` the steps that turn the `loaded` list into the desired `list`, and returns the added files.
fn plan_list_changes<'l>(
    builder: &mut PlanBuilder,
    loaded: &RunningCrtList,
    list: &'l CertificateList,
    desired: &RenderedConfig,
) -> Result<&'l [String], String> {
    if loaded.files == list.files {
        return Ok(&[]);
    }
    let loaded_files = loaded.files.iter().cloned();
    let (kept_files, removed): (Vec<_>, Vec<_>) =
        loaded_files.partition(|file| list.files.contains(file));
    // Order matters, because HAProxy serves the earlier of two certificates for the same name. At runtime, certificates
    // can only be appended. The kept files must therefore be a prefix of the desired list, or a reload is needed.
    let added = list.files.strip_prefix(kept_files.as_slice()).ok_or_else(|| {
        let name = &list.name;
        format!("the order of the certificates of bind {name} changed; append new certificates to avoid a reload")
    })?;
    for file in added {
        let installed = desired
            .certificates()
            .iter()
            .find(|installed| installed.path() == file);
        builder.steps.push(Step::AddCertificate {
            list: loaded.path.clone(),
            certificate: installed
                .ok_or_else(|| format!("{file} is not a fleet certificate"))?
                .clone(),
        });
    }
    let removal = |file| Step::RemoveCertificate {
        list: loaded.path.clone(),
        file,
    };
    builder.steps.extend(removed.into_iter().map(removal));
    Ok(added)
}

/// Returns the step that replaces `certificate`, or `None` if HAProxy's copy is current.
fn replacement(
    running: &RuntimeState,
    applied: &AppliedConfig,
    certificate: &InstalledCertificate,
) -> Result<Option<Step>, String> {
    let path = certificate.path();
    let is_applied = applied.certificates.get(path) == Some(&certificate.digest());
    let is_served = match running.certificates.get(path) {
        // HAProxy was queried and reported the fingerprint of its copy.
        Some(Some(sha1)) => certificate.has_fingerprint(sha1),
        // HAProxy was queried and has no certificate at this path, so there is nothing to replace at runtime.
        Some(None) => {
            return Err(format!(
                "HAProxy has not loaded certificate {}",
                certificate.name()
            ));
        }
        // HAProxy was not queried, because the agent checks only a sample of the certificates. Assume no drift.
        None => true,
    };
    let step = || Step::ReplaceCertificate(certificate.clone());
    Ok((!is_applied || !is_served).then(step))
}

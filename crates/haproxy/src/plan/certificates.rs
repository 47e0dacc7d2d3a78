//! The fleet's certificates in a running process: those that are replaced, and those that come to a bind or leave it.

use super::{Draft, Known, Running, Step};
use crate::certificates::HeldCertificate;
use crate::render::{CertificateList, Rendered};

/// A list of certificates of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningList {
    /// How commands name it: the file that the process has read, which may be gone.
    pub path: String,
    /// The files of its certificates, in HAProxy's order.
    pub files: Vec<String>,
}

/// Adds the steps after which the process serves the certificates of `wanted`.
///
/// # Errors
/// Why only a new process will do.
pub(super) fn compare(
    draft: &mut Draft,
    running: &Running,
    known: &Known,
    wanted: &Rendered,
) -> Result<(), String> {
    let is_same = wanted.digest() == known.digest;
    let mut coming = Vec::new();
    for list in wanted.certificate_lists() {
        match running.certificate_lists.get(&list.name) {
            Some(there) => coming.extend(compare_list(draft, there, list, wanted)?),
            // It has started without that bind.
            None if is_same => {}
            None => return Err(format!("HAProxy has not loaded bind {}", list.name)),
        }
    }
    let staying = wanted.certificates().iter();
    for certificate in staying.filter(|one| !coming.iter().any(|path| *path == one.path())) {
        draft
            .steps
            .extend(replacement(running, known, certificate)?);
    }
    Ok(())
}

/// Adds the steps from the list that is `there` to `list`. Returns the files that come.
fn compare_list<'l>(
    draft: &mut Draft,
    there: &RunningList,
    list: &'l CertificateList,
    wanted: &Rendered,
) -> Result<&'l [String], String> {
    if there.files == list.files {
        return Ok(&[]);
    }
    let all = there.files.iter().cloned();
    let (stays, goes): (Vec<_>, Vec<_>) = all.partition(|file| list.files.contains(file));
    // HAProxy adds at the end, and of two certificates for one name it shows the earlier.
    let comes = list.files.strip_prefix(stays.as_slice()).ok_or_else(|| {
        let name = &list.name;
        format!("the order of the certificates of bind {name} changed; append new certificates to avoid a reload")
    })?;
    for file in comes {
        let held = wanted
            .certificates()
            .iter()
            .find(|held| held.path() == file);
        draft.steps.push(Step::AddCertificate {
            list: there.path.clone(),
            certificate: held
                .ok_or_else(|| format!("{file} is not a fleet certificate"))?
                .clone(),
        });
    }
    let removal = |file| Step::RemoveCertificate {
        list: there.path.clone(),
        file,
    };
    draft.steps.extend(goes.into_iter().map(removal));
    Ok(comes)
}

/// What has a process serve `certificate` in place of an earlier one, or why only a new process can.
fn replacement(
    running: &Running,
    known: &Known,
    certificate: &HeldCertificate,
) -> Result<Option<Step>, String> {
    let path = certificate.path();
    let is_noted = known.certificates.get(path) == Some(&certificate.digest());
    let is_served = match running.certificates.get(path) {
        Some(Some(sha1)) => certificate.is_served_as(sha1),
        Some(None) => {
            return Err(format!(
                "HAProxy has not loaded certificate {}",
                certificate.name()
            ));
        }
        None => true,
    };
    let step = || Step::ReplaceCertificate(certificate.clone());
    Ok((!is_noted || !is_served).then(step))
}

//! Reads and writes the certificate revocation lists (CRLs) in the CA directory and in identity directories.

use std::path::{Path, PathBuf};

use hafleet_identity::{IdentityFiles, REVOCATIONS_FILE, Revocations, RootCa, revocation};

use crate::failure::Failure;

pub(super) fn path_in(directory: &Path) -> PathBuf {
    directory.join(REVOCATIONS_FILE)
}

/// Loads and verifies the CRLs in the CA directory. A missing file means that nothing is revoked.
pub(super) fn load(root_ca: &RootCa, directory: &Path) -> Result<Revocations, Failure> {
    let path = path_in(directory);
    let invalid = |error: &dyn std::fmt::Display| {
        Failure::invalid(format_args!("{}: {error}", path.display()))
    };
    let contents = match std::fs::read(&path) {
        Ok(contents) => contents,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(Revocations::default());
        }
        Err(error) => return Err(invalid(&error)),
    };
    let mut revocations = Revocations::default();
    for list in revocation::split(&contents) {
        let list = root_ca.verify_crl(&list).map_err(|error| invalid(&error))?;
        // `with_list` returns `None` if a CRL that is already loaded supersedes `list`.
        revocations = revocations.with_list(list).unwrap_or(revocations);
    }
    Ok(revocations)
}

/// Saves `revocations` with a node's or user's identity. A node then rejects revoked peers from its first start.
pub(crate) fn save_with_identity(
    revocations: &Revocations,
    files: &IdentityFiles,
) -> Result<(), Failure> {
    if revocations.lists().next().is_none() {
        return Ok(());
    }
    let result = files.save_revocations(&revocations.to_pem());
    Ok(result.map_err(anyhow::Error::from)?)
}

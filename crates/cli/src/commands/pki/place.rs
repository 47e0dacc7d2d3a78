//! Locates and loads the fleet's root CA.

use std::path::{Path, PathBuf};

use clap::Args;
use hafleet_identity::Authority;
use hafleet_identity::authority::AUTHORITY_FILE;

use crate::failure::Failure;

/// The default directory of `pki init`.
const MADE_HERE: &str = "pki";
/// The directory in which `hafleet init` creates the root CA, until the admin moves it to a secure machine.
pub(crate) const MADE_BY_INIT: &str = "/etc/hafleet/authority";

/// The `--authority` option, which locates the root CA.
#[derive(Debug, Default, Args)]
pub(crate) struct AuthorityArgs {
    /// Directory of the fleet's root CA [default: ./pki, otherwise /etc/hafleet/authority]
    #[arg(long = "authority", value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl AuthorityArgs {
    /// Returns the specified directory, or the first default directory that contains a CA. `None` means that the key is
    /// kept elsewhere, so the command must go through an agent.
    pub(crate) fn find(&self) -> Option<PathBuf> {
        if let Some(directory) = &self.directory {
            return Some(directory.clone());
        }
        // Treat an inaccessible directory as present, so that loading it reports the permission error.
        let has_ca = |path: &&str| {
            let file = Path::new(path).join(AUTHORITY_FILE);
            file.try_exists().unwrap_or(true)
        };
        let directory = [MADE_HERE, MADE_BY_INIT].into_iter().find(has_ca);
        directory.map(PathBuf::from)
    }

    /// Like [`Self::find`], but requires a directory.
    ///
    /// # Errors
    /// Fails if no directory was specified and no default directory contains a CA.
    pub(crate) fn directory(&self) -> Result<PathBuf, Failure> {
        self.find().ok_or_else(|| {
            Failure::invalid(format_args!(
                "no root CA found in ./{MADE_HERE} or {MADE_BY_INIT}; specify its directory with --authority DIR"
            ))
        })
    }

    /// Loads the root CA, and returns it with its directory.
    ///
    /// # Errors
    /// Fails if the CA is not found or cannot be read.
    pub(crate) fn load(&self) -> Result<(Authority, PathBuf), Failure> {
        let directory = self.directory()?;
        let root_ca = Authority::load(&directory).map_err(Failure::invalid)?;
        Ok((root_ca, directory))
    }
}

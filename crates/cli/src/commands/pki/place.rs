//! Where the fleet's authority is.

use std::path::{Path, PathBuf};

use clap::Args;
use hafleet_identity::Authority;
use hafleet_identity::authority::AUTHORITY_FILE;

use crate::failure::Failure;

/// Where `pki init` puts an authority.
const MADE_HERE: &str = "pki";
/// Where `hafleet init` puts that of the fleet that it begins, until it is brought to a safe place.
pub(crate) const MADE_BY_INIT: &str = "/etc/hafleet/authority";

/// The option that names the directory of an authority.
#[derive(Debug, Default, Args)]
pub(crate) struct AuthorityArgs {
    /// Directory of the fleet's root CA [default: ./pki, otherwise /etc/hafleet/authority]
    #[arg(long = "authority", value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl AuthorityArgs {
    /// The directory that was named, or the first usual one that has an authority. None where its key is kept elsewhere, and an
    /// agent has to be asked.
    pub(crate) fn find(&self) -> Option<PathBuf> {
        if let Some(directory) = &self.directory {
            return Some(directory.clone());
        }
        // One that this user may not look into is there, too: reading it says so.
        let is_there = |path: &&str| {
            let file = Path::new(path).join(AUTHORITY_FILE);
            file.try_exists().unwrap_or(true)
        };
        let found = [MADE_HERE, MADE_BY_INIT].into_iter().find(is_there);
        found.map(PathBuf::from)
    }

    /// As [`Self::find`].
    ///
    /// # Errors
    /// When none was named and no usual one has any.
    pub(crate) fn directory(&self) -> Result<PathBuf, Failure> {
        self.find().ok_or_else(|| {
            Failure::invalid(format_args!(
                "no root CA found in ./{MADE_HERE} or {MADE_BY_INIT}; specify its directory with --authority DIR"
            ))
        })
    }

    /// The authority, with its directory.
    ///
    /// # Errors
    /// When it is not found, or cannot be read.
    pub(crate) fn load(&self) -> Result<(Authority, PathBuf), Failure> {
        let directory = self.directory()?;
        let authority = Authority::load(&directory).map_err(Failure::invalid)?;
        Ok((authority, directory))
    }
}

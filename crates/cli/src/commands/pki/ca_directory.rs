//! Locates and loads the fleet's root CA.

use std::path::{Path, PathBuf};

use clap::Args;
use hafleet_identity::RootCa;
use hafleet_identity::root_ca::ROOT_CA_FILE;

use crate::failure::Failure;

/// The default directory of `pki init`.
const DEFAULT_CA_DIR: &str = "pki";
/// The directory in which `hafleet init` creates the root CA. The admin should later move the CA to a secure machine.
pub(crate) const INIT_CA_DIR: &str = "/etc/hafleet/authority";

/// The `--authority` option, which locates the root CA.
#[derive(Debug, Default, Args)]
pub(crate) struct RootCaArgs {
    /// Directory of the fleet's root CA [default: ./pki, otherwise /etc/hafleet/authority]
    #[arg(long = "authority", value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl RootCaArgs {
    /// Returns the specified directory, or the first default directory that contains a CA. `None` means that the root
    /// CA's key is on another machine, so the command must ask an agent to sign.
    pub(crate) fn find(&self) -> Option<PathBuf> {
        if let Some(directory) = &self.directory {
            return Some(directory.clone());
        }
        // Treat an inaccessible directory as present, so that loading it reports the permission error.
        let has_ca = |path: &&str| {
            let file = Path::new(path).join(ROOT_CA_FILE);
            file.try_exists().unwrap_or(true)
        };
        let directory = [DEFAULT_CA_DIR, INIT_CA_DIR].into_iter().find(has_ca);
        directory.map(PathBuf::from)
    }

    /// Like [`Self::find`], but fails if no directory was specified and no default directory contains a CA.
    pub(crate) fn directory(&self) -> Result<PathBuf, Failure> {
        self.find().ok_or_else(|| {
            Failure::invalid(format_args!(
                "no root CA found in ./{DEFAULT_CA_DIR} or {INIT_CA_DIR}; specify its directory with --authority DIR"
            ))
        })
    }

    /// Loads the root CA, and returns it with its directory.
    pub(crate) fn load(&self) -> Result<(RootCa, PathBuf), Failure> {
        let directory = self.directory()?;
        let root_ca = RootCa::load(&directory).map_err(Failure::invalid)?;
        Ok((root_ca, directory))
    }
}

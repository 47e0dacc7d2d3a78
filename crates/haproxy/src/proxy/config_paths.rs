//! Resolves the relative file paths in a configuration. If a service manager starts HAProxy, the base directories are
//! read from the running processes, which may be in a container.

use std::path::{Path, PathBuf};

use super::Inspector;
use crate::import::{BaseDirs, ReferencedFile, referenced_files};
use crate::instances::{config_arguments, is_master};
use crate::process::ProcessId;

impl Inspector {
    /// Returns the files that the configuration `text` refers to. Paths are resolved as this node's HAProxy would.
    pub fn referenced_files(&self, text: &str) -> Vec<ReferencedFile> {
        let processes = match self.settings().process.is_service() {
            true => self.service_processes(),
            false => Vec::new(),
        };
        let first_process = processes.first();
        let config_directory = first_process.and_then(|process| config_dir(*process));
        let config_directory = config_directory.unwrap_or_else(|| self.files().dir().to_owned());
        let bases = BaseDirs {
            working_dir: start_dir(&processes).unwrap_or_else(|| config_directory.clone()),
            config: config_directory,
        };
        let mut files = referenced_files(text, &bases);
        if let Some(process) = first_process {
            for file in &mut files {
                file.path = process.host_path(&file.path);
            }
        }
        files
    }
}

/// Returns the directory in which the service manager starts HAProxy. It is read from the master process, because a
/// worker may have changed directory. Returns `None` if there is no master, or if the master runs in a container.
pub(super) fn start_dir(processes: &[ProcessId]) -> Option<PathBuf> {
    let mut masters = processes.iter().filter(|process| is_master(**process));
    let master = masters.find(|process| process.shares_pid_namespace());
    // Resolving the empty path yields the working directory.
    let directory = master.map(|master| master.absolute_path(Path::new("")));
    directory.filter(|directory| directory.is_dir())
}

/// Returns the directory of the configuration named on the command line of `process`.
pub(super) fn config_dir(process: ProcessId) -> Option<PathBuf> {
    let config_paths = config_arguments(&process.command_line());
    let path = process.absolute_path(Path::new(config_paths.first()?));
    match path.is_dir() {
        true => Some(path),
        false => path.parent().map(Path::to_owned),
    }
}

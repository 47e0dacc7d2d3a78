//! Which files a child may read (Landlock). It may write none.

use std::path::PathBuf;

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _,
    RulesetError, RulesetStatus, Scope, path_beneath_rules,
};
use serde::{Deserialize, Serialize};

/// The kernel's interface for which this is written, of Linux 6.12. Of older ones it takes what they have.
const INTERFACE: ABI = ABI::V6;

/// The files that a child may read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Reach {
    /// None.
    Nothing,
    /// Everything below some paths, with exceptions. All paths are canonical.
    Below {
        roots: Vec<PathBuf>,
        /// The exceptions.
        hidden: Vec<PathBuf>,
        /// What is below one of them, and may be read all the same.
        shown: Vec<PathBuf>,
    },
}

impl Reach {
    /// The paths below which all may be read.
    fn paths(&self) -> Vec<PathBuf> {
        match self {
            Self::Nothing => Vec::new(),
            Self::Below {
                roots,
                hidden,
                shown,
            } => {
                let mut paths = shown.clone();
                for root in roots {
                    add_without(root.clone(), hidden, &mut paths);
                }
                paths
            }
        }
    }
}

/// Adds `path` to `paths`, except for what is `hidden` in it. Landlock has no exceptions, so their siblings are listed instead.
/// Links among those are skipped: their targets are below another path, or hidden.
fn add_without(path: PathBuf, hidden: &[PathBuf], paths: &mut Vec<PathBuf>) {
    if hidden.contains(&path) {
        return;
    }
    if !hidden.iter().any(|hidden| hidden.starts_with(&path)) {
        return paths.push(path);
    }
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        if !entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
            add_without(entry.path(), hidden, paths);
        }
    }
}

/// Leaves this process the files in `reach` to read, and no TCP. Returns whether the kernel does so at all.
///
/// Programs may be executed where they may be read, so that an HAProxy that is a script starts as well: what they are
/// matters less than that `calls` lets none run beside this process.
pub(super) fn confine(reach: &Reach) -> Result<bool, RulesetError> {
    let reading = AccessFs::ReadFile | AccessFs::ReadDir;
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(INTERFACE) & !AccessFs::Execute)?
        .handle_access(AccessNet::from_all(INTERFACE))?
        .scope(Scope::from_all(INTERFACE))?
        .create()?
        .add_rules(path_beneath_rules(reach.paths(), reading))?
        .add_rules(path_beneath_rules(
            ["/dev/null"],
            reading | AccessFs::WriteFile,
        ))?
        .restrict_self()?;
    Ok(status.ruleset != RulesetStatus::NotEnforced)
}

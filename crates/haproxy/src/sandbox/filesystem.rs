//! Restricts a sandboxed child's file access with Landlock. The child may read selected paths and write none.

use std::path::PathBuf;

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _,
    RulesetError, RulesetStatus, Scope, path_beneath_rules,
};
use serde::{Deserialize, Serialize};

/// The Landlock ABI of Linux 6.12. Older kernels enforce the subset that they support.
const LANDLOCK_ABI: ABI = ABI::V6;

/// The files that a child may read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadAccess {
    Nothing,
    /// The subtrees at `roots`, as modified by `hidden` and `shown`. All paths are canonical.
    Below {
        roots: Vec<PathBuf>,
        /// Paths that are excluded from `roots`.
        hidden: Vec<PathBuf>,
        /// Paths that are readable even if they are below a hidden path.
        shown: Vec<PathBuf>,
    },
}

impl ReadAccess {
    /// Returns the paths whose whole subtrees are readable.
    fn allowed_paths(&self) -> Vec<PathBuf> {
        match self {
            Self::Nothing => Vec::new(),
            Self::Below {
                roots,
                hidden,
                shown,
            } => {
                let mut paths = shown.clone();
                for root in roots {
                    add_excluding(root.clone(), hidden, &mut paths);
                }
                paths
            }
        }
    }
}

/// Adds `path` to `paths`, excluding the `hidden` paths below it. Landlock has no deny rules, so a directory that
/// contains a hidden path is replaced by its entries, recursively. Symbolic links among those entries are skipped,
/// because a rule for a link would allow its target, which may be hidden or outside the readable roots.
fn add_excluding(path: PathBuf, hidden: &[PathBuf], paths: &mut Vec<PathBuf>) {
    if hidden.contains(&path) {
        return;
    }
    if !hidden.iter().any(|hidden| hidden.starts_with(&path)) {
        return paths.push(path);
    }
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
        if !entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
            add_excluding(entry.path(), hidden, paths);
        }
    }
}

/// Allows this process to read only `read_access`, and denies TCP. Returns `false` if the kernel lacks Landlock.
///
/// Any readable file may be executed, so that an HAProxy wrapper script works. This is acceptable because the seccomp
/// filter prevents additional processes.
pub(super) fn confine(read_access: &ReadAccess) -> Result<bool, RulesetError> {
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK_ABI) & !AccessFs::Execute)?
        .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
        .scope(Scope::from_all(LANDLOCK_ABI))?
        .create()?
        .add_rules(path_beneath_rules(read_access.allowed_paths(), read))?
        .add_rules(path_beneath_rules(
            ["/dev/null"],
            read | AccessFs::WriteFile,
        ))?
        .restrict_self()?;
    Ok(status.ruleset != RulesetStatus::NotEnforced)
}

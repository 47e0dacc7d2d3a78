//! Where hafleet keeps what HAProxy reads besides its configuration, where HAProxy could not read it in the agent's own directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hafleet_haproxy::serving::Serving;
use hafleet_kit::file;

use super::look::HOME;

/// Where hafleet keeps what HAProxy reads, for one that cannot read what root has for itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// The directory, as HAProxy has it; in the agent's own if absent.
    pub(super) files: Option<PathBuf>,
    /// A link that is needed here, and where it leads: what a container has is found under the same name.
    pub(super) link: Option<(PathBuf, PathBuf)>,
    /// Whose it is.
    user: u32,
}

impl Places {
    pub(super) fn of(serving: &Serving, obstacles: &mut Vec<String>) -> Self {
        let user = serving.user;
        let Some(inside) = &serving.inside else {
            // SELinux lets HAProxy read what has the label of its own directory, and that is passed on to what is made there.
            let is_labelled = Path::new("/sys/fs/selinux/enforce").exists();
            let files = (user != 0 || is_labelled).then(|| Path::new(HOME).join("hafleet"));
            return Self {
                files,
                link: None,
                user,
            };
        };
        let shown = inside.directory.display();
        let Some(from) = &inside.mounted_from else {
            obstacles.push(format!(
                "HAProxy's configuration is part of the container image or is mounted as a single \
                 file, so it cannot be replaced.\n    Start the container with a directory mounted \
                 at {shown}"
            ));
            return Self::default();
        };
        let is_there = fs::canonicalize(&inside.directory);
        let link = match is_there {
            Ok(there) if fs::canonicalize(from).is_ok_and(|from| from == there) => None,
            Ok(_) => {
                obstacles.push(format!(
                    "{shown} on the host differs from the container's, which is mounted from \
                     {}.\n    Move the host directory away, so that paths refer to the same files on \
                     the host and in the container",
                    from.display()
                ));
                None
            }
            Err(_) => Some((inside.directory.clone(), from.clone())),
        };
        Self {
            files: Some(inside.directory.join("hafleet")),
            link,
            user,
        }
    }

    /// Makes them.
    pub(super) fn make(&self) -> anyhow::Result<()> {
        if let Some((link, from)) = &self.link {
            let parent = link.parent().unwrap_or(Path::new("/"));
            file::make_directory(parent).with_context(|| parent.display().to_string())?;
            file::point_to(from, link).with_context(|| link.display().to_string())?;
        }
        if let Some(files) = &self.files {
            let made = file::make_directory_with(files, 0o750);
            let given = made.and_then(|()| file::give(files, self.user, None));
            given.with_context(|| files.display().to_string())?;
        }
        Ok(())
    }
}

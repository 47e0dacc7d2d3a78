//! Detects that HAProxy still runs code from a file that a package upgrade has replaced, such as libssl.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use crate::binary::linked_libraries;
use crate::process::ProcessId;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The prefixes of mappings that the kernel lists as deleted, although they never were files.
const ANONYMOUS_MAPPINGS: [&str; 3] = ["/memfd:", "/dev/", "/SYSV"];

/// The cached result of the check for one process.
#[derive(Debug, Default)]
pub(super) struct LibraryCheck {
    checked: Option<(ProcessId, Instant)>,
    replaced: Option<String>,
    /// The libraries that the binary links to. They are listed only if the process's mappings are unreadable.
    linked: Option<Vec<PathBuf>>,
}

impl LibraryCheck {
    /// Returns the file name of a replaced library or binary that `process` uses.
    ///
    /// The kernel hides the mappings of a process that has file capabilities or has changed its user. The result is then
    /// a library of `binary` that has changed within the process's `uptime`.
    pub(super) async fn replaced_file(
        &mut self,
        process: ProcessId,
        uptime: Duration,
        binary: Option<&Path>,
    ) -> Option<String> {
        match self.checked {
            Some((last, at)) if last == process && at.elapsed() < CHECK_INTERVAL => {
                return self.replaced.clone();
            }
            Some((last, _)) if last != process => self.linked = None,
            _ => {}
        }
        self.checked = Some((process, Instant::now()));
        let replaced = match (fs::read(format!("/proc/{}/maps", process.pid)), binary) {
            (Ok(maps), _) => deleted_code(&String::from_utf8_lossy(&maps)).map(PathBuf::from),
            (Err(_), Some(binary)) => {
                let now = SystemTime::now();
                if self.linked.is_none() {
                    self.linked = linked_libraries(binary).await.ok();
                }
                let mut linked = self.linked.iter().flatten();
                linked
                    .find(|library| age(library, now).is_some_and(|age| age < uptime))
                    .cloned()
            }
            (Err(_), None) => None,
        };
        self.replaced =
            replaced.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
        self.replaced.clone()
    }
}

/// Returns the first deleted file that is mapped as executable, according to `/proc/PID/maps`.
fn deleted_code(maps: &str) -> Option<&str> {
    maps.lines().find_map(|line| {
        let line = line.strip_suffix(" (deleted)")?;
        let (permissions, path) = (line.split(' ').nth(1)?, line.get(line.find('/')?..)?);
        let is_file = !ANONYMOUS_MAPPINGS
            .iter()
            .any(|prefix| path.starts_with(prefix));
        (is_file && permissions.contains('x')).then_some(path)
    })
}

/// Returns the time since the file was installed. That is its `ctime`, because package managers backdate the `mtime`.
fn age(path: &Path, now: SystemTime) -> Option<Duration> {
    let metadata = path.metadata().ok()?;
    let changed = Duration::new(
        metadata.ctime().try_into().ok()?,
        metadata.ctime_nsec().try_into().ok()?,
    );
    now.duration_since(SystemTime::UNIX_EPOCH)
        .ok()?
        .checked_sub(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deleted_code_counts() {
        let harmless = "1-2 r-xp 00000000 fe:00 7   /usr/sbin/haproxy\n\
                        2-3 rw-s 00000000 00:01 8   /run/hafleet/ring (deleted)\n\
                        3-4 rwxs 00000000 00:01 9   /dev/zero (deleted)\n\
                        4-5 r-xp 00000000 00:01 9   /memfd:jit (deleted)\n\
                        5-6 rwxp 00000000 00:00 0\n";
        assert_eq!(deleted_code(harmless), None);
        let upgraded =
            format!("{harmless}6-7 r-xp 00001000 fe:00 5   /my lib/libssl.so.3 (deleted)\n");
        assert_eq!(deleted_code(&upgraded), Some("/my lib/libssl.so.3"));
    }
}

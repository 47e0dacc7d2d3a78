//! Discovers servers from a JSON file. The file is reread after each change, and also once per poll interval.

mod server_list;
pub(crate) mod watch;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep_until, timeout};

use self::watch::DirectoryWatch;
use crate::response::{SourceError, SourceResponse};
use crate::schedule::PollSchedule;
use crate::source::{ResponseSender, Source, SourceSettings};

/// The maximum file size in bytes. It is enough for the largest server list that a fleet supports.
pub const MAX_SIZE: u64 = 16 * 1024 * 1024;

/// A source that reads a JSON array of objects with `address` and optional `name`, `port`, `weight` and `zone`.
#[derive(Debug)]
pub struct FileSource {
    path: PathBuf,
    settings: SourceSettings,
}

impl FileSource {
    /// Creates a source for the file at `path`, which must be absolute.
    pub fn new(path: impl Into<PathBuf>, settings: SourceSettings) -> Self {
        Self {
            path: path.into(),
            settings,
        }
    }
}

#[async_trait]
impl Source for FileSource {
    /// Sends the result of every periodic read. After a file system event, sends the result only if it has changed.
    async fn discover(&self, sender: &ResponseSender) {
        let mut schedule = PollSchedule::new(self.settings.interval);
        let mut watch = DirectoryWatch::for_file(&self.path);
        let mut last_result = None;
        let mut next_poll = Instant::now();
        let time_limit = self.settings.timeout.min(self.settings.interval);
        loop {
            watch.ensure_active();
            let result = read_with_timeout(&self.path, time_limit).await;
            let is_poll_due = Instant::now() >= next_poll;
            if is_poll_due || last_result.as_ref() != Some(&result) {
                next_poll = Instant::now()
                    + match result {
                        Ok(_) => schedule.after_response(),
                        Err(_) => schedule.after_error(),
                    };
                last_result = Some(result.clone());
                sender.send(result);
            }
            tokio::select! {
                () = sleep_until(next_poll) => {}
                () = watch.changed() => {}
            }
        }
    }
}

async fn read_with_timeout(
    path: &Path,
    time_limit: Duration,
) -> Result<SourceResponse, SourceError> {
    let result = timeout(time_limit, read(path)).await;
    result.unwrap_or_else(|_| {
        Err(SourceError::Unreachable {
            what: source_name(path),
            reason: format!("reading timed out after {time_limit:?}"),
        })
    })
}

/// Reads the servers in the file. A missing file is an error, not an empty response.
async fn read(path: &Path) -> Result<SourceResponse, SourceError> {
    if !path.is_absolute() {
        return Err(SourceError::Unconfigured {
            what: source_name(path),
            reason: "use an absolute path".to_owned(),
        });
    }
    let content = read_content(path).await.map_err(|error| {
        let (what, reason) = (source_name(path), error.to_string());
        if error.kind() == io::ErrorKind::PermissionDenied {
            SourceError::Denied { what, reason }
        } else {
            SourceError::Unreachable { what, reason }
        }
    })?;
    let servers = server_list::parse(&content).map_err(|error| SourceError::Malformed {
        what: source_name(path),
        reason: error.to_string(),
    })?;
    Ok(SourceResponse {
        servers,
        ..SourceResponse::default()
    })
}

async fn read_content(path: &Path) -> io::Result<Vec<u8>> {
    // Check the file type first, because opening a FIFO blocks until it has a writer.
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut content = Vec::new();
    let mut file = File::open(path).await?.take(MAX_SIZE + 1);
    file.read_to_end(&mut content).await?;
    if content.len() as u64 > MAX_SIZE {
        let reason = format!("larger than the limit of {MAX_SIZE} bytes");
        return Err(io::Error::other(reason));
    }
    Ok(content)
}

fn source_name(path: &Path) -> String {
    format!("the file {}", path.display())
}

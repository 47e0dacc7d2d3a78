//! What `add server` does not do by itself: look up a host name, and find a file that came with the spec.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::plan::Step;
use crate::render::MAPS;
use crate::runtime::{RuntimeError, RuntimeSocket};

/// How long a name may take.
const LOOK_UP: Duration = Duration::from_secs(2);

/// `step` as HAProxy takes it, which has read what stands beside its configuration from below `root`.
pub(super) async fn spelled_out(
    socket: &RuntimeSocket,
    root: &Path,
    step: &Step,
) -> Result<Step, RuntimeError> {
    let mut step = step.clone();
    let command = step.to_string();
    let Step::AddServer { words, .. } = &mut step else {
        return Ok(step);
    };
    let refused = |words: String| RuntimeError::Refused { command, words };
    if let Some(place) = words.first_mut()
        && place.parse::<SocketAddr>().is_err()
    {
        let found = tokio::time::timeout(LOOK_UP, tokio::net::lookup_host(&*place)).await;
        let found = found.ok().and_then(Result::ok);
        // HAProxy prefers IPv4 at its start, too.
        let found = found.and_then(|found| found.min_by_key(SocketAddr::is_ipv6));
        let Some(found) = found else {
            return Err(refused(format!("cannot resolve {place}")));
        };
        *place = found.to_string();
    }
    let beside = format!("${{{MAPS}}}/");
    for word in words.iter_mut() {
        let Some(name) = word.strip_prefix(&beside) else {
            continue;
        };
        let read = socket.authorities().await?;
        let is_it = |path: &&String| Path::new(path).starts_with(root) && path.ends_with(name);
        let Some(path) = read.iter().find(is_it) else {
            return Err(refused(format!("HAProxy has not loaded {name}")));
        };
        word.clone_from(path);
    }
    Ok(step)
}

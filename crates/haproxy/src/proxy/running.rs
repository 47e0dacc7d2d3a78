//! What a process runs, as it says itself.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use hafleet_statistics::Row;

use super::adopt::Current;
use crate::certificates::HeldCertificate;
use crate::files::Files;
use crate::plan::{
    FrontendState, Known, Running, RunningFrontend, RunningList, RunningMap, Target,
};
use crate::render::Rendered;
use crate::runtime::{RuntimeError, RuntimeSocket, ServersState};

/// So many certificates that are as they were noted are asked for at a time. All have their turn.
const IN_TURN: usize = 32;

/// Asks a process for all that a plan for `rendered` compares, and for the certificates in the files `certificates`. With
/// 10,000 servers this takes some milliseconds.
pub(super) async fn read(
    current: &Current,
    rendered: &Rendered,
    files: &Files,
    certificates: &[&str],
) -> Result<Running, RuntimeError> {
    let socket = RuntimeSocket::new(&current.socket);
    let info = socket.info().await?;
    let has_servers = !rendered.backends().is_empty() || !rendered.written().is_empty();
    let servers = if !has_servers {
        ServersState::default()
    } else {
        socket.servers_state().await?
    };
    let frontends = socket.frontends().await?;
    let frontends = frontends.rows().map(|row| RunningFrontend {
        name: row.proxy().to_owned(),
        state: FrontendState::of(row.status()),
        limit: limit_of(row),
    });
    // One whose ports are all another program's does not serve.
    let is_whole = current.left_out.is_empty();
    let frontends = frontends.filter(|frontend| is_whole || frontend.state == FrontendState::Open);
    let can_change = current
        .known
        .as_ref()
        .is_some_and(|known| known.can_change());
    let backends = match can_change {
        true => Some(socket.backends().await?),
        false => None,
    };
    Ok(Running {
        backends,
        version: info.version.parse().unwrap_or(crate::Version::OLDEST),
        applied: current.known.clone(),
        servers,
        maps: maps(&socket, rendered, files).await?,
        warming: current.warming.clone(),
        frontends: frontends.collect(),
        server_limits: server_limits(&socket, current, rendered).await?,
        lowered_limit: info.lowered_limit(),
        certificates: socket.certificates(certificates).await?,
        certificate_lists: certificate_lists(&socket, rendered, files).await?,
        given: Vec::new(),
    })
}

/// The lists of certificates of `rendered` as the process has them, wherever below our directory they were.
async fn certificate_lists(
    socket: &RuntimeSocket,
    rendered: &Rendered,
    files: &Files,
) -> Result<BTreeMap<String, RunningList>, RuntimeError> {
    let mut lists = BTreeMap::new();
    if rendered.certificate_lists().is_empty() {
        return Ok(lists);
    }
    let root = files.maps_root();
    for path in socket.certificate_lists().await? {
        let place = Path::new(&path);
        let mut wanted = rendered.certificate_lists().iter();
        if let Some(list) = wanted.find(|list| place.starts_with(&root) && list.is_in(place))
            && let Some(files) = socket.certificates_in(&path).await?
        {
            lists.insert(list.name.clone(), RunningList { path, files });
        }
    }
    Ok(lists)
}

/// The files whose certificates a process is asked for: those that it should have others of; where there are none, some of all, so
/// that in time each is seen that somebody else has replaced.
pub(super) fn certificates_to_ask<'r>(
    rendered: &'r Rendered,
    known: Option<&Known>,
) -> Vec<&'r str> {
    static TURN: AtomicUsize = AtomicUsize::new(0);
    let is_noted = |held: &&HeldCertificate| {
        let noted = known.and_then(|known| known.certificates.get(held.path()));
        noted == Some(&held.digest())
    };
    let all = rendered.certificates().iter();
    let (noted, newer): (Vec<_>, Vec<_>) = all.partition(is_noted);
    if !newer.is_empty() {
        return newer.into_iter().map(HeldCertificate::path).collect();
    }
    let count = noted.len();
    let first = TURN.fetch_add(IN_TURN, Ordering::Relaxed) % count.max(1);
    let in_turn = noted.into_iter().cycle().skip(first);
    let asked = in_turn.take(count.min(IN_TURN));
    asked.map(HeldCertificate::path).collect()
}

/// The limits of servers, where the spec says one of any, or did: this takes longer than all else, and does not tell much.
async fn server_limits(
    socket: &RuntimeSocket,
    current: &Current,
    rendered: &Rendered,
) -> Result<BTreeMap<Target, u32>, RuntimeError> {
    let had_limits = current.known.as_ref().is_some_and(|known| known.has_limits);
    if !had_limits && rendered.servers().all(|server| server.maxconn.is_none()) {
        return Ok(BTreeMap::new());
    }
    let servers = socket.servers_stat().await?;
    let limits = servers.rows().filter_map(|row| {
        let target = Target::new(row.proxy(), row.service());
        Some((target, limit_of(row)?))
    });
    Ok(limits.collect())
}

/// Most sessions at once; none where there is no limit.
fn limit_of(row: Row<'_>) -> Option<u32> {
    row.field("slim")?.parse().ok()
}

/// The maps of routes that the process has loaded, by name: those of `rendered`, wherever below our directory they were.
async fn maps(
    socket: &RuntimeSocket,
    rendered: &Rendered,
    files: &Files,
) -> Result<BTreeMap<String, RunningMap>, RuntimeError> {
    let mut maps = BTreeMap::new();
    for (name, id) in map_ids(socket, rendered, files).await? {
        let entries = socket.map(id).await?;
        maps.insert(name, RunningMap { id, entries });
    }
    Ok(maps)
}

/// What the process calls its maps of routes, by their names.
pub(super) async fn map_ids(
    socket: &RuntimeSocket,
    rendered: &Rendered,
    files: &Files,
) -> Result<BTreeMap<String, u32>, RuntimeError> {
    if rendered.maps().is_empty() {
        return Ok(BTreeMap::new());
    }
    let root = files.maps_root();
    let loaded = socket.maps().await?;
    let ids = rendered.maps().iter().filter_map(|map| {
        let name = map.file_name();
        let is_it = |path: &Path| path.starts_with(&root) && path.ends_with(&name);
        let found = loaded.iter().find(|loaded| is_it(&loaded.path))?;
        Some((map.name.clone(), found.id))
    });
    Ok(ids.collect())
}

//! Server keys for consistent hashing. They derive from the server's address, so that all nodes send a client to the
//! same server regardless of the order in which servers were added.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hafleet_model::Digest;
use hafleet_model::spec::Server;

use crate::version::Version;

/// The property by which HAProxy places a server on the hash ring.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServerHashKey {
    /// The server's ID, which hafleet derives from the address. This is the only choice up to HAProxy 2.9.
    #[default]
    Id,
    /// The server's address and port (`hash-key`).
    Address,
}

impl ServerHashKey {
    pub(super) fn for_version(version: Version) -> Self {
        match version.major.cmp(&3) {
            Ordering::Less => Self::Id,
            Ordering::Equal | Ordering::Greater => Self::Address,
        }
    }
}

/// Only the low 20 bits of an ID determine the position on the ring (`src/lb_chash.c` in 2.6).
const MAX_ID: u32 = 0xf_ffff;

/// Derives an ID in `1..=MAX_ID` from each server's address and port. On a collision, the next free ID is used.
pub(super) fn derive_server_ids(servers: &[Arc<Server>]) -> Vec<u32> {
    let preferred_id = |server: &Server| {
        let address = server.address.parse::<IpAddr>();
        let address = address.map_or_else(|_| server.address.clone(), |ip| ip.to_string());
        let digest = Digest::of(format!("{address} {}", server.port).as_bytes());
        digest.prefix_u32() % MAX_ID + 1
    };
    let mut candidates: Vec<_> = servers
        .iter()
        .enumerate()
        .map(|(index, server)| (preferred_id(server), &server.address, &server.name, index))
        .collect();
    // Sort, so that the winner of a collision does not depend on the order of `servers`.
    candidates.sort_unstable();
    let (mut used, mut ids) = (BTreeSet::new(), vec![0; servers.len()]);
    for (mut id, _, _, index) in candidates {
        while !used.insert(id) {
            id = id % MAX_ID + 1;
        }
        if let Some(slot) = ids.get_mut(index) {
            *slot = id;
        }
    }
    ids
}

//! The union of all installed certificate revocation lists (CRLs). A CRL entry names either a serial number or a
//! certificate *holder*, such as a node or user. An entry for a holder has a *cutoff* time. The entry revokes the
//! holder's certificates whose validity began before the cutoff, and an intermediate CA's renewals of those.
//!
//! An entry stays in force even if a later CRL from the same CA omits it, because the omission may be accidental. For
//! example, two admins may revoke concurrently, an admin's copy of the CA directory may be outdated, or an older CLI
//! may not support holders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::{Digest, NodeId};
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;

use super::{CaId, Holder, RevocationList};
use crate::certificate::{RevocationKey, Serial};

/// The newest CRL of each CA, plus any older CRLs that have entries missing from the newest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations {
    /// The CRLs of each CA, newest first. `serials` and `holders` are the union of their entries.
    lists: BTreeMap<CaId, Vec<Arc<RevocationList>>>,
    serials: BTreeSet<Serial>,
    holders: BTreeMap<Holder, Timestamp>,
    /// The cutoffs of nodes that the fleet has removed. These appear in no CRL.
    removed_nodes: BTreeMap<NodeId, Timestamp>,
}

impl Revocations {
    /// Returns whether a certificate is revoked by its serial number or by its holder's cutoff. The issuer is not
    /// compared, because the long, random serial numbers are unique across all of the fleet's CAs.
    pub fn is_revoked(&self, certificate: &RevocationKey) -> bool {
        let holder = certificate.holder.as_ref();
        let cutoff = holder.and_then(|holder| self.revoked_before(holder));
        self.serials.contains(&certificate.serial)
            || cutoff.is_some_and(|cutoff| certificate.held_since < cutoff)
    }

    /// Returns the cutoff of `holder`. If a node is both revoked by a CRL and removed, returns the later cutoff.
    pub fn revoked_before(&self, holder: &Holder) -> Option<Timestamp> {
        let removed_at = match holder {
            Holder::Node(node) => self.removed_nodes.get(node),
            _ => None,
        };
        self.holders.get(holder).max(removed_at).copied()
    }

    pub(crate) fn with_removed_nodes(self, removed_nodes: BTreeMap<NodeId, Timestamp>) -> Self {
        Self {
            removed_nodes,
            ..self
        }
    }

    pub fn latest_cutoff(&self) -> Option<Timestamp> {
        self.holders
            .values()
            .chain(self.removed_nodes.values())
            .copied()
            .max()
    }

    /// Returns the CRLs as concatenated PEM, which is the format of `revocations.pem`.
    pub fn to_pem(&self) -> String {
        self.lists().map(|list| list.to_pem()).collect()
    }

    /// Returns the CRLs grouped by CA, newest first within each group.
    pub fn lists(&self) -> impl Iterator<Item = &Arc<RevocationList>> {
        self.lists.values().flatten()
    }

    /// Returns the CRLs of the CA with `ca_id`, newest first.
    pub fn lists_from(&self, ca_id: &str) -> &[Arc<RevocationList>] {
        let mut lists = self.lists.iter();
        let entry = lists.find(|(id, _)| id.as_str() == ca_id);
        entry.map_or(&[][..], |(_, lists)| lists.as_slice())
    }

    /// Returns the newest CRL number of each CA.
    pub fn numbers(&self) -> BTreeMap<String, u64> {
        let newest = self.lists.iter();
        let newest = newest.filter_map(|(ca_id, lists)| Some((ca_id, lists.first()?)));
        newest
            .map(|(ca_id, list)| (ca_id.to_string(), list.number()))
            .collect()
    }

    /// Returns a digest of each CA's CRLs, so that two nodes can check whether they have the same CRLs.
    pub fn digests(&self) -> BTreeMap<String, Digest> {
        let digest = |lists: &Vec<Arc<RevocationList>>| {
            let concatenated: String = lists.iter().map(|list| list.digest().to_string()).collect();
            Digest::of(concatenated.as_bytes())
        };
        let lists = self.lists.iter();
        lists
            .map(|(ca_id, lists)| (ca_id.to_string(), digest(lists)))
            .collect()
    }

    /// Returns a copy that includes `list`. Returns `None` if an installed CRL from the same CA is at least as new as
    /// `list` and covers all of its entries.
    pub fn with_list(&self, list: RevocationList) -> Option<Self> {
        let installed = self.lists_from(list.signer().as_str());
        let supersedes = |newer: &RevocationList, older: &RevocationList| {
            newer.number() >= older.number() && newer.covers(older)
        };
        if installed.iter().any(|existing| supersedes(existing, &list)) {
            return None;
        }
        let mut lists = self.lists.clone();
        let ca_lists = lists.entry(list.signer().clone()).or_default();
        ca_lists.retain(|existing| !supersedes(&list, existing));
        ca_lists.push(Arc::new(list));
        ca_lists.sort_by_key(|list| std::cmp::Reverse((list.number(), list.digest())));
        Some(Self::from(lists).with_removed_nodes(self.removed_nodes.clone()))
    }

    pub(crate) fn signed_by(&self, cas: &[CertificateDer<'_>]) -> Self {
        let ids = CaId::from_certificates(cas);
        let mut lists = self.lists.clone();
        lists.retain(|ca_id, _| ids.contains(ca_id));
        Self::from(lists).with_removed_nodes(self.removed_nodes.clone())
    }
}

impl From<BTreeMap<CaId, Vec<Arc<RevocationList>>>> for Revocations {
    fn from(lists: BTreeMap<CaId, Vec<Arc<RevocationList>>>) -> Self {
        let all_lists = || lists.values().flatten();
        let revoked = all_lists().flat_map(|list| list.revoked());
        let mut holders = BTreeMap::new();
        for (holder, cutoff) in all_lists().flat_map(|list| list.holders()) {
            let latest = holders.entry(holder.clone()).or_insert(*cutoff);
            *latest = (*latest).max(*cutoff);
        }
        Self {
            serials: revoked.map(|revoked| revoked.serial.clone()).collect(),
            holders,
            lists,
            removed_nodes: BTreeMap::new(),
        }
    }
}

//! Applies an operator's request to the overrides document. This module does no I/O.

use std::time::Duration;

use hafleet_api::Failure;
use hafleet_api::call::WriteIntent;
use hafleet_api::overrides::{OverrideChange, OverrideWrite};
use hafleet_model::overrides::{
    AdminState, Dismissal, Maintenance, NodeDrain, Provenance, Removal, RemovalReason,
    ServerOverride, ServerPath,
};
use hafleet_model::{DocumentKind, NodeId, Overrides, Revision};
use hafleet_state::OverridesUpdate;

use super::targets::{KnownServers, OverrideTargets, suggest};

/// The lifetime of a stored `ready` override.
///
/// A request for the `ready` state normally just clears the server's state override. However, a server may have been
/// disabled directly in HAProxy before the agent started to manage that HAProxy. Such a server has no override to
/// clear, so a temporary `ready` override is stored to enable it.
const READY_OVERRIDE_TTL: Duration = Duration::from_secs(600);

/// Applies `write` to `active`, the overrides that have not expired at `now_ms`. Returns `None` if nothing changes.
/// Fails if the node or server does not exist, or if the request is incompatible with an existing override.
pub(crate) fn rewrite(
    mut active: Overrides,
    write: &OverrideWrite,
    targets: &OverrideTargets,
    now_ms: i64,
) -> Result<Option<OverridesUpdate>, Failure> {
    let context = WriteContext {
        intent: &write.intent,
        now_ms,
    };
    let is_changed = match &write.change {
        OverrideChange::Drain {
            node,
            duration: ttl,
        } => {
            require_node(&active, node, targets)?;
            let provenance = context.provenance(*ttl);
            active.nodes.insert(node.clone(), NodeDrain { provenance });
            true
        }
        OverrideChange::Undrain { node } => {
            require_node(&active, node, targets)?;
            active.nodes.remove(node).is_some()
        }
        OverrideChange::State {
            server,
            state,
            duration: ttl,
        } => {
            require_server(&active, server, &targets.servers)?;
            let is_disabled_externally = targets.disabled_before_adoption.as_ref() == Some(server);
            context.set_state(&mut active, server, *state, *ttl, is_disabled_externally)?
        }
        OverrideChange::Weight {
            server,
            weight,
            duration: ttl,
        } => {
            require_server(&active, server, &targets.servers)?;
            require_managed_weight(server, *weight, &targets.servers)?;
            context.set_server(&mut active, server, ServerSetting::Weight(*weight), *ttl)?
        }
        OverrideChange::Maintenance {
            target,
            rules: None,
            ..
        } => active.maintenance.remove(target).is_some(),
        OverrideChange::Maintenance {
            target,
            rules: Some(rules),
            duration: ttl,
        } => {
            let entry = Maintenance {
                rules: rules.clone(),
                provenance: context.provenance(*ttl),
            };
            active.maintenance.insert(target.clone(), entry);
            if active.maintenance.len() > Maintenance::MAX_TARGETS {
                let problem = format!(
                    "{} backends and hosts are in maintenance, which is the limit; end one first",
                    Maintenance::MAX_TARGETS
                );
                return Err(Failure::invalid("target", problem));
            }
            true
        }
        // `Forget` removes a dead node from the fleet on an admin's request.
        OverrideChange::Forget { node } => {
            let is_new_removal = match targets.node(node) {
                _ if active.removed.contains_key(node) => false,
                None => return Err(unknown_node(node, targets)),
                Some(target) if target.is_live => return Err(Failure::NodeLive(node.clone())),
                Some(target) => {
                    let removal = context.removal(target.generation, RemovalReason::Forgotten);
                    active.remove(node.clone(), removal);
                    true
                }
            };
            (write.intent.force && active.voters.evict(node)) || is_new_removal
        }
        // `Leave` removes a node from the fleet on that node's own request.
        OverrideChange::Leave { node, generation } => {
            if !targets.has_other_live_node(node, &active.removed) {
                return Err(Failure::LastNode(node.clone()));
            }
            let removal = context.removal(*generation, RemovalReason::Left);
            active.remove(node.clone(), removal);
            if write.intent.force {
                active.voters.evict(node);
            }
            true
        }
        OverrideChange::Dismiss { kind, revision } => {
            context.dismiss(&mut active, *kind, *revision, targets)?
        }
    };
    Ok(is_changed.then(|| OverridesUpdate::new(active, revision_comment(write))))
}

/// A change to one setting of a server override. `None` clears the setting.
#[derive(Debug, Clone, Copy)]
enum ServerSetting {
    State(Option<AdminState>),
    Weight(Option<u16>),
}

impl ServerSetting {
    fn is_clearing(self) -> bool {
        matches!(self, Self::State(None) | Self::Weight(None))
    }
}

struct WriteContext<'a> {
    intent: &'a WriteIntent,
    now_ms: i64,
}

impl WriteContext<'_> {
    fn removal(&self, generation: u64, reason: RemovalReason) -> Removal {
        Removal {
            generation,
            reason,
            provenance: self.provenance(None),
        }
    }

    fn provenance(&self, ttl: Option<Duration>) -> Provenance {
        Provenance::new(&self.intent.author, &self.intent.comment, self.now_ms, ttl)
    }

    /// Dismisses every conflict of the document `kind` that has the number `revision`, or any number if that is `None`.
    /// Several conflicts can share a number. Returns `false` if all of them were already dismissed.
    fn dismiss(
        &self,
        active: &mut Overrides,
        kind: DocumentKind,
        revision: Option<Revision>,
        targets: &OverrideTargets,
    ) -> Result<bool, Failure> {
        let revision_ids: Vec<_> = targets
            .conflicts
            .iter()
            .filter(|(conflict_kind, _)| *conflict_kind == kind)
            .map(|(_, id)| *id)
            .filter(|id| revision.is_none_or(|revision| id.revision == revision))
            .collect();
        if let Some(revision) = revision.filter(|_| revision_ids.is_empty()) {
            return Err(unknown_conflict(kind, revision, targets));
        }
        let mut has_new_dismissal = false;
        for id in revision_ids {
            if active.dismissal(kind, id).is_none() {
                has_new_dismissal = true;
                active.dismiss(Dismissal {
                    kind,
                    id,
                    provenance: self.provenance(None),
                });
            }
        }
        Ok(has_new_dismissal)
    }

    /// Sets the state of a server, and returns whether `active` changed.
    ///
    /// `Ready` normally just clears the state override. `is_disabled_externally` marks the exception: the server was
    /// disabled directly in HAProxy, so enabling it needs a stored `ready` override (see [`READY_OVERRIDE_TTL`]).
    fn set_state(
        &self,
        active: &mut Overrides,
        path: &ServerPath,
        state: AdminState,
        ttl: Option<Duration>,
        is_disabled_externally: bool,
    ) -> Result<bool, Failure> {
        let existing = active.servers.get(path);
        let has_state = existing.is_some_and(|existing| existing.state.is_some());
        let (new_state, ttl) = match state {
            // Store `ready` with its own TTL, unless the server already has a weight override (`existing`). The state
            // and the weight share one expiry time, so `ready` then expires together with the weight.
            AdminState::Ready if is_disabled_externally && !has_state => (
                Some(state),
                existing.is_none().then_some(READY_OVERRIDE_TTL),
            ),
            AdminState::Ready => (None, ttl),
            _ => (Some(state), ttl),
        };
        self.set_server(active, path, ServerSetting::State(new_state), ttl)
    }

    /// Sets or clears either the state or the weight of a server. Returns `false` only if there was nothing to clear.
    ///
    /// The state and the weight share one expiry time. If the server already has the other setting, the existing expiry
    /// time is kept, and passing a `ttl` is an error. For example, a weight for ten minutes is rejected if the server
    /// has a permanent `maint` state, because `maint` would expire with the weight.
    fn set_server(
        &self,
        active: &mut Overrides,
        path: &ServerPath,
        setting: ServerSetting,
        ttl: Option<Duration>,
    ) -> Result<bool, Failure> {
        let existing = active.servers.remove(path);
        let (old_state, old_weight) = match &existing {
            Some(existing) => (existing.state, existing.weight),
            None => (None, None),
        };
        let provenance = match &existing {
            Some(existing) => self.updated_provenance(existing, path, setting, ttl)?,
            None => self.provenance(ttl),
        };
        let (state, weight) = match setting {
            ServerSetting::State(new_state) => (new_state, old_weight),
            ServerSetting::Weight(new_weight) => (old_state, new_weight),
        };
        if state.is_some() || weight.is_some() {
            let server = ServerOverride {
                state,
                weight,
                provenance,
            };
            active.servers.insert(path.clone(), server);
        }
        Ok(!setting.is_clearing() || state != old_state || weight != old_weight)
    }

    fn updated_provenance(
        &self,
        existing: &ServerOverride,
        path: &ServerPath,
        setting: ServerSetting,
        ttl: Option<Duration>,
    ) -> Result<Provenance, Failure> {
        let other_setting = match setting {
            ServerSetting::State(_) => existing.weight.map(|weight| format!("weight {weight}")),
            ServerSetting::Weight(_) => existing.state.map(|state| state.as_str().to_owned()),
        };
        let Some(other_setting) = other_setting else {
            return Ok(self.provenance(ttl));
        };
        if ttl.is_some() {
            return Err(shared_expiry_error(path, &other_setting));
        }
        if setting.is_clearing() {
            // Clearing one setting preserves the author and comment of the other.
            return Ok(existing.provenance.clone());
        }
        let mut provenance = self.provenance(None);
        provenance.until_ms = existing.provenance.until_ms;
        if provenance.comment.is_empty() {
            provenance.comment.clone_from(&existing.provenance.comment);
        }
        Ok(provenance)
    }
}

fn shared_expiry_error(path: &ServerPath, other: &str) -> Failure {
    // `lasting` is the API's name for the duration field.
    Failure::invalid(
        "lasting",
        format!(
            "{path} also has the override {other}, and both share one expiry time; omit the \
             duration, or clear {other} first"
        ),
    )
}

/// Fails unless `node` is known or has a drain. The drain case lets an operator undrain a node that no longer exists.
fn require_node(
    active: &Overrides,
    node: &NodeId,
    targets: &OverrideTargets,
) -> Result<(), Failure> {
    if targets.node(node).is_some() || active.nodes.contains_key(node) {
        return Ok(());
    }
    Err(unknown_node(node, targets))
}

fn unknown_node(node: &NodeId, targets: &OverrideTargets) -> Failure {
    let names = targets.nodes.iter().map(|target| target.id.as_str());
    let names = suggest(node.as_str(), names);
    Failure::invalid(
        "node_id",
        format!("there is no node {node}; known nodes: {names}"),
    )
}

fn unknown_conflict(kind: DocumentKind, revision: Revision, targets: &OverrideTargets) -> Failure {
    let of_kind = targets
        .conflicts
        .iter()
        .filter(|(conflict_kind, _)| *conflict_kind == kind);
    let revisions: Vec<_> = of_kind
        .map(|(_, revision_id)| revision_id.revision.to_string())
        .collect();
    let hint = match revisions.is_empty() {
        true => "there are no conflicts".to_owned(),
        false => format!(
            "known conflicts: {}",
            suggest(&revision.to_string(), revisions.iter().map(String::as_str))
        ),
    };
    Failure::invalid(
        "revision",
        format!("{revision} is not a conflicting revision of {kind}; {hint}"),
    )
}

/// Fails unless the server is known or has an override. The override case lets an operator clear the override of a
/// server that no longer exists.
fn require_server(
    active: &Overrides,
    path: &ServerPath,
    servers: &KnownServers,
) -> Result<(), Failure> {
    match servers.describe_missing(path) {
        Some(problem) if !active.servers.contains_key(path) => {
            Err(Failure::invalid("server", problem))
        }
        _ => Ok(()),
    }
}

/// Rejects a weight for a server that is defined in raw text or a template. Clearing a weight is always allowed.
fn require_managed_weight(
    path: &ServerPath,
    weight: Option<u16>,
    servers: &KnownServers,
) -> Result<(), Failure> {
    if weight.is_none() || !servers.is_raw(path) {
        return Ok(());
    }
    Err(Failure::invalid(
        "server",
        format!("{path} is defined in raw text or a template; change its weight there"),
    ))
}

fn revision_comment(write: &OverrideWrite) -> String {
    let action = match &write.change {
        OverrideChange::Drain { node, .. } => format!("drain {node}"),
        OverrideChange::Undrain { node } => format!("undrain {node}"),
        OverrideChange::State { server, state, .. } => format!("{} {server}", state.as_str()),
        OverrideChange::Weight { server, weight, .. } => match weight {
            Some(weight) => format!("weight {weight} {server}"),
            None => format!("no weight {server}"),
        },
        OverrideChange::Maintenance { target, rules, .. } => format!(
            "{} maintenance of {target}",
            if rules.is_some() { "start" } else { "end" }
        ),
        OverrideChange::Forget { node } => format!("forget {node}"),
        OverrideChange::Leave { node, .. } => format!("{node} leaves"),
        OverrideChange::Dismiss { kind, revision } => match revision {
            Some(revision) => format!("dismiss the conflict {kind} {revision}"),
            None => format!("dismiss all conflicts of the {kind}"),
        },
    };
    match write.intent.comment.as_str() {
        "" => action,
        user_comment => format!("{action}: {user_comment}"),
    }
}

#[cfg(test)]
#[path = "change_tests.rs"]
mod tests;

//! Validation of requests that change the overrides document, such as draining a node or setting a server's weight.
//!
//! In the protobuf requests, the field `lasting` holds the override's duration.

use std::time::Duration;

use hafleet_model::overrides::{
    AdminState, Maintenance, MaintenanceRules, MaintenanceTarget, Provenance, ServerPath,
};
use hafleet_model::{DocumentKind, NodeId, Revision};

use crate::call::{WriteIntent, optional, required};
use crate::convert::timestamp;
use crate::{Failure, v1};

/// The longest duration that a request may specify. A request may also omit the duration, for an indefinite override.
const MAX_DURATION: Duration = Duration::from_secs(366 * 86_400);
/// HAProxy's maximum server weight (Configuration Manual, section 5.2, `weight`).
const MAX_WEIGHT: u32 = 256;
const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(300);

/// A validated request to change the overrides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverrideWrite {
    pub change: OverrideChange,
    pub intent: WriteIntent,
}

/// A change to the overrides. An override without a duration lasts until it is reverted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OverrideChange {
    /// Takes the node out of service, which removes it from DNS.
    Drain {
        node: NodeId,
        duration: Option<Duration>,
    },
    Undrain {
        node: NodeId,
    },
    /// Sets a server's state. `Ready` clears the override.
    State {
        server: ServerPath,
        state: AdminState,
        duration: Option<Duration>,
    },
    Weight {
        server: ServerPath,
        /// The weight, from 0 to 256. `None` clears the override.
        weight: Option<u16>,
        duration: Option<Duration>,
    },
    Maintenance {
        target: MaintenanceTarget,
        /// `None` ends the maintenance.
        rules: Option<MaintenanceRules>,
        duration: Option<Duration>,
    },
    /// Removes a dead node from the fleet (`hafleet node remove`).
    Forget {
        node: NodeId,
    },
    /// Removes a running node that has asked to leave the fleet.
    Leave {
        node: NodeId,
        /// The generation of the agent process that is leaving.
        generation: u64,
    },
    /// Marks a conflict as resolved. `revision` is the revision that lost when the histories of the document forked,
    /// or `None` for all such revisions.
    Dismiss {
        kind: DocumentKind,
        revision: Option<Revision>,
    },
}

impl OverrideWrite {
    pub fn drain(author: String, request: v1::DrainNodeRequest) -> Result<Self, Failure> {
        Ok(Self {
            change: OverrideChange::Drain {
                node: required("node_id", &request.node_id)?,
                duration: parse_duration(request.lasting)?,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn undrain(author: String, request: v1::UndrainNodeRequest) -> Result<Self, Failure> {
        Ok(Self {
            change: OverrideChange::Undrain {
                node: required("node_id", &request.node_id)?,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn state(author: String, request: v1::SetServerStateRequest) -> Result<Self, Failure> {
        let state = match request.state() {
            v1::ServerState::Unspecified => {
                return Err(Failure::invalid(
                    "state",
                    "a value is required: ready, drain or maint",
                ));
            }
            v1::ServerState::Ready => AdminState::Ready,
            v1::ServerState::Drain => AdminState::Drain,
            v1::ServerState::Maint => AdminState::Maint,
        };
        let duration = parse_duration(request.lasting)?;
        if state == AdminState::Ready && duration.is_some() {
            let message = "ready clears the override, so it cannot have a duration";
            return Err(Failure::invalid("lasting", message));
        }
        Ok(Self {
            change: OverrideChange::State {
                server: server_path(&request.backend, &request.server)?,
                state,
                duration,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn weight(author: String, request: v1::SetServerWeightRequest) -> Result<Self, Failure> {
        let weight = request.weight.map(parse_weight).transpose()?;
        let duration = parse_duration(request.lasting)?;
        if weight.is_none() && duration.is_some() {
            let message = "omitting the weight clears the override, so it cannot have a duration";
            return Err(Failure::invalid("lasting", message));
        }
        Ok(Self {
            change: OverrideChange::Weight {
                server: server_path(&request.backend, &request.server)?,
                weight,
                duration,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn maintenance(
        author: String,
        request: v1::SetMaintenanceRequest,
    ) -> Result<Self, Failure> {
        let duration = parse_duration(request.lasting)?;
        if request.start.is_none() && duration.is_some() {
            let message = "omitting `start` ends the maintenance, so it cannot have a duration";
            return Err(Failure::invalid("lasting", message));
        }
        let rules = request
            .start
            .map(|settings| maintenance_rules(&settings, duration));
        Ok(Self {
            change: OverrideChange::Maintenance {
                target: required("target", &request.target)?,
                rules: rules.transpose()?,
                duration,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn forget(author: String, request: v1::ForgetNodeRequest) -> Result<Self, Failure> {
        Ok(Self {
            change: OverrideChange::Forget {
                node: required("node_id", &request.node_id)?,
            },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }

    pub fn leave(author: String, node: NodeId, request: v1::AcceptLeaveRequest) -> Self {
        let generation = request.generation;
        Self {
            change: OverrideChange::Leave { node, generation },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        }
    }

    pub fn dismiss(author: String, request: v1::DismissConflictRequest) -> Result<Self, Failure> {
        let kind: Option<DocumentKind> = optional("document", &request.document)?;
        let kind = kind.unwrap_or(DocumentKind::Spec);
        if kind.is_observed() {
            return Err(Failure::invalid(
                "document",
                format!(
                    "cannot dismiss conflicts of {kind}: only those of spec, overrides, secrets and blocks can be dismissed"
                ),
            ));
        }
        let revision = match request.all {
            true => None,
            false => Some(required("revision", &request.revision)?),
        };
        Ok(Self {
            change: OverrideChange::Dismiss { kind, revision },
            intent: WriteIntent::new(author, request.comment, request.force_without_majority),
        })
    }
}

fn maintenance_rules(
    settings: &v1::MaintenanceSettings,
    duration: Option<Duration>,
) -> Result<MaintenanceRules, Failure> {
    let (count, limit) = (
        settings.except_networks.len(),
        Maintenance::MAX_EXEMPT_NETWORKS,
    );
    if count > limit {
        let problem = format!("{count} networks exceed the limit of {limit}; use wider CIDRs");
        return Err(Failure::invalid("except_networks", problem));
    }
    let default = duration.map_or(DEFAULT_RETRY_AFTER, |duration| {
        duration.min(DEFAULT_RETRY_AFTER)
    });
    let networks = settings.except_networks.iter();
    Ok(MaintenanceRules {
        retry_after_seconds: match settings.retry_after_seconds {
            0 => u32::try_from(default.as_secs().max(1)).unwrap_or(u32::MAX),
            seconds => seconds,
        },
        except_networks: networks
            .map(|text| required("except_networks", text))
            .collect::<Result<_, _>>()?,
    })
}

fn parse_weight(weight: u32) -> Result<u16, Failure> {
    match u16::try_from(weight) {
        Ok(narrowed) if weight <= MAX_WEIGHT => Ok(narrowed),
        _ => Err(Failure::invalid(
            "weight",
            format!("{weight} is out of range: use 0 to {MAX_WEIGHT}"),
        )),
    }
}

fn server_path(backend: &str, server: &str) -> Result<ServerPath, Failure> {
    required("server", &format!("{backend}/{server}"))
}

pub fn parse_duration(
    duration: Option<pbjson_types::Duration>,
) -> Result<Option<Duration>, Failure> {
    let Some(duration) = duration else {
        return Ok(None);
    };
    let out_of_range =
        || Failure::invalid("lasting", "must be greater than zero and at most 366 days");
    let seconds = u64::try_from(duration.seconds).map_err(|_| out_of_range())?;
    let nanos = u32::try_from(duration.nanos).map_err(|_| out_of_range())?;
    let duration = Duration::new(seconds, nanos.min(999_999_999));
    if duration < Duration::from_millis(1) || duration > MAX_DURATION {
        return Err(out_of_range());
    }
    Ok(Some(duration))
}

pub fn state_to_proto(state: AdminState) -> v1::ServerState {
    match state {
        AdminState::Ready => v1::ServerState::Ready,
        AdminState::Drain => v1::ServerState::Drain,
        AdminState::Maint => v1::ServerState::Maint,
    }
}

impl From<Provenance> for v1::Provenance {
    fn from(provenance: Provenance) -> Self {
        Self {
            author: provenance.author,
            comment: provenance.comment,
            since: Some(timestamp(provenance.since_ms)),
            until: provenance.until_ms.map(timestamp),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::duration;

    fn author() -> String {
        "ada (operator)".to_owned()
    }

    fn seconds(seconds: i64) -> Option<pbjson_types::Duration> {
        Some(pbjson_types::Duration { seconds, nanos: 0 })
    }

    fn validate_weight_request(
        weight: Option<u32>,
        duration: Option<pbjson_types::Duration>,
    ) -> Result<OverrideWrite, Failure> {
        let request = v1::SetServerWeightRequest {
            backend: "app".into(),
            server: "s1".into(),
            weight,
            lasting: duration,
            ..Default::default()
        };
        OverrideWrite::weight(author(), request)
    }

    #[test]
    fn weight_request_is_validated() {
        let write = validate_weight_request(Some(256), seconds(90)).unwrap();
        let expected = OverrideChange::Weight {
            server: "app/s1".parse().unwrap(),
            weight: Some(256),
            duration: Some(Duration::from_secs(90)),
        };
        assert_eq!(write.change, expected);
        // The test helper `seconds` agrees with the real conversion.
        assert_eq!(duration(Duration::from_secs(90)), seconds(90).unwrap());
        // Rejected: two weights that are too high, three durations out of range, and a duration without a weight.
        for result in [
            validate_weight_request(Some(257), None),
            validate_weight_request(Some(70_000), None),
            validate_weight_request(Some(1), seconds(0)),
            validate_weight_request(Some(1), seconds(-1)),
            validate_weight_request(Some(1), seconds(i64::MAX)),
            validate_weight_request(None, seconds(1)),
        ] {
            assert!(result.is_err(), "{result:?}");
        }
    }

    #[test]
    fn state_request_is_validated() {
        let validate = |state: v1::ServerState, server: &str, duration| {
            let request = v1::SetServerStateRequest {
                backend: "app".into(),
                server: server.into(),
                state: state.into(),
                lasting: duration,
                ..Default::default()
            };
            OverrideWrite::state(author(), request)
        };
        assert!(validate(v1::ServerState::Ready, "s1", None).is_ok());
        assert!(validate(v1::ServerState::Maint, "s1", seconds(1)).is_ok());
        // Rejected: `ready` with a duration, a missing state, and two invalid server names.
        assert!(validate(v1::ServerState::Ready, "s1", seconds(1)).is_err());
        assert!(validate(v1::ServerState::Unspecified, "s1", None).is_err());
        assert!(validate(v1::ServerState::Drain, "", None).is_err());
        assert!(validate(v1::ServerState::Drain, "s 1", None).is_err());
    }
}

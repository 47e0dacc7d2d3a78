//! Converts between Route 53 API types and this crate's record sets.

use aws_sdk_route53::error::BuildError;
use aws_sdk_route53::types::{
    AliasTarget, Change as ApiChange, ChangeAction, ResourceRecord, ResourceRecordSet,
    ResourceRecordSetFailover, RrType,
};

use crate::provider::Change;
use crate::record::{RecordData, RecordKey, RecordSet, RecordType, RoutingPolicy, normalize_name};

/// Converts a record set from the API. An alias is supported only if it points into `zone` and has
/// `EvaluateTargetHealth` set, like the aliases that hafleet creates. Any other alias gets [`RoutingPolicy::Other`], so
/// that hafleet never modifies it.
pub(super) fn from_api_set(set: &ResourceRecordSet, zone: &str) -> RecordSet {
    let record_type = RecordType::from_mnemonic(set.r#type().as_str());
    let (data, is_supported) = match set.alias_target() {
        Some(alias) => {
            let is_supported = alias.hosted_zone_id() == zone && alias.evaluate_target_health();
            let data = RecordData::Alias {
                zone: alias.hosted_zone_id().to_owned(),
                target: normalize_name(alias.dns_name()),
            };
            (data, is_supported)
        }
        None => {
            let values = set.resource_records().iter().map(ResourceRecord::value);
            let normalize_value = |value: &str| match record_type {
                RecordType::Cname => normalize_name(value),
                _ => value.to_owned(),
            };
            let data = RecordData::Values {
                ttl: set
                    .ttl()
                    .and_then(|ttl| u32::try_from(ttl).ok())
                    .unwrap_or(0),
                values: values.map(normalize_value).collect(),
            };
            (data, true)
        }
    };
    let key = RecordKey::new(set.name(), record_type);
    RecordSet {
        key: match set.set_identifier() {
            Some(identifier) => key.with_identifier(identifier),
            None => key,
        },
        data,
        policy: if is_supported {
            routing_policy(set)
        } else {
            RoutingPolicy::Other
        },
        health_check: set.health_check_id().map(str::to_owned),
    }
}

fn routing_policy(set: &ResourceRecordSet) -> RoutingPolicy {
    let is_unsupported = set.region().is_some()
        || set.geo_location().is_some()
        || set.cidr_routing_config().is_some()
        || set.geo_proximity_location().is_some()
        || set.traffic_policy_instance_id().is_some();
    let weight = set.weight().map(u8::try_from);
    match (set.failover(), weight, set.multi_value_answer()) {
        _ if is_unsupported => RoutingPolicy::Other,
        (Some(ResourceRecordSetFailover::Primary), None, None) => RoutingPolicy::Primary,
        (Some(ResourceRecordSetFailover::Secondary), None, None) => RoutingPolicy::Secondary,
        (None, Some(Ok(weight)), None) => RoutingPolicy::Weighted(weight),
        (None, None, Some(true)) => RoutingPolicy::Multivalue,
        (None, None, None) if set.set_identifier().is_none() => RoutingPolicy::Simple,
        _ => RoutingPolicy::Other,
    }
}

pub(super) fn to_api_change(change: &Change) -> Result<ApiChange, BuildError> {
    let action = match change {
        Change::Delete(_) => ChangeAction::Delete,
        Change::Create(_) => ChangeAction::Create,
        Change::Upsert(_) => ChangeAction::Upsert,
    };
    ApiChange::builder()
        .action(action)
        .resource_record_set(to_api_set(change.record())?)
        .build()
}

fn to_api_set(set: &RecordSet) -> Result<ResourceRecordSet, BuildError> {
    let mut builder = ResourceRecordSet::builder()
        .name(&set.key.name)
        .r#type(RrType::from(set.key.record_type.as_str()))
        .set_set_identifier(set.key.identifier.clone())
        .set_health_check_id(set.health_check.clone());
    builder = match &set.data {
        RecordData::Values { ttl, values } => {
            for value in values {
                let record = ResourceRecord::builder().value(value).build()?;
                builder = builder.resource_records(record);
            }
            builder.ttl(i64::from(*ttl))
        }
        RecordData::Alias { zone, target } => {
            let target = AliasTarget::builder()
                .hosted_zone_id(zone)
                .dns_name(target)
                .evaluate_target_health(true)
                .build()?;
            builder.alias_target(target)
        }
    };
    builder = match set.policy {
        RoutingPolicy::Simple | RoutingPolicy::Other => builder,
        RoutingPolicy::Multivalue => builder.multi_value_answer(true),
        RoutingPolicy::Weighted(weight) => builder.weight(i64::from(weight)),
        RoutingPolicy::Primary => builder.failover(ResourceRecordSetFailover::Primary),
        RoutingPolicy::Secondary => builder.failover(ResourceRecordSetFailover::Secondary),
    };
    builder.build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_sets() -> Vec<RecordSet> {
        let simple = |name: &str, record_type, value: &str| {
            RecordSet::simple(name, record_type, 30, [value.to_owned()])
        };
        let with_policy = |policy: RoutingPolicy| RecordSet {
            key: RecordKey::new("w.test", RecordType::A).with_identifier("hafleet-shop-a"),
            policy,
            health_check: Some("hc".into()),
            ..simple("w.test", RecordType::A, "192.0.2.1")
        };
        vec![
            simple("*.w.test", RecordType::Aaaa, "2001:db8::1"),
            simple("_hafleet.w.test", RecordType::Txt, "\"a b\""),
            simple("c.test", RecordType::Cname, "w.test"),
            with_policy(RoutingPolicy::Multivalue),
            with_policy(RoutingPolicy::Weighted(0)),
            with_policy(RoutingPolicy::Weighted(255)),
            with_policy(RoutingPolicy::Primary),
            with_policy(RoutingPolicy::Secondary),
            RecordSet {
                data: RecordData::Alias {
                    zone: "Z1".into(),
                    target: "w.test".into(),
                },
                ..simple("test", RecordType::A, "")
            },
        ]
    }

    #[test]
    fn record_sets_round_trip() {
        for set in sample_sets() {
            assert_eq!(from_api_set(&to_api_set(&set).unwrap(), "Z1"), set);
        }
    }

    #[test]
    fn unsupported_sets_convert_to_routing_policy_other() {
        let builder = || {
            ResourceRecordSet::builder()
                .name("\\052.w.test.")
                .r#type(RrType::A)
                .set_identifier("x")
        };
        let by_region = builder().region("eu-west-1".into()).weight(1).build();
        let without_policy = builder().build();
        for set in [by_region, without_policy] {
            let converted = from_api_set(&set.unwrap(), "Z1");
            assert_eq!(
                (converted.policy, converted.key.name.as_str()),
                (RoutingPolicy::Other, "*.w.test")
            );
        }
        let alias = sample_sets().into_iter().last().unwrap();
        let converted = from_api_set(&to_api_set(&alias).unwrap(), "Z2");
        assert_eq!(converted.policy, RoutingPolicy::Other);
    }
}

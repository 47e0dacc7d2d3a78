//! Handlers for the ELB API actions `ConfigureHealthCheck` and `ModifyLoadBalancerAttributes`. Both validate values
//! against the ranges that AWS allows.
//!
//! Each handler reads the request's parameters from a [`Form`], and modifies a copy of the spec's load balancer. The
//! unused [`FleetSnapshot`] parameter is there because all ELB handlers share one signature.

use std::ops::RangeInclusive;

use hafleet_model::spec::LoadBalancer;
use hafleet_model::spec::load_balancer::{AccessLog, Attributes, InstanceCheck};
use serde_json::{Value, json};

use super::FleetSnapshot;
use super::form::Form;
use super::response::ElbError;

/// The only `AdditionalAttributes` key that AWS defines. The selected mode is stored but has no effect, because HAProxy
/// always rejects requests that could cause an HTTP desync (request smuggling).
const DESYNC_MODE: &str = "elb.http.desyncmitigationmode";
const DESYNC_MODES: [&str; 3] = ["monitor", "defensive", "strictest"];
const DEFAULT_EMIT_INTERVAL_MINUTES: u16 = 60;
/// The length at which an unknown key is truncated in an error message.
const MAX_QUOTED_CHARS: usize = 80;

fn check_range(name: &str, number: u16, allowed: &RangeInclusive<u16>) -> Result<(), ElbError> {
    match allowed.contains(&number) {
        true => Ok(()),
        false => Err(ElbError::invalid(format!(
            "{name} is {number}, but must be between {} and {}",
            allowed.start(),
            allowed.end()
        ))),
    }
}

pub(super) fn configure_health_check(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let form = form.nested("HealthCheck");
    let check = InstanceCheck {
        target: form.required_text("Target")?.to_owned(),
        interval: form.required_value("Interval")?,
        timeout: form.required_value("Timeout")?,
        unhealthy_threshold: form.required_value("UnhealthyThreshold")?,
        healthy_threshold: form.required_value("HealthyThreshold")?,
    };
    if check.target().is_none() {
        return Err(ElbError::invalid(
            "HealthCheck Target must begin with one of HTTP, TCP, HTTPS, SSL, followed by a port and, for HTTP and \
             HTTPS, a path, such as HTTP:80/health",
        ));
    }
    let range_checks = [
        ("Interval", check.interval, 5..=300),
        ("Timeout", check.timeout, 2..=60),
        ("UnhealthyThreshold", check.unhealthy_threshold, 2..=10),
        ("HealthyThreshold", check.healthy_threshold, 2..=10),
    ];
    for (name, number, allowed) in range_checks {
        check_range(&format!("HealthCheck {name}"), number, &allowed)?;
    }
    if check.timeout >= check.interval {
        return Err(ElbError::invalid(
            "HealthCheck timeout must be less than interval",
        ));
    }
    let response = json!({"HealthCheck": describe_health_check(&check)});
    balancer.health_check = Some(check);
    Ok(response)
}

/// Handles `ModifyLoadBalancerAttributes`. Attributes that the request omits keep their values.
pub(super) fn modify(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let form = form.nested("LoadBalancerAttributes");
    let attributes = &mut balancer.attributes;
    let set_flag = |value: &mut bool, name| -> Result<(), ElbError> {
        if let Some(new) = form.value(name)? {
            *value = new;
        }
        Ok(())
    };
    // Only values in the request are checked, so an out-of-range value in the stored spec does not block other changes.
    let set_number = |value: &mut u16, name, allowed| -> Result<(), ElbError> {
        if let Some(new) = form.value(name)? {
            check_range(name, new, &allowed)?;
            *value = new;
        }
        Ok(())
    };

    set_flag(&mut attributes.cross_zone, "CrossZoneLoadBalancing.Enabled")?;
    set_flag(
        &mut attributes.connection_draining,
        "ConnectionDraining.Enabled",
    )?;
    let draining_parameter = "ConnectionDraining.Timeout";
    set_number(
        &mut attributes.draining_timeout,
        draining_parameter,
        1..=3600,
    )?;
    let idle_parameter = "ConnectionSettings.IdleTimeout";
    set_number(&mut attributes.idle_timeout, idle_parameter, 1..=4000)?;

    if form.has("AccessLog") {
        modify_access_log(&form.nested("AccessLog"), attributes)?;
    }

    for member in form.members("AdditionalAttributes") {
        set_additional_attribute(&member, attributes)?;
    }
    Ok(json!({
        "LoadBalancerName": balancer.name,
        "LoadBalancerAttributes": describe_attributes(&balancer.attributes),
    }))
}

fn modify_access_log(form: &Form, attributes: &mut Attributes) -> Result<(), ElbError> {
    let mut log = attributes.access_log.clone().unwrap_or_else(|| AccessLog {
        interval: DEFAULT_EMIT_INTERVAL_MINUTES,
        ..AccessLog::default()
    });
    log.enabled = form.value("Enabled")?.unwrap_or(log.enabled);
    if let Some(minutes) = form.value("EmitInterval")? {
        if ![5, 60].contains(&minutes) {
            return Err(ElbError::invalid(format!(
                "AccessLog.EmitInterval is {minutes}, but must be 5 or 60"
            )));
        }
        log.interval = minutes;
    }
    if let Some(bucket) = form.text("S3BucketName") {
        bucket.clone_into(&mut log.bucket);
    }
    // An empty `S3BucketPrefix` must clear the stored prefix. `Form::text` treats an empty value as missing, so use
    // `Form::has` to detect the parameter.
    if form.has("S3BucketPrefix") {
        form.text("S3BucketPrefix")
            .unwrap_or_default()
            .clone_into(&mut log.prefix);
    }
    if log.enabled && log.bucket.is_empty() {
        let message = "AccessLog: S3BucketName is required when access logs are enabled";
        return Err(ElbError::invalid_configuration(message));
    }
    let is_configured = log.enabled || !log.bucket.is_empty();
    attributes.access_log = is_configured.then_some(log);
    Ok(())
}

fn set_additional_attribute(member: &Form, attributes: &mut Attributes) -> Result<(), ElbError> {
    let key = member.required_text("Key")?;
    if key != DESYNC_MODE {
        let truncated: String = key.chars().take(MAX_QUOTED_CHARS).collect();
        let message = format!("Unknown attribute {truncated:?}: only {DESYNC_MODE} is supported");
        return Err(ElbError::new(400, "LoadBalancerAttributeNotFound", message));
    }
    let value = member
        .text("Value")
        .filter(|value| DESYNC_MODES.contains(value));
    let value = value.ok_or_else(|| {
        ElbError::invalid(format!(
            "{DESYNC_MODE} must be one of {}",
            DESYNC_MODES.join(", ")
        ))
    })?;
    attributes
        .additional
        .insert(key.to_owned(), value.to_owned());
    Ok(())
}

pub(super) fn describe_health_check(check: &InstanceCheck) -> Value {
    json!({
        "Target": check.target,
        "Interval": check.interval,
        "Timeout": check.timeout,
        "UnhealthyThreshold": check.unhealthy_threshold,
        "HealthyThreshold": check.healthy_threshold,
    })
}

pub(super) fn describe_attributes(attributes: &Attributes) -> Value {
    let log = attributes.access_log.clone().unwrap_or_default();
    let is_log_configured = log.enabled || !log.bucket.is_empty();
    let mut additional = attributes.additional.clone();
    additional
        .entry(DESYNC_MODE.to_owned())
        .or_insert_with(|| "defensive".to_owned());
    let additional = additional.into_iter();
    let additional = additional.map(|(key, value)| json!({"Key": key, "Value": value}));
    json!({
        "CrossZoneLoadBalancing": {"Enabled": attributes.cross_zone},
        "AccessLog": {
            "Enabled": log.enabled,
            "S3BucketName": is_log_configured.then_some(log.bucket),
            "EmitInterval": is_log_configured.then_some(log.interval),
            "S3BucketPrefix": is_log_configured.then_some(log.prefix),
        },
        "ConnectionDraining": {
            "Enabled": attributes.connection_draining,
            "Timeout": attributes.draining_timeout,
        },
        "ConnectionSettings": {"IdleTimeout": attributes.idle_timeout},
        "AdditionalAttributes": additional.collect::<Vec<_>>(),
    })
}

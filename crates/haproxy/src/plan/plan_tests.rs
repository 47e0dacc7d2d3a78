//! Tests the planner against simulated runtime state. *Drift* is a change to the running HAProxy that hafleet did not
//! make, such as a manual Runtime API command.
use hafleet_model::spec::load;

use crate::fixture::node;
use crate::runtime::{AdminState, ServersState};
use crate::sandbox::Sandbox;

use super::*;

fn rendered(servers: &str) -> RenderedConfig {
    let text = format!("version: 1\nbackends:\n- name: app\n  servers: [{servers}]\n");
    crate::render::render(&load(&text).unwrap().spec, &node(), &Sandbox::none()).unwrap()
}

const NO_DRIFT: [&str; 0] = [];
const VERSION_2_6: Version = DYNAMIC_SERVERS;
const SERVER_A: &str = "{name: a, address: 192.0.2.1, port: 80, weight: 10}";

// Values of `srv_check_state`.
const NO_CHECK: u8 = 0;
const CHECK_DISABLED: u8 = 2;
const CHECK_ENABLED: u8 = 6;

// Values of `srv_admin_state`. HAProxy reports `CONFIGURED_MAINT` for a server whose line has the keyword `disabled`.
const READY: u32 = 0;
const CONFIGURED_MAINT: u32 = 5;
const DRAIN: u32 = 8;

/// Returns the maps that an HAProxy running `rendered` would report.
pub(super) fn running_maps(rendered: &RenderedConfig) -> BTreeMap<String, RunningMap> {
    let maps = (0_u32..).zip(rendered.maps());
    maps.map(|(id, map)| {
        (
            map.name.clone(),
            RunningMap {
                id: id.into(),
                entries: map.entries.clone(),
            },
        )
    })
    .collect()
}

/// Returns the state of a process that was started with `servers` and reports `rows` in `show servers state`.
///
/// A row such as `1 app 1 a 192.0.2.1 2 0 10 - 80` has these fields:
///
/// - the backend's ID and name
/// - the server's ID, name and address
/// - the operational state (0 down, 2 up) and the admin state (0 ready, 1 maint, 8 drain)
/// - the weight, the FQDN (`-` for none), the port and optionally the check state
fn running(servers: &str, rows: &[&str]) -> RuntimeState {
    let previous = rendered(servers);
    let header = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_fqdn srv_port srv_check_state\n";
    RuntimeState {
        servers: ServersState::parse(&format!("{header}{}\n", rows.join("\n"))).unwrap(),
        maps: running_maps(&previous),
        ..RuntimeState::unqueried(VERSION_2_6, Some(AppliedConfig::new(&previous).into()))
    }
}

#[test]
fn unchanged_config_needs_no_steps() {
    let result = plan(
        Some(&running(SERVER_A, &["1 app 1 a 192.0.2.1 2 0 10 - 80"])),
        &rendered(SERVER_A),
    );
    assert_eq!(
        (result.change, result.steps.len()),
        (ApplyMethod::Nothing, 0)
    );
}

#[test]
fn stopped_haproxy_is_started() {
    assert_eq!(plan(None, &rendered(SERVER_A)).change, ApplyMethod::Start);
}

#[test]
fn address_and_weight_change_at_runtime() {
    let desired = rendered(
        "{name: a, address: 192.0.2.9, port: 81, weight: 50}, {name: b, address: '2001:db8::1', port: 80, weight: 0}",
    );
    let previous = format!("{SERVER_A}, {{name: b, address: '2001:db8::1', port: 80, weight: 1}}");
    let rows = [
        "1 app 1 a 192.0.2.1 2 0 10 - 80",
        "1 app 2 b 2001:db8::1 2 0 1 - 80",
    ];
    let result = plan(Some(&running(&previous, &rows)), &desired);
    assert_eq!(result.change, ApplyMethod::Runtime);
    let steps: Vec<_> = result.steps.iter().map(ToString::to_string).collect();
    assert_eq!(
        steps,
        [
            "set address of app/a to 192.0.2.9:81",
            "set weight of app/a to 50",
            "set weight of app/b to 0"
        ]
    );
    let command = result.steps[0].command().unwrap().to_string();
    assert_eq!(command, "set server app/a addr 192.0.2.9 port 81");
}

#[test]
fn reordering_backup_servers_needs_reload() {
    let backups = |names: &[&str]| {
        let servers = names
            .iter()
            .map(|name| format!("{{name: {name}, address: 192.0.2.1, port: 80, backup: true}}"));
        servers.collect::<Vec<_>>().join(", ")
    };
    let row = |name: &str| format!("1 app 1 {name} 192.0.2.1 2 0 100 - 80");
    let rows = [row("a"), row("b")];
    let rows = rows.each_ref().map(String::as_str);
    let mut running = running(&backups(&["a", "b"]), &rows);
    let change = |running: &RuntimeState, names: &[&str]| {
        plan(Some(running), &rendered(&backups(names))).change
    };
    assert_eq!(change(&running, &["a", "b"]), ApplyMethod::Nothing);
    // HAProxy can append a backup server, but cannot insert or move one.
    assert_eq!(change(&running, &["a", "b", "c"]), ApplyMethod::Runtime);
    assert_eq!(change(&running, &["a", "c", "b"]), ApplyMethod::Reload);
    assert_eq!(change(&running, &["b", "a"]), ApplyMethod::Reload);
    // Older agents did not record the order of backup servers. Without that record, a reordering causes no reload.
    let mut applied = AppliedConfig::clone(running.applied.as_deref().unwrap());
    applied.backups = None;
    running.applied = Some(applied.into());
    assert_eq!(change(&running, &["b", "a"]), ApplyMethod::Nothing);
}

#[test]
fn manual_weight_change_is_reverted() {
    let result = plan(
        Some(&running(SERVER_A, &["1 app 1 a 192.0.2.1 2 0 99 - 80"])),
        &rendered(SERVER_A),
    );
    assert_eq!(result.change, ApplyMethod::Runtime);
    assert!(result.reason.contains("drift"), "{}", result.reason);
}

#[test]
fn no_steps_if_haproxy_is_already_in_the_desired_state() {
    let moved = "{name: a, address: 192.0.2.9, port: 80, weight: 10}";
    let result = plan(
        Some(&running(SERVER_A, &["1 app 1 a 192.0.2.9 2 0 10 - 80"])),
        &rendered(moved),
    );
    assert_eq!(result.change, ApplyMethod::Nothing);
}

#[test]
fn servers_are_added_and_removed_at_runtime() {
    let rows = ["1 app 1 a 192.0.2.1 2 0 10 - 80"];
    let two_servers = format!("{SERVER_A}, {{name: b, address: 192.0.2.2, port: 80, maxconn: 9}}");
    let result = plan(Some(&running(SERVER_A, &rows)), &rendered(&two_servers));
    assert_eq!(result.change, ApplyMethod::Runtime, "{result:?}");
    assert_eq!(result.drift, NO_DRIFT);
    let steps: Vec<_> = result.steps.iter().map(ToString::to_string).collect();
    assert_eq!(steps, ["add server app/b", "set state of app/b to ready"]);
    assert_eq!(
        result.steps[0].command().unwrap().to_string(),
        "add server app/b 192.0.2.2:80 weight 100 maxconn 9"
    );

    let both = [rows[0], "1 app 2 b 192.0.2.2 2 0 100 - 80"];
    let result = plan(Some(&running(&two_servers, &both)), &rendered(SERVER_A));
    assert_eq!(
        result.steps,
        [Step::RemoveServer(ServerRef::new("app", "b"))]
    );

    // An HAProxy older than 2.6 needs a reload to add a server.
    let old_haproxy = RuntimeState {
        version: Version::OLDEST,
        ..running(SERVER_A, &rows)
    };
    assert_eq!(
        plan(Some(&old_haproxy), &rendered(&two_servers)).change,
        ApplyMethod::Reload
    );
}

#[test]
fn drift_is_reverted_and_reported() {
    // The rows that HAProxy reports, and a fragment of the expected drift message.
    let cases = [
        (
            &["1 app 1 a 192.0.2.1 0 1 10 - 80 0"][..],
            "app/a is in state maint",
        ),
        (
            &["1 app 1 a 192.0.2.1 2 8 10 - 80 0"],
            "app/a is in state drain",
        ),
        (&["1 app 1 a 192.0.2.1 2 0 99 - 80 0"], "from 10 to 99"),
        (
            &["1 app 1 a 192.0.2.7 2 0 10 - 80 0"],
            "app/a was changed to 192.0.2.7",
        ),
        (&[], "app/a was removed"),
        (
            &[
                "1 app 1 a 192.0.2.1 2 0 10 - 80 0",
                "1 app 2 x 192.0.2.1 2 0 10 - 80 0",
            ],
            "app/x was added",
        ),
    ];
    for (rows, expected) in cases {
        let result = plan(Some(&running(SERVER_A, rows)), &rendered(SERVER_A));
        assert_eq!(
            result.change,
            ApplyMethod::Runtime,
            "{expected}: {result:?}"
        );
        assert_eq!(result.drift.len(), 1, "{expected}");
        assert!(result.drift[0].contains(expected), "{:?}", result.drift);
        assert!(result.reason.contains("drift"), "{}", result.reason);
    }

    let (rows_in_maintenance, _) = cases[0];
    let mut desired = rendered(SERVER_A);
    assert!(desired.set_admin("app", "a", crate::runtime::AdminState::Maint));
    let result = plan(Some(&running(SERVER_A, rows_in_maintenance)), &desired);
    assert_eq!(
        result.change,
        ApplyMethod::Nothing,
        "a requested state is not drift: {result:?}"
    );
}

#[test]
fn requested_drain_is_not_drift() {
    let row = "1 app 1 a 192.0.2.1 2 0 10 - 80";
    let mut desired = rendered(SERVER_A);
    assert!(desired.set_admin("app", "a", crate::runtime::AdminState::Drain));
    let result = plan(Some(&running(SERVER_A, &[row])), &desired);
    assert_eq!(
        (result.change, result.drift.len()),
        (ApplyMethod::Runtime, 0)
    );
    assert!(!result.reason.contains("drift"), "{}", result.reason);
}

/// Renders a backend with `SERVER_A`. `check` is appended to the backend's YAML, such as
/// `, health_check: {type: http}`.
fn rendered_with_check(check: &str) -> RenderedConfig {
    let text = format!("version: 1\nbackends:\n- {{name: app, servers: [{SERVER_A}]{check}}}\n");
    crate::render::render(&load(&text).unwrap().spec, &node(), &Sandbox::none()).unwrap()
}

/// Returns the state of a process that was started with `loaded` and then updated to `current` at runtime.
/// `check_state` is the server's `srv_check_state`.
fn running_with_check(
    loaded: &RenderedConfig,
    current: &RenderedConfig,
    check_state: u8,
) -> RuntimeState {
    RuntimeState {
        applied: Some(AppliedConfig::new(loaded).updated_to(current).into()),
        ..running(
            SERVER_A,
            &[&format!("1 app 1 a 192.0.2.1 2 0 10 - 80 {check_state}")],
        )
    }
}

#[test]
fn health_check_is_toggled_at_runtime_only_if_haproxy_has_loaded_it() {
    let (unchecked, checked) = (
        rendered_with_check(""),
        rendered_with_check(", health_check: {type: http}"),
    );
    let other_check = rendered_with_check(", health_check: {type: http, path: /x}");
    // Returns the reason for a reload, or else the runtime steps.
    let outcome = |running: &RuntimeState, desired: &RenderedConfig| {
        let result = plan(Some(running), desired);
        assert_eq!(result.drift, NO_DRIFT);
        let steps: Vec<_> = result.steps.iter().map(ToString::to_string).collect();
        match result.change {
            ApplyMethod::Reload => result.reason,
            _ => steps.join(", "),
        }
    };
    let disable = "disable health check of app/a";
    let enable = "enable health check of app/a";
    let not_loaded = "HAProxy has not loaded the health check of";

    // The process has loaded the check, and it is enabled.
    let enabled = running_with_check(&checked, &checked, CHECK_ENABLED);
    assert_eq!(outcome(&enabled, &unchecked), disable);
    assert!(outcome(&enabled, &other_check).contains(not_loaded));

    // The process has loaded the check, but it was disabled at runtime.
    let disabled = running_with_check(&checked, &unchecked, CHECK_DISABLED);
    assert_eq!(outcome(&disabled, &unchecked), "");
    assert_eq!(outcome(&disabled, &checked), enable);
    assert!(outcome(&disabled, &other_check).contains(not_loaded));

    // The process was started without a check.
    let never_checked = running_with_check(&unchecked, &unchecked, NO_CHECK);
    assert!(outcome(&never_checked, &checked).contains(not_loaded));

    // The process has loaded the backend's check. This server was added while the check was disabled, so it has no
    // check.
    let added_unchecked = running_with_check(&checked, &unchecked, NO_CHECK);
    assert!(outcome(&added_unchecked, &checked).contains(not_loaded));
}

#[test]
fn down_server_without_health_check_is_marked_up() {
    let unchecked = rendered_with_check("");
    let mut down = running_with_check(&unchecked, &unchecked, NO_CHECK);
    down.servers = running(SERVER_A, &["1 app 1 a 192.0.2.1 0 0 10 - 80 0"]).servers;
    let result = plan(Some(&down), &unchecked);
    assert_eq!(result.steps[0].to_string(), "mark app/a as up");
    assert!(
        result.drift[0].contains("marked down"),
        "{:?}",
        result.drift
    );
}

#[test]
fn server_maxconn_changes_at_runtime() {
    let servers = |maxconn: u32| {
        let limit = format!("port: 80, maxconn: {{fleet: {maxconn}}}");
        format!(
            "{{name: a, address: 192.0.2.1, {limit}}}, {{name: b, address: b.example.com, {limit}}}"
        )
    };
    let rows = [
        "1 app 1 a 192.0.2.1 2 0 100 - 80",
        "1 app 2 b 192.0.2.2 2 0 100 b.example.com 80",
    ];
    let targets = ["a", "b"].map(|name| ServerRef::new("app", name));
    let running = |limits: [u32; 2]| RuntimeState {
        server_limits: targets.iter().cloned().zip(limits).collect(),
        ..running(&servers(9), &rows)
    };

    // A limit that changes in the spec is not drift.
    let result = plan(Some(&running([9, 9])), &rendered(&servers(5)));
    let limit = |target| Step::SetServerMaxconn {
        target,
        maxconn: Some(5),
    };
    assert_eq!(result.steps, targets.clone().map(limit));
    assert_eq!(
        (result.change, result.drift.len()),
        (ApplyMethod::Runtime, 0)
    );

    // The incremental planner produces the same steps.
    let previous = rendered(&servers(9));
    let applied = AppliedConfig::new(&previous);
    let incremental = plan_incrementally(
        &previous,
        &rendered(&servers(5)),
        &applied,
        &BTreeMap::new(),
    );
    assert_eq!(incremental.unwrap().steps, result.steps);

    // A limit that was changed externally is drift.
    let drifted = plan(Some(&running([9, 3])), &rendered(&servers(9)));
    assert_eq!((drifted.steps.len(), drifted.drift.len()), (1, 1));

    let unlimited = rendered(&servers(5).replace(", maxconn: {fleet: 5}", ""));
    let result = plan(Some(&running([9, 9])), &unlimited);
    let expected = "remove maxconn of app/a";
    assert_eq!(result.steps[0].to_string(), expected, "{result:?}");
}

#[test]
fn changes_unsupported_at_runtime_cause_a_reload() {
    let rows = ["1 app 1 a 192.0.2.1 2 0 10 - 80"];
    let backup = "{name: a, address: 192.0.2.1, port: 80, weight: 10, backup: true}";
    let result = plan(Some(&running(SERVER_A, &rows)), &rendered(backup));
    assert_eq!(result.change, ApplyMethod::Reload);
    let expected = "settings of app/a other than address, weight and maxconn changed; renaming the server would avoid the reload";
    assert_eq!(result.reason, expected);

    let with_unix_server = format!("{SERVER_A}, {{name: b, address: /run/app.sock}}");
    let result = plan(
        Some(&running(SERVER_A, &rows)),
        &rendered(&with_unix_server),
    );
    assert_eq!(result.reason, "backend app changed");

    let unknown = RuntimeState {
        applied: None,
        ..running(SERVER_A, &rows)
    };
    assert_eq!(
        plan(Some(&unknown), &rendered(SERVER_A)).change,
        ApplyMethod::Reload
    );
}

/// Renders a configuration with the fleet certificate `pem`, whose fingerprint is `sha1`.
fn rendered_with_certificate(pem: &str, sha1: &str) -> RenderedConfig {
    use crate::certificates::{FleetCertificate, InstalledCertificates};
    use hafleet_model::secrets::{CertificateName, Confidential};
    let certificate = FleetCertificate {
        name: CertificateName::new("www").unwrap(),
        pem: Confidential::new(pem),
        sha1: sha1.into(),
        coverage: None,
    };
    let installed = InstalledCertificates::empty_in(std::path::Path::new("/data"))
        .replaced_with(vec![certificate]);
    let text = "version: 1\nfrontends: [{name: web, binds: [{port: 443, tls: {certificates: [www]}}], default_backend: app}]\nbackends: [{name: app}]\n";
    let node = node();
    let platform = crate::render::HaproxyPlatform::default();
    crate::render::render_with(
        &load(text).unwrap().spec,
        &node,
        platform,
        &installed,
        &Sandbox::none(),
        None,
    )
    .unwrap()
}

/// Returns the state of a process that was started with `previous`. `sha1` is the fingerprint that HAProxy reports for
/// the certificate. `None` means that HAProxy was not queried. `Some(None)` means that it has not loaded the
/// certificate.
fn running_with_certificate(previous: &RenderedConfig, sha1: Option<Option<&str>>) -> RuntimeState {
    let served = sha1.map(|sha1| ("/data/www".to_owned(), sha1.map(str::to_owned)));
    RuntimeState {
        certificates: served.into_iter().collect(),
        maps: running_maps(previous),
        ..RuntimeState::unqueried(VERSION_2_6, Some(AppliedConfig::new(previous).into()))
    }
}

#[test]
fn loaded_certificate_is_replaced_at_runtime() {
    let previous = rendered_with_certificate("one", "aa");
    // HAProxy reports fingerprints in upper case.
    let same = plan(
        Some(&running_with_certificate(&previous, Some(Some("AA")))),
        &previous,
    );
    assert_eq!(same.change, ApplyMethod::Nothing, "{same:?}");
    // A description, the desired configuration, and the fingerprint that HAProxy reports.
    let cases = [
        (
            "new certificate",
            rendered_with_certificate("two", "bb"),
            Some(Some("AA")),
        ),
        (
            "new chain",
            rendered_with_certificate("one with a new chain", "aa"),
            Some(Some("AA")),
        ),
        ("replaced manually", previous.clone(), Some(Some("CC"))),
        (
            "fingerprint not queried",
            rendered_with_certificate("two", "bb"),
            None,
        ),
    ];
    for (case, desired, served) in cases {
        let result = plan(Some(&running_with_certificate(&previous, served)), &desired);
        assert_eq!(result.change, ApplyMethod::Runtime, "{case}: {result:?}");
        assert_eq!(result.steps[0].to_string(), "replace certificate www");
    }

    // A certificate that HAProxy has not loaded cannot be replaced at runtime.
    let unloaded = plan(
        Some(&running_with_certificate(&previous, Some(None))),
        &previous,
    );
    assert_eq!(unloaded.change, ApplyMethod::Reload, "{unloaded:?}");
}

/// Renders a spec with two *raw* servers, `a` and `b`, and then applies the admin states in `overrides`. A raw server
/// is defined in `haproxy_cfg` text. The line of `b` has the keyword `disabled`.
fn raw_config(overrides: &[(&str, AdminState)]) -> RenderedConfig {
    let text = "version: 1\nhaproxy_cfg: |\n  backend app\n    server a 192.0.2.1:80\n    server b 192.0.2.2:80 disabled\n";
    let mut rendered =
        crate::render::render(&load(text).unwrap().spec, &node(), &Sandbox::none()).unwrap();
    for (server, admin) in overrides {
        assert!(rendered.set_admin("app", server, *admin));
    }
    rendered
}

/// `admin_states` are the states that HAProxy reports for the servers `a` and `b`.
fn plan_raw_servers(
    previous: &RenderedConfig,
    admin_states: [u32; 2],
    desired: &RenderedConfig,
) -> Plan {
    let [a, b] = admin_states;
    let rows = [
        format!("1 app 1 a 192.0.2.1 2 {a} 1 - 80"),
        format!("1 app 2 b 192.0.2.2 0 {b} 1 - 80"),
    ];
    let running = RuntimeState {
        applied: Some(AppliedConfig::new(previous).into()),
        ..running("", &[rows[0].as_str(), rows[1].as_str()])
    };
    plan(Some(&running), desired)
}

#[test]
fn raw_server_overrides_are_set_and_cleared_at_runtime() {
    let (no_override, drained) = (raw_config(&[]), raw_config(&[("a", AdminState::Drain)]));
    let maint = raw_config(&[("a", AdminState::Maint)]);
    // The applied configuration, the reported states, the desired configuration, and the expected commands.
    let cases = [
        (
            &no_override,
            [READY, CONFIGURED_MAINT],
            &drained,
            vec!["set server app/a state drain"],
        ),
        (&drained, [DRAIN, CONFIGURED_MAINT], &drained, vec![]),
        (
            &drained,
            [DRAIN, CONFIGURED_MAINT],
            &no_override,
            vec!["set server app/a state ready"],
        ),
        (
            &drained,
            [DRAIN, CONFIGURED_MAINT],
            &maint,
            vec!["set server app/a state maint"],
        ),
        // Without an override, external changes to a raw server are left alone.
        (&no_override, [DRAIN, READY], &no_override, vec![]),
    ];
    for (previous, admin_states, desired, commands) in cases {
        let result = plan_raw_servers(previous, admin_states, desired);
        let steps = result.steps.iter().map(|step| step.command().unwrap());
        let steps: Vec<_> = steps.map(|command| command.to_string()).collect();
        assert_eq!(steps, commands, "{result:#?}");
        assert!(
            result.drift.is_empty() && result.change != ApplyMethod::Reload,
            "{result:#?}"
        );
    }
}

#[test]
fn externally_reverted_override_is_drift() {
    let drained = raw_config(&[("a", AdminState::Drain)]);
    let result = plan_raw_servers(&drained, [READY, CONFIGURED_MAINT], &drained);
    assert_eq!(result.drift, ["app/a is in state ready"]);
    assert_eq!(result.steps.len(), 1);
}

#[test]
fn disabled_raw_server_returns_to_maintenance_when_override_is_removed() {
    let overridden = raw_config(&[("b", AdminState::Drain)]);
    let result = plan_raw_servers(&overridden, [READY, DRAIN], &raw_config(&[]));
    assert!(
        matches!(
            &result.steps[..],
            [Step::SetState {
                state: AdminState::Maint,
                ..
            }]
        ),
        "{result:#?}"
    );
}

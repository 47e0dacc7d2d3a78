use hafleet_model::spec::load;

use crate::dry_run::{DryRun, ServerStates};
use crate::fixture::InProcess;
use crate::render::tests::node;
use crate::render::{AddressFamilies, HaproxyPlatform, RenderError, RenderedConfig, render_on};

fn render_spec(frontend: &str, backend: &str) -> Result<RenderedConfig, RenderError> {
    let text = format!(
        "version: 1
frontends: [{{name: web, binds: [{{port: 80}}], default_backend: app, {frontend}}}]
backends: [{{name: app, resilient: true, health_check: {{type: tcp}}, {backend}}}]"
    );
    let platform = HaproxyPlatform::new(AddressFamilies::Both, None);
    render_on(&load(&text).unwrap().spec, &node(), platform, &InProcess)
}

fn rate_limits(count: usize) -> String {
    let limits = vec!["{requests: 5, per: 1s}"; count];
    format!("rate_limits: [{}]", limits.join(", "))
}

#[test]
fn backend_uses_a_counter_that_its_frontend_leaves_free() {
    let raw = "raw: ['http-request track-sc2 src']";
    for (frontend, backend, counter) in [
        (rate_limits(2), "", 2),
        (format!("{}, {raw}", rate_limits(1)), "", 1),
        (String::new(), raw, 1),
    ] {
        let config = render_spec(&frontend, backend).unwrap();
        let rule = format!("track-sc{counter} be_name");
        assert!(config.body().contains(&rule), "{}", config.body());
    }
}

#[test]
fn counter_conflict_names_its_users_and_a_remedy_that_works() {
    let errors = render_spec(&rate_limits(3), "").unwrap_err().0.0;
    assert_eq!(errors[0].path, "backends[0]");
    let message = &errors[0].message;
    for expected in [
        "sc2 by frontends[0].rate_limits[2]",
        "`retries: {on: [connect]}`",
    ] {
        assert!(message.contains(expected), "{message}");
    }
    let remedy = "retries: {on: [connect]}";
    render_spec(&rate_limits(3), remedy).unwrap();
}

#[test]
fn dry_run_omits_rules_that_depend_on_failures() {
    let config = render_spec("", "max_queue: 5").unwrap();
    let run = DryRun::new(config.body(), "cert.pem", ServerStates::AllInService);
    for keyword in ["track-sc2 be_name", "hafleet_queue"] {
        assert!(
            config.body().contains(keyword) && !run.text.contains(keyword),
            "{keyword}"
        );
    }
}

#[test]
fn explicit_balance_applies_as_written() {
    for (backend, expected) in [("", "roundrobin"), ("balance: leastconn", "leastconn")] {
        let config = render_spec("", backend).unwrap();
        let line = format!("    balance {expected}\n");
        assert!(config.body().contains(&line), "{}", config.body());
    }
}

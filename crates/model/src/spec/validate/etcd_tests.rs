use crate::spec::load;

/// Returns the error paths for a spec with the given `discovery` section and backend `sources`.
fn error_paths(discovery: &str, sources: &str) -> Vec<String> {
    let text = format!(
        "version: 1\n\
         discovery: {discovery}\n\
         frontends:\n\
         - {{name: web, binds: [{{port: 80}}], default_backend: app}}\n\
         - {{name: tcp-in, mode: tcp, binds: [{{port: 81}}], default_backend: db}}\n\
         backends:\n\
         - {{name: app, sources: {sources}}}\n\
         - {{name: db, mode: tcp}}\n"
    );
    let diagnostics = load(&text).err().map(|diagnostics| diagnostics.0);
    let paths = diagnostics
        .into_iter()
        .flatten()
        .map(|diagnostic| diagnostic.path);
    paths.collect()
}

const VALID_CLUSTER: &str =
    "etcd: {endpoints: ['https://192.0.2.10:2379', 'http://[2001:db8::1]:2379/']}";

#[test]
fn valid_etcd_settings_are_accepted() {
    let discovery =
        format!("{{{VALID_CLUSTER}, services: {{prefix: /haproxy-prod, frontend: web}}}}");
    let no_errors: [&str; 0] = [];
    assert_eq!(
        error_paths(&discovery, "[{etcd: {prefix: /apps/web, port: 80}}]"),
        no_errors
    );
}

#[test]
fn frontend_used_by_etcd_services_needs_no_routes_of_its_own() {
    let error_text = |services: &str| {
        let text = format!(
            "version: 1\ndiscovery: {{{VALID_CLUSTER}, services: {{prefix: /haproxy, {services}}}}}\n\
             frontends: [{{name: web, binds: [{{port: 80}}]}}, {{name: tls, binds: [{{port: 443}}]}}]\n"
        );
        load(&text).map_or_else(|diagnostics| diagnostics.to_string(), |_| String::new())
    };
    assert_eq!(error_text("frontend: web, tls_frontend: tls"), "");
    let error = error_text("frontend: web");
    assert!(
        error.contains("frontends[1]: the frontend has no destination")
            && error.contains("`discovery.services.frontend`"),
        "{error}"
    );
}

#[test]
fn each_error_is_reported_at_its_path() {
    for (discovery, sources, path) in [
        ("{}", "[{etcd: {}}]", "backends[0].sources[0].etcd"),
        ("{etcd: {endpoints: []}}", "[]", "discovery.etcd.endpoints"),
        (
            "{etcd: {endpoints: ['192.0.2.1:2379']}}",
            "[]",
            "discovery.etcd.endpoints[0]",
        ),
        (
            "{etcd: {endpoints: ['http://u@h/x']}}",
            "[]",
            "discovery.etcd.endpoints[0]",
        ),
        (
            "{services: {prefix: /haproxy-prod}}",
            "[]",
            "discovery.services",
        ),
    ] {
        assert_eq!(error_paths(discovery, sources), [path]);
    }
    // The remaining cases have a valid etcd cluster.
    let any_valid_setting = "max_shrink: 50";
    for (settings, sources, path) in [
        (
            "services: {prefix: haproxy}",
            "[]",
            "discovery.services.prefix",
        ),
        ("services: {prefix: /}", "[]", "discovery.services.prefix"),
        (
            "services: {prefix: /a, frontend: nowhere}",
            "[]",
            "discovery.services.frontend",
        ),
        (
            "services: {prefix: /a, tls_frontend: tcp-in}",
            "[]",
            "discovery.services.tls_frontend",
        ),
        (
            "services: {prefix: /a, domain_suffix: ' .x'}",
            "[]",
            "discovery.services.domain_suffix",
        ),
        (
            any_valid_setting,
            "[{etcd: {prefix: a}}]",
            "backends[0].sources[0].etcd.prefix",
        ),
        (
            any_valid_setting,
            "[{etcd: {port: 0}}]",
            "backends[0].sources[0].etcd.port",
        ),
        (
            any_valid_setting,
            "[{etcd: {weight: 257}}]",
            "backends[0].sources[0].etcd.weight",
        ),
    ] {
        assert_eq!(
            error_paths(&format!("{{{VALID_CLUSTER}, {settings}}}"), sources),
            [path]
        );
    }
}

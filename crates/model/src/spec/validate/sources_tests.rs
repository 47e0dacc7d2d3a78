use crate::spec::load;

/// Returns the error paths for a spec with the given `discovery` section and backend `sources`.
fn error_paths(discovery: &str, sources: &str) -> Vec<String> {
    let text = format!(
        "version: 1\ndiscovery: {discovery}\nbackends:\n- {{name: app, sources: {sources}}}\n"
    );
    let diagnostics = load(&text).err().map(|diagnostics| diagnostics.0);
    let paths = diagnostics
        .into_iter()
        .flatten()
        .map(|diagnostic| diagnostic.path);
    paths.collect()
}

const NO_ERRORS: [&str; 0] = [];

#[test]
fn valid_sources_are_accepted() {
    let sources = "[
        {ec2: {security_groups: [sg-1], tags: {App: shop}, port: 80, roles: ['arn:aws:iam::123456789012:role/x']}},
        {dns: {name: app.internal., port: 80, resolvers: ['192.0.2.53', '[2001:db8::1]:5353']}},
        {dns: {name: _http._tcp.app, record: srv}},
        {kubernetes: {cluster: blue, namespace: shop, service: web, port: http, via: pods}},
        {kubernetes: {cluster: blue, namespace: shop, service: web, port: 80}},
        {kubernetes: {cluster: blue, namespace: shop, service: web, node_address: ExternalIP,
          node_selector: {node-role.kubernetes.io/worker: '', edge: 'true'}}},
        {docker: {}}, {file: {path: /etc/servers.json}}]";
    assert_eq!(error_paths("{}", sources), NO_ERRORS);
}

#[test]
fn each_error_is_reported_at_its_path() {
    let prefix = "backends[0].sources[0]";
    for (source, path) in [
        ("{ec2: {port: 80}}", "ec2"),
        ("{ec2: {vpc: v}}", "ec2"),
        ("{ec2: {vpc: v, port: 0}}", "ec2.port"),
        ("{ec2: {vpc: v, port: 80, weight: 257}}", "ec2.weight"),
        ("{ec2: {vpc: v, port: 80, roles: [admin]}}", "ec2.roles[0]"),
        (
            "{ec2: {port: 80, filters: {image-id: []}}}",
            "ec2.filters.image-id",
        ),
        ("{dns: {name: app}}", "dns"),
        ("{dns: {name: 'a b', port: 80}}", "dns.name"),
        ("{file: {path: servers.json}}", "file.path"),
        ("{docker: {weight: 300}}", "docker.weight"),
        (
            "{kubernetes: {cluster: a, namespace: ../b, service: c}}",
            "kubernetes.namespace",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, port: '80'}}",
            "kubernetes.port",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, weight: 300}}",
            "kubernetes.weight",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, node_selector: {pool: 'a,b'}}}",
            "kubernetes.node_selector",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, node_selector: {'!pool': ''}}}",
            "kubernetes.node_selector",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, via: pods, node_selector: {a: b}}}",
            "kubernetes.node_selector",
        ),
        (
            "{kubernetes: {cluster: a, namespace: b, service: c, via: pods, node_address: InternalIP}}",
            "kubernetes.node_address",
        ),
    ] {
        assert_eq!(
            error_paths("{}", &format!("[{source}]")),
            [format!("{prefix}.{path}")],
            "{source}"
        );
    }
}

#[test]
fn discovery_settings_are_range_checked() {
    for (discovery, path) in [
        ("{poll_interval: 100ms}", "discovery.poll_interval"),
        ("{max_shrink: 101}", "discovery.max_shrink"),
        ("{shrink_confirm: 0}", "discovery.shrink_confirm"),
    ] {
        assert_eq!(error_paths(discovery, "[]"), [path]);
    }
}

#[test]
fn duplicate_source_is_rejected() {
    let source = "{docker: {}}";
    assert_eq!(
        error_paths("{}", &format!("[{source}, {source}]")),
        ["backends[0].sources[1]"]
    );
}

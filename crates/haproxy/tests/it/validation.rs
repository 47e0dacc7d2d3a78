//! Rendered configurations are validated with `haproxy -c`. Each HAProxy error is mapped to the spec field at fault.

use hafleet_haproxy::{Binary, CheckError, Proxy, Version};
use hafleet_model::spec::{Diagnostic, load};

use crate::harness::{Home, apply_err, render_spec, sandboxed};

/// Returns the errors that HAProxy reports for `spec`. Panics if `spec` is valid.
async fn check_errors(proxy: &Proxy, spec: &str) -> Vec<Diagnostic> {
    match proxy.check(&render_spec(proxy, spec)).await {
        Err(CheckError::Invalid(diagnostics)) => diagnostics.0,
        other => panic!("{other:?}"),
    }
}

/// Builds a spec with one frontend and one backend. Each argument has extra YAML fields for that section, and is either
/// empty or starts with a comma, such as `", maxconn: 10"`.
fn spec(frontend_fields: &str, backend_fields: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: app{frontend_fields}}}\n\
         backends:\n- {{name: app{backend_fields}}}\n"
    )
}

#[test]
fn every_spec_feature_passes_haproxy_check() {
    sandboxed(async || {
        let (home, proxy) = Home::with_proxy().await;
        home.write_certificate("a.pem", "a");
        let algorithms = [
            "roundrobin",
            "static-rr",
            "leastconn",
            "first",
            "source",
            "uri depth 2",
            "url_param id",
            "hdr(X-User)",
            "random(3)",
            "rdp-cookie",
        ];
        let mut specs: Vec<_> = algorithms
            .iter()
            .map(|name| spec("", &format!(", balance: {name}")))
            .collect();
        let frontend_fields = [
            ", maxconn: 10, timeouts: {client: 1s, http_request: 2s, http_keep_alive: 3s}",
            ", raw: ['http-request deny if { path /x }', 'option forwardfor']",
            ", rate_limits: [{requests: 1, per: 1s}]",
            ", access: [{methods: [DELETE, PROPFIND], deny: all}]",
            ", redirects: [{prefix: 'https://x/it''s', host: x, code: 307}, {location: /y, path_prefix: /x, code: 303}]",
        ];
        specs.extend(frontend_fields.iter().map(|fields| spec(fields, "")));
        let backend_fields = [
            ", health_check: {type: http, path: '/it''s?a=$b%', method: OPTIONS, host: 'x%y', expect_status: '200,301-302', rise: 1, fall: 9, port: 1, interval: 500ms}",
            ", health_check: {type: tcp}, timeouts: {connect: 1s, server: 2s, queue: 3s, check: 4s, tunnel: 1h}",
            ", cookie: {name: S, secure: true, httponly: false, maxidle: 30m, maxlife: 8h}",
            ", servers: [{name: a, address: ::1, port: 1, weight: 0, backup: true, maxconn: 3}]",
            ", servers: [{name: a, address: ::1, port: 1, tls: {}}], health_check: {type: http}",
            ", servers: [{name: a, address: ::1, port: 1, tls: {ca: a.pem, server_name: x.y}}]",
        ];
        specs.extend(backend_fields.iter().map(|fields| spec("", fields)));
        specs.push(spec("", "").replace(
            "{port: 8080}",
            "{port: 1, address: node}, {port: 2, address: 127.0.0.9}, {port: 3, address: ::1}, {port: 4, address: '::', accept_proxy: true}, \
             {port: 5, tls: {certificates: [a.pem], alpn: [h2], min_version: TLSv1.0, client_ca: a.pem}}",
        ));
        specs.push(spec(
            ", mode: tcp",
            ", mode: tcp, health_check: {type: http}",
        ));
        specs.push("version: 1\nglobal: {maxconn: 9, threads: 1, user: root, group: root, hard_stop_after: 1h, close_spread_time: 10s}\ndefaults: {maxconn: 5}\n".into());

        for text in specs {
            let result = proxy.check(&render_spec(&proxy, &text)).await;
            if matches!(&result, Err(error) if error.to_string().contains("unable to load @system-ca"))
            {
                eprintln!("skipped: this HAProxy build cannot find the system CAs");
                continue;
            }
            let warnings = result.unwrap_or_else(|error| {
                panic!("{error}\n{text}\n{}", render_spec(&proxy, &text).body())
            });
            assert_eq!(warnings, [], "{text}");
        }
    });
}

#[test]
fn each_haproxy_error_maps_to_its_spec_path() {
    sandboxed(async || {
        let (home, proxy) = Home::with_proxy().await;
        // Each case is an invalid spec, the spec path of its error, and a fragment of the message.
        let cases = [
            (
                spec(", raw: ['option httplog', 'nonsense here']", ""),
                "frontends[0].raw[1]",
                "nonsense",
            ),
            (
                spec("", ", raw: ['option \"open']"),
                "backends[0].raw[0]",
                "unmatched quote",
            ),
            (
                spec("", ", balance: uri deep 2"),
                "backends[0].balance",
                "deep",
            ),
            (
                format!("{}raw: |\n  backend x\n    nonsense\n", spec("", "")),
                "raw",
                "`nonsense`",
            ),
            (
                "version: 1\nhaproxy_cfg: |\n  frontend f\n    bend :80\n".to_owned(),
                "haproxy_cfg",
                "line 2: ",
            ),
            (
                "version: 1\ntemplate: |\n  frontend {{ node.id }}\n    bend :80\n".to_owned(),
                "template",
                "`bend :80`",
            ),
            (
                spec(
                    "",
                    ", servers: [{name: a, address: ::1, port: 1, tls: {ca: none.pem}}]",
                ),
                "backends[0].servers[0]",
                "none.pem",
            ),
        ];
        for (text, path, message_fragment) in cases {
            let diagnostics = check_errors(&proxy, &text).await;
            let diagnostic_at_path = diagnostics
                .iter()
                .find(|diagnostic| diagnostic.path == path);
            assert!(
                diagnostic_at_path
                    .is_some_and(|diagnostic| diagnostic.message.contains(message_fragment)),
                "{path} {message_fragment}: {diagnostics:#?}"
            );
            let located = load(&text)
                .unwrap()
                .locate(diagnostic_at_path.unwrap().clone());
            assert!(located.line.is_some(), "{path} has a line in the spec");
        }

        let mut entries = std::fs::read_dir(home.path()).unwrap().flatten();
        assert!(
            entries.all(|entry| !entry
                .file_name()
                .to_string_lossy()
                .starts_with("candidate-")),
            "a temporary file of the check was left behind"
        );
    });
}

#[test]
fn error_without_line_number_maps_to_the_section_it_names() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        let diagnostics =
            check_errors(&proxy, &spec(", raw: ['use_backend nope if TRUE']", "")).await;
        assert_eq!(diagnostics[0].path, "frontends[0]", "{diagnostics:#?}");
        assert!(diagnostics[0].message.contains("nope"));
    });
}

#[test]
fn warnings_do_not_fail_the_check() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        // HAProxy warns that `option httplog` is meant for frontends, and that the server's hostname is unresolvable.
        let text = spec(
            "",
            ", raw: ['option httplog'], servers: [{name: a, address: no.such.invalid, port: 1}]",
        );
        let diagnostics = proxy.check(&render_spec(&proxy, &text)).await.unwrap();
        assert!(
            diagnostics
                .iter()
                .any(|diagnostic| diagnostic.path == "backends[0].servers[0]"),
            "{diagnostics:#?}"
        );
    });
}

#[test]
fn line_numbers_refer_to_the_users_text_not_the_rendered_file() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        let text = "version: 1\nhaproxy_cfg: |\n  backend app\n  backend app\n";
        let diagnostics = check_errors(&proxy, text).await;
        let message = &diagnostics[0].message;
        assert!(message.starts_with("line 2: "), "{message}");
        assert!(message.ends_with("declared at line 1."), "{message}");
    });
}

#[test]
fn rejected_configuration_is_not_applied() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let error = apply_err(&mut proxy, &spec(", raw: [nonsense]", "")).await;
        assert!(
            error.is_permanent() && error.to_string().contains("frontends[0].raw[0]"),
            "{error}"
        );
        assert!(!home.path().join("haproxy.cfg").exists());
        assert_eq!(proxy.applied_revision(), None);
    });
}

#[tokio::test]
async fn finds_installed_binary() {
    let binary = Binary::find(None).await.unwrap();
    assert!(binary.version >= Version::OLDEST);
}

//! The maintenance of a backend or host.

use hafleet_model::overrides::MaintenanceRules;
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::load;

use crate::harness::{Home, revision, sandboxed};
use crate::web::{echo_backends, get};

#[test]
fn maintenance_serves_the_error_page_without_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let text = format!(
            "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], forwarded: {{trusted: [127.0.0.1]}}, default_backend: app, \
             error_pages: {{'503': back soon}}, routes: [{{host: shop, backend: shop, cors: {{origins: ['*']}}}}, {{path: /fixed, respond: {{}}}}, \
             {{path: /tcp, backend: tcp, request_headers: {{set: {{Host: inner}}}}}}, {{path: /inner, backend: app, \
             request_headers: {{set: {{Host: inner}}}}}}]}}\n{}",
            echo_backends(&[
                ("app", ""),
                ("shop", ""),
                (
                    "tcp",
                    "raw: [tcp-request content accept, http-request allow]"
                )
            ])
            .await
        );
        let mut spec = load(&text).unwrap().spec;
        proxy
            .apply(&proxy.render(&spec).unwrap(), revision(1))
            .await
            .unwrap();
        let mut set = async |targets: &[(&str, &str)]| {
            let rules = |network: &str| MaintenanceRules {
                retry_after_seconds: 90,
                except_networks: [network.parse().unwrap()].into(),
            };
            spec.maintenance = targets
                .iter()
                .map(|(target, network)| (target.parse().unwrap(), rules(network)))
                .collect();
            let applied = proxy
                .apply(&proxy.render(&spec).unwrap(), revision(1))
                .await
                .unwrap();
            assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        };
        let send = async |url, client| get(url, &[&format!("X-Forwarded-For: {client}")]).await;

        set(&[("backend:shop", "10.0.0.0/8"), ("host:blog", "10.1.0.0/16")]).await;
        let response = send("shop/", "192.0.2.1").await;
        assert_eq!(
            (
                response.status,
                response.header("retry-after"),
                response.body.as_str()
            ),
            (503, Some("90"), "back soon")
        );
        for (url, client, expected) in [
            ("shop/", "2001:db8::1", 503),
            ("shop/", "10.1.0.1", 200),
            ("shop/", "10.2.0.1", 200),
            ("BLOG.:8080/", "10.2.0.1", 503),
            ("blog/inner", "10.2.0.1", 503),
            ("blog/tcp", "10.2.0.1", 503),
            ("blog/fixed", "10.2.0.1", 503),
            ("blog/", "10.1.0.1", 200),
            ("blog2/", "192.0.2.1", 200),
        ] {
            let response = send(url, client).await;
            assert_eq!(
                (response.status, response.header("retry-after").is_some()),
                (expected, expected == 503),
                "{url} {client}"
            );
        }

        let cross_origin = get("shop/", &["Origin: https://app.example"]).await;
        assert_eq!(
            (
                cross_origin.status,
                cross_origin.header("access-control-allow-origin")
            ),
            (503, Some("*"))
        );

        set(&[]).await;
        for url in ["shop/", "blog/"] {
            assert_eq!(send(url, "192.0.2.1").await.status, 200, "{url}");
        }
    });
}

/// `show map` omits a map that so many backends use.
#[test]
fn many_backends_need_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let unused = Vec::from_iter((0..400).map(|number| format!("- {{name: unused{number}}}\n")));
        let text = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
             - {{name: app, raw: [http-request return]}}\n{}",
            unused.concat()
        );
        let mut spec = load(&text).unwrap().spec;
        let rules = MaintenanceRules {
            retry_after_seconds: 90,
            except_networks: [].into(),
        };
        let planned = [("backend:app".parse().unwrap(), rules)];
        for (maintenance, method, status) in [
            (&[][..], ApplyMethod::Start, 200),
            (&[], ApplyMethod::Nothing, 200),
            (&planned, ApplyMethod::Runtime, 503),
            (&[], ApplyMethod::Runtime, 200),
        ] {
            spec.maintenance = maintenance.iter().cloned().collect();
            let applied = proxy
                .apply(&proxy.render(&spec).unwrap(), revision(1))
                .await
                .unwrap();
            assert_eq!(applied.change, method, "{applied:?}");
            assert_eq!(get("a/", &[]).await.status, status);
        }
    });
}

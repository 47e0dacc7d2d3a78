//! Tests that an expanded spec has no presets, and means the same as the original.

use super::*;
use crate::spec::EXAMPLES;

const SPEC: &str = "version: 1
defaults: {resilient: true}
frontends:
- name: web
  https: {issuers: [{name: own, directory: 'https://ca.example/dir'}]}
  forwarded: false
  routes: [{host: www.example.com, backend: app}]
backends:
- {name: app, health_check: {type: http}, timeouts: {server: 5s}, servers: [10.0.1.11:3000]}
- {name: plain, resilient: false}
teams: [{name: shop, frontend: web, hosts: [shop.example.com], networks: [10.0.0.0/8]}]
";
const PART: &str = "version: 1
part: shop/cart
routes: [{host: shop.example.com, backend: shop.cart}]
backends: [{name: shop.cart, resilient: true, health_check: {type: tcp}, servers: [10.0.2.11:3000]}]
";

fn merged<'a>(spec: &str, parts: impl IntoIterator<Item = &'a str>) -> LoadedSpec {
    let parts = parts
        .into_iter()
        .map(|text| Arc::new(load_part(text).unwrap()));
    load(spec).unwrap().with_parts(parts).unwrap()
}

/// Asserts that `expanded` configures the same frontends, certificates and backends as `original`.
fn assert_equivalent(original: &Spec, expanded: &ExpandedSpec) {
    let after = merged(&expanded.spec, expanded.parts.values().map(String::as_str)).spec;
    assert_eq!(json!(after.frontends), json!(original.frontends));
    assert_eq!(
        (&after.certificates, &after.teams),
        (&original.certificates, &original.teams)
    );
    for (new, old) in after.backends.iter().zip(&original.backends) {
        let settings = [after.resilience(new), original.resilience(old)].map(|mut settings| {
            settings
                .retries
                .iter_mut()
                .for_each(|retries| retries.redispatch = true);
            settings
        });
        assert_eq!(settings[0], settings[1]);
    }
}

#[test]
fn spec_and_parts_lose_their_presets_and_keep_their_meaning() {
    let loaded = merged(SPEC, [PART]);
    let expanded = loaded.expand().unwrap();
    assert_equivalent(&loaded.spec, &expanded);
    assert_eq!(expanded.newer_fields, []);
    for text in expanded.parts.values().chain([&expanded.spec]) {
        assert!(
            !text.contains("resilient") && text.contains("fail_open"),
            "{text}"
        );
    }
}

#[test]
fn examples_keep_their_meaning() {
    for example in EXAMPLES {
        let loaded = load(example.spec).unwrap();
        assert_equivalent(&loaded.spec, &loaded.expand().unwrap());
    }
}

#[test]
fn text_without_presets_is_unchanged() {
    let text = "version: 1 # note\nbackends: [{name: app}]\n";
    assert_eq!(load(text).unwrap().expand().unwrap().spec, text);
}

#[test]
fn other_new_fields_are_named() {
    let spec = SPEC.replace(
        "name: plain,",
        "name: plain, proto: h2, websocket_proto: h1,",
    );
    let part = format!(
        "{PART}redirects: [{{host: shop.example.com, path: /a, location: /b, keep_query: true}}]"
    );
    let fields = merged(&spec, [part.as_str()])
        .expand()
        .unwrap()
        .newer_fields;
    let expected = json!([
        {"part": null, "field": "backends[].websocket_proto"},
        {"part": "shop/cart", "field": "redirects[].keep_query"},
    ]);
    assert_eq!(json!(fields), expected);
}

#[test]
fn resilient_stays_where_fields_would_override_raw_lines() {
    let loaded = merged(
        &SPEC.replace("name: app,", "name: app, raw: [retries 7],"),
        [],
    );
    let expanded = loaded.expand().unwrap();
    assert_eq!(expanded.resilient_backends, ["app"]);
    assert_equivalent(&loaded.spec, &expanded);
}

#[test]
fn frontend_with_only_team_certificates_has_no_long_form() {
    let spec = SPEC.replace("  routes: [{host: www.example.com, backend: app}]\n", "");
    let error = merged(&spec, [PART]).expand().unwrap_err().to_string();
    assert!(error.contains("no valid form without presets"), "{error}");
}

use crate::spec::load;

/// Returns the errors in the `dns` section, each formatted as `PATH MESSAGE`.
fn errors(dns: &str) -> Vec<String> {
    let text = format!("version: 1\ndns: {{{dns}}}\n");
    let diagnostics = load(&text).err().map(|diagnostics| diagnostics.0);
    let messages = diagnostics
        .into_iter()
        .flatten()
        .map(|diagnostic| format!("{} {}", diagnostic.path, diagnostic.message));
    messages.collect()
}

/// Returns the errors for one record with `fields`. Adds a default `zone` and `name` unless `fields` sets them.
fn record_errors(fields: &str) -> Vec<String> {
    let zone = match fields.starts_with("zone: ") {
        true => "",
        false => "zone: example.com, ",
    };
    let name = match fields.starts_with("name: ") || fields.contains(", name: ") {
        true => "",
        false => "name: www.example.com, ",
    };
    errors(&format!("records: [{{{zone}{name}{fields}}}]"))
}

#[test]
fn valid_records_are_accepted() {
    for fields in [
        "ttl: 30s",
        "name: '*.Example.com.'",
        "zone: Z0123ABC, name: anything.test",
        "routing: multivalue, health_check: {port: 80, path: /up, interval: 30s}",
        "routing: {failover: {primary: [a]}}, health_check: {port: 80}",
        "aliases: [{name: shop.example.com}, {name: example.com, type: alias}]",
        "provider: {rfc2136: {server: '192.0.2.1:53', key: fleet}}",
    ] {
        assert_eq!(record_errors(fields), [""; 0], "{fields}");
    }
}

#[test]
fn each_error_is_reported_at_its_field_path() {
    let rfc2136 = "provider: {rfc2136: {server: '192.0.2.1:53'}}";
    for (fields, path_and_message) in [
        ("zone: 'a b'", "zone \"a b\" is not a valid zone"),
        (
            "name: www.example.org",
            "name \"www.example.org\" is not in the zone",
        ),
        (
            "name: xexample.com",
            "name \"xexample.com\" is not in the zone",
        ),
        (
            "name: a..example.com",
            "name \"a..example.com\" is not a valid DNS name",
        ),
        (
            "name: 'a.*.example.com'",
            "name \"a.*.example.com\" is not a valid DNS name",
        ),
        (
            "name: wildcard.example.com",
            "name \"wildcard\" is reserved",
        ),
        (
            "name: _hafleet.example.com",
            "name \"_hafleet\" is reserved",
        ),
        ("ttl: 0s", "ttl 0ms is not a valid TTL"),
        ("ttl: 1500ms", "ttl 1500ms is not a valid TTL"),
        ("ttl: 8d", "ttl 8d is not a valid TTL"),
        ("addresses: []", "addresses list at least one"),
        ("addresses: [public, public]", "addresses list at least one"),
        ("min_published: 0", "min_published 0 is not allowed"),
        (
            "routing: {failover: {primary: [a]}}",
            "routing failover requires `health_check`",
        ),
        (
            "routing: {failover: {primary: []}}, health_check: {port: 80}",
            "routing.failover.primary the list is empty",
        ),
        (
            "health_check: {port: 80}",
            "health_check a health check has no effect with routing simple",
        ),
        (
            "routing: weighted, health_check: {port: 0}",
            "health_check.port 0 is not a valid port",
        ),
        (
            "routing: weighted, health_check: {port: 1, path: up}",
            "health_check.path the path must start with /",
        ),
        (
            "routing: weighted, health_check: {port: 1, interval: 20s}",
            "health_check.interval 20s is not allowed",
        ),
        (
            "routing: weighted, health_check: {port: 1, fall: 11}",
            "health_check.fall 11 is out of range",
        ),
        (
            "aliases: [{name: example.com}]",
            "aliases[0].type a CNAME cannot",
        ),
        (
            "aliases: [{name: a.example.org}]",
            "aliases[0].name \"a.example.org\" is not in",
        ),
        (
            "aliases: [{name: WWW.example.com}]",
            "aliases[0].name \"WWW.example.com\" is already published in this zone by dns.records[0].name",
        ),
        (
            &rfc2136.replace(":53", ":0"),
            "provider.rfc2136.server 0 is not a valid port",
        ),
        (
            &format!("routing: weighted, {rfc2136}"),
            "routing only Route 53",
        ),
        (
            &format!("{rfc2136}, aliases: [{{name: a.example.com, type: alias}}]"),
            "aliases[0].type only Route 53",
        ),
    ] {
        let messages = record_errors(fields);
        let expected = format!("dns.records[0].{path_and_message}");
        assert!(
            messages.len() == 1 && messages[0].starts_with(&expected),
            "{fields}: {messages:?}"
        );
    }
}

/// In a record, `addresses: [moving]` publishes the VIPs. The spec defines the VIPs in a top-level section, which is
/// also called `addresses`.
#[test]
fn vip_record_needs_a_vip_and_allows_no_other_addresses_or_routing() {
    let error_text = |record: &str, vips: &str| {
        let record = format!("{{zone: Z1, name: www.example.com, {record}}}");
        let text = format!("version: 1\ndns: {{records: [{record}]}}\naddresses: [{vips}]\n");
        load(&text).map_or_else(|diagnostics| diagnostics.to_string(), |_| String::new())
    };
    let address = "{ip: 192.0.2.10}";
    assert_eq!(error_text("addresses: [moving]", address), "");
    assert!(error_text("addresses: [moving]", "").contains("has no VIP"));
    for record in [
        "addresses: [moving, public]",
        "addresses: [moving], routing: weighted",
    ] {
        assert!(
            error_text(record, address).contains("cannot be combined"),
            "{record}"
        );
    }
}

#[test]
fn name_must_be_unique_per_zone() {
    let error_count = |zones: [&str; 2]| {
        let record = |zone: &str| format!("{{zone: {zone}, name: www.example.com}}");
        errors(&format!("records: [{}]", zones.map(record).join(", "))).len()
    };
    assert_eq!(error_count(["Z1", "Z2"]), 0);
    assert_eq!(error_count(["Z1", "/hostedzone/Z1"]), 1);
    assert_eq!(error_count(["example.com", "Example.com."]), 1);
}

#[test]
fn lease_ttl_and_request_rate_are_range_checked() {
    for (dns, path) in [
        ("lease_ttl: 19s", "dns.lease_ttl"),
        ("lease_ttl: 11m", "dns.lease_ttl"),
        ("requests_per_second: 0", "dns.requests_per_second"),
    ] {
        assert!(errors(dns)[0].starts_with(path), "{dns}");
    }
    assert_eq!(errors("lease_ttl: 20s"), [""; 0]);
}

#[test]
fn examples_in_the_manual_are_valid() {
    let manual = include_str!("../../../../../docs/src/dns.md");
    let blocks = manual.split("```yaml\n").skip(1);
    let examples: Vec<_> = blocks
        .filter_map(|block| block.split("```").next())
        .filter(|example| example.contains("\ndns:"))
        .collect();
    assert!(examples.len() > 2);
    for example in examples {
        let result = load(example);
        assert!(result.is_ok(), "{example}{:?}", result.err());
    }
}

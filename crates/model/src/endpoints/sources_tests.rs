//! Tests of the records of sources: their lookup, expiry, serialization and merging.

use std::net::IpAddr;

use super::*;
use crate::endpoints::STATIC_SOURCE;
use crate::spec;

/// Returns a spec with one backend, which has a file source for each letter of `paths`.
fn spec_with(backend: &str, paths: &str) -> Spec {
    let sources = paths
        .chars()
        .map(|path| format!("{{file: {{path: /{path}}}}}"));
    let sources = sources.collect::<Vec<_>>().join(", ");
    let text = format!("version: 1\nbackends: [{{name: {backend}, sources: [{sources}]}}]");
    spec::load(&text).unwrap().spec
}

fn server(number: u16) -> Endpoint {
    let [high, low] = number.to_be_bytes();
    Endpoint {
        name: format!("s{number}"),
        address: IpAddr::from([10, 0, high, low]),
        port: 80,
        weight: 100,
        zone: None,
        source: "file /a".into(),
    }
}

/// Returns the endpoints that `leader` writes at `now_ms`, if the backend `app` uses only `path`, which lists `servers`.
fn write(
    previous: &Endpoints,
    leader: &str,
    now_ms: i64,
    path: &str,
    servers: &[u16],
) -> Endpoints {
    let spec = spec_with("app", path);
    let ids = SourceId::of_backend(&spec, &spec.backends[0]);
    let mut record = SourceRecord::default();
    record.extend(SourceRecord {
        servers: servers.iter().copied().map(server).collect(),
        ..SourceRecord::default()
    });
    let mut endpoints = Endpoints {
        backends: [("app".to_owned(), record.servers.clone())].into(),
        sources: [(ids[0].clone(), record)].into(),
        backend_sources: [("app".to_owned(), ids)].into(),
        ..Endpoints::default()
    };
    endpoints.succeed(previous, &leader.parse().unwrap(), now_ms);
    assert_eq!(Endpoints::parse(&endpoints.body()).unwrap(), endpoints);
    endpoints
}

fn first_write(servers: &[u16]) -> Endpoints {
    write(&Endpoints::default(), "lb1", 0, "a", servers)
}

fn names(endpoints: &Endpoints, backend: &str, paths: &str) -> String {
    let spec = spec_with(backend, paths);
    let servers = endpoints.servers_of(&spec, &spec.backends[0]);
    let names: Vec<_> = servers.iter().map(|server| server.name.as_str()).collect();
    names.join(" ")
}

#[test]
fn servers_are_found_by_source_under_any_backend_name() {
    let endpoints = write(&first_write(&[1]), "lb1", 0, "b", &[2]);
    assert_eq!(names(&endpoints, "app", "b"), "s2");
    assert_eq!(names(&endpoints, "renamed", "b"), "s2");
    assert_eq!(names(&endpoints, "renamed", "a"), "s1");
    assert_eq!(names(&endpoints, "renamed", "ab"), "s1 s2");
    // `/a` is only remembered, and `/c` has never responded, so `app` keeps its previous servers.
    assert_eq!(names(&endpoints, "app", "a"), "s1 s2");
    assert_eq!(names(&endpoints, "app", "c"), "s2");
    assert_eq!(names(&endpoints, "app", "ac"), "s1 s2");
    assert_eq!(names(&endpoints, "renamed", "c"), "");
}

#[test]
fn source_that_defaults_to_the_backend_name_is_not_shared() {
    for (source, is_shared) in [
        ("docker: {}", false),
        ("docker: {label: web}", true),
        ("etcd: {}", false),
        ("etcd: {prefix: /web/}", true),
    ] {
        let text = format!(
            "version: 1\ndiscovery: {{etcd: {{endpoints: ['http://192.0.2.1:2379']}}}}\n\
             backends: [{{name: a, sources: [{{{source}}}]}}, {{name: b, sources: [{{{source}}}]}}]"
        );
        let spec = spec::load(&text).unwrap().spec;
        let [a, b] = [0, 1].map(|index| SourceId::of_backend(&spec, &spec.backends[index]));
        assert_eq!(a == b, is_shared, "{source}");
    }
}

#[test]
fn unused_source_is_remembered_for_an_hour() {
    let mut endpoints = first_write(&[1]);
    for (now_ms, expected) in [(500, "s1"), (REMEMBER_MS, "s1"), (REMEMBER_MS + 500, "")] {
        endpoints = write(&endpoints, "lb1", now_ms, "b", &[2]);
        assert_eq!(names(&endpoints, "other", "a"), expected, "{now_ms}");
    }
}

#[test]
fn oldest_remembered_source_is_dropped_at_the_size_limit() {
    let many: Vec<u16> = (0..12_000).collect();
    let endpoints = write(&first_write(&many), "lb1", 1, "b", &many);
    let endpoints = write(&endpoints, "lb1", 2, "c", &[1]);
    assert_eq!(names(&endpoints, "other", "a"), "");
    assert_ne!(names(&endpoints, "other", "b"), "");
}

#[test]
fn body_lists_each_server_once_where_older_agents_read_it() {
    let body = first_write(&[1]).body();
    assert_eq!(body.matches("10.0.0.1").count(), 1, "{body}");
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(json["version"], 1);
    assert_eq!(json["backends"]["app"][0]["address"], "10.0.0.1");

    let error = Endpoints::parse(&body.replace("[0]", "[7]")).unwrap_err();
    assert!(error.to_string().contains("index 7"), "{error}");
}

fn merged(winner: &Endpoints, lost: &[&Endpoints]) -> Endpoints {
    let mut merged = winner.clone();
    for &lost in lost {
        merged.merge_lost(lost.clone());
        assert!(
            !merged.merge_lost(lost.clone()),
            "a second merge changes nothing"
        );
    }
    merged
}

#[test]
fn newer_record_wins_on_either_side_of_a_fork() {
    let common = first_write(&[1, 2]);
    let unchanged = write(&common, "lb2", 0, "a", &[1, 2]);
    let changed = write(&common, "lb1", 0, "a", &[2, 3]);
    assert_eq!(names(&merged(&unchanged, &[&changed]), "app", "a"), "s2 s3");
    assert_eq!(names(&merged(&changed, &[&unchanged]), "app", "a"), "s2 s3");

    let other_source = write(&common, "lb1", 0, "b", &[7]);
    assert_eq!(
        names(&merged(&unchanged, &[&other_source]), "app", "b"),
        "s7"
    );
}

#[test]
fn concurrent_records_are_united_until_the_next_response() {
    let common = first_write(&[1]);
    let left = write(&common, "lb1", 0, "a", &[2]);
    let right = write(&common, "lb2", 0, "a", &[3]);
    let after_left = write(&left, "lb3", 0, "a", &[4]);
    let united = merged(&left, &[&right, &after_left]);
    assert_eq!(names(&united, "app", "a"), "s2 s3 s4");

    let next = write(&united, "lb1", 0, "a", &[4]);
    assert_eq!(
        names(&merged(&next, &[&right, &after_left]), "app", "a"),
        "s4"
    );
}

#[test]
fn revision_of_an_older_agent_is_not_overridden_by_a_lost_one() {
    let lost = first_write(&[1]);
    let older = Endpoints {
        backends: [("app".to_owned(), vec![server(2)])].into(),
        ..Endpoints::default()
    };
    let older = merged(&older, &[&lost]);
    assert_eq!(names(&older, "app", "a"), "s2");
    let upgraded = write(&older, "lb2", 0, "a", &[2]);
    assert_eq!(names(&merged(&upgraded, &[&lost]), "app", "a"), "s2");
}

#[test]
fn leader_without_any_response_does_not_empty_a_backend() {
    let lost = first_write(&[1]);
    let waiting = Endpoints {
        backends: [("app".to_owned(), Vec::new())].into(),
        backend_sources: lost.backend_sources.clone(),
        ..Endpoints::default()
    };
    let copy = Endpoint {
        source: STATIC_SOURCE.into(),
        ..server(2)
    };
    let switching = Endpoints {
        backends: [("other".to_owned(), vec![copy])].into(),
        ..Endpoints::default()
    };
    for winner in [waiting, switching] {
        let winner = Endpoints::parse(&winner.body()).unwrap();
        assert_eq!(names(&merged(&winner, &[&lost]), "app", "a"), "s1");
    }
}

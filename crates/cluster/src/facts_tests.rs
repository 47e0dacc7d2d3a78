//! Tests how [`Facts`] (a node's report and more) are gossiped. [`NodeReport`] explains released names such as `paces`.

use hafleet_model::report::{
    ApplyMethod, BackendPerformance, CanaryState, ClockOffset, DegradedBackend,
    ExpiringCertificate, ProxyFailures, StallReason, UncoveredHosts,
};
use hafleet_model::spec::{MovingAddress, NodeAddress};
use hafleet_model::{FleetId, Revision};
use proptest::prelude::*;

use super::*;

const GENERATION: u64 = 3;

fn address() -> SocketAddr {
    "10.0.0.1:4433".parse().unwrap()
}

fn decode(values: &BTreeMap<String, String>) -> Result<Facts, FactsError> {
    from_gossip(
        "lb1",
        GENERATION,
        address(),
        values
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str())),
    )
}

/// Returns facts in which nearly every field has a non-default value.
fn full_facts() -> Facts {
    let revision = Revision::new(Term(2), 5);
    let report = NodeReport {
        addresses: BTreeMap::from([
            (NodeAddress::Public, IpAddr::from([192, 0, 2, 1])),
            (NodeAddress::Ipv6, IpAddr::from([1, 2, 3, 4, 5, 6, 7, 8])),
        ]),
        weight: 0,
        zone: Some("eu-west-1a".into()),
        version: "0.1.0".into(),
        is_witness: true,
        instance: Some("eu-west-1/i-0123456789abcdef0".parse().unwrap()),
        sealing_key: Some("a public key".into()),
        unfit: Some("no credentials".into()),
        is_settling: true,
        is_new: true,
        is_stopping: true,
        access: Some(BTreeMap::from([("0123456789abcdef".to_owned(), false)])),
        origin: Some(FleetId::generate(3, 9)),
        knows_origins: true,
        knows_issuers: true,
        knows_files: true,
        claim: Some(Term(9)),
        held: BTreeMap::from([(
            DocumentKind::Spec,
            RevisionId {
                revision,
                digest: Digest::of(b"x"),
            },
        )]),
        apply: ApplyState::Applied {
            revision,
            change: ApplyMethod::Reload,
        },
        own_configuration: Some(LocalConfiguration {
            author: "ada (admin)".into(),
            comment: "POST /reloadHaproxy".into(),
            since_ms: 5,
            error: Some("a port is in use".into()),
        }),
        tries: Some(CanaryState {
            spec: Digest::of(b"y"),
            runs: true,
        }),
        knows_rollouts: true,
        capabilities: hafleet_model::report::Capability::SUPPORTED.into(),
        admissions: Some(Digest::of(b"admissions")),
        endpoints: EndpointsState {
            applied: Some(revision),
            error: Some("a service has no port".into()),
        },
        certificate: Some(CertificateState {
            serial: "0a1b".into(),
            not_before_ms: 1,
            not_after_ms: 2,
            error: Some("key.pem is not the key of cert.pem".into()),
        }),
        revocations: BTreeMap::from([("00ff00ff00ff00ff".into(), 7)]),
        join_address: Some("10.0.0.1:7441".parse().unwrap()),
        ports: Some([6666, 7440].into()),
        machine: [IpAddr::from([172, 17, 0, 1])].into(),
        elastic_ips: BTreeMap::from([(
            Ipv4Addr::new(198, 51, 100, 7),
            ElasticIpPlacement {
                node: Some("lb2".parse().unwrap()),
                since_ms: 7,
                cause: "lb1 is drained".into(),
            },
        )]),
        moving: BTreeMap::from([
            (IpAddr::from([192, 0, 2, 10]), None),
            (
                IpAddr::from([192, 0, 2, 20]),
                Some(VipOwnership {
                    since_ms: 7,
                    cause: "lb2 is drained".into(),
                }),
            ),
        ]),
        clock: Some(ClockOffset {
            leader: NodeId::new("lb2").unwrap(),
            ahead_s: -7_200,
        }),
        unsent_figures: Some("stats:8125: no such name".into()),
        unsent_traces: Some("http://otel:4317: no response".into()),
        backends: DegradedBackends {
            worst: vec![DegradedBackend {
                backend: "site".into(),
                is_down: true,
                up: 0,
                wanted: 2,
                down: vec!["s1".into(), "s2".into()],
                cause: "Layer4 timeout".into(),
                since_ms: 7,
            }],
            more: 3,
        },
        served: CertificateWarnings {
            ending: vec![ExpiringCertificate {
                name: "shop.pem".into(),
                is_fleets: true,
                is_renewed: true,
                not_after_ms: 7,
            }],
            nameless: vec![UncoveredHosts {
                frontend: "web".into(),
                hosts: vec!["www.example.com".into()],
            }],
        },
        data_plane: DataPlane {
            standstill: Some(StallReason::Stopped),
            installed: Some("2.6.12-1+deb12u9".into()),
            ends: Some(CrashLoop {
                count: 3,
                since_ms: 5,
                how: "signal: 9 (SIGKILL)".into(),
            }),
            ..DataPlane::default()
        },
        answers: Some(TrafficFailures {
            watched: Some(revision),
            failing: Vec::new(),
            unanswered: vec![ProxyFailures {
                name: "web".into(),
                is_frontend: true,
                requests: 200,
                unanswered: 100,
                since_ms: 8,
                change: Some(revision),
            }],
        }),
        analysis: Some(hafleet_model::report::ChangeReport {
            revision: "3.4".parse().unwrap(),
            load: 20,
            conclusion: Some(hafleet_model::rollout::Conclusion::passed("fine".into())),
            alarms: Vec::new(),
        }),
        paces: vec![BackendPerformance {
            backend: "site".into(),
            requests: 280,
            tries: 294,
            failed: 14,
            failing_since_ms: Some(9),
            times_ms: Some((100, 120)),
            ..BackendPerformance::default()
        }],
        ..blank_report(NodeId::new("lb1").unwrap(), GENERATION, address())
    };
    Facts {
        report: Arc::new(report),
        has_left: true,
        conflict_digests: BTreeMap::from([(DocumentKind::Spec, Digest::of(b"lost"))]),
        gone: BTreeMap::from([
            (NodeId::new("lb2").unwrap(), 17),
            (NodeId::new("lb-3.x").unwrap(), 18),
        ]),
        admitted: ["lb4", "lb-5.y"].map(|id| NodeId::new(id).unwrap()).into(),
        successor: Some(NodeId::new("lb2").unwrap()),
    }
}

#[test]
fn facts_round_trip() {
    assert_eq!(decode(&to_gossip(&full_facts())).unwrap(), full_facts());
    let blank = Facts {
        report: Arc::new(blank_report(
            NodeId::new("lb1").unwrap(),
            GENERATION,
            address(),
        )),
        has_left: false,
        conflict_digests: BTreeMap::new(),
        gone: BTreeMap::new(),
        admitted: BTreeSet::new(),
        successor: None,
    };
    assert_eq!(decode(&to_gossip(&blank)).unwrap(), blank);
}

/// Returns text that exceeds every limit. JSON escapes each `\u{1}` as six bytes.
fn oversized_text() -> String {
    "\u{1}".repeat(4000)
}

#[test]
fn values_stay_within_the_size_limit() {
    let mut facts = full_facts();
    let report = Arc::make_mut(&mut facts.report);
    report.unfit = Some("\"\\\u{1}ü".repeat(4000));
    let long_addresses =
        (0..99).map(|number| std::net::Ipv6Addr::from_bits(u128::MAX - number).into());
    report.machine = long_addresses.collect();
    let ownership = VipOwnership {
        since_ms: 9_999_999_999_999,
        cause: "\u{1}".repeat(40),
    };
    let vips = report.machine.iter().take(MovingAddress::MAX_VIPS);
    report.moving = vips
        .map(|address| (*address, Some(ownership.clone())))
        .collect();
    for condition in [
        NodeCondition::Disk,
        NodeCondition::Address,
        NodeCondition::Path,
        NodeCondition::Unpublished,
        NodeCondition::Names,
        NodeCondition::Sources,
        NodeCondition::Held,
        NodeCondition::Refused,
        NodeCondition::Loopback,
        NodeCondition::Uncertified,
        NodeCondition::Unrenewed,
        NodeCondition::Ways,
        NodeCondition::Lists,
        NodeCondition::Lines,
    ] {
        report.troubles.insert(condition, oversized_text());
    }
    report.data_plane = DataPlane {
        handover: oversized_text(),
        version: Some(oversized_text()),
        installed: Some(oversized_text()),
        ends: Some(CrashLoop {
            count: u32::MAX,
            since_ms: i64::MIN,
            how: oversized_text(),
        }),
        ..DataPlane::default()
    };
    report.served.ending = vec![report.served.ending[0].clone(); 40];
    report.served.nameless[0].hosts = vec![oversized_text()];
    report.endpoints.error = Some(oversized_text());
    report.own_configuration = Some(LocalConfiguration {
        author: oversized_text(),
        comment: oversized_text(),
        since_ms: i64::MIN,
        error: Some(oversized_text()),
    });
    report.apply = ApplyState::Failed {
        revision: Revision::new(Term(1), 1),
        error: "\u{7f}\n".repeat(9000),
        running: None,
    };
    let backend = facts.report.backends.worst[0].clone();
    let long_backend = DegradedBackend {
        cause: "\u{1}".repeat(160),
        ..backend
    };
    let report = Arc::make_mut(&mut facts.report);
    report.backends.worst = vec![long_backend; 8];
    report.paces = vec![report.paces[0].clone(); 99];
    let traffic_failures = report.answers.as_mut().unwrap();
    traffic_failures.unanswered = vec![traffic_failures.unanswered[0].clone(); 99];
    for (key, value) in to_gossip(&facts) {
        assert!(
            value.len() <= MAX_VALUE_LEN,
            "{key} has {} bytes",
            value.len()
        );
    }
    assert!(decode(&to_gossip(&facts)).is_ok());
}

#[test]
fn out_of_range_term_is_rejected() {
    let mut values = to_gossip(&full_facts());
    values.insert(CLAIM.into(), u64::MAX.to_string());
    assert!(decode(&values).is_err());
}

#[test]
fn unknown_keys_are_ignored() {
    let mut values = to_gossip(&full_facts());
    values.insert("held.unknown_kind".into(), "?".into());
    values.insert("unknown_key".into(), "good".into());
    assert_eq!(decode(&values).unwrap(), full_facts());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn decoding_never_panics(values in prop::collection::btree_map("(data_address|addresses|moving|elastic_ips|weight|zone|witness|instance|settling|sealing_key|claim|apply|own_configuration|tries|endpoints|data_plane|backends|served|answers|analysis|paces|certificate|revocations|join|ports|machine|clock|held.spec|lost.spec|left)", "\\PC*|[0-9]{0,30}", 0..8)) {
        let _ = decode(&values);
    }
}

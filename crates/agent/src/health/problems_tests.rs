#[path = "problems_certificate_tests.rs"]
mod certificates;

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_cluster::machines::blank_report;
use hafleet_cluster::{Role, Standing};
use hafleet_identity::certificate::Serial;
use hafleet_identity::{ConnectError, Identity, PersonName, Principal, Refusal};
use hafleet_model::overrides::{AdminState, NodeDrain, Provenance, ServerOverride};
use hafleet_model::report::{
    ApplyState, BackendTrouble, CertificateState, Change, DataPlane, DataPlaneHealth,
    EndingCertificate, MachineTrouble, NamelessFrontend, RepeatedEnds, Standstill,
    TroubledBackends,
};
use hafleet_model::rollout::{self, Plan, Rollout, TakenBack};
use hafleet_model::spec::RolloutRules;
use hafleet_model::{Digest, DocumentKind, FleetName, Revision, Stamp, Term};

use super::*;
use crate::health::overrides::FORGOTTEN_MS;

const NOW: i64 = 1_800_000_000_000;

fn revision(sequence: u64) -> Revision {
    Revision::new(Term(4), sequence)
}

fn member(number: u8) -> Member {
    let id = NodeId::new(format!("lb{number}")).unwrap();
    let address = ([10, 0, 0, number], 7440).into();
    let report = NodeReport {
        apply: ApplyState::Applied {
            revision: revision(32),
            change: Change::Nothing,
        },
        data_plane: DataPlane {
            health: DataPlaneHealth::Up,
            ..DataPlane::default()
        },
        ..blank_report(id, 1, address)
    };
    Member {
        report: Arc::new(report),
        liveness: Liveness::Live,
        last_seen_ms: NOW,
        is_self: number == 1,
        link: None,
        lost: BTreeMap::new(),
        is_counted: true,
    }
}

/// Three nodes that run spec 4.32, written two minutes and a half ago.
fn fleet() -> (View, Header) {
    let leader = NodeId::new("lb1").unwrap();
    let view = View {
        members: (1..=3).map(member).collect(),
        unmet_seeds: Vec::new(),
        seeds_short: None,
        leadership: Standing {
            role: Role::Leader(Term(4)),
            leader: Some(leader),
            term: Term(4),
        },
    };
    let stamp = |sequence| Stamp {
        revision: revision(sequence),
        digest: Digest::of(b"spec"),
    };
    let spec = Header {
        kind: DocumentKind::Spec,
        stamp: stamp(32),
        parent: Some(stamp(31)),
        author: "ada (admin)".into(),
        comment: String::new(),
        written_at_ms: NOW - 150_000,
        origin: None,
        kept: Vec::new(),
    };
    (view, spec)
}

/// The problems, each of which the book explains.
fn judged(view: &View, spec: &Header, overrides: &Overrides) -> Vec<Problem> {
    judged_as(&Scene {
        view,
        overrides,
        spec: Some(spec),
        changed: &|_, _| Some(spec.clone()),
        lost: &[],
        addresses: &[],
        has_issuer: false,
        caller: None,
        now_ms: NOW,
    })
}

fn judged_as(scene: &Scene<'_>) -> Vec<Problem> {
    let problems = judge(scene);
    let book = include_str!("../../../../docs/src/problems.md");
    for Problem { id, .. } in &problems {
        assert!(book.contains(&format!("\n## {id}\n")), "{id}");
    }
    problems
}

fn told(view: &View, spec: &Header) -> Vec<(String, String)> {
    let problems = judged(view, spec, &Overrides::default());
    let told = problems
        .into_iter()
        .map(|problem| (problem.id, problem.sentence));
    told.collect()
}

fn trouble(backend: &str, is_down: bool, down: &[&str], since_ms: i64) -> BackendTrouble {
    BackendTrouble {
        backend: backend.into(),
        is_down,
        up: u32::from(!is_down),
        wanted: 2,
        down: down.iter().map(ToString::to_string).collect(),
        cause: "Layer4 connection problem: Connection refused".into(),
        since_ms,
    }
}

fn with(view: &mut View, nodes: &[usize], trouble: &BackendTrouble) {
    for node in nodes {
        let report = Arc::make_mut(&mut view.members[*node].report);
        report.backends = TroubledBackends {
            worst: vec![trouble.clone()],
            more: 0,
        };
    }
}

#[test]
fn a_fleet_in_order_has_no_problems() {
    let (view, spec) = fleet();
    assert_eq!(told(&view, &spec), []);
}

#[test]
fn a_backend_that_a_new_spec_took_down_names_the_way_back() {
    let (mut view, spec) = fleet();
    let down = trouble("site", true, &["s1", "s2"], NOW - 146_000);
    with(&mut view, &[0, 1, 2], &down);
    let problems = judged(&view, &spec, &Overrides::default());
    let [problem] = problems.as_slice() else {
        panic!("{problems:#?}");
    };
    assert_eq!(
        problem.sentence,
        "site has no server up on any load balancer"
    );
    assert_eq!(problem.level, Level::Critical);
    assert_eq!(
        problem.cause,
        "s1, s2: Layer4 connection problem: Connection refused. Started 4 s after spec 4.32"
    );
    assert_eq!(problem.next, "hafleet rollback 4.31 --wait 30s");
    // What the spec did not change is not put down to it.
    let problems = judged_as(&Scene {
        view: &view,
        overrides: &Overrides::default(),
        spec: Some(&spec),
        changed: &|_, _| None,
        lost: &[],
        addresses: &[],
        has_issuer: false,
        caller: None,
        now_ms: NOW,
    });
    assert_eq!(problems[0].next, "hafleet server list site");
    assert!(!problems[0].cause.contains("after spec"), "{problems:?}");
    // Long after the change it is no reason to go back.
    let old = trouble("site", true, &["s1", "s2"], NOW);
    with(&mut view, &[0, 1, 2], &old);
    let problems = judged(&view, &spec, &Overrides::default());
    assert_eq!(problems[0].next, "hafleet server list site");
}

#[test]
fn one_load_balancer_that_sees_servers_down_is_told_from_servers_that_are() {
    let (mut view, spec) = fleet();
    with(&mut view, &[2], &trouble("site", false, &["s1"], 0));
    let alone = (
        "lb-differs".into(),
        "s1 of site is DOWN on lb3 only (1 of 2 up)".into(),
    );
    assert_eq!(told(&view, &spec), [alone]);
    with(&mut view, &[0, 1], &trouble("site", false, &["s1"], 0));
    let all = "s1 of site is DOWN on all load balancers (1 of 2 up)";
    assert_eq!(told(&view, &spec), [("server-down".into(), all.into())]);
    with(&mut view, &[2], &trouble("site", true, &["s1", "s2"], 0));
    let first = told(&view, &spec).swap_remove(0);
    assert_eq!(
        first,
        (
            "backend-down-on-some".into(),
            "site has no server up on lb3".into()
        )
    );
}

#[test]
fn a_dead_node_is_one_problem_and_so_is_a_lost_majority() {
    let (mut view, spec) = fleet();
    with(&mut view, &[2], &trouble("site", true, &["s1"], 0));
    view.members[2].liveness = Liveness::Dead {
        reason: "nothing listens on its port".into(),
    };
    let silent = "lb3 is unreachable: nothing listens on its port";
    assert_eq!(told(&view, &spec), [("node-silent".into(), silent.into())]);
    view.leadership.leader = None;
    let problems = told(&view, &spec);
    assert!(problems.iter().any(|(id, _)| id == "no-leader"));
    view.members[1].liveness = view.members[2].liveness.clone();
    let problems = told(&view, &spec);
    let [(id, sentence)] = problems.as_slice() else {
        panic!("{problems:?}");
    };
    assert_eq!(id, "no-majority");
    assert!(
        sentence.starts_with("No quorum: 1 of 3 known nodes are live"),
        "{sentence}"
    );
}

#[test]
fn a_node_whom_the_others_refuse_is_told_how_it_gets_back() {
    let (mut view, spec) = fleet();
    for member in &mut view.members[1..] {
        let refused = ConnectError::RefusedByThem {
            target: member.report.address.to_string(),
            refusal: Refusal::Revoked,
        };
        member.liveness = Liveness::Dead {
            reason: refused.to_string(),
        };
        member.link = Some(LinkState::Unreachable {
            since: std::time::Instant::now(),
            reason: refused.to_string(),
            refused_by: Some(Side::Them),
        });
    }
    let problems = judged(&view, &spec, &Overrides::default());
    let [problem] = problems.as_slice() else {
        panic!("{problems:#?}");
    };
    assert!(problem.cause.contains("has been revoked"), "{problem:?}");
    assert!(problem.next.contains("hafleet init --join"), "{problem:?}");
}

#[test]
fn restarting_is_no_advice_for_a_node_whose_certificate_is_refused() {
    let (mut view, spec) = fleet();
    let refused = ConnectError::RefusedByUs {
        target: view.members[2].report.address.to_string(),
        refusal: Refusal::Revoked,
    };
    view.members[2].liveness = Liveness::Dead {
        reason: refused.to_string(),
    };
    view.members[2].link = Some(LinkState::Unreachable {
        since: std::time::Instant::now(),
        reason: refused.to_string(),
        refused_by: Some(Side::Us),
    });
    let problems = judged(&view, &spec, &Overrides::default());
    let [problem] = problems.as_slice() else {
        panic!("{problems:#?}");
    };
    assert!(problem.next.contains("hafleet init --join"), "{problem:?}");
    assert!(!problem.next.contains("restart"), "{problem:?}");
}

#[test]
fn the_worst_comes_first_and_drains_are_information_until_they_are_forgotten() {
    let (mut view, spec) = fleet();
    let report = Arc::make_mut(&mut view.members[1].report);
    report.data_plane.health = DataPlaneHealth::Down;
    let mut overrides = Overrides::default();
    let mut drain = |node: &str, since_ms| {
        let provenance = Provenance {
            author: "oncall".into(),
            comment: "kernel".into(),
            since_ms,
            until_ms: None,
        };
        overrides
            .nodes
            .insert(NodeId::new(node).unwrap(), NodeDrain { provenance });
    };
    drain("lb3", NOW - 3 * FORGOTTEN_MS);
    drain("lb1", NOW - 1_000);
    let problems = judged(&view, &spec, &overrides);
    let ids: Vec<_> = problems.iter().map(|problem| problem.id.as_str()).collect();
    assert_eq!(
        ids,
        [
            "haproxy-down",
            "drain-forgotten",
            "none-in-service",
            "drained"
        ]
    );
    assert!(problems[1].sentence.contains("3 days"), "{problems:?}");
}

#[test]
fn a_spec_that_was_taken_back_is_told_until_there_is_another_or_a_day_is_over() {
    let (view, mut spec) = fleet();
    let tried = |at_ms, does_harm| TakenBack {
        spec: Digest::of(b"tried"),
        nodes: [NodeId::new("lb3").unwrap()].into(),
        at_ms,
        reason: "lb3 answers 5xx on web: 20 of 90 requests, there 0 of 210".into(),
        does_harm,
        is_aborted: false,
        provenance: Provenance {
            author: "ada".into(),
            comment: String::new(),
            since_ms: at_ms,
            until_ms: None,
        },
    };
    let told = |spec: &Header, tried| {
        let overrides = Overrides {
            tried: Some(tried),
            ..Overrides::default()
        };
        let problems = judged(&view, spec, &overrides);
        problems.first().map(|problem| problem.sentence.clone())
    };
    spec.written_at_ms = NOW - 2 * FORGOTTEN_MS;
    let words = "The canary spec by ada on lb3 was rolled back";
    assert_eq!(told(&spec, tried(NOW - 9, true)).as_deref(), Some(words));
    assert_eq!(told(&spec, tried(NOW - 9, false)), None);
    assert_eq!(told(&spec, tried(NOW - FORGOTTEN_MS - 1, true)), None);
    spec.written_at_ms = NOW - 1;
    assert_eq!(told(&spec, tried(NOW - 9, true)), None);
}

#[test]
fn a_rollout_that_waits_for_a_person_is_a_warning_after_an_hour() {
    let (view, spec) = fleet();
    let told = |paused_ms: i64| {
        let mut change = rollout::Change::between("a", "b");
        change.of = spec.stamp.digest;
        let mut rollout = Rollout {
            given: change.makes,
            changes: vec![change],
            nodes: [NodeId::new("lb3").unwrap()].into(),
            plan: Some(Plan {
                paused: Some("bob paused it".into()),
                ..Plan::new(RolloutRules::default())
            }),
            provenance: Provenance {
                author: "ada".into(),
                comment: String::new(),
                since_ms: NOW,
                until_ms: None,
            },
        };
        rollout.renew(NOW - paused_ms);
        let overrides = Overrides {
            rollout: Some(Arc::new(rollout)),
            ..Overrides::default()
        };
        let problems = judged(&view, &spec, &overrides);
        problems
            .first()
            .map(|one| (one.id.clone(), one.cause.clone()))
    };
    let told = |paused_ms| told(paused_ms).unwrap();
    assert_eq!(told(HOUR_MS - 1).0, "rollout");
    let waits = ("rollout-waits".to_owned(), "bob paused it".to_owned());
    assert_eq!(told(HOUR_MS + 1), waits);
}

#[test]
fn a_node_that_refuses_or_lags_is_told_with_what_it_runs() {
    let (mut view, spec) = fleet();
    let report = Arc::make_mut(&mut view.members[1].report);
    report.apply = ApplyState::Failed {
        revision: revision(32),
        error: "port 8443 is taken by nginx (process 812)".into(),
        running: Some(revision(31)),
    };
    let report = Arc::make_mut(&mut view.members[2].report);
    report.apply = ApplyState::Applied {
        revision: revision(30),
        change: Change::Reload,
    };
    let mut sentences: Vec<_> = told(&view, &spec)
        .into_iter()
        .map(|(_, words)| words)
        .collect();
    sentences.sort();
    let expected = [
        "lb2 failed to apply spec 4.32 and still runs 4.31",
        "lb3 still runs spec 4.30; 4.32 is 2 min old",
    ];
    assert_eq!(sentences, expected);
}

/// What is told first of each problem.
fn summaries(problems: &[Problem]) -> Vec<(&str, Level, &str)> {
    let problems = problems.iter();
    problems
        .map(|one| (&*one.id, one.level, &*one.sentence))
        .collect()
}

#[test]
fn what_an_agents_file_should_not_say_is_told() {
    let (mut view, spec) = fleet();
    let words = [
        (MachineTrouble::Users, "deploi"),
        (MachineTrouble::Clear, "192.0.2.12:7442"),
    ];
    let words = words.map(|(kind, words)| (kind, words.to_owned()));
    Arc::make_mut(&mut view.members[1].report).troubles = words.into();
    let problems = judged(&view, &spec, &Overrides::default());
    let expected = [
        (
            "lb-agent-user-unknown",
            Level::Warning,
            "lb_agent.users on lb2 lists an invalid user: deploi",
        ),
        (
            "elb-in-clear",
            Level::Warning,
            "Private keys are uploaded to lb2 unencrypted",
        ),
    ];
    assert_eq!(summaries(&problems), expected);
}

#[test]
fn what_the_leader_cannot_publish_or_find_is_said_by_whoever_is_asked() {
    let (mut view, spec) = fleet();
    let words = [
        (
            MachineTrouble::Unpublished,
            "www.example.com and 2 more: Route53 has no zone of that name",
        ),
        (
            MachineTrouble::Sources,
            "ec2: there are no credentials: the instance has no role",
        ),
    ];
    let words = words.map(|(kind, words)| (kind, words.to_owned()));
    let leader = &mut view.members[0];
    Arc::make_mut(&mut leader.report).troubles = words.into();
    let problems = judged(&view, &spec, &Overrides::default());
    let found: Vec<_> = problems
        .iter()
        .map(|problem| (problem.id.as_str(), problem.level, problem.cause.as_str()))
        .collect();
    let expected = [
        (
            "dns-unpublished",
            Level::Critical,
            "Route53 has no zone of that name",
        ),
        (
            "source-fails",
            Level::Warning,
            "there are no credentials: the instance has no role",
        ),
    ];
    assert_eq!(found, expected);
    assert_eq!(
        problems[0].sentence,
        "No DNS records: www.example.com and 2 more"
    );
}

#[test]
fn what_helps_fits_what_is_wrong_with_haproxy() {
    let (mut view, spec) = fleet();
    let next = |view: &mut View, data_plane: DataPlane| {
        Arc::make_mut(&mut view.members[1].report).data_plane = data_plane;
        let problems = judged(view, &spec, &Overrides::default());
        let told = problems
            .into_iter()
            .map(|problem| (problem.id, problem.next));
        told.collect::<Vec<_>>()
    };
    let down = |standstill| DataPlane {
        health: DataPlaneHealth::Down,
        pid: Some(812),
        standstill: Some(standstill),
        ..DataPlane::default()
    };
    let of = |id: &str, next: &str| vec![(id.to_owned(), next.to_owned())];
    let told = next(&mut view, down(Standstill::Stopped));
    assert_eq!(told, of("haproxy-down", "`kill -CONT 812` on the node"));
    let told = next(&mut view, down(Standstill::Silent));
    assert_eq!(told, of("haproxy-down", "`kill -KILL 812` on the node"));
    let up = DataPlane {
        health: DataPlaneHealth::Up,
        version: Some("2.6.12-1+deb12u4".into()),
        installed: Some("2.6.12-1+deb12u9".into()),
        ..DataPlane::default()
    };
    let told = next(&mut view, up.clone());
    assert_eq!(told, of("haproxy-outdated", "hafleet node reload lb2"));
    let ends = RepeatedEnds {
        count: 4,
        since_ms: NOW - HOUR_MS,
        how: "signal: 11 (SIGSEGV)".into(),
    };
    let report = Arc::make_mut(&mut view.members[1].report);
    report.data_plane = DataPlane {
        installed: None,
        ends: Some(ends),
        ..up
    };
    let problems = judged(&view, &spec, &Overrides::default());
    assert_eq!(
        problems[0].sentence,
        "HAProxy on lb2 has exited 4 times within an hour"
    );
    assert!(problems[0].cause.contains("SIGSEGV"), "{problems:?}");
}

#[test]
fn servers_that_somebody_took_out_long_ago_are_told_by_backend() {
    let (view, spec) = fleet();
    let mut overrides = Overrides::default();
    let mut take_out = |server: &str, hours: i64, until_ms| {
        let taken = ServerOverride {
            state: Some(AdminState::Maint),
            weight: None,
            provenance: Provenance {
                author: "ada".into(),
                comment: String::new(),
                since_ms: NOW - hours * HOUR_MS,
                until_ms,
            },
        };
        overrides.servers.insert(server.parse().unwrap(), taken);
    };
    take_out("site/s1", 72, None);
    take_out("site/s2", 30, None);
    take_out("api/s1", 1, None);
    take_out("api/s2", 72, Some(NOW + 1));
    let problems = judged(&view, &spec, &overrides);
    let [problem] = problems.as_slice() else {
        panic!("{problems:#?}");
    };
    assert_eq!(problem.id, "server-forgotten");
    assert_eq!(
        problem.sentence,
        "s1, s2 of site have been out of service for 3 days, with no expiry"
    );
}

//! Tests the checks of the disk and the clock, and which node leads if some cannot parse the spec.
use std::time::{Duration, SystemTime};

use hafleet_cluster::LeadershipStatus;
use hafleet_cluster::machines::blank_report;
use hafleet_identity::{IdentityFiles, IssueRequest, RootCa};
use hafleet_model::report::NodeReport;
use hafleet_model::{Digest, FleetName, NodeId, Revision, RevisionId, Term};

use super::*;

fn host_check(data_dir: PathBuf) -> HostCheck {
    hafleet_identity::install_default_provider();
    let root_ca = RootCa::create(FleetName::new("shop").unwrap()).unwrap();
    let request = IssueRequest::node(NodeId::new("n1").unwrap(), Vec::new());
    let issued = root_ca.issue(&request).unwrap();
    let pem = [
        root_ca.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ]
    .map(str::as_bytes);
    let files = IdentityFiles::from_directory(&data_dir);
    let credentials = Credentials::from_pem(pem, &files, SystemTime::now()).unwrap();
    HostCheck {
        pending_check: None,
        data_dir,
        credentials: Arc::new(credentials),
    }
}

#[test]
fn disk_check_error_includes_the_directory_path() {
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(check_disk_space(directory.path()), None);
    let missing = directory.path().join("missing");
    let Some(JobFault::Denied(reason)) = check_disk_space(&missing) else {
        panic!("the disk check passed for a missing directory");
    };
    assert!(reason.contains(missing.to_str().unwrap()), "{reason}");
}

#[test]
fn clock_check_reports_time_outside_certificate_validity() {
    let host = host_check(PathBuf::from("/"));
    let now = Timestamp::now();
    assert_eq!(host.check_clock(now), None);
    let day = Duration::from_secs(86_400);
    for skewed in [now - day, now + day * 800] {
        let Some(JobFault::Denied(reason)) = host.check_clock(skewed) else {
            panic!("{skewed} is within the certificate's validity period");
        };
        assert!(reason.contains(&skewed.to_string()), "{reason}");
    }
}

/// Returns the view of the leader `a`, which has one peer. Both are fit and store the same spec, until `edit_local` and
/// `edit_peer` change their reports.
fn view_of(edit_local: fn(&mut NodeReport), edit_peer: fn(&mut NodeReport)) -> View {
    let members = [("a", edit_local), ("b", edit_peer)].map(|(name, edit)| {
        let address = ([192, 0, 2, 1], 7440).into();
        let mut report = blank_report(NodeId::new(name).unwrap(), 1, address);
        let revision_id = RevisionId {
            revision: Revision::new(Term(1), 1),
            digest: Digest::of(b"spec"),
        };
        report.stored_revisions = [(DocumentKind::Spec, revision_id)].into();
        edit(&mut report);
        Member {
            report: report.into(),
            liveness: Liveness::Live,
            last_seen_ms: 0,
            is_self: name == "a",
            link: None,
            conflict_digests: BTreeMap::new(),
            is_counted: true,
        }
    });
    View {
        members: members.into(),
        unreached_seeds: Vec::new(),
        seed_shortfall: None,
        founding_seeds: Vec::new(),
        voting: hafleet_cluster::Voting::default(),
        foreign_nodes: Vec::new(),
        leadership: LeadershipStatus {
            role: Role::Leader(Term(1)),
            leader: NodeId::new("a").ok(),
            term: Term(1),
        },
    }
}

fn cannot_parse(report: &mut NodeReport) {
    report.conditions = [(NodeCondition::SpecUnreadable, "unknown field".to_owned())].into();
}

#[test]
fn unreadable_spec_makes_a_node_unfit_only_if_a_peer_can_lead_instead() {
    let mut view = view_of(cannot_parse, |_| {});
    assert_eq!(
        unreadable_spec_reason(&view).as_deref(),
        Some("it cannot parse the spec: unknown field")
    );
    view.members[1].liveness = Liveness::Dead {
        reason: "no heartbeats received".into(),
    };
    assert_eq!(unreadable_spec_reason(&view), None);

    let unsuitable_peers: [fn(&mut NodeReport); 4] = [
        cannot_parse,
        |peer| peer.unfit_reason = Some("its disk is hung".into()),
        |peer| peer.is_new = true,
        |peer| peer.stored_revisions.clear(),
    ];
    for edit_peer in unsuitable_peers {
        let view = view_of(cannot_parse, edit_peer);
        assert_eq!(unreadable_spec_reason(&view), None, "{view:?}");
    }
    assert_eq!(unreadable_spec_reason(&view_of(|_| {}, |_| {})), None);
}

#[test]
fn impaired_leader_does_not_yield_to_a_peer_with_an_unreadable_spec() {
    assert!(!leadership_state(&view_of(|_| {}, cannot_parse)).is_another_fit);
    assert!(leadership_state(&view_of(|_| {}, |_| {})).is_another_fit);
    assert!(leadership_state(&view_of(cannot_parse, cannot_parse)).is_another_fit);
}

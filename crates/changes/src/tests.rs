//! Tests commits and rollouts in a single-node fleet, without RPC handlers.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use hafleet_api::call::WriteIntent;
use hafleet_api::gate::AuditContext;
use hafleet_api::{Failure, v1};
use hafleet_cluster::Expect;
use hafleet_dataplane::{LocalConfigStore, LocalNode, Renderer, SpecOrigin};
use hafleet_model::overrides::Provenance;
use hafleet_model::report::{CanaryState, LocalConfiguration};
use hafleet_model::rollout::{ProblemKey, Rollout};
use hafleet_model::{Digest, DocumentKind, NodeId};
use hafleet_query::{PartialResult, PartialResultRequest};
use hafleet_rollout::Baseline;
use hafleet_state::{
    Activation, Author, Features, LeaderLoop, Outcome, PartialResultError, Reconcile as _, Traces,
    now_ms,
};

use crate::apply::{Applied, Proposal};
use crate::commit::CommitCause;
use crate::fixture::Node;
use crate::rollout::start::NewRollout;
use crate::rollout::waves::{Advance, ApplyOptions};
use crate::validate::undo::check_undo;
use crate::{Changes, CriticalProblems, NodeStatistics, RolloutController};

const BASE: &str = "version: 1
rollout: {settle: 30s}
frontends:
  - {name: web, binds: [{port: 18080}], default_backend: app}
backends:
  - name: app
    servers:
      - {name: s1, address: 192.0.2.1, port: 80}
";

/// Returns [`BASE`] with `maxconn` added. The tests recognise the candidate by that setting.
fn candidate() -> String {
    BASE.replace("name: web,", "name: web, maxconn: 77,")
}

/// A fleet without traffic or problems.
struct IdleFleet;

#[async_trait]
impl NodeStatistics for IdleFleet {
    async fn query(
        &self,
        _: &NodeId,
        _: &PartialResultRequest,
        _: Duration,
    ) -> Result<PartialResult, PartialResultError> {
        Ok(PartialResult::default())
    }

    fn baseline(&self) -> Baseline {
        Baseline::default()
    }
}

impl CriticalProblems for IdleFleet {
    fn critical(&self) -> BTreeSet<ProblemKey> {
        BTreeSet::new()
    }
}

/// Starts a leader whose spec is [`BASE`].
pub(crate) async fn start_leader() -> (Node, Changes) {
    let node = Node::start().await;
    node.write(DocumentKind::Spec, BASE).await;
    let (fleet, directory) = (node.fleet(), node.directory.path());
    let export_traces = false;
    let (traces, _) = Traces::new(fleet.node.clone(), export_traces);
    let renderer = Renderer::new(fleet, node.proxy.inspector(), directory);
    let local_config = LocalConfigStore::open(directory.join("local")).unwrap();
    let local = LocalNode::new(renderer, local_config, directory);
    let changes = Changes::new(
        local,
        Features {
            ec2: None,
            kubernetes: None,
        },
        traces,
        Arc::new(IdleFleet),
        Arc::new(IdleFleet),
    );
    (node, changes)
}

pub(crate) fn intent() -> WriteIntent {
    let force = false;
    WriteIntent::new("ada".to_owned(), String::new(), force)
}

pub(crate) fn origin_with_tests() -> SpecOrigin {
    let skip_tests = false;
    SpecOrigin::to_apply(skip_tests)
}

pub(crate) fn current_spec(changes: &Changes) -> String {
    changes.fleet.specs.document().unwrap().body().to_owned()
}

/// Starts a manual canary, which is a rollout without planned waves. The fleet's only node runs [`candidate`].
async fn start_canary(changes: &Changes) -> Arc<Rollout> {
    let new_rollout = NewRollout {
        nodes: [changes.fleet.node.clone()].into(),
        plan: None,
        provenance: Provenance {
            author: "ada".to_owned(),
            comment: String::new(),
            since_ms: now_ms(),
            until_ms: Some(now_ms() + 3_600_000),
        },
    };
    let (text, origin) = (candidate(), origin_with_tests());
    let started = changes.rollouts.start(&text, origin, None, new_rollout);
    let (rollout, _receipt, _warnings) = started.await.unwrap();
    rollout
}

async fn add_server(changes: &Changes) -> Result<(), Failure> {
    let edits: Arc<[_]> = Arc::new([v1::SpecEdit {
        action: v1::spec_edit::Action::Add.into(),
        backend: "app".to_owned(),
        server: "s2".to_owned(),
        fields: r#"{"address": "192.0.2.2", "port": 80}"#.to_owned(),
        ..v1::SpecEdit::default()
    }]);
    let origin = origin_with_tests();
    changes
        .writer
        .edit(&edits, origin, None, intent())
        .await
        .map(drop)
}

async fn abort_and_assert_base_spec(changes: &Changes) {
    let (author, audit) = (Author::named("ada"), AuditContext::default());
    let any_digest = "";
    let aborted = changes
        .rollouts
        .abort(author, "a test".to_owned(), any_digest, &audit);
    aborted.await.unwrap();
    assert_eq!(current_spec(changes), BASE);
    let overrides = changes.fleet.overrides.unexpired();
    assert!(overrides.rollout.is_none() && overrides.rollback.unwrap().is_aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_during_a_rollout_applies_to_the_candidate_and_survives_promotion() {
    let (_node, changes) = start_leader().await;
    let rollout = start_canary(&changes).await;
    add_server(&changes).await.unwrap();
    assert!(current_spec(&changes).contains("s2") && !current_spec(&changes).contains("maxconn"));

    // The candidate is stored as a patch to the spec. A canary node may not have received the edited spec yet, so the
    // rollout also keeps the patch for `BASE` (invariant I19).
    let (stored_rollout, edited_candidate) = changes.fleet.rollout().unwrap();
    let patch_for_base = stored_rollout
        .patch_for(Digest::of(BASE.as_bytes()))
        .unwrap();
    assert_eq!(patch_for_base.apply(BASE), Some(candidate()));
    assert!(edited_candidate.contains("s2") && edited_candidate.contains("maxconn"));

    let promoted = changes
        .rollouts
        .advance(&rollout, Advance::AllNodes, intent());
    assert_eq!(promoted.await.unwrap().header.kind, DocumentKind::Spec);
    assert_eq!(current_spec(&changes), edited_candidate);
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_is_not_promoted_after_its_rollout_has_moved_on() {
    let (_node, changes) = start_leader().await;
    let (rollouts, outdated) = (&changes.rollouts, start_canary(&changes).await);
    let suspended = rollouts.store.update_rollout(
        "another leader",
        "suspend the wave",
        |_| Ok(()),
        |rollout| rollout.nodes.clear(),
    );
    suspended.await.unwrap();

    let promoted = rollouts.advance(&outdated, Advance::AllNodes, intent());
    assert!(matches!(promoted.await, Err(Failure::NoRollout)));
    assert_eq!(current_spec(&changes), BASE);
}

/// Returns [`BASE`] with a sign-in provider that has the additional `settings`.
fn with_sign_in(settings: &str) -> String {
    format!(
        "{BASE}files: {{empty.json: '{{}}'}}
sign_in: [{{name: ci, issuer: 'https://ci.test', audience: shop, rules: [{{claims: {{sub: deploy}}}}]{settings}}}]
"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn sign_in_needs_an_intermediate_ca_and_usable_files() {
    let (_node, changes) = start_leader().await;
    let text = with_sign_in(", ca: empty.json, keys: empty.json");
    let Err(Failure::InvalidSpec(errors)) = changes.local.renderer.read(&text, origin_with_tests())
    else {
        panic!("the spec was not rejected as invalid");
    };
    let paths: Vec<_> = errors.0.iter().map(|error| error.path.as_str()).collect();
    assert_eq!(paths, ["sign_in", "sign_in[0].ca", "sign_in[0].keys"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sign_in_change_skips_the_rollout_and_reports_changed_rules() {
    let (node, changes) = start_leader().await;
    node.write(DocumentKind::Spec, &with_sign_in("")).await;
    let text = with_sign_in("").replace("sub: deploy", "sub: release");
    assert!(changes.rollouts.planned_waves(&text).is_empty());
    let written = changes
        .writer
        .commit_stored(&text, CommitCause::Replace, Expect::Any, intent());
    assert_eq!(
        written.await.unwrap().sign_in_changes,
        [
            "ci: removes rule sub=deploy -> viewer",
            "ci: adds rule sub=release -> viewer"
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn revert_also_undoes_the_change_in_the_candidate() {
    let (_node, changes) = start_leader().await;
    start_canary(&changes).await;
    add_server(&changes).await.unwrap();
    let revision = changes.fleet.specs.document().unwrap().revision();
    changes
        .writer
        .revert(revision, "ada", "a test", &[])
        .await
        .unwrap();
    assert_eq!(current_spec(&changes), BASE);
    let (_, text) = changes.fleet.rollout().expect("the canary continues");
    assert_eq!(text, candidate());
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_commit_does_not_revive_a_canary_that_ended_meanwhile() {
    let (node, changes) = start_leader().await;
    // Nothing reads this source, so the commit waits for it.
    let text = format!("{BASE}    sources: [{{file: {{path: /etc/app.json}}}}]\n");
    let mut proposals = changes.fleet.proposals.watch_specs();
    let writer = &changes.writer;
    let mut commit = pin!(writer.commit_stored(&text, CommitCause::Replace, Expect::Any, intent()));
    tokio::select! {
        result = &mut commit => panic!("the commit did not wait: {result:?}"),
        _ = proposals.changed() => {}
    }
    node.write(DocumentKind::Spec, &text).await;
    start_canary(&changes).await;
    node.write(DocumentKind::Spec, BASE).await;

    commit.await.unwrap();
    assert_eq!(current_spec(&changes), text);
    assert!(changes.fleet.rollout().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_ends_a_canary_and_keeps_the_spec() {
    let (_node, changes) = start_leader().await;
    start_canary(&changes).await;
    abort_and_assert_base_spec(&changes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_fleet_commits_immediately_and_abort_restores_previous_spec() {
    let (_node, changes) = start_leader().await;
    let proposal = Proposal {
        text: candidate(),
        files: HashMap::new(),
        parts: None,
        origin: origin_with_tests(),
        expected: None,
        base_revision: None,
        options: ApplyOptions::default(),
    };
    let applied = changes.apply(proposal, intent()).await.unwrap();
    assert!(matches!(applied, Applied::Committed(_)));
    assert_eq!(current_spec(&changes), candidate());
    assert!(changes.fleet.promoted_rollout().is_some());
    abort_and_assert_base_spec(&changes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_rolls_back_a_candidate_that_haproxy_rejects() {
    let (_node, changes) = start_leader().await;
    let (fleet, rollout) = (&changes.fleet, start_canary(&changes).await);
    // Simulate a canary node whose HAProxy rejected the candidate. The node gossips that error in `local_config`.
    fleet.cluster.update_report(|report| {
        report.canary = Some(CanaryState {
            candidate: rollout.submitted_digest,
            is_running: false,
        });
        report.local_config = Some(LocalConfiguration {
            author: "ada".to_owned(),
            comment: String::new(),
            since_ms: 0,
            error: Some("no memory".to_owned()),
        });
    });
    let mut view = fleet.cluster.view();
    let reported = view.wait_for(|view| view.local_member().unwrap().report.canary.is_some());
    let reported = tokio::time::timeout(Duration::from_secs(20), reported);
    drop(reported.await.unwrap());

    let mut controller = LeaderLoop::new(fleet, RolloutController::new(changes.rollouts.clone()));
    assert_eq!(controller.reconcile(Activation::Start).await, Outcome::Done);
    let rolled_back = fleet.overrides.unexpired().rollback.unwrap();
    assert!(rolled_back.is_regression && rolled_back.reason.contains("no memory"));
    assert_eq!(current_spec(&changes), BASE);
}

/// Runs `call` on a runtime on which every attempt to parse a spec times out.
fn run_past_parse_deadline<T>(call: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(1);
    builder.build().unwrap().block_on(async {
        let (release, released) = mpsc::channel::<()>();
        // Parsing needs a blocking thread. Occupy the only such thread while the clock advances past the deadline.
        tokio::task::spawn_blocking(move || released.recv());
        let (result, ()) =
            tokio::join!(biased; call, tokio::time::advance(Duration::from_secs(60)));
        // Closing the channel frees the blocking thread.
        drop(release);
        result
    })
}

#[test]
fn slow_parsing_times_out_in_edit_and_in_check_undo() {
    // The leader runs on this runtime. Each call under test gets a separate runtime with a paused clock.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let (_node, changes) = runtime.block_on(start_leader());
    let edited = run_past_parse_deadline(add_server(&changes));
    assert!(matches!(edited, Err(Failure::TimedOut(_))), "{edited:?}");
    let checked =
        run_past_parse_deadline(check_undo(&changes.fleet, &candidate(), "ada", None, None));
    assert!(matches!(checked, Err(Failure::TimedOut(_))), "{checked:?}");
    assert_eq!(current_spec(&changes), BASE);
}

#[test]
fn canary_ended_message_lists_the_nodes_if_there_are_any() {
    let message = |nodes: &[&str]| {
        let patch = hafleet_model::rollout::SpecPatch::between("a", "b");
        crate::rollout_store::canary_ended_message(&Rollout {
            submitted_digest: patch.result,
            patches: vec![patch],
            nodes: nodes.iter().map(|id| NodeId::new(*id).unwrap()).collect(),
            plan: None,
            provenance: Provenance {
                author: "ada".into(),
                comment: String::new(),
                since_ms: 0,
                until_ms: None,
            },
        })
    };
    assert_eq!(message(&["lb2"]), "this ends the canary of ada on lb2");
    assert_eq!(message(&[]), "this ends the canary of ada");
}

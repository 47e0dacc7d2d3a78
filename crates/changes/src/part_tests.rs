//! Tests the teams' parts in a single-node fleet, through the RPC handlers.

use hafleet_api::v1;
use hafleet_identity::{Caller, Identity, Principal, Role, UserName};
use hafleet_model::{Digest, DocumentKind, FleetName};
use tonic::{Code, Request, Response, Status};

use crate::Changes;
use crate::fixture::Node;
use crate::rollout::waves::Advance;
use crate::rpc::{parts, rollouts, specs};
use crate::tests::{current_spec, intent, start_leader};

const SPEC: &str = "version: 1
frontends:
  - {name: web, binds: [{port: 18080}], default_backend: app}
backends:
  - name: app
    servers:
      - {name: s1, address: 192.0.2.1, port: 80}
teams:
  - {name: shop, frontend: web, hosts: [shop.example.com], networks: [10.20.0.0/16], members: [ada]}
  - {name: blog, frontend: web, hosts: [blog.example.com], networks: [10.30.0.0/16], members: [bob]}
";

type WriteOutcome = Result<v1::WriteSpecResponse, Status>;

/// Returns the text of the part `shop/{name}`. Its only server listens on `port`.
fn part(name: &str, port: u16) -> String {
    format!(
        "version: 1
part: shop/{name}
routes: [{{host: shop.example.com, path_prefix: /{name}, backend: shop.{name}}}]
backends: [{{name: shop.{name}, servers: [{{name: s1, address: 10.20.0.1, port: {port}}}]}}]
"
    )
}

/// Returns [`SPEC`] with a `maxconn`, by which the tests recognise an admin's change.
fn changed_spec() -> String {
    SPEC.replace("name: web,", "name: web, maxconn: 77,")
}

/// Returns a request by `user`. Only `root` is an admin. In [`SPEC`], `ada` is in the team `shop`, `bob` is in `blog`,
/// and `eve` is in no team.
fn by<T>(user: &str, message: T) -> Request<T> {
    let role = if user == "root" {
        Role::Admin
    } else {
        Role::Viewer
    };
    let name = UserName::new(user).unwrap();
    let identity = Identity {
        fleet: FleetName::new("test").unwrap(),
        principal: Principal::User { name, role },
    };
    let caller = Caller::delegated(identity, Vec::new().into(), ([127, 0, 0, 1], 1).into());
    let mut request = Request::new(message);
    request.extensions_mut().insert(caller);
    request
}

/// Starts a leader with [`SPEC`] and the part `shop/cart` on port 81.
async fn start() -> (Node, Changes) {
    let (node, changes) = start_leader().await;
    node.write(DocumentKind::Spec, SPEC).await;
    apply_part(&changes, "ada", part("cart", 81)).await.unwrap();
    (node, changes)
}

async fn apply_part(changes: &Changes, user: &str, text: String) -> WriteOutcome {
    let request = v1::ApplyPartRequest {
        text,
        ..Default::default()
    };
    parts::apply(changes, by(user, request))
        .await
        .map(Response::into_inner)
}

async fn remove_cart(changes: &Changes, user: &str) -> WriteOutcome {
    let request = v1::RemovePartRequest {
        name: "shop/cart".into(),
        ..Default::default()
    };
    parts::remove(changes, by(user, request))
        .await
        .map(Response::into_inner)
}

/// Rolls back `shop/cart`, provided that the part currently has `expected_digest`. An empty digest requires that the
/// part does not exist. `None` skips this check.
async fn roll_back_cart(
    changes: &Changes,
    user: &str,
    expected_digest: Option<String>,
) -> WriteOutcome {
    let request = v1::RollbackPartRequest {
        name: "shop/cart".into(),
        expected_digest,
        ..Default::default()
    };
    parts::rollback(changes, by(user, request))
        .await
        .map(Response::into_inner)
}

fn proposal(spec: impl Into<String>) -> v1::ApplySpecRequest {
    v1::ApplySpecRequest {
        spec: spec.into(),
        ..Default::default()
    }
}

async fn apply_spec(changes: &Changes, request: v1::ApplySpecRequest) -> WriteOutcome {
    specs::apply(changes, by("root", request))
        .await
        .map(Response::into_inner)
}

/// Returns the texts of all parts, and asserts that each part has a timestamp.
async fn part_texts(changes: &Changes) -> Vec<String> {
    let request = v1::ListPartsRequest {
        with_text: true,
        ..Default::default()
    };
    let listed = parts::list(changes, by("eve", request))
        .await
        .unwrap()
        .into_inner();
    assert!(listed.parts.iter().all(|part| part.changed_at.is_some()));
    listed.parts.into_iter().map(|part| part.text).collect()
}

/// Returns the text that admins write: the spec without the teams' parts.
async fn admin_text(changes: &Changes) -> String {
    let response = specs::get(&changes.fleet, by("eve", Default::default())).await;
    response.unwrap().into_inner().spec
}

fn revision(changes: &Changes) -> String {
    changes
        .fleet
        .specs
        .document()
        .unwrap()
        .revision()
        .to_string()
}

/// Returns the errors of a rejected call, one per line.
fn errors(written: WriteOutcome) -> String {
    let diagnostics = hafleet_api::failure::diagnostics(&written.unwrap_err());
    hafleet_model::spec::Diagnostics(diagnostics).with_file("spec")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_current_members_and_admins_can_change_a_part() {
    let (_node, changes) = start().await;
    apply_spec(&changes, proposal(SPEC.replace("[ada]", "[amy]")))
        .await
        .unwrap();
    let before = revision(&changes);
    // A former member, a member of another team, and a plain viewer.
    for user in ["ada", "bob", "eve"] {
        let attempts = [
            apply_part(&changes, user, part("cart", 82)).await,
            remove_cart(&changes, user).await,
            roll_back_cart(&changes, user, None).await,
        ];
        for attempt in attempts {
            assert_eq!(
                attempt.unwrap_err().code(),
                Code::PermissionDenied,
                "{user}"
            );
        }
    }
    assert_eq!(revision(&changes), before);
    // The new member and an admin can each add a part.
    for user in ["amy", "root"] {
        apply_part(&changes, user, part(user, 81)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn part_rollback_restores_only_that_part() {
    let (_node, changes) = start().await;
    apply_part(&changes, "ada", part("cart", 82)).await.unwrap();
    apply_part(&changes, "ada", part("pay", 81)).await.unwrap();
    assert!(
        apply_part(&changes, "ada", part("pay", 81))
            .await
            .unwrap()
            .unchanged
    );

    // A rollback with an outdated digest is rejected. With the current digest, it restores `cart` and keeps `pay`.
    let digest = |port| Some(Digest::of(part("cart", port).as_bytes()).to_string());
    let stale = roll_back_cart(&changes, "ada", digest(81)).await;
    assert_eq!(stale.unwrap_err().code(), Code::Aborted);
    roll_back_cart(&changes, "ada", digest(82)).await.unwrap();
    assert_eq!(
        part_texts(&changes).await,
        [part("cart", 81), part("pay", 81)]
    );

    // A rollback also restores a removed part.
    remove_cart(&changes, "ada").await.unwrap();
    assert_eq!(part_texts(&changes).await, [part("pay", 81)]);
    let expect_absent = Some(String::new());
    roll_back_cart(&changes, "ada", expect_absent)
        .await
        .unwrap();
    assert_eq!(
        part_texts(&changes).await,
        [part("cart", 81), part("pay", 81)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_writes_keep_the_newest_parts() {
    let (_node, changes) = start().await;
    let (first, spec_before_part_change) = (revision(&changes), current_spec(&changes));
    apply_part(&changes, "ada", part("cart", 82)).await.unwrap();

    // The admin applies a copy of the spec from before the part change. The apply succeeds and keeps the new part.
    let stale = v1::ApplySpecRequest {
        expected_revision: first.clone(),
        ..proposal(spec_before_part_change.replace("name: web,", "name: web, maxconn: 77,"))
    };
    apply_spec(&changes, stale).await.unwrap();
    assert_eq!(admin_text(&changes).await, changed_spec());
    assert_eq!(part_texts(&changes).await, [part("cart", 82)]);

    // An admin cannot use `EditSpec` on a team's backend. Editing any other backend leaves the parts unchanged.
    let remove_server = |backend: &str| {
        let edits = vec![v1::SpecEdit {
            action: v1::spec_edit::Action::Remove.into(),
            backend: backend.to_owned(),
            server: "s1".to_owned(),
            ..Default::default()
        }];
        specs::edit(
            &changes,
            by(
                "root",
                v1::EditSpecRequest {
                    edits,
                    ..Default::default()
                },
            ),
        )
    };
    assert!(
        remove_server("shop.cart")
            .await
            .unwrap_err()
            .message()
            .contains("belongs to part shop/cart")
    );
    assert!(!remove_server("app").await.unwrap().into_inner().unchanged);
    assert_eq!(part_texts(&changes).await, [part("cart", 82)]);

    // A rollback restores the old parts only with `with_parts`.
    for (with_parts, port) in [(false, 82), (true, 81)] {
        let request = v1::RollbackSpecRequest {
            revision: first.clone(),
            with_parts,
            ..Default::default()
        };
        specs::rollback(&changes, by("root", request))
            .await
            .unwrap();
        assert_eq!(admin_text(&changes).await, SPEC);
        assert_eq!(part_texts(&changes).await, [part("cart", port)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expected_revision_stays_valid_after_a_part_change() {
    let (_node, changes) = start().await;
    let first = revision(&changes);
    apply_part(&changes, "ada", part("cart", 82)).await.unwrap();
    let set_port = |port: u16| {
        let request = v1::EditSpecRequest {
            edits: vec![v1::SpecEdit {
                action: v1::spec_edit::Action::Set.into(),
                backend: "app".to_owned(),
                server: "s1".to_owned(),
                fields: format!(r#"{{"port": {port}}}"#),
                ..Default::default()
            }],
            expected_revision: first.clone(),
            ..Default::default()
        };
        specs::edit(&changes, by("root", request))
    };
    set_port(8081).await.unwrap();
    assert_eq!(part_texts(&changes).await, [part("cart", 82)]);
    // The edit above changed the admin's text. Unlike the part change, it makes `first` an outdated expected revision.
    assert_eq!(set_port(8082).await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_admin_and_team_writes_lose_nothing() {
    let (_node, changes) = start().await;
    let teams = (0..4).map(|index| apply_part(&changes, "ada", part(&format!("p{index}"), 81)));
    let admin = apply_spec(&changes, proposal(changed_spec()));
    let (teams, admin) = tokio::join!(futures_util::future::join_all(teams), admin);
    for written in teams.into_iter().chain([admin]) {
        written.unwrap();
    }
    assert_eq!(admin_text(&changes).await, changed_spec());
    assert_eq!(part_texts(&changes).await.len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_change_is_rejected_if_a_part_would_exceed_the_grant() {
    let (_node, changes) = start().await;
    let narrowed = SPEC.replace("10.20.0.0/16", "10.21.0.0/16");
    let rejected = errors(apply_spec(&changes, proposal(&narrowed)).await);
    assert!(rejected.starts_with("part shop/cart:4:"), "{rejected}");

    // The narrowed spec is accepted if the same request also moves the part's server into the new network. The request
    // must list the part under its real name, `shop/cart`.
    let moved = part("cart", 81).replace("10.20.", "10.21.");
    let with_part = |name: &str| v1::ApplySpecRequest {
        parts: [(name.to_owned(), moved.clone())].into(),
        with_parts: true,
        ..proposal(&narrowed)
    };
    let misnamed = errors(apply_spec(&changes, with_part("blog/cart")).await);
    assert!(misnamed.contains("submitted as blog/cart"), "{misnamed}");
    apply_spec(&changes, with_part("shop/cart")).await.unwrap();
    assert!(
        apply_spec(&changes, with_part("shop/cart"))
            .await
            .unwrap()
            .unchanged
    );
    assert_eq!(part_texts(&changes).await, [moved]);
}

#[tokio::test(flavor = "multi_thread")]
async fn part_change_during_a_canary_must_stay_within_the_candidates_grant() {
    let (_node, changes) = start().await;
    // This request starts a rollout whose candidate narrows the team's network. The only node is the canary.
    let request = v1::StartRolloutRequest {
        spec: changed_spec().replace("10.20.0.0/16", "10.20.0.0/24"),
        node_ids: vec![changes.fleet.node.to_string()],
        ..Default::default()
    };
    rollouts::start(&changes.rollouts, by("root", request))
        .await
        .unwrap();

    // The team's grant allows this address in the current spec, but not in the candidate.
    let outside_candidate = part("cart", 82).replace("10.20.0.1", "10.20.9.1");
    let rejected = apply_part(&changes, "ada", outside_candidate)
        .await
        .unwrap_err();
    assert!(
        hafleet_api::failure::is_rollout_in_progress(&rejected),
        "{rejected:?}"
    );

    // Both the current spec and the candidate allow this change. It is accepted, and survives the promotion.
    apply_part(&changes, "ada", part("cart", 82)).await.unwrap();
    let (rollout, _) = changes.fleet.rollout().expect("the canary continues");
    let promoted = changes
        .rollouts
        .advance(&rollout, Advance::AllNodes, intent());
    promoted.await.unwrap();
    assert!(admin_text(&changes).await.contains("maxconn"));
    assert_eq!(part_texts(&changes).await, [part("cart", 82)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn last_wave_continues_after_a_part_change_and_its_revert_keeps_that() {
    let (_node, changes) = start().await;
    // `apply` selects no canary in a single-node fleet. It goes straight to the last wave, which writes the spec and
    // then analyses the traffic.
    let monitored = format!("{}rollout: {{settle: 30s}}\n", changed_spec());
    apply_spec(&changes, proposal(monitored)).await.unwrap();
    remove_cart(&changes, "ada").await.unwrap();
    let last_wave = changes.fleet.promoted_rollout().unwrap();
    let revision = last_wave.promoted().unwrap();
    changes
        .writer
        .revert(revision, "ada", "a test", &[])
        .await
        .unwrap();
    assert!(!admin_text(&changes).await.contains("maxconn"));
    assert!(part_texts(&changes).await.is_empty());
}

async fn apply_directory(changes: &Changes, parts: &[(&str, String)]) -> hafleet_model::Revision {
    let parts = parts
        .iter()
        .map(|(name, text)| (format!("shop/{name}"), text.clone()));
    let request = v1::ApplyPartsRequest {
        parts: parts.collect(),
        ..Default::default()
    };
    parts::apply_several(changes, by("ada", request))
        .await
        .unwrap();
    revision(changes).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn revert_is_rejected_if_a_later_change_builds_on_the_failed_one() {
    let (_node, changes) = start().await;
    let guarded = |path: &str| {
        part("cart", 82)
            + &format!("access: [{{host: shop.example.com, path_prefix: {path}, deny: all}}]")
    };
    let revert = async |failed| {
        changes
            .writer
            .revert(failed, "ada", "a test", &[])
            .await
            .unwrap()
    };

    // Reverting only `cart` would leave the new part without its rule, and still failing.
    let failed = apply_directory(
        &changes,
        &[("cart", guarded("/pay")), ("pay", part("pay", 81))],
    )
    .await;
    apply_directory(&changes, &[("pay", part("pay", 82))]).await;
    assert!(
        revert(failed)
            .await
            .revert_error
            .unwrap()
            .contains("the new part shop/pay")
    );

    // A later part relies on the rule of the failed change.
    apply_directory(&changes, &[("cart", part("cart", 81))]).await;
    let failed = apply_directory(&changes, &[("cart", guarded("/vault"))]).await;
    apply_directory(&changes, &[("vault", part("vault", 81))]).await;
    assert!(
        revert(failed)
            .await
            .revert_error
            .unwrap()
            .contains("shop.example.com/vault")
    );

    // A later part for another path does not prevent the revert, which names what it exposes again.
    apply_directory(&changes, &[("cart", part("cart", 81))]).await;
    let failed = apply_directory(&changes, &[("cart", guarded("/cart"))]).await;
    apply_directory(&changes, &[("search", part("search", 81))]).await;
    let outcome = revert(failed).await;
    assert_eq!(outcome.revert_error, None);
    assert!(
        outcome.reason.contains("exposes shop.example.com/cart"),
        "{outcome:?}"
    );
}

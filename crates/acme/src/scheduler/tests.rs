//! Tests the scheduler over simulated days. Unless a test says otherwise, certificates are valid for 90 days.
//!
//! `TestLeader` drives the scheduler against simulated DNS and two CAs, `FIRST` and `SECOND`. `STAGING` is the staging
//! environment of `FIRST`. The tests use these members of `TestLeader`:
//!
//! - `world` sets the behaviour of DNS and the CAs.
//! - `count(kind)` counts the requests that the CAs have received, such as `order` or `issue`.
//! - `writes` counts the writes to the secrets document.
//! - `run_for(duration, step)` advances the clock in steps.
//! - `restart()` simulates a leader change.
//!
//! The *preflight* check runs before an order, and verifies that a name points to the fleet. A *renewal window* is the
//! period in which the CA suggests renewing a certificate. The scheduler learns it by querying *renewal information*.
//! A renewal is *urgent* once the certificate is 60 days old.

use hafleet_model::secrets::{IssuanceRecord, OrderProblem};

use super::test_leader::{DAY, FIRST, HOUR, MINUTE, SECOND, STAGING, TestLeader, error, name};
use super::*;
use crate::AcmeErrorKind::{
    AccountDeactivated, AccountRateLimited, ChallengeFailed, RateLimited, Rejected, Unreachable,
};
use crate::preflight::PreflightOutcome;
use crate::{AcmeError, AcmeErrorKind, RenewalWindow};

/// Entries for a spec's `certificates` list. `TestLeader` replaces `FIRST` and `SECOND` with the CAs' definitions.
const ONE_CA: &str = "{names: [a.example], issuers: [FIRST]}";
const TWO_CAS: &str = "{names: [a.example], issuers: [FIRST, SECOND]}";

/// Returns `count` certificates for `a0.example`, `a1.example` and so on.
fn many_certificates(count: usize) -> String {
    let entries =
        (0..count).map(|number| format!("{{names: [a{number}.example], issuers: [FIRST]}}"));
    entries.collect::<Vec<_>>().join(", ")
}

/// Returns an error with which the CA tells the client to wait until `retry_after`.
fn error_until(kind: AcmeErrorKind, retry_after: Timestamp) -> AcmeError {
    let retry_after = Some(retry_after);
    AcmeError {
        retry_after,
        ..error(kind)
    }
}

/// Makes the preflight check of `a.example` return `outcome`, and its validation fail at all CAs.
fn break_dns(leader: &mut TestLeader, outcome: PreflightOutcome) {
    leader.world.preflight.insert(name().to_string(), outcome);
    let errors = [FIRST, SECOND, STAGING].map(|directory| (directory, error(ChallengeFailed)));
    leader.world.order_errors = errors.into();
}

fn no_address() -> PreflightOutcome {
    PreflightOutcome::Failed("no address".to_owned())
}

/// Returns the outcome for a name that resolves but is unreachable. `digest` stands for the name's addresses.
fn inconclusive(digest: impl Into<String>) -> PreflightOutcome {
    PreflightOutcome::Inconclusive {
        digest: digest.into(),
    }
}

#[test]
fn only_changes_to_names_key_profile_or_ca_cause_a_new_order() {
    let mut leader = TestLeader::with_certificate();
    // Replaces the certificate's entry in the spec, and returns how many certificates were issued as a result.
    let mut issued_after = |fields: &str| {
        leader.log.clear();
        leader.apply(&format!("{{name: a.example, {fields}}}"));
        leader.count("issue")
    };
    // `FIRST` issued the certificate and is still listed, so no order is needed. Its new position in the list, its new
    // name and its contact do not matter.
    let with_contact =
        format!("{{name: renamed, directory: '{FIRST}', contact: 'mailto:a@example.com'}}");
    assert_eq!(
        issued_after(&format!(
            "names: [a.example], issuers: [SECOND, {with_contact}]"
        )),
        0
    );
    // Adding a name causes an order. Reordering the names or spelling an IP address differently does not.
    assert_eq!(
        issued_after("names: [a.example, '2001:0DB8::1'], issuers: [FIRST]"),
        1
    );
    assert_eq!(
        issued_after("names: ['2001:db8::1', a.example], issuers: [FIRST]"),
        0
    );
    // Each of these changes causes an order: a removed name, a profile, another key type, and another CA.
    assert_eq!(issued_after("names: ['2001:db8::1'], issuers: [FIRST]"), 1);
    assert_eq!(
        issued_after("names: [a.example], issuers: [FIRST], profile: x"),
        1
    );
    assert_eq!(
        issued_after("names: [a.example], issuers: [FIRST], profile: x, key: rsa"),
        1
    );
    assert_eq!(
        issued_after("names: [a.example], issuers: [SECOND], profile: x, key: rsa"),
        1
    );
}

#[test]
fn certificate_from_old_version_is_kept_until_its_profile_changes() {
    let with_profile =
        |profile: &str| format!("{{names: [a.example], issuers: [FIRST], profile: {profile}}}");
    let mut leader = TestLeader::new();
    leader.apply(&with_profile("classic"));
    // Make the certificate's record look as if hafleet 0.3.0 had written it. That version lacks these two fields.
    let mut account = leader.secrets.acme().unwrap().clone();
    let record = account.issued.get_mut(&name()).unwrap();
    *record = IssuanceRecord {
        request: None,
        issued_at: None,
        ..record.clone()
    };
    leader.secrets.put_acme(account).unwrap();

    let writes = leader.writes;
    leader.restart();
    assert_eq!((leader.count("issue"), leader.writes), (1, writes));
    leader.apply(&with_profile("tlsserver"));
    assert_eq!(leader.count("issue"), 2);
}

#[test]
fn unexpected_certificate_contents_do_not_cause_an_order_loop() {
    let names = |names: &[&str]| Some(names.iter().map(ToString::to_string).collect());
    // Each case gives the names and the validity period that the CA puts into the certificate. `None` means the normal
    // value. The period is relative to issuance. `is_kept` is whether the scheduler should store the certificate.
    for (case, issued_names, validity, is_kept) in [
        (
            "an added name",
            names(&["a.example", "www.a.example"]),
            None,
            true,
        ),
        ("a name in uppercase", names(&["A.example"]), None, true),
        ("a missing name", names(&["b.example"]), None, false),
        (
            "backdated by a year",
            None,
            Some([-DAY * 365, DAY * 30]),
            true,
        ),
        ("already expired", None, Some([-DAY, -HOUR]), false),
        (
            "valid in five minutes",
            None,
            Some([MINUTE * 5, DAY * 90]),
            true,
        ),
    ] {
        let mut leader = TestLeader::new();
        (leader.world.issued_names, leader.world.validity) = (issued_names, validity);
        leader.apply(ONE_CA);
        leader.run_for(HOUR * 12, MINUTE);
        leader.restart();
        assert_eq!(leader.count("issue"), 1, "{case}");
        assert_eq!(leader.secrets.get(&name()).is_some(), is_kept, "{case}");
        assert_eq!(
            leader.status().message.contains("unusable"),
            !is_kept,
            "{case}"
        );
    }
}

#[test]
fn renewal_window_in_the_past_causes_immediate_renewal_but_no_loop() {
    let mut leader = TestLeader::with_certificate();
    let (start, end) = (leader.now - DAY, leader.now - HOUR);
    leader.world.window = Some(RenewalWindow { start, end });
    leader.run_for(MINUTE * 2, MINUTE);
    assert_eq!(leader.count("issue"), 1);
    // The CA suggests the same past window for every new certificate. To avoid a loop, the scheduler waits 36 hours
    // between such renewals.
    leader.run_for(DAY * 7, MINUTE * 10);
    assert!(leader.count("issue") <= 5, "{}", leader.count("issue"));
}

#[test]
fn renewal_info_is_retried_soon_and_not_queried_after_expiry() {
    let mut leader = TestLeader::with_certificate();
    // Without `world.window`, every query fails with a temporary error.
    leader.run_for(MINUTE * 12, MINUTE);
    assert_eq!(
        leader.count("renewal info"),
        2,
        "after one and eleven minutes"
    );
    // Make renewals fail, so that the certificate expires.
    leader.world.order_errors.insert(FIRST, error(Rejected));
    leader.now += DAY * 91;
    leader.run_for(DAY, HOUR);
    assert_eq!(leader.count("renewal info"), 2);
}

#[test]
fn certificate_is_issued_soon_after_dns_is_fixed_even_after_days() {
    // With broken DNS, the name either has no address or points to an unrelated host.
    for before in [no_address(), inconclusive("parked")] {
        // With correct DNS, the preflight check passes, unless the leader cannot reach the fleet's public address.
        for after in [PreflightOutcome::Confirmed, inconclusive("fleet")] {
            let mut leader = TestLeader::new();
            break_dns(&mut leader, before.clone());
            leader.apply(ONE_CA);
            leader.run_for(DAY * 3, MINUTE);
            leader.restart();
            assert!(leader.count("order") <= 7, "{:?}", leader.ordered_from());
            assert_eq!(leader.status().problem, Some(OrderProblem::Missing));

            leader.world.order_errors.clear();
            leader
                .world
                .preflight
                .insert(name().to_string(), after.clone());
            leader.run_for(MINUTE, SignedDuration::from_secs(1));
            assert_eq!(leader.count("issue"), 1, "{before:?}, then {after:?}");
            assert_eq!(leader.status().problem, None);
        }
    }
}

#[test]
fn flapping_dns_does_not_bypass_the_backoff() {
    let mut leader = TestLeader::new();
    // `SECOND` has no staging environment, so only production orders are counted.
    leader.set_spec("{names: [a.example], issuers: [SECOND]}");
    for minute in 0..24 * 60 {
        // Every other preflight check passes, as if only one of several name servers had the right records.
        let outcome = match minute % 2 {
            0 => inconclusive(minute.to_string()),
            _ => PreflightOutcome::Confirmed,
        };
        break_dns(&mut leader, outcome);
        leader.run_for(MINUTE, MINUTE);
    }
    assert!(leader.count("order") <= 12, "{}", leader.count("order"));
}

#[test]
fn failing_preflight_delays_first_order_by_ten_minutes() {
    let mut leader = TestLeader::new();
    leader
        .world
        .preflight
        .insert(name().to_string(), no_address());
    leader.apply(ONE_CA);
    leader.run_for(MINUTE * 9, MINUTE);
    assert!(leader.status().is_waiting && leader.count("order") == 0);
    // A leader change does not restart the ten minutes.
    leader.restart();
    leader.run_for(MINUTE, MINUTE);
    assert_eq!(leader.ordered_from(), [STAGING, FIRST]);
}

#[test]
fn slow_orders_do_not_delay_other_orders() {
    let mut leader = TestLeader::new();
    leader.set_spec(&many_certificates(MAX_ACTIVE_ORDERS * 2));
    // Starts the due tasks, and returns how many of them are orders. The orders are left unfinished, to simulate slow
    // orders. All other tasks run to completion.
    let start_orders = |leader: &mut TestLeader| {
        let mut started = 0;
        for task in leader.scheduler.start_tasks(leader.now) {
            match task {
                Task::Order(_) => started += 1,
                task => {
                    let result = leader.run_task(task);
                    leader.scheduler.record(result, leader.now);
                }
            }
        }
        started
    };
    // The scheduler has `MAX_ACTIVE_ORDERS` slots for orders. The first call only connects and runs preflight checks.
    // The second call fills all slots, and the third call finds no free slot.
    assert_eq!(
        [(); 3].map(|()| start_orders(&mut leader)),
        [0, MAX_ACTIVE_ORDERS, 0]
    );
    // An order that is older than `SLOW_ORDER_AGE` no longer occupies a slot.
    leader.now += SLOW_ORDER_AGE;
    assert_eq!(start_orders(&mut leader), MAX_ACTIVE_ORDERS);
}

#[test]
fn backoff_and_warning_survive_leader_changes() {
    let mut leader = TestLeader::with_certificate();
    leader.world.order_errors.insert(FIRST, error(Rejected));
    leader.now += DAY * 60;
    leader.run_until_idle();
    for hour in 1..=72 {
        leader.run_for(HOUR, MINUTE);
        leader.restart();
        let expected = (hour >= 24).then_some(OrderProblem::Overdue);
        assert_eq!(leader.status().problem, expected, "hour {hour}");
    }
    assert_eq!(
        leader.count("order"),
        6,
        "after 0, 1, 11 and 111 minutes, then daily"
    );
}

#[test]
fn retry_after_survives_restarts_and_changed_settings() {
    for kind in [RateLimited, AccountRateLimited] {
        let mut leader = TestLeader::new();
        leader
            .world
            .order_errors
            .insert(FIRST, error_until(kind, leader.now + HOUR * 3));
        leader.apply(ONE_CA);
        leader.world.order_errors.clear();
        leader.restart();
        // A change of the CA's name and contact ends an ordinary backoff, but must not end a `Retry-After` delay.
        leader.apply(&format!("{{names: [a.example], issuers: [{{name: a, directory: '{FIRST}', contact: 'mailto:a@example.com'}}]}}"));
        leader.run_for(HOUR * 3 - MINUTE, MINUTE);
        assert!(
            leader.status().is_waiting && leader.count("order") == 1,
            "{kind:?}"
        );
        leader.run_for(MINUTE, MINUTE);
        assert_eq!(leader.count("issue"), 1, "{kind:?}");
    }
}

#[test]
fn account_rate_limit_pauses_orders_without_per_certificate_backoff() {
    let mut leader = TestLeader::new();
    leader.set_spec(&many_certificates(100));
    // Account failures do not count against the certificates. If they did, these four would cause a backoff of one day.
    for _ in 0..4 {
        leader
            .world
            .order_errors
            .insert(FIRST, error_until(AccountRateLimited, leader.now + MINUTE));
        leader.log.clear();
        leader.run_until_idle();
        // The scheduler starts `MAX_ACTIVE_ORDERS` orders before it learns of the error. In production, `CaClient`
        // would send only the first of them to the CA.
        assert_eq!(leader.count("order"), MAX_ACTIVE_ORDERS);
        leader.now += MINUTE;
    }
    leader.world.order_errors.clear();
    leader.run_until_idle();
    assert_eq!(leader.count("issue"), 100);
}

#[test]
fn urgent_renewal_has_priority_over_new_certificates() {
    let mut leader = TestLeader::new();
    let urgent = "{names: [z.example], issuers: [FIRST]}";
    leader.apply(urgent);
    leader.now += DAY * 61;
    leader.set_spec(&format!("{}, {urgent}", many_certificates(20)));
    // The first `start_tasks` call starts no orders, so all orders compete for slots in the second call.
    for task in leader.scheduler.start_tasks(leader.now) {
        let result = leader.run_task(task);
        leader.scheduler.record(result, leader.now);
    }
    let tasks = leader.scheduler.start_tasks(leader.now);
    assert!(
        matches!(&tasks[0], Task::Order(task) if task.name.as_str() == "z.example"),
        "{tasks:?}"
    );
}

#[test]
fn short_retry_after_delays_do_not_cause_frequent_writes() {
    let mut leader = TestLeader::new();
    leader
        .world
        .connect_errors
        .insert(FIRST, error_until(AccountRateLimited, leader.now));
    leader.apply(ONE_CA);
    leader.run_for(HOUR * 6, SignedDuration::from_secs(10));
    assert!(leader.writes <= 20, "{}", leader.writes);
}

#[test]
fn failing_caa_check_delays_an_order_by_ten_minutes() {
    let mut leader = TestLeader::new();
    leader.world.is_forbidden_by_caa = true;
    leader.apply(ONE_CA);
    leader.run_for(MINUTE * 9, MINUTE);
    assert_eq!(leader.count("order"), 0);
    leader.run_for(MINUTE * 2, MINUTE);
    assert_eq!(leader.count("issue"), 1);
}

#[test]
fn indefinite_rate_limit_is_retried_only_on_user_request() {
    let mut leader = TestLeader::with_certificate();
    leader
        .world
        .order_errors
        .insert(FIRST, error_until(RateLimited, Timestamp::MAX));
    leader.run_for(DAY * 100, DAY);
    leader.restart();
    assert_eq!(
        (leader.count("order"), leader.status().next_attempt),
        (1, None)
    );
    leader.world.order_errors.clear();
    // Simulate a user's renewal request, which cancels the backoff.
    let is_compromised = false;
    leader
        .scheduler
        .expedite(&name(), is_compromised, leader.now);
    leader.run_until_idle();
    assert_eq!(leader.count("issue"), 1);
}

#[test]
fn slow_order_is_resumed_by_the_next_leader() {
    let mut leader = TestLeader::new();
    leader.world.processing_until = Some(leader.now + HOUR);
    leader.apply(TWO_CAS);
    let writes = leader.writes;
    leader.run_for(MINUTE * 30, MINUTE);
    assert!(
        leader.status().is_waiting && leader.writes <= writes + 1,
        "polls must not cause writes"
    );
    leader.restart();
    leader.run_for(MINUTE * 31, MINUTE);
    assert_eq!(
        (leader.ordered_from(), leader.count("issue")),
        (vec![FIRST], 1)
    );
    assert!(leader.secrets.acme().unwrap().progress.orders.is_empty());
}

#[test]
fn temporary_resume_error_abandons_the_order_only_if_another_ca_is_available() {
    for (certificate, expected_orders) in [(ONE_CA, vec![FIRST]), (TWO_CAS, vec![FIRST, SECOND])] {
        let mut leader = TestLeader::new();
        leader.world.resume_errors.insert(FIRST, error(Unreachable));
        leader.apply(certificate);
        leader.run_for(MINUTE * 5, MINUTE);
        leader.world.resume_errors.clear();
        leader.run_for(MINUTE * 10, MINUTE);
        assert_eq!(
            (leader.ordered_from(), leader.count("issue")),
            (expected_orders, 1)
        );
    }
}

#[test]
fn order_that_never_completes_is_abandoned() {
    let mut leader = TestLeader::new();
    leader.world.processing_until = Some(Timestamp::MAX);
    leader.apply(TWO_CAS);
    leader.run_for(HOUR * 5, MINUTE);
    assert_eq!(leader.ordered_from(), [FIRST, SECOND]);
}

#[test]
fn revocation_also_covers_the_certificate_of_a_pending_order() {
    let mut leader = TestLeader::new();
    leader.world.processing_until = Some(leader.now + MINUTE);
    leader.apply(ONE_CA);
    let is_compromised = true;
    leader
        .scheduler
        .expedite(&name(), is_compromised, leader.now);
    leader.run_for(MINUTE * 2, MINUTE);
    // The key of the pending order also counts as compromised. When that order completes, the scheduler orders a second
    // certificate, and queues the first for revocation.
    assert_eq!(leader.count("issue"), 2);
    assert_eq!(leader.secrets.acme().unwrap().to_revoke.len(), 1);
}

#[test]
fn orders_for_the_same_names_do_not_overlap() {
    let mut leader = TestLeader::new();
    leader.world.processing_until = Some(leader.now + MINUTE * 5);
    leader.apply(&format!(
        "{ONE_CA}, {{name: rsa, key: rsa, names: [a.example], issuers: [FIRST]}}"
    ));
    leader.run_for(MINUTE * 4, MINUTE);
    assert_eq!(leader.count("order"), 1);
    leader.run_for(MINUTE, MINUTE);
    assert_eq!((leader.count("order"), leader.count("issue")), (2, 2));
}

#[test]
fn urgent_renewal_ignores_failing_checks_and_skips_staging() {
    let mut leader = TestLeader::with_certificate();
    break_dns(&mut leader, no_address());
    // The preflight check, the CAA check and staging all fail, but the production CA would issue the certificate.
    leader.world.order_errors.remove(FIRST);
    leader.world.is_forbidden_by_caa = true;
    // The CA suggests a renewal window just before expiry. The scheduler must not wait for that window.
    let (start, end) = (leader.now + DAY * 88, leader.now + DAY * 89);
    leader.world.window = Some(RenewalWindow { start, end });
    leader.run_for(HOUR, MINUTE);
    leader.now += DAY * 60;
    leader.run_for(MINUTE, SignedDuration::from_secs(10));
    assert_eq!(
        (leader.ordered_from(), leader.count("issue")),
        (vec![FIRST], 1)
    );
}

#[test]
fn unreachable_staging_environment_is_skipped() {
    let mut leader = TestLeader::new();
    leader
        .world
        .connect_errors
        .insert(STAGING, error(Unreachable));
    // After a failed validation, the retry would normally go to staging first.
    leader
        .world
        .order_errors
        .insert(FIRST, error(ChallengeFailed));
    leader.apply(ONE_CA);
    leader.world.order_errors.clear();
    leader.run_for(MINUTE, MINUTE);
    assert_eq!(
        (leader.ordered_from(), leader.count("issue")),
        (vec![FIRST, FIRST], 1)
    );
}

#[test]
fn every_kind_of_failure_falls_back_to_the_next_ca() {
    for kind in [
        Unreachable,
        AccountDeactivated,
        AccountRateLimited,
        RateLimited,
        Rejected,
        ChallengeFailed,
    ] {
        let mut leader = TestLeader::new();
        leader.world.order_errors.insert(FIRST, error(kind));
        leader.apply(TWO_CAS);
        assert_eq!(
            (leader.ordered_from(), leader.count("issue")),
            (vec![FIRST, SECOND], 1),
            "{kind:?}"
        );
        // The account key is not replaced while another CA is available, even after `AccountDeactivated`.
        assert_eq!(
            leader.secrets.acme().unwrap().progress.key_replaced_at,
            None
        );
    }
}

#[test]
fn unreachable_ca_is_retried_hourly_regardless_of_certificate_count() {
    let mut leader = TestLeader::new();
    leader
        .world
        .connect_errors
        .insert(FIRST, error(Unreachable));
    leader.apply(&many_certificates(20));
    leader.run_for(DAY, MINUTE * 10);
    assert!(leader.log.len() <= 27, "{}", leader.log.len());
    leader.world.connect_errors.clear();
    leader.run_for(HOUR, MINUTE * 10);
    assert_eq!(leader.count("issue"), 20);
}

#[test]
fn deactivated_account_is_replaced_once_when_renewal_is_urgent() {
    let mut leader = TestLeader::with_certificate();
    let thumbprint = |leader: &TestLeader| leader.secrets.acme().unwrap().thumbprint.clone();
    let original = thumbprint(&leader);
    leader
        .world
        .connect_errors
        .insert(FIRST, error(AccountDeactivated));
    // A new leader connects to the CA again, and learns that the account is deactivated.
    leader.restart();
    leader.run_for(DAY * 59, DAY);
    assert_eq!(thumbprint(&leader), original);
    leader.run_for(DAY, DAY);
    let replacement = thumbprint(&leader);
    assert_ne!(replacement, original);
    // The CA rejects the new account too, but the key is replaced at most once per week.
    leader.run_for(DAY * 6, HOUR);
    assert_eq!(thumbprint(&leader), replacement);
}

#[test]
fn mass_renewal_stays_within_the_window_and_batches_writes() {
    const COUNT: usize = 1_000;
    let mut leader = TestLeader::new();
    let start = leader.now + DAY * 58;
    let end = start + HOUR * 31;
    leader.world.window = Some(RenewalWindow { start, end });
    leader.apply(&many_certificates(COUNT));
    // Jump to just before the window, and let the leader query the renewal information one last time.
    leader.now = start - MINUTE;
    leader.run_until_idle();
    (leader.log, leader.writes, leader.world.window) = (Vec::new(), 0, None);

    leader.run_for(HOUR * 32, MINUTE * 20);
    let renewals = leader.log.iter().filter(|entry| entry.kind == "issue");
    let in_window = renewals.filter(|entry| start <= entry.at && entry.at <= end + MINUTE * 20);
    assert_eq!(in_window.count(), COUNT);
    assert!(leader.writes <= 200, "{} writes", leader.writes);
}

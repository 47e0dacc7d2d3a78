//! Certificates among the problems.

use super::*;

/// With an issuer a certificate gets so far only if its node could not renew it.
#[test]
fn certificates_are_told_of_when_nobody_renews_them() {
    let lasting = |days_left: i64, has_issuer| {
        let (mut view, spec) = fleet();
        let report = Arc::make_mut(&mut view.members[1].report);
        report.certificate = Some(CertificateState {
            serial: "01".into(),
            not_before_ms: NOW - (30 - days_left) * 24 * HOUR_MS,
            not_after_ms: NOW + days_left * 24 * HOUR_MS,
            error: None,
        });
        let problems = judged_as(&Scene {
            view: &view,
            overrides: &Overrides::default(),
            spec: Some(&spec),
            changed: &|_, _| None,
            lost: &[],
            addresses: &[],
            has_issuer,
            caller: None,
            now_ms: NOW,
        });
        let told = problems.into_iter().map(|problem| {
            let by_issuer = problem.next.starts_with("hafleet pki intermediate");
            (problem.id, problem.level, by_issuer)
        });
        told.collect::<Vec<_>>()
    };
    let ends = "identity-ends".to_owned();
    assert_eq!(lasting(10, true), []);
    assert_eq!(lasting(7, true), [(ends.clone(), Level::Warning, false)]);
    assert_eq!(lasting(7, false), [(ends, Level::Warning, true)]);
    let none = "no-issuer".to_owned();
    assert_eq!(lasting(10, false), [(none, Level::Information, true)]);
}

#[test]
fn a_certificate_that_clients_refuse_is_one_problem_on_all_nodes() {
    let (mut view, spec) = fleet();
    for member in &mut view.members {
        let served = &mut Arc::make_mut(&mut member.report).served;
        let ending = |name: &str, not_after_ms| EndingCertificate {
            name: name.into(),
            is_fleets: name != "/etc/ssl/old.pem",
            is_renewed: name == "www.example.com",
            not_after_ms,
        };
        served.ending = vec![
            ending("shop.pem", NOW - HOUR_MS),
            ending("/etc/ssl/old.pem", NOW + 48 * HOUR_MS),
            ending("www.example.com", NOW + 48 * HOUR_MS),
        ];
        served.nameless = vec![NamelessFrontend {
            frontend: "web".into(),
            hosts: vec!["api.example.com".into()],
        }];
    }
    let problems = judged(&view, &spec, &Overrides::default());
    let expected = [
        (
            "certificate-ends",
            Level::Critical,
            "Serving an expired certificate: shop.pem",
        ),
        (
            "certificate-ends",
            Level::Warning,
            "Certificate /etc/ssl/old.pem expires in 2 days",
        ),
        (
            "certificate-ends",
            Level::Warning,
            "Certificate www.example.com expires in 2 days",
        ),
        (
            "certificate-without-name",
            Level::Warning,
            "web has no certificate for api.example.com",
        ),
    ];
    assert_eq!(summaries(&problems), expected);
    assert_eq!(problems[0].nodes, ["lb1", "lb2", "lb3"]);
    assert_eq!(problems[0].next, "hafleet certificate put shop.pem FILE");
    let renewed = &problems[2].next;
    assert_eq!(
        renewed, "hafleet certificate list",
        "not `put`: the fleet renews it"
    );
}

#[test]
fn whoever_asks_is_told_when_their_own_certificate_ends_soon() {
    let (view, spec) = fleet();
    let told = |days_left: i64| {
        let at = |days: i64| Timestamp::from_millisecond(NOW + days * 24 * HOUR_MS).unwrap();
        let caller = CertificateFacts {
            is_temporary: false,
            identity: Some(Identity {
                fleet: FleetName::new("shop").unwrap(),
                principal: Principal::Person {
                    name: PersonName::new("ada").unwrap(),
                    role: hafleet_identity::Role::Admin,
                },
            }),
            subject: String::new(),
            not_before: at(days_left - 365),
            not_after: at(days_left),
            sans: Vec::new(),
            addresses: Vec::new(),
            is_authority: false,
            serial: Serial::new(&[1]),
            issuer: String::new(),
            held_since: at(days_left - 365),
        };
        let problems = judged_as(&Scene {
            view: &view,
            overrides: &Overrides::default(),
            spec: Some(&spec),
            changed: &|_, _| None,
            lost: &[],
            addresses: &[],
            has_issuer: false,
            caller: Some(&caller),
            now_ms: NOW,
        });
        let told = problems
            .into_iter()
            .map(|problem| (problem.id, problem.sentence));
        told.collect::<Vec<_>>()
    };
    assert_eq!(told(40), []);
    let words = "Your certificate expires in 20 days".to_owned();
    assert_eq!(told(20), [(Problem::OF_CALLER.to_owned(), words)]);
}

//! Tests of the spec's `sign_in` section, whose rules map the claims of an ID token to a role and teams.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::spec::{load, warnings, wrap_haproxy_cfg};

const SPEC_WITH_TEAMS: &str = "version: 1
frontends: [{name: web, binds: [{port: 80}], default_backend: app}]
backends: [{name: app}]
teams:
  - {name: shop, frontend: web, hosts: [shop.example.com]}
  - {name: blog, frontend: web, hosts: [blog.example.com]}
files: {keys.json: '{}', other.map: x}
";
const USER_PROVIDER: &str = "issuer: 'https://login.example.com', client_id: hafleet";
const CI_PROVIDER: &str = "issuer: 'https://ci.example.com', audience: shop";
const GITHUB: &str = "issuer: 'https://token.actions.githubusercontent.com', audience: shop";

/// Returns a spec text with one provider, `company`. `settings` and `rules` are YAML fragments in flow style.
fn text(settings: &str, rules: &str) -> String {
    format!("{SPEC_WITH_TEAMS}sign_in: [{{name: company, {settings}, rules: [{rules}]}}]\n")
}

fn spec(settings: &str, rules: &str) -> Spec {
    load(&text(settings, rules))
        .unwrap_or_else(|error| panic!("{error}"))
        .spec
}

fn evaluate(settings: &str, rules: &str, claims: Value) -> Result<SignInPermissions, String> {
    let permissions = spec(settings, rules).sign_in[0].permissions(&Claims(claims));
    permissions.map_err(|denial| denial.to_string())
}

#[test]
fn matching_rules_give_the_highest_role_and_all_teams() {
    let rules = "{claims: {groups: shop}, teams: [shop]}, {claims: {groups: admins}, role: admin},
      {claims: {groups: ops}, role: operator, teams: [blog]}";
    let claims = json!({"sub": "1", "preferred_username": "ada", "groups": ["ops", "shop"]});
    let expected = SignInPermissions {
        user: "ada".to_owned(),
        role: SignInRole::Operator,
        teams: ["blog", "shop"].map(str::to_owned).into(),
        rules: vec![0, 2],
    };
    assert_eq!(evaluate(USER_PROVIDER, rules, claims), Ok(expected));
}

#[test]
fn claims_match_exactly_as_text() {
    for (required, value, matches) in [
        ("x: shop", json!("shop"), true),
        ("x: shop", json!(["a", "shop"]), true),
        ("x: 42", json!("42"), true),
        ("x: '42'", json!(42), true),
        ("x: true", json!("true"), true),
        ("x: true", json!(true), true),
        ("/x/roles: shop", json!({"roles": ["shop"]}), true),
        ("x: shop", json!("Shop"), false),
        ("x: shop", json!("shop-admins"), false),
        ("x: shop", json!("a,shop"), false),
        ("x: shop", json!({"shop": "shop"}), false),
        ("x: 'shop*'", json!("shops"), false),
        ("x: 'null'", Value::Null, false),
        ("x: shop, y: main", json!("shop"), false),
    ] {
        let rule = format!("{{claims: {{{required}}}}}");
        let result = evaluate(USER_PROVIDER, &rule, json!({"sub": "1", "x": value}));
        assert_eq!(result.is_ok(), matches, "{required} against {value}");
    }
}

#[test]
fn email_rule_needs_a_verified_email() {
    for claim in ["email", "/email"] {
        let rule = format!("{{claims: {{{claim}: ada@example.com}}}}");
        let with = |verified: Value| {
            evaluate(
                USER_PROVIDER,
                &rule,
                json!({"email": "ada@example.com", "email_verified": verified}),
            )
        };
        assert_eq!(with(json!(true)).unwrap().user, "ada_example.com");
        assert!(with(json!("true")).is_ok());
        for unverified in [json!(false), json!("false"), Value::Null] {
            assert!(
                with(unverified)
                    .unwrap_err()
                    .contains("`email_verified` is not true")
            );
        }
    }
}

#[test]
fn denial_reports_when_a_user_has_too_many_groups_for_the_token() {
    // If the groups do not fit into the token, the provider omits them and lists `groups` in `_claim_names`.
    let claims = json!({"sub": "1", "_claim_names": {"groups": "src1"}});
    let denial = evaluate(USER_PROVIDER, "{claims: {groups: shop}}", claims).unwrap_err();
    assert!(denial.contains("too many groups"), "{denial}");
}

#[test]
fn denial_names_the_missing_claims_of_rules_that_could_match() {
    let rules = "{claims: {groups: ops, acr: mfa}}, {claims: {hd: example.com, /realm/roles: ops}},
      {claims: {hd: example.com, email: ada@example.com}}";
    for (claims, expected) in [
        (json!({"hd": "other", "groups": ["ops"]}), r#"lacks "acr":"#),
        (
            json!({"hd": "other", "groups": null}),
            r#"lacks "acr", "groups":"#,
        ),
        (
            json!({"hd": "example.com", "acr": "pwd"}),
            r#"lacks "/realm/roles", "email":"#,
        ),
        (
            json!({"hd": "other", "groups": []}),
            "the token; show its claims",
        ),
    ] {
        let denial = evaluate(USER_PROVIDER, rules, claims).unwrap_err();
        assert!(denial.contains(expected), "{expected}: {denial}");
        assert!(!denial.contains("email_verified"), "{denial}");
    }
    let rule = "{claims: {sub: ci, environment: production}}";
    let denial = evaluate(CI_PROVIDER, rule, json!({"sub": "ci"})).unwrap_err();
    let expected = r#"lacks "environment": check which claims the CI system"#;
    assert!(denial.contains(expected), "{denial}");
}

#[test]
fn asterisk_in_a_rule_gets_a_warning() {
    for (settings, claims, expected) in [
        (USER_PROVIDER, "groups: 'lb-*'", r#""lb-*""#),
        (GITHUB, "repository_id: 1, ref: 'refs/tags/*'", r#""ref""#),
    ] {
        let rules = format!("{{claims: {{repository_id: 1}}}}, {{claims: {{{claims}}}}}");
        let found = warnings(&spec(settings, &rules));
        assert_eq!(found.len(), 1, "{claims}: {found:?}");
        assert_eq!(found[0].path, "sign_in[0].rules[1].claims");
        assert!(found[0].message.contains(expected), "{found:?}");
    }
}

#[test]
fn authorization_parameters_are_validated() {
    let valid = "prompt: login consent, acr_values: 'urn:a:mfa phr', max_age: 0s";
    spec(&format!("{USER_PROVIDER}, {valid}"), "");
    for (provider, field, value, expected) in [
        (USER_PROVIDER, "prompt", "logon", "select_account"),
        (USER_PROVIDER, "prompt", "none login", "select_account"),
        (USER_PROVIDER, "prompt", "''", "select_account"),
        (USER_PROVIDER, "acr_values", r#""a\nb""#, "printable ASCII"),
        (USER_PROVIDER, "max_age", "1500ms", "whole seconds"),
        (USER_PROVIDER, "response_type", "token", "unknown field"),
        (CI_PROVIDER, "prompt", "login", "only to users"),
        (CI_PROVIDER, "acr_values", "mfa", "only to users"),
        (CI_PROVIDER, "max_age", "5m", "only to users"),
    ] {
        let error = load(&text(&format!("{provider}, {field}: {value}"), "")).unwrap_err();
        let error = error.to_string();
        assert!(error.contains(field) && error.contains(expected), "{error}");
    }
}

#[test]
fn user_name_comes_from_the_rule_or_the_name_claim() {
    let user = |settings: &str, rule: &str| {
        let claims = json!({"sub": "system:serviceaccount:shop:ci", "upn": "ada", "x": 1});
        evaluate(&format!("{USER_PROVIDER}{settings}"), rule, claims)
            .map(|permissions| permissions.user)
    };
    let rule = "{claims: {x: 1}}";
    assert_eq!(user("", rule).unwrap(), "system_serviceaccount_shop_ci");
    assert_eq!(user(", name_claim: upn", rule).unwrap(), "ada");
    assert_eq!(
        user(", name_claim: upn", "{claims: {x: 1}, user: ci}").unwrap(),
        "ci"
    );
    let missing = user(", name_claim: nick", rule).unwrap_err();
    assert!(missing.contains("has no \"nick\" claim"), "{missing}");
}

#[test]
fn long_and_non_ascii_user_names_stay_distinct() {
    let long = "a".repeat(70);
    let names = [
        "李",
        "王",
        "jörg",
        "jürg",
        "_ada",
        "ada",
        &long,
        &format!("{long}b"),
    ];
    let converted = std::collections::BTreeSet::from(names.map(to_user_name));
    assert_eq!(converted.len(), names.len(), "{converted:?}");
}

#[test]
fn case_variants_are_recognised_despite_the_digest() {
    for (a, b, expected) in [
        ("Ada", "ada", true),
        ("José@example.com", "josé@example.com", true),
        ("ada", "ada", false),
        ("jörg", "jürg", false),
        ("Ada-ci", "ada-cd", false),
    ] {
        let (a, b) = (to_user_name(a), to_user_name(b));
        assert_eq!(is_case_variant(&a, &b), expected, "{a} {b}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_text_becomes_a_valid_user_name(text in "([a._@-]|\\PC){0,80}") {
        // Node IDs have the same syntax as user names.
        prop_assert!(crate::NodeId::new(to_user_name(&text)).is_ok());
    }
}

#[test]
fn overly_broad_rules_are_rejected() {
    let gitlab = "issuer: 'https://gitlab.com', audience: shop";
    let google = "issuer: 'https://accounts.google.com', client_id: hafleet";
    for (settings, claims, expected) in [
        (USER_PROVIDER, "", "has no claims"),
        (
            GITHUB,
            "ref: refs/heads/main",
            "would admit other customers",
        ),
        (
            GITHUB,
            "repository: acme/shop",
            "would admit other customers",
        ),
        (GITHUB, "repository_id: acme/shop", "use the numeric ID"),
        (GITHUB, "/repository_id: acme/shop", "use the numeric ID"),
        (
            gitlab,
            "project_path: acme/shop",
            "would admit other customers",
        ),
        (
            google,
            "email_verified: true",
            "would admit other customers",
        ),
        (
            CI_PROVIDER,
            "ref: main, /aud: shop",
            "would admit any project",
        ),
        (CI_PROVIDER, "project_id: ''", "is empty"),
        (CI_PROVIDER, "project_id: [1, 2]", "string"),
    ] {
        let error = load(&text(settings, &format!("{{claims: {{{claims}}}}}"))).unwrap_err();
        assert!(error.to_string().contains(expected), "{claims}: {error}");
    }

    // Many customers share each of these issuers. The following rules are valid because each identifies one customer.
    // `spec()` panics if a rule is invalid.
    spec(GITHUB, "{claims: {repository_owner_id: 7}}");
    spec(gitlab, "{claims: {project_id: '7'}}");
    spec(google, "{claims: {hd: example.com}}");
}

#[test]
fn invalid_fields_are_reported_with_their_path() {
    let users = |field: &str| format!("{USER_PROVIDER}, {field}");
    for (settings, rule, path) in [
        ("issuer: 'http://a', audience: b".to_owned(), "", ".issuer"),
        (
            "issuer: 'https://u@a', audience: b".to_owned(),
            "",
            ".issuer",
        ),
        ("issuer: 'https://a'".to_owned(), "", ""),
        (users("audience: b"), "", ""),
        (users("valid_for: 25h"), "", ".valid_for"),
        (users("valid_for: 0s"), "", ".valid_for"),
        (users("keys: missing.json"), "", ".keys"),
        (users("scopes: ['a b']"), "", ".scopes[0]"),
        (
            users("redirect_uri: 'http://localhost.example.com/'"),
            "",
            ".redirect_uri",
        ),
        (format!("{CI_PROVIDER}, device: true"), "", ".device"),
        (
            USER_PROVIDER.to_owned(),
            "{claims: {a: b}, user: 'a b'}",
            ".rules[0].user",
        ),
        (
            USER_PROVIDER.to_owned(),
            "{claims: {a: b}, teams: [nobody]}",
            ".rules[0].teams[0]",
        ),
    ] {
        let errors = load(&text(&settings, rule)).unwrap_err().0;
        let paths: Vec<_> = errors.into_iter().map(|error| error.path).collect();
        assert_eq!(paths, [format!("sign_in[0]{path}")], "{settings} {rule}");
    }
}

/// Asserts that an admin rule with each of `cases` gets one warning per expected fragment.
fn assert_warnings(settings: &str, cases: &[(&str, &[&str])]) {
    for (claims, expected) in cases {
        let rule = format!("{{claims: {{{claims}}}, role: admin}}");
        let found = warnings(&spec(settings, &rule));
        assert_eq!(found.len(), expected.len(), "{claims}: {found:?}");
        for (warning, fragment) in found.iter().zip(*expected) {
            assert_eq!(warning.path, "sign_in[0].rules[0]");
            assert!(warning.message.contains(fragment), "{claims}: {warning}");
        }
    }
}

#[test]
fn only_ci_rules_with_write_access_get_warnings() {
    for (settings, permissions, warning_count) in [
        (GITHUB, "role: viewer", 0),
        (GITHUB, "role: operator", 1),
        (GITHUB, "teams: [shop]", 1),
        (USER_PROVIDER, "role: admin", 0),
    ] {
        let rule = format!("{{claims: {{/repository_id: 1}}, {permissions}}}");
        let found = warnings(&spec(settings, &rule));
        assert_eq!(found.len(), warning_count, "{settings} {rule}");
    }
    assert_warnings(CI_PROVIDER, &[("sub: 'system:serviceaccount:a:b'", &[])]);
}

#[test]
fn github_rule_needs_a_repository_id_and_a_branch() {
    let (branch, id) = ("`ref: refs/heads/main`", "`repository_id`");
    let unsafe_claims = [
        "environment: production, event_name: push",
        "ref: refs/tags/v1, event_name: push",
        "ref_protected: true, event_name: push",
        "ref: refs/heads/main, ref_protected: false, event_name: push",
        "ref: refs/heads/main",
        "ref: refs/heads/main, event_name: pull_request_target",
        "ref: refs/heads/main, event_name: issue_comment",
        "ref: refs/heads/main, event_name: workflow_run",
        "sub: 'repo:acme/shop:ref:refs/heads/main'",
        "sub: 'repo:acme/shop:environment:production', event_name: push",
        "job_workflow_ref: acme/ci/deploy.yml@refs/heads/main, event_name: push",
    ];
    let safe_claims = [
        "/ref: refs/heads/main, /event_name: push",
        "sub: 'repo:acme/shop:ref:refs/heads/main', event_name: schedule",
        "workflow_ref: acme/shop/deploy.yml@refs/heads/main, event_name: workflow_dispatch",
    ];
    for settings in [GITHUB, CI_PROVIDER] {
        for (cases, expected) in [(&unsafe_claims[..], &[branch][..]), (&safe_claims, &[])] {
            for claims in cases {
                let claims = format!("repository_id: 1, {claims}");
                assert_warnings(settings, &[(&claims, expected)]);
            }
        }
        let owner =
            "repository_owner_id: 1, repository: acme/shop, ref: refs/heads/main, event_name: push";
        assert_warnings(settings, &[(owner, &[id])]);
    }
    let enterprise = "issuer: 'https://git.example.com/_services/token', audience: shop";
    assert_warnings(enterprise, &[("actor: ada", &[id, branch])]);
}

#[test]
fn gitlab_rule_needs_a_project_id_and_a_protected_ref() {
    let (branch, id) = ("`ref_protected: true`", "`project_id`");
    let unsafe_claims = [
        "ref: main",
        "ref: main, ref_type: branch, pipeline_source: push",
        "environment: production, pipeline_source: push",
        "environment_protected: false, pipeline_source: push",
        "environment_protected: true, ref_protected: 'false', pipeline_source: push",
        "ref_path: refs/heads/main, pipeline_source: push",
        "sub: 'project_path:shop/lb:ref_type:branch:ref:main', pipeline_source: push",
        "ref_protected: true",
        "ref_protected: true, pipeline_source: merge_request_event",
    ];
    let safe_claims = [
        "ref_path: refs/heads/main, ref_protected: true, pipeline_source: push",
        "ref: main, /ref_protected: 'true', pipeline_source: web",
        "environment_protected: true, pipeline_source: schedule",
    ];
    for settings in ["issuer: 'https://gitlab.com', audience: shop", CI_PROVIDER] {
        for (cases, expected) in [(&unsafe_claims[..], &[branch][..]), (&safe_claims, &[])] {
            for claims in cases {
                let claims = format!("project_id: 1, {claims}");
                assert_warnings(settings, &[(&claims, expected)]);
            }
        }
        let group = "namespace_id: 1, ref_protected: true, pipeline_source: push";
        assert_warnings(settings, &[(group, &[id])]);
    }
    // A self-managed instance accepts rules without an ID.
    let subject = "sub: 'project_path:shop/lb:ref_type:branch:ref:main'";
    assert_warnings(
        CI_PROVIDER,
        &[
            ("project_path: shop/lb", &[id, branch]),
            (subject, &[id, branch]),
            ("job_project_id: 1, ref: main", &[branch]),
            ("job_namespace_path: shop", &[id, branch]),
            ("user_login: ada, ref: main", &[id, branch]),
        ],
    );
}

#[test]
fn buildkite_and_terraform_rules_need_an_id_and_reviewed_code() {
    let pushes = "pipeline_id: a, build_branch: main, build_source: webhook";
    assert_warnings(
        "issuer: 'https://agent.buildkite.com', audience: shop",
        &[
            ("organization_id: a", &["`pipeline_id`", "build_branch"]),
            ("pipeline_id: a, build_branch: main", &["build_source"]),
            (pushes, &[]),
        ],
    );
    let (id, phase) = ("`terraform_workspace_id`", "terraform_run_phase: apply");
    let plans = "terraform_workspace_id: a, terraform_run_phase: plan";
    let applies = "terraform_workspace_id: a, terraform_run_phase: apply";
    let hosted = "issuer: 'https://app.terraform.io', audience: shop";
    for settings in [hosted, CI_PROVIDER] {
        assert_warnings(
            settings,
            &[
                ("terraform_organization_id: a", &[id, phase]),
                (plans, &[phase]),
                (applies, &[]),
            ],
        );
    }
}

#[test]
fn replacing_the_spec_with_haproxy_cfg_keeps_providers_and_their_files() {
    let settings = format!("{CI_PROVIDER}, keys: keys.json");
    let previous = spec(&settings, "{claims: {sub: ci}, role: admin, teams: [shop]}");
    let wrapped = load(&wrap_haproxy_cfg("global\n", &previous)).unwrap().spec;
    let without_teams = spec(&settings, "{claims: {sub: ci}, role: admin}");
    assert_eq!(wrapped.sign_in, without_teams.sign_in);
    assert_eq!(wrapped.files.keys().collect::<Vec<_>>(), ["keys.json"]);
}

#[test]
fn change_summary_covers_providers_rules_settings_and_files() {
    let shop = "{claims: {groups: shop}, teams: [shop]}";
    let admins = "{claims: {groups: 'lb admins'}, role: admin}";
    let before = spec(
        &format!("{USER_PROVIDER}, keys: keys.json, valid_for: 1h"),
        shop,
    );
    let mut after = spec(
        &format!("{USER_PROVIDER}, keys: keys.json, device: true"),
        admins,
    );
    after
        .files
        .insert("keys.json".to_owned(), SpecFile::Text("[]".into()));
    assert_eq!(
        sign_in_changes(&before, &after),
        [
            "company: changes device to true",
            "company: changes valid_for to its default",
            "company: changes the content of keys.json",
            "company: removes rule groups=shop -> viewer, teams shop",
            "company: adds rule groups=\"lb admins\" -> admin",
        ]
    );
    assert_eq!(
        sign_in_changes(&Spec::default(), &before),
        [
            "company: adds provider https://login.example.com",
            "company: adds rule groups=shop -> viewer, teams shop",
        ]
    );
    assert!(sign_in_changes(&after, &after).is_empty());
}

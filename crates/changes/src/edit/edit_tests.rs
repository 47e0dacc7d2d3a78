//! Tests that edits change only the affected lines of a spec.

use hafleet_model::spec::load;

use super::*;

const SPEC: &str = "\
# The shop.
version: 1
frontends:
- name: web
  binds: [{port: 80}]
  default_backend: app
backends:
- name: app                # the application
  servers:
  # Rack one.
  - {name: a, address: 10.0.0.1, port: 80}   # oldest
  - {name: b, address: 10.0.0.2, port: 80}
- name: api
  servers:
  - name: c
    address: 10.0.0.3
    port: 80
- {name: empty}
- name: bracketed
  servers: [{name: d, address: 10.0.0.4, port: 80}]
";

/// Builds an edit of `path`, which is `BACKEND` or `BACKEND/SERVER`. `fields` is a JSON object, or empty.
pub(super) fn edit(action: Action, path: &str, fields: &str) -> v1::SpecEdit {
    let (backend, server) = path.split_once('/').unwrap_or((path, ""));
    v1::SpecEdit {
        action: action.into(),
        backend: backend.to_owned(),
        server: server.to_owned(),
        fields: fields.to_owned(),
        ..v1::SpecEdit::default()
    }
}

/// Returns the text of [`SPEC`] after `edits`, or `None` if they change nothing.
fn apply_to_spec(edits: &[v1::SpecEdit]) -> Result<Option<String>, Failure> {
    apply_edits(SPEC, &load(SPEC).unwrap().spec, edits, |text| {
        load(text).map(Arc::new)
    })
}

/// Returns the lines that `edits` remove from [`SPEC`] and add to it, prefixed with `-` and `+` as in a unified diff.
fn diff_lines(edits: &[v1::SpecEdit]) -> Vec<String> {
    let after = apply_to_spec(edits).unwrap().expect("a change");
    let diff = hafleet_model::diff::unified("a", SPEC, "b", &after);
    let lines = diff.lines().skip(2);
    let lines = lines.filter(|line| line.starts_with(['+', '-']));
    lines.map(str::to_owned).collect()
}

#[test]
fn added_server_matches_style_of_previous_item() {
    let server = r#"{"address": "10.0.0.9", "port": 8080}"#;
    assert_eq!(
        diff_lines(&[edit(Action::Add, "app/z", server)]),
        ["+  - {name: z, address: 10.0.0.9, port: 8080}"]
    );
    assert_eq!(
        diff_lines(&[edit(Action::Add, "api/z", server)]),
        ["+  - name: z", "+    address: 10.0.0.9", "+    port: 8080"]
    );
    // `empty` has no server list, and `bracketed` has a flow-style list. For these, check only that the edit succeeds.
    for backend in ["empty", "bracketed"] {
        let path = format!("{backend}/z");
        assert!(!diff_lines(&[edit(Action::Add, &path, server)]).is_empty());
    }
}

#[test]
fn only_changed_lines_are_rewritten() {
    assert_eq!(
        diff_lines(&[edit(Action::Set, "app/a", r#"{"port": 81}"#)]),
        [
            "-  - {name: a, address: 10.0.0.1, port: 80}   # oldest",
            "+  - {name: a, address: 10.0.0.1, port: 81}   # oldest"
        ]
    );
    assert_eq!(
        diff_lines(&[edit(Action::Set, "api/c", r#"{"weight": 5}"#)]),
        ["+    weight: 5"]
    );
    assert_eq!(
        diff_lines(&[edit(Action::Set, "api/c", r#"{"address": "10.0.0.5"}"#)]),
        ["-    address: 10.0.0.3", "+    address: 10.0.0.5"]
    );
    assert_eq!(
        diff_lines(&[edit(Action::Remove, "app/b", "")]),
        ["-  - {name: b, address: 10.0.0.2, port: 80}"]
    );
    assert_eq!(
        diff_lines(&[edit(Action::Remove, "empty", "")]),
        ["-- {name: empty}"]
    );
    assert!(!diff_lines(&[edit(Action::Remove, "api/c", "")]).is_empty());
}

#[test]
fn several_edits_are_applied_together() {
    let server = r#"{"address": "10.0.0.9", "port": 8080}"#;
    let after = apply_to_spec(&[
        edit(Action::Add, "new", r#"{"balance": "leastconn"}"#),
        edit(Action::Add, "new/z", server),
        edit(Action::Remove, "app/a", ""),
    ]);
    let after = load(&after.unwrap().unwrap()).unwrap().spec;
    assert_eq!(after.backends.last().unwrap().servers.len(), 1);
    assert_eq!(after.backends[0].servers.len(), 1);
}

#[test]
fn adding_an_existing_server_or_removing_a_missing_one_changes_nothing() {
    let same_fields = r#"{"address": "10.0.0.1", "port": 80}"#;
    let edits = [
        edit(Action::Add, "app/a", same_fields),
        edit(Action::Remove, "app/gone", ""),
    ];
    assert_eq!(apply_to_spec(&edits).unwrap(), None);
}

#[test]
fn invalid_edit_is_rejected() {
    let error_message = |edits: &[v1::SpecEdit]| apply_to_spec(edits).unwrap_err().to_string();
    let other_port = r#"{"address": "10.0.0.1", "port": 81}"#;
    let conflict = error_message(&[edit(Action::Add, "app/a", other_port)]);
    assert!(
        conflict.contains("`port` is 80, not 81; use `hafleet server set`"),
        "{conflict}"
    );
    let misspelled = error_message(&[edit(Action::Set, "appp/a", other_port)]);
    assert!(misspelled.contains("did you mean \"app\""), "{misspelled}");
    let unrelated = error_message(&[edit(Action::Set, "zzz/a", other_port)]);
    assert!(unrelated.contains("expected one of app"), "{unrelated}");
    let unknown = error_message(&[edit(Action::Add, "app/z", r#"{"prot": 1}"#)]);
    assert!(unknown.contains("prot"), "{unknown}");
    assert!(error_message(&[edit(Action::Add, "app/z", "[")]).contains("JSON"));
    let invalid_port = r#"{"address": "10.0.0.1", "port": 0}"#;
    assert!(apply_to_spec(&[edit(Action::Add, "app/z", invalid_port)]).is_err());
}

#[test]
fn adding_existing_backend_compares_only_given_fields() {
    let add = |fields: &str| apply_to_spec(&[edit(Action::Add, "app", fields)]);
    assert_eq!(add("").unwrap(), None);
    assert_eq!(add(r#"{"balance": "roundrobin"}"#).unwrap(), None);
    let conflict = add(r#"{"balance": "leastconn"}"#).unwrap_err().to_string();
    assert!(
        conflict.contains("`balance` is roundrobin, not leastconn; use `hafleet backend set`"),
        "{conflict}"
    );
}

#[test]
fn flow_style_yaml_is_not_treated_as_json() {
    let text = "{version: 1, backends: [{name: app, servers: [{name: a, address: 10.0.0.1, port: 80}]}]}\n";
    let spec = load(text).unwrap().spec.clone();
    let fields = r#"{"address": "10.0.0.2", "port": 80}"#;
    let edits = [edit(Action::Add, "app/b", fields)];
    let result = apply_edits(text, &spec, &edits, |text| load(text).map(Arc::new));
    let result = result.unwrap().unwrap();
    assert!(
        result.starts_with("{version: 1") && result.contains("10.0.0.2"),
        "{result}"
    );
}

#[test]
fn load_balancers_can_be_added_changed_and_removed() {
    for text in [
        "version: 1\n",
        "{\n  \"version\": 1,\n  \"backends\": [{\"name\": \"x\"}]\n}\n",
    ] {
        run_load_balancer_edits(text.to_owned());
    }
}

/// Builds an edit of the ELB load balancer `name`.
fn balancer_edit(action: Action, name: &str, fields: &str) -> v1::SpecEdit {
    v1::SpecEdit {
        action: action.into(),
        load_balancer: name.to_owned(),
        fields: fields.to_owned(),
        ..v1::SpecEdit::default()
    }
}

/// Applies a series of edits to the spec `text`, and asserts that each edit succeeds and changes the text.
fn run_load_balancer_edits(mut text: String) {
    let initial_fields = r#"{"listeners": [{"port": 8080, "protocol": "http", "instance_port": 80}], "availability_zones": ["a"], "created_at": "2026-12-21T10:00:00Z"}"#;
    let steps = [
        balancer_edit(Action::Add, "shop", initial_fields),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"health_check": {"target": "TCP:80", "interval": 5, "timeout": 2, "unhealthy_threshold": 2, "healthy_threshold": 2}}"#,
        ),
        balancer_edit(Action::Set, "shop", r#"{"instances": ["192.0.2.1"]}"#),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"instances": ["192.0.2.1", "i-0123456789abcdef0"]}"#,
        ),
        balancer_edit(Action::Set, "shop", r#"{"health_check": null}"#),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"listeners": [{"port": 8080, "protocol": "http", "instance_port": 80}, {"port": 8090, "protocol": "tcp", "instance_port": 80}]}"#,
        ),
        balancer_edit(Action::Set, "shop", r#"{"tags": {"team": "<web>"}}"#),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"tags": {"team": "web", "more": "x"}, "attributes": {"idle_timeout": 5, "additional": {"a": "b"}}}"#,
        ),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"attributes": {"idle_timeout": 6}}"#,
        ),
        balancer_edit(
            Action::Set,
            "shop",
            r#"{"security_groups": ["sg-1"], "subnets": ["b"]}"#,
        ),
        balancer_edit(
            Action::Add,
            "another",
            &initial_fields.replace("8080", "8081"),
        ),
        balancer_edit(Action::Set, "shop", r#"{"instances": null}"#),
        balancer_edit(Action::Remove, "shop", ""),
        balancer_edit(Action::Remove, "another", ""),
    ];
    for step in steps {
        let loaded = load(&text).unwrap();
        let result = apply_edits(&text, &loaded.spec, std::slice::from_ref(&step), |text| {
            load(text).map(Arc::new)
        });
        match result {
            Ok(Some(edited_text)) => text = edited_text,
            other => panic!("{step:?} of\n{text}\n{other:?}"),
        }
        // Default values, such as `balance: roundrobin`, must not be written into the text.
        assert!(!text.contains("roundrobin"), "{text}");
    }
}

fn edited(text: &str, edits: &[v1::SpecEdit]) -> String {
    let spec = load(text).unwrap().spec;
    let edited = apply_edits(text, &spec, edits, |text| load(text).map(Arc::new));
    edited.unwrap().expect("a change")
}

#[test]
fn list_keeps_its_comment_when_emptied_and_refilled() {
    let text = "version: 1\nbackends:\n- name: app\n  servers: # rack one\n    \
                - {name: a, address: 10.0.0.1, port: 80}\n\n# Footer.\n";
    let emptied = edited(text, &[edit(Action::Remove, "app/a", "")]);
    assert_eq!(
        emptied,
        "version: 1\nbackends:\n- name: app\n  servers: [] # rack one\n\n# Footer.\n"
    );
    let server = r#"{"address": "10.0.0.1", "port": 80}"#;
    assert_eq!(
        edited(&emptied, &[edit(Action::Add, "app/a", server)]),
        text
    );
}

#[test]
fn yaml_anchor_moves_only_if_an_edit_would_affect_its_aliases() {
    let text = "\
version: 1
backends:
- &base {name: a, balance: leastconn}
- {<<: *base, name: b, balance: source}
- {<<: *base, name: c, balance: first}
";
    // `b` and `c` override `balance`, so changing it in `a` does not affect them. The anchor stays on `a`.
    let overridden = edit(Action::Set, "a", r#"{"balance": "random"}"#);
    assert_eq!(
        edited(text, &[overridden]),
        text.replace("leastconn", "random")
    );

    // Removing `a` would break the aliases. The anchor and its value therefore move to the first alias, in `b`.
    assert_eq!(
        edited(text, &[edit(Action::Remove, "a", "")]),
        "\
version: 1
backends:
- {<<: &base {name: a, balance: leastconn}, name: b, balance: source}
- {<<: *base, name: c, balance: first}
"
    );
}

#[test]
fn spec_with_70000_lines_can_be_edited() {
    let padding = "# Padding.\n".repeat(70_000);
    let text = SPEC.replace("backends:\n", &format!("{padding}backends:\n"));
    let server = r#"{"address": "10.0.0.9", "port": 8080}"#;
    let edits = [
        edit(Action::Add, "new", ""),
        edit(Action::Add, "new/z", server),
        edit(Action::Set, "api", r#"{"balance": "leastconn"}"#),
        edit(Action::Remove, "empty", ""),
    ];
    // Apply the edits to the short and the long spec, and also add an entry to `files` in each. The results must differ
    // only by the padding.
    let expected = files::with_entry(&edited(SPEC, &edits), "a.map").unwrap();
    let actual = files::with_entry(&edited(&text, &edits), "a.map").unwrap();
    assert_eq!(actual.replacen(&padding, "", 1), expected);
}

#[test]
fn server_strings_can_be_edited_in_every_layout() {
    let long = r#"{name: "a:1", address: a, port: 1, weight: 5}"#;
    let spec = |servers: &str| format!("version: 1\nbackends:\n- name: app\n  servers:{servers}\n");
    let json = r#"{"version":1,"backends":[{"name":"app","servers":["a:1"]}]}"#;
    let set = edit(Action::Set, "app/a:1", r#"{"weight": 5}"#);
    let apply = |text: &str, edit: &v1::SpecEdit| {
        let (spec, edits) = (load(text).unwrap().spec, std::slice::from_ref(edit));
        apply_edits(text, &spec, edits, |text| load(text).map(Arc::new)).unwrap()
    };
    for servers in [
        " [a:1]",
        " [b:2, a:1] # note",
        "\n  - b:2\n  - a:1 # note\n  - c:3",
    ] {
        let text = spec(servers);
        assert_eq!(apply(&text, &set), Some(text.replace("a:1", long)));
        let removed = apply(&text, &edit(Action::Remove, "app/a:1", "")).unwrap();
        assert!(!removed.contains("a:1"), "{removed}");
        let add = |name| edit(Action::Add, name, r#"{"address": "a", "port": 1}"#);
        assert_eq!(apply(&text, &add("app/a:1")), None);
        assert!(
            apply(&text, &add("app/new"))
                .unwrap()
                .contains("{name: new,")
        );
    }
    assert!(
        apply(json, &set)
            .unwrap()
            .contains(r#""port":1,"weight":5"#)
    );

    // An alias keeps its value, and a mapping keeps its layout.
    let aliased = spec(" [&s a:1]\n- {name: other, servers: [*s]}");
    let edited = load(&apply(&aliased, &set).unwrap()).unwrap().spec;
    let weights = [0, 1].map(|index| edited.backends[index].servers[0].weight);
    assert_eq!(weights, [5, 100]);
    let block = spec("\n  - name: a:1 # note\n    address: a\n    port: 1");
    assert_eq!(apply(&block, &set), Some(format!("{block}    weight: 5\n")));
}

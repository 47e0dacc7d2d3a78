//! Tests that `load_incremental` gives the same result as a full `load` after each edit of `TEXT`.
//!
//! `load_incremental` has two fast paths: `with_changed_servers` parses only the changed servers, and
//! `with_reused_backends` skips unchanged backends.

use proptest::prelude::*;

use super::*;

const TEXT: &str = "version: 1
frontends:
- name: web
  binds: [{port: 80}]
  default_backend: app
backends:
# the shop
- name: app
  raw:
  - |
    # - { name: x }
    http-request set-header x y
  servers:
  - {name: a, address: 10.0.0.1, port: 80}
  # the backup server
  - {name: b, address: 10.0.0.2, port: 80, backup: true}
- name: blocks
  servers:
    - name: a
      address: 10.0.0.1

      port: 80
    - name: b
      address: 10.0.0.2
      port: 80
      weight: 7
  balance: leastconn
- name: last
  servers:
  - {name: a, address: 10.0.0.1, port: 80}
";

/// Asserts that incremental and full parsing agree on `text`, an edited copy of `TEXT`. Returns whether the fast path
/// `with_changed_servers` could handle the edit.
fn assert_matches_full_load(text: &str) -> bool {
    let previous = load(TEXT).unwrap();
    let (incremental, full) = (load_incremental(text, &previous), load(text));
    match (&incremental, &full) {
        (Ok(incremental), Ok(full)) => assert_eq!(incremental.spec, full.spec, "{text}"),
        (Err(incremental), Err(full)) => assert_eq!(incremental, full, "{text}"),
        _ => panic!("incremental {incremental:?} differs from full {full:?} for\n{text}"),
    }
    with_changed_servers(text, &previous).is_some()
}

#[test]
fn changed_servers_use_fast_path() {
    let flow_style_server = "  - {name: c, address: 10.0.0.3, port: 80}\n";
    let block_style_server = "    - name: c\n      address: 10.0.0.3\n      port: 80\n";
    for (from, to) in [
        (
            "backup: true}\n",
            format!("backup: true}}\n{flow_style_server}"),
        ),
        (
            "  # the backup server\n",
            format!("{flow_style_server}  # the backup server\n"),
        ),
        ("backup: true", "backup: false, weight: 3".to_owned()),
        (
            "  - {name: b, address: 10.0.0.2, port: 80, backup: true}\n",
            String::new(),
        ),
        (
            "    - name: b\n",
            format!("{block_style_server}    - name: b\n"),
        ),
        (
            "      weight: 7\n",
            format!("      weight: 7\n{block_style_server}"),
        ),
        ("      weight: 7\n", "      weight: 9\n".to_owned()),
        (
            "\n      port: 80\n    - name: b",
            "\n      port: 81\n    - name: b".to_owned(),
        ),
    ] {
        let text = TEXT.replacen(from, &to, 1);
        assert_ne!(text, TEXT);
        assert!(assert_matches_full_load(&text), "{text}");
    }
    assert!(assert_matches_full_load(&format!(
        "{TEXT}{flow_style_server}"
    )));
}

#[test]
fn edits_beyond_simple_server_changes_match_full_load() {
    for (from, to) in [
        ("leastconn", "roundrobin"),
        ("- name: blocks", "- name: b2"),
        ("    # - { name: x }", "    # - { name: y }"),
        (
            "  - {name: a, address: 10.0.0.1, port: 80}\n  #",
            "  - &a {name: a, address: 10.0.0.1, port: 80}\n  #",
        ),
        ("weight: 7", "weight: 700"),
        ("weight: 7", "wieght: 7"),
        ("name: b,", "name: a,"),
        (
            "  - {name: b, ",
            "  - {name: b, address: 10.0.0.9, port: 80}\n- name: more\n  servers:\n  - {name: b, ",
        ),
    ] {
        let text = TEXT.replacen(from, to, 1);
        assert_ne!(text, TEXT);
        assert_matches_full_load(&text);
    }
}

#[test]
fn unchanged_backends_are_reused() {
    let previous = load(TEXT).unwrap();
    let server_of_last_backend =
        |spec: &Spec| Arc::clone(&spec.backends.last().unwrap().servers[0]);
    for (from, to, expect_reuse) in [
        ("- name: blocks", "- {name: more}\n- name: blocks", true),
        ("leastconn", "roundrobin", true),
        ("port: 80}]", "port: 81}]", true),
        // An invalid spec (a duplicate name, a missing backend) is left to the full parse.
        ("- name: blocks", "- name: last", false),
        ("default_backend: app", "default_backend: gone", false),
        // The unclosed quote turns the following backend into part of a string.
        ("  balance: leastconn", "  balance: 'leastconn", false),
    ] {
        let text = TEXT.replacen(from, to, 1);
        assert_matches_full_load(&text);
        let result = with_reused_backends(&text, &previous);
        let is_reused = result.is_some_and(|(spec, _)| {
            Arc::ptr_eq(
                &server_of_last_backend(&spec),
                &server_of_last_backend(&previous.spec),
            )
        });
        assert_eq!(is_reused, expect_reuse, "{text}");
    }
}

#[test]
fn server_line_ranges_are_found() {
    // Returns the lines of `TEXT` that define some servers. `backend` is an index, and `servers` is a range of indices.
    let lines = |backend, servers| {
        let lines = server_line_range(TEXT, backend, servers)?;
        let lines: Vec<_> = TEXT.lines().take(lines.end).skip(lines.start).collect();
        Some(lines.join("\n"))
    };
    let server_b = "  - {name: b, address: 10.0.0.2, port: 80, backup: true}";
    assert_eq!(lines(0, 1..2).as_deref(), Some(server_b));
    let server_a = "  - {name: a, address: 10.0.0.1, port: 80}";
    let both = format!("{server_a}\n  # the backup server\n{server_b}");
    assert_eq!(lines(0, 0..2), Some(both));
    let block_style_server_a = "    - name: a\n      address: 10.0.0.1\n\n      port: 80";
    assert_eq!(lines(1, 0..1).as_deref(), Some(block_style_server_a));
    assert_eq!(lines(2, 0..1).as_deref(), Some(server_a));
    assert_eq!(lines(2, 1..2), None);
    assert_eq!(lines(3, 0..1), None);
}

#[test]
fn diagnostics_have_correct_lines_after_incremental_load() {
    let text = TEXT.replacen(
        "  # the backup server\n",
        "  - {name: c, address: 10.0.0.3, port: 80}\n",
        1,
    );
    let incremental = load_incremental(&text, &load(TEXT).unwrap()).unwrap();
    let diagnostic = incremental.locate(crate::spec::Diagnostic::new(
        "backends[1].servers[1].weight",
        "x",
    ));
    assert_eq!(
        diagnostic.line,
        load(&text).unwrap().locate(diagnostic.clone()).line
    );
    assert!(diagnostic.line.is_some());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Changes a random range of lines. `kind` selects the change: 0 deletes the lines, 1 copies them to `copy_to` with
    /// new server names, 2 indents them, and 3 changes their addresses.
    #[test]
    fn incremental_load_matches_full_load(start in 0..32_usize, length in 0..5_usize, copy_to in 0..32_usize, kind in 0..4_u8, indent in 0..5_usize) {
        let mut lines: Vec<_> = TEXT.lines().map(str::to_owned).collect();
        let end = (start + length).min(lines.len());
        let part: Vec<_> = lines.get(start.min(end)..end).unwrap_or_default().to_vec();
        match kind {
            0 => drop(lines.drain(start.min(end)..end)),
            1 => {
                let copy_to = copy_to.min(lines.len());
                lines.splice(copy_to..copy_to, part.iter().map(|line| line.replace("name: a", "name: z").replace("name: b", "name: y")));
            }
            2 => lines.iter_mut().skip(start).take(length).for_each(|line| *line = format!("{}{line}", " ".repeat(indent))),
            _ => lines.iter_mut().skip(start).take(length).for_each(|line| *line = line.replace("10.0.0", "10.1.0")),
        }
        assert_matches_full_load(&(lines.join("\n") + "\n"));
    }
}

#[test]
fn duplicate_names_among_changed_servers_are_rejected() {
    let server = "  - {name: c, address: 10.0.0.3, port: 80}\n";
    let text = format!("{TEXT}{server}{server}");
    assert!(load(&text).is_err());
    assert_matches_full_load(&text);
}

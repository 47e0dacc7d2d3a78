//! The delivered files, held against the book and against each other.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use hafleet_tests::machine::repository;
use hafleet_tests::scratch::Scratch;

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).expect("a file of the repository")
}

/// The headings of the book's list of problems.
pub(crate) fn told() -> BTreeSet<String> {
    let text = read("docs/src/problems.md");
    let headings = text.lines().filter_map(|line| line.strip_prefix("## "));
    headings.map(str::to_owned).collect()
}

/// Runs `promtool test rules` on `tests`, beside the delivered rules.
fn test_rules(directory: &Path, tests: &str) {
    let delivered = repository().join("deploy/prometheus/hafleet.rules.yml");
    let file = directory.join("tests.yml");
    fs::write(&file, format!("rule_files: [{delivered:?}]\n{tests}")).expect("a file");
    let output = Command::new("promtool")
        .args(["test", "rules"])
        .arg(&file)
        .output();
    let output = output.expect("promtool is installed");
    let words = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words}");
}

/// Whatever its severity, while others come to see it and another agent tells it.
#[test]
fn each_problem_of_the_book_is_one_alert() {
    let mut ids = told();
    // They are told by other figures; `hafleet.rules.test.yml` has them.
    for id in ["no-agent", "no-majority"] {
        assert!(ids.remove(id), "{id}");
    }
    // Of a later version.
    ids.insert("unheard-of".to_owned());
    let (mut told, mut expected) = (String::new(), String::new());
    for (id, severity) in ids
        .iter()
        .flat_map(|id| [(id, "warning"), (id, "critical")])
    {
        let subject = format!("{id} {severity}");
        for (name, node, nodes, values) in [
            ("hafleet_problem", "lb1", "lb1", "1x30"),
            ("hafleet_problem_seen", "lb2", "lb1,lb2", "_x30 1x30"),
        ] {
            let labels = format!(
                "fleet=\"shop\",node=\"{node}\",id=\"{id}\",subject=\"{subject}\",nodes=\"{nodes}\",severity=\"{severity}\""
            );
            writeln!(
                told,
                "  - {{series: '{name}{{{labels}}}', values: '{values}'}}"
            )
            .expect("writing to a String cannot fail");
        }
        writeln!(
            expected,
            "    - {{labels: '{{subject=\"{subject}\"}}', value: 1}}"
        )
        .expect("writing to a String cannot fail");
    }
    let fired = "count by (subject) (count_over_time(ALERTS{alertstate=\"firing\",alertname!=\"HafleetNoAgent\"}[4h]))";
    let tests = format!(
        "evaluation_interval: 4m\ntests:\n- interval: 4m\n  input_series:\n{told}  promql_expr_test:\n  \
         - expr: {fired}\n    eval_time: 4h\n    exp_samples:\n{expected}"
    );
    test_rules(Scratch::new().path(), &tests);
}

#[test]
fn alerts_name_problems_that_are_explained() {
    let rules = read("deploy/prometheus/hafleet.rules.yml");
    let commands = rules.split("hafleet explain ").skip(1);
    let ids = commands.filter_map(|rest| rest.split(['"', '\n']).next());
    let ids: BTreeSet<_> = ids.filter(|id| !id.contains("{{")).collect();
    assert!(ids.contains("backend-down"), "{ids:?}");
    let told = told();
    let missing: Vec<_> = ids.iter().filter(|id| !told.contains(**id)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// The names of HAProxy's figures in `text`.
fn figures(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("haproxy_")).collect()
}

#[test]
fn prometheus_asks_for_the_figures_that_are_shown() {
    let config = read("deploy/prometheus/prometheus.yml");
    let (page, rules) = (
        read("deploy/grafana/hafleet.json"),
        read("deploy/prometheus/hafleet.rules.yml"),
    );
    assert_eq!(figures(&config), figures(&format!("{page} {rules}")));
}

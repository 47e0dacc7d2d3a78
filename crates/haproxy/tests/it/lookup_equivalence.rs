//! After any sequence of runtime edits, maps and ACL lists give the same lookup results as in a freshly started HAProxy.
//!
//! The test has files for every match type. Their keys overlap, and include several spellings of one key. Each *case*
//! changes a few lines of every file, because a larger change usually replaces the file, which proves little.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hafleet_model::report::ApplyMethod;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::json;

use crate::harness::{Home, apply, sandboxed};
use crate::web::http_get;

const CASES: u64 = 16;
/// The number of independently edited files for each of the [`LOOKUPS`].
const FILES_PER_LOOKUP: usize = 4;
/// The port of the long-running HAProxy, to which every change is applied.
const CHANGED_PORT: u16 = 8080;
/// The port of the HAProxy that is freshly started for each comparison.
const FRESH_PORT: u16 = 8081;

// Each of these lists of keys is separated by spaces.
const WORDS: &str = "a A a.b .a.b a.b. b.a /a /a/ a/b #c";
const REGEXES: &str = "^a ^[a] \\x61 a$ (?i)A b . #c";
const INTEGERS: &str = "1 01 1:1 0:2 1: :1 2";
const IPV4: &str = "10.0.0.1 10.0.0.1/32 ::ffff:10.0.0.1 10.0.0.0/8 10.1.0.0/8 10.0.0.0/16";
const IPV6: &str =
    "fd00::a FD00::A fd00:0::a/128 fd00::/16 fd00::1/16 ::ffff:10.0.0.1 ::ffff:a00:1";
/// HAProxy tries irregular netmasks, such as the last two, in file order.
const NETMASKS: &str = "10.0.0.1 10.0.0.1/255.255.255.255 10.0.0.0/8 10.0.0.0/255.0.0.0 \
                        10.0.0.1/255.0.0.255 10.0.0.0/255.0.255.0";
/// The values that the test looks up in every file.
const SAMPLES: &str = "a A b a.b x.a.b x.b.a /a/b z 0 1 2 3 10.0.0.1 10.0.0.2 10.9.0.1 10.9.9.9 \
                       ::ffff:10.0.0.1 fd00::a fd00::b";

/// Each row is a map converter or the flags of an ACL, and the keys that its files may have.
const LOOKUPS: [(&str, &str); 22] = [
    ("map", WORDS),
    ("map_beg", WORDS),
    ("map_sub", WORDS),
    ("map_dir", WORDS),
    ("map_dom", WORDS),
    ("map_end", WORDS),
    ("map_reg", REGEXES),
    ("map_regm", REGEXES),
    ("map_int", INTEGERS),
    ("map_ip", IPV4),
    ("map_ip", IPV6),
    ("map_ip", NETMASKS),
    ("map_ip_int", IPV4),
    ("-i -m str", WORDS),
    ("-i -m beg", WORDS),
    ("-m sub", WORDS),
    ("-m dom", WORDS),
    ("-m reg", REGEXES),
    ("-m int", INTEGERS),
    ("-m ip", IPV4),
    ("-m ip", IPV6),
    ("-m ip", NETMASKS),
];

/// An edit that adds, moves, changes, duplicates or removes one entry.
#[derive(Debug)]
struct Edit {
    key: Index,
    /// Whether the existing entries with exactly this key stay in the file.
    keeps_existing: bool,
    /// The position of a new entry with this key, and a digit that varies its value.
    insertion: Option<(Index, usize)>,
}

fn any_edit() -> impl Strategy<Value = Edit> {
    let insertion = prop::option::weighted(0.6, (any::<Index>(), 0..2_usize));
    (any::<Index>(), prop::bool::weighted(0.1), insertion).prop_map(
        |(key, keeps_existing, insertion)| Edit {
            key,
            keeps_existing,
            insertion,
        },
    )
}

#[derive(Debug, Clone)]
struct PatternFile {
    lookup: &'static str,
    possible_keys: Vec<&'static str>,
    entries: Vec<(&'static str, usize)>,
}

impl PatternFile {
    fn edit(&mut self, edit: &Edit) {
        let key_number = edit.key.index(self.possible_keys.len());
        let key = self.possible_keys[key_number];
        self.entries
            .retain(|(existing, _)| edit.keeps_existing || *existing != key);
        if let Some((position, digit)) = edit.insertion {
            // Different keys never share a value, so a lookup result identifies the key that matched.
            let entry = (key, 10 * key_number + digit);
            self.entries
                .insert(position.index(self.entries.len() + 1), entry);
        }
    }

    fn is_map(&self) -> bool {
        self.lookup.starts_with("map")
    }

    fn text(&self) -> String {
        let lines = self.entries.iter().map(|(key, value)| match self.is_map() {
            true => format!("{key} {value}\n"),
            false => format!("{key}\n"),
        });
        lines.collect()
    }

    /// Returns a rule that looks up the `X-Sample` header in the file `name`, and stores the result in `variable`.
    fn rule(&self, name: &str, variable: &str) -> String {
        let lookup = self.lookup;
        let expression = match self.is_map() {
            true => format!("req.hdr(x-sample),{lookup}({name})"),
            false => format!("str(found) if {{ req.hdr(x-sample) {lookup} -f {name} }}"),
        };
        format!("http-request set-var({variable}) {expression}")
    }
}

/// Builds a spec whose frontend responds with one lookup result per file, separated by commas.
fn spec(files: &[PatternFile], port: u16) -> String {
    let (mut texts, mut rules, mut results) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (index, file) in files.iter().enumerate() {
        let (name, variable) = (format!("{index}.txt"), format!("txn.r{index}"));
        rules.push(file.rule(&name, &variable));
        results.push(format!("%[var({variable})]"));
        texts.insert(name, file.text());
    }
    let results = results.join(",");
    rules.push(format!(
        "http-request return status 200 content-type text/plain lf-string {results}"
    ));
    let spec = json!({
        "version": 1,
        "global": {"threads": 1, "maxconn": 100},
        "files": texts,
        "frontends": [{"name": "web", "binds": [{"port": port}], "default_backend": "app", "raw": rules}],
        "backends": [{"name": "app"}],
    });
    spec.to_string()
}

async fn look_up(port: u16, sample: &str) -> Vec<String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let header = format!("X-Sample: {sample}\r\n");
    let response = http_get(address, "x", "/", &header).await.unwrap();
    response.body.split(',').map(str::to_owned).collect()
}

#[test]
fn lookups_after_runtime_edits_match_a_fresh_start() {
    sandboxed(async || {
        let empty_files = LOOKUPS.map(|(lookup, keys)| {
            let file = PatternFile {
                lookup,
                possible_keys: keys.split(' ').collect(),
                entries: Vec::new(),
            };
            vec![file; FILES_PER_LOOKUP]
        });
        let mut files = empty_files.concat();
        let mut runner = TestRunner::deterministic();
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec(&files, CHANGED_PORT), 1).await;
        for case in 0..CASES {
            let previous = files.clone();
            for file in &mut files {
                let edits = prop::collection::vec(any_edit(), 1..3);
                for edit in edits.new_tree(&mut runner).unwrap().current() {
                    file.edit(&edit);
                }
            }
            let desired = spec(&files, CHANGED_PORT);
            let applied = apply(&mut proxy, &desired, case + 2).await;
            assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");

            let (_fresh_home, mut fresh) = Home::with_proxy().await;
            apply(&mut fresh, &spec(&files, FRESH_PORT), 1).await;
            for sample in SAMPLES.split(' ') {
                let actual = look_up(CHANGED_PORT, sample).await;
                let expected = look_up(FRESH_PORT, sample).await;
                for (index, file) in files.iter().enumerate() {
                    assert_eq!(
                        actual[index], expected[index],
                        "{sample} with {}, after {:?} became {:?}",
                        file.lookup, previous[index].entries, file.entries
                    );
                }
            }
            fresh.stop(Duration::ZERO).await;

            // The drift check must accept the order in which the edits left the entries.
            let drift_check = apply(&mut proxy, &desired, case + 2).await;
            assert_eq!(drift_check.change, ApplyMethod::Nothing, "{drift_check:?}");
        }
    });
}

//! The files that configurations of nodes name, which come with the spec that is made of them. Where nodes have different ones, each
//! keeps its own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_api::v1::own_file::Found;
use hafleet_haproxy::import::{TakenIn, renamed};
use hafleet_haproxy::text::{FileKind, named_files};
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline};

use super::which::listed;

/// How many lines are shown in which two files differ.
const SHOWN: usize = 6;
/// How long large files may take to be compared. Then more lines count as different than are.
const COMPARING: Duration = Duration::from_secs(2);

/// What a node has of its own.
pub(super) struct OwnText {
    /// Its haproxy.cfg.
    pub(super) text: String,
    /// The files that it names, as that node told them.
    pub(super) files: Vec<v1::OwnFile>,
}

/// The configurations of nodes with the files that they share.
pub(super) struct TextsWithFiles {
    /// The haproxy.cfg of each node, which has the spec's names for its files.
    pub(super) texts: BTreeMap<String, String>,
    /// The contents of the spec's files.
    pub(super) files: BTreeMap<String, String>,
    /// Where nodes differ in a file, and which files stay where they are.
    pub(super) remarks: Vec<String>,
}

impl TextsWithFiles {
    /// Those of `own`, whose files stay where they are.
    pub(super) fn without(own: BTreeMap<String, OwnText>) -> Self {
        Self {
            texts: own
                .into_iter()
                .map(|(node, own)| (node, own.text))
                .collect(),
            files: BTreeMap::new(),
            remarks: Vec::new(),
        }
    }
}

/// A file as some nodes have it.
struct Variant<'a> {
    content: &'a str,
    nodes: Vec<String>,
}

/// Takes the files of `own` into one spec.
pub(super) fn take_in(own: &BTreeMap<String, OwnText>) -> TextsWithFiles {
    let mut named: BTreeMap<&str, (FileKind, Vec<&str>)> = BTreeMap::new();
    for (node, own) in own {
        for file in named_files(&own.text) {
            let (_, nodes) = named.entry(file.name).or_insert((file.kind, Vec::new()));
            if nodes.last() != Some(&node.as_str()) {
                nodes.push(node);
            }
        }
    }
    let (mut taken, mut remarks) = (TakenIn::default(), Vec::new());
    let mut names: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
    for (name, (kind, nodes)) in named
        .into_iter()
        .filter(|(_, (kind, _))| kind.is_for_spec())
    {
        let variants = match variants(own, name, &nodes) {
            Ok(variants) => variants,
            Err(why) => {
                remarks.push(format!("{name} is not copied into the spec: {why}."));
                continue;
            }
        };
        for variant in &variants {
            let mark = variant.nodes.first().map_or("", String::as_str);
            let of_spec = taken.add(Path::new(name), kind, variant.content, mark);
            for node in nodes.iter().copied().filter(|node| variant.has(node)) {
                let names = names.entry(node).or_default();
                names.insert(name.to_owned(), of_spec.clone());
            }
        }
        remarks.extend(differences(name, &variants));
    }
    let texts = own.iter().map(|(node, own)| {
        let names = names.remove(node.as_str()).unwrap_or_default();
        (node.clone(), renamed(&own.text, &names))
    });
    TextsWithFiles {
        texts: texts.collect(),
        files: taken.0,
        remarks,
    }
}

impl Variant<'_> {
    fn has(&self, node: &str) -> bool {
        self.nodes.iter().any(|other| other == node)
    }
}

/// What `nodes` have in the file `name`; first what most have.
///
/// # Errors
/// Why a spec cannot have that of some node.
fn variants<'a>(
    own: &'a BTreeMap<String, OwnText>,
    name: &str,
    nodes: &[&str],
) -> Result<Vec<Variant<'a>>, String> {
    let mut variants: Vec<Variant<'_>> = Vec::new();
    for node in nodes {
        let files = own.get(*node).map(|own| own.files.as_slice());
        let mut files = files.unwrap_or_default().iter();
        let found = files.find(|file| file.name == name);
        let content = match found.and_then(|file| file.found.as_ref()) {
            Some(Found::Content(content)) => content,
            Some(Found::Fault(why)) => return Err(format!("on {node}, {why}")),
            None => {
                return Err(format!(
                    "{node} runs an older hafleet, which does not report its files"
                ));
            }
        };
        let node = (*node).to_owned();
        match variants.iter_mut().find(|one| one.content == content) {
            Some(variant) => variant.nodes.push(node),
            None => variants.push(Variant {
                content,
                nodes: vec![node],
            }),
        }
    }
    variants.sort_by_key(|variant| Reverse(variant.nodes.len()));
    Ok(variants)
}

/// How others of `variants` differ from the first, if there are others.
fn differences(name: &str, variants: &[Variant<'_>]) -> Option<String> {
    let (most, others) = variants.split_first()?;
    let told: Vec<_> = others
        .iter()
        .map(|other| {
            let lines = changed_lines(most.content, other.content);
            format!("\n  {}:{lines}", listed(&other.nodes))
        })
        .collect();
    (!told.is_empty()).then(|| {
        format!(
            "{name} differs between nodes, and each node keeps its own version. Compared with the version that {} {}:{}",
            listed(&most.nodes),
            if most.nodes.len() == 1 { "has" } else { "have" },
            told.concat()
        )
    })
}

/// The first lines in which `other` differs from `base`, as `diff` writes them.
fn changed_lines(base: &str, other: &str) -> String {
    let (base, other): (Vec<_>, Vec<_>) = (base.lines().collect(), other.lines().collect());
    let end = Some(Instant::now() + COMPARING);
    let changes = capture_diff_slices_deadline(Algorithm::Myers, &base, &other, end);
    let lines = changes
        .iter()
        .flat_map(|change| change.iter_changes(base.as_slice(), other.as_slice()));
    let mut lines = lines.filter_map(|change| match change.tag() {
        ChangeTag::Equal => None,
        ChangeTag::Delete => Some(format!("\n    - {}", change.value())),
        ChangeTag::Insert => Some(format!("\n    + {}", change.value())),
    });
    let shown: String = lines.by_ref().take(SHOWN).collect();
    match (lines.count(), shown.is_empty()) {
        (0, true) => "\n    (only line endings differ)".to_owned(),
        (0, false) => shown,
        (more, _) => format!("{shown}\n    and {more} more"),
    }
}

/// `line` with the files that it names called by their names alone, and without quotes.
pub(super) fn without_places(line: &str) -> String {
    let names = named_files(line).into_iter().filter_map(|file| {
        let name = Path::new(file.name).file_name()?;
        Some((file.name.to_owned(), name.to_string_lossy().into_owned()))
    });
    renamed(line, &names.collect()).replace(['"', '\''], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(text: &str, files: &[(&str, Result<&str, &str>)]) -> OwnText {
        let files = files.iter().map(|(name, found)| v1::OwnFile {
            name: (*name).to_owned(),
            found: Some(match found {
                Ok(content) => Found::Content((*content).to_owned()),
                Err(why) => Found::Fault((*why).to_owned()),
            }),
        });
        OwnText {
            text: text.to_owned(),
            files: files.collect(),
        }
    }

    #[test]
    fn no_node_gets_the_file_of_another() {
        let text = "acl a src -f /x/a.lst\nacl b path,map(/x/b.map)\nlua-load /x/c.lua\nbind :1 ssl crt /x/d.pem\n";
        let files = |list, lua| {
            [
                ("/x/a.lst", Ok(list)),
                ("/x/b.map", Ok("k v\n")),
                ("/x/c.lua", lua),
            ]
        };
        let nodes = [
            ("lb1", own(text, &files("1\n2\n", Ok("x")))),
            ("lb2", own(text, &files("1\n3\n", Ok("x")))),
            ("lb3", own(text, &files("1\n2\n", Err("it is a directory")))),
        ];
        let nodes = nodes.map(|(node, own)| (node.to_owned(), own));
        let taken = take_in(&nodes.into());
        let files = [
            ("a.lst", "1\n2\n"),
            ("a-lb2.lst", "1\n3\n"),
            ("b.map", "k v\n"),
        ];
        let files = files.map(|(name, content)| (name.to_owned(), content.to_owned()));
        assert_eq!(taken.files, files.into());
        let expected = text.replace("/x/a", "a").replace("/x/b", "b");
        assert_eq!(taken.texts["lb1"], expected);
        assert_eq!(taken.texts["lb3"], expected);
        assert_eq!(taken.texts["lb2"], expected.replace("a.lst", "a-lb2.lst"));
        let told = taken.remarks.join("\n");
        for words in [
            "/x/a.lst differs between nodes",
            "version that lb1 and lb3 have",
            "    - 2\n    + 3",
            "on lb3, it is a directory",
        ] {
            assert!(told.contains(words), "{told}");
        }
        assert_eq!(taken.remarks.len(), 2, "{told}");
    }

    #[test]
    fn a_node_that_tells_no_files_has_them_stay() {
        let text = "acl a src -f /x/a.lst\n";
        let nodes = [
            ("lb1", own(text, &[("/x/a.lst", Ok("1"))])),
            ("lb2", own(text, &[])),
        ];
        let nodes = nodes.map(|(node, own)| (node.to_owned(), own));
        let taken = take_in(&nodes.into());
        assert!(taken.files.is_empty() && taken.texts.values().all(|has| has == text));
        assert!(taken.remarks.concat().contains("older hafleet"));
    }

    #[test]
    fn a_few_changed_lines_are_shown() {
        let lines =
            |range: std::ops::Range<u32>| range.map(|n| format!("{n}\n")).collect::<String>();
        let shown = changed_lines(&lines(0..20), &lines(10..20));
        assert!(shown.contains("- 5\n    and 4 more"), "{shown}");
        assert!(changed_lines("a\n", "a\r\n").contains("line endings"));
    }
}

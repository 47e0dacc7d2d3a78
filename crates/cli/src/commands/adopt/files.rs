//! The nodes' existing HAProxy configurations reference files, such as maps and ACLs. `hafleet adopt --merge` copies
//! these files into the spec. If a file differs between nodes, the spec gets one copy per version, and each node keeps
//! using its own version.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_api::v1::own_file::Found;
use hafleet_haproxy::import::{ImportedFiles, rename_files};
use hafleet_haproxy::text::{FileKind, named_files};
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline};

use super::selection::join_with_and;

const MAX_DIFF_LINES: usize = 6;
/// The time limit for diffing two files. If it is reached, the diff may show unchanged lines as changed.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// The existing HAProxy configuration of an adopted node. The node runs it until it switches to the fleet's spec.
pub(super) struct LocalConfig {
    pub(super) text: String,
    /// The referenced files, as reported by the node.
    pub(super) files: Vec<v1::OwnFile>,
}

/// The nodes' configurations and the files to add to the spec.
pub(super) struct MergeInput {
    /// Each node's haproxy.cfg. The path of each copied file is replaced by that file's name in the spec.
    pub(super) texts: BTreeMap<String, String>,
    /// The contents of the spec's files, keyed by name.
    pub(super) files: BTreeMap<String, String>,
    /// Notes on files that differ between nodes or were not copied.
    pub(super) remarks: Vec<String>,
}

impl MergeInput {
    /// Copies no files into the spec. The configurations keep referring to the files on each node.
    pub(super) fn without_files(configs: BTreeMap<String, LocalConfig>) -> Self {
        Self {
            texts: configs
                .into_iter()
                .map(|(node, config)| (node, config.text))
                .collect(),
            files: BTreeMap::new(),
            remarks: Vec::new(),
        }
    }
}

/// One version of a file, and the nodes that have it.
struct FileVersion<'a> {
    content: &'a str,
    nodes: Vec<String>,
}

impl FileVersion<'_> {
    fn has_node(&self, node: &str) -> bool {
        self.nodes.iter().any(|other| other == node)
    }
}

/// Copies the referenced files into the spec, and rewrites the configurations to refer to the copies.
pub(super) fn import_files(configs: &BTreeMap<String, LocalConfig>) -> MergeInput {
    let references = referenced_paths(configs);
    let (mut imported, mut remarks) = (ImportedFiles::default(), Vec::new());
    // For each node, a map from a file's path on that node to the file's name in the spec.
    let mut renames_by_node: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
    for (path, FileUse { kind, nodes }) in references {
        if !kind.is_allowed_in_spec() {
            continue;
        }
        let versions = match group_by_content(configs, path, &nodes) {
            Ok(versions) => versions,
            Err(reason) => {
                remarks.push(format!("{path} is not copied into the spec: {reason}."));
                continue;
            }
        };
        for version in &versions {
            // If a file with other content already has this name, a node name is added to it: `a-lb2.lst`.
            let name_clash_suffix = version.nodes.first().map_or("", String::as_str);
            let name_in_spec =
                imported.add(Path::new(path), kind, version.content, name_clash_suffix);
            for node in nodes.iter().copied().filter(|node| version.has_node(node)) {
                let renames = renames_by_node.entry(node).or_default();
                renames.insert(path.to_owned(), name_in_spec.clone());
            }
        }
        remarks.extend(describe_differences(path, &versions));
    }
    let texts = configs.iter().map(|(node, config)| {
        let renames = renames_by_node.remove(node.as_str()).unwrap_or_default();
        (node.clone(), rename_files(&config.text, &renames))
    });
    MergeInput {
        texts: texts.collect(),
        files: imported.0,
        remarks,
    }
}

struct FileUse<'a> {
    kind: FileKind,
    /// The nodes whose configuration references the file.
    nodes: Vec<&'a str>,
}

fn referenced_paths(configs: &BTreeMap<String, LocalConfig>) -> BTreeMap<&str, FileUse<'_>> {
    let mut references: BTreeMap<&str, FileUse<'_>> = BTreeMap::new();
    for (node, config) in configs {
        for file in named_files(&config.text) {
            let FileUse { nodes, .. } = references.entry(file.name).or_insert(FileUse {
                kind: file.kind,
                nodes: Vec::new(),
            });
            // One configuration may reference a path several times.
            if nodes.last() != Some(&node.as_str()) {
                nodes.push(node);
            }
        }
    }
    references
}

/// Groups `nodes` by the content of their file at `path`, most common version first.
///
/// # Errors
/// Returns the reason if any node's version cannot be copied into a spec.
fn group_by_content<'a>(
    configs: &'a BTreeMap<String, LocalConfig>,
    path: &str,
    nodes: &[&str],
) -> Result<Vec<FileVersion<'a>>, String> {
    let mut versions: Vec<FileVersion<'_>> = Vec::new();
    for node in nodes {
        let files = configs.get(*node).map(|config| config.files.as_slice());
        let mut files = files.unwrap_or_default().iter();
        let entry = files.find(|file| file.name == path);
        let content = match entry.and_then(|file| file.found.as_ref()) {
            Some(Found::Content(content)) => content,
            Some(Found::Fault(reason)) => return Err(format!("on {node}, {reason}")),
            None => {
                return Err(format!(
                    "{node} runs an older hafleet, which does not report its files"
                ));
            }
        };
        let node = (*node).to_owned();
        match versions
            .iter_mut()
            .find(|version| version.content == content)
        {
            Some(version) => version.nodes.push(node),
            None => versions.push(FileVersion {
                content,
                nodes: vec![node],
            }),
        }
    }
    versions.sort_by_key(|version| Reverse(version.nodes.len()));
    Ok(versions)
}

/// Describes how the other `versions` differ from the first. Returns `None` if there is only one version.
fn describe_differences(path: &str, versions: &[FileVersion<'_>]) -> Option<String> {
    let (base, others) = versions.split_first()?;
    let diffs: Vec<_> = others
        .iter()
        .map(|other| {
            let lines = changed_lines(base.content, other.content);
            format!("\n  {}:{lines}", join_with_and(&other.nodes))
        })
        .collect();
    (!diffs.is_empty()).then(|| {
        format!(
            "{path} differs between nodes, and each node keeps its own version. Compared with the version that {} {}:{}",
            join_with_and(&base.nodes),
            if base.nodes.len() == 1 { "has" } else { "have" },
            diffs.concat()
        )
    })
}

fn changed_lines(base: &str, other: &str) -> String {
    let (base, other): (Vec<_>, Vec<_>) = (base.lines().collect(), other.lines().collect());
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    let changes = capture_diff_slices_deadline(Algorithm::Myers, &base, &other, deadline);
    let lines = changes
        .iter()
        .flat_map(|change| change.iter_changes(base.as_slice(), other.as_slice()));
    let mut lines = lines.filter_map(|change| match change.tag() {
        ChangeTag::Equal => None,
        ChangeTag::Delete => Some(format!("\n    - {}", change.value())),
        ChangeTag::Insert => Some(format!("\n    + {}", change.value())),
    });
    let shown_lines: String = lines.by_ref().take(MAX_DIFF_LINES).collect();
    match (lines.count(), shown_lines.is_empty()) {
        (0, true) => "\n    (only line endings differ)".to_owned(),
        (0, false) => shown_lines,
        (more, _) => format!("{shown_lines}\n    and {more} more"),
    }
}

/// Normalises `line` for comparison: reduces file paths to their base names and removes quotes.
pub(super) fn strip_directories(line: &str) -> String {
    let names = named_files(line).into_iter().filter_map(|file| {
        let name = Path::new(file.name).file_name()?;
        Some((file.name.to_owned(), name.to_string_lossy().into_owned()))
    });
    rename_files(line, &names.collect()).replace(['"', '\''], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry of `files` is a path with either `Ok(content)` or `Err(reason why the file cannot be copied)`.
    fn local_config(text: &str, files: &[(&str, Result<&str, &str>)]) -> LocalConfig {
        let files = files.iter().map(|(name, result)| v1::OwnFile {
            name: (*name).to_owned(),
            found: Some(match result {
                Ok(content) => Found::Content((*content).to_owned()),
                Err(reason) => Found::Fault((*reason).to_owned()),
            }),
        });
        LocalConfig {
            text: text.to_owned(),
            files: files.collect(),
        }
    }

    #[test]
    fn differing_files_are_copied_per_node_and_unreadable_files_are_skipped() {
        let text = "acl a src -f /x/a.lst\nacl b path,map(/x/b.map)\nlua-load /x/c.lua\nbind :1 ssl crt /x/d.pem\n";
        // a.lst differs on lb2, b.map is the same everywhere, and lb3 cannot read c.lua. Certificates are never copied.
        let files = |list, lua| {
            [
                ("/x/a.lst", Ok(list)),
                ("/x/b.map", Ok("k v\n")),
                ("/x/c.lua", lua),
            ]
        };
        let nodes = [
            ("lb1", local_config(text, &files("1\n2\n", Ok("x")))),
            ("lb2", local_config(text, &files("1\n3\n", Ok("x")))),
            (
                "lb3",
                local_config(text, &files("1\n2\n", Err("it is a directory"))),
            ),
        ];
        let nodes = nodes.map(|(node, config)| (node.to_owned(), config));
        let input = import_files(&nodes.into());
        let copied = [
            ("a.lst", "1\n2\n"),
            ("a-lb2.lst", "1\n3\n"),
            ("b.map", "k v\n"),
        ];
        let copied = copied.map(|(name, content)| (name.to_owned(), content.to_owned()));
        assert_eq!(input.files, copied.into());
        let expected = text.replace("/x/a", "a").replace("/x/b", "b");
        assert_eq!(input.texts["lb1"], expected);
        assert_eq!(input.texts["lb3"], expected);
        assert_eq!(input.texts["lb2"], expected.replace("a.lst", "a-lb2.lst"));
        let remarks = input.remarks.join("\n");
        for fragment in [
            "/x/a.lst differs between nodes",
            "version that lb1 and lb3 have",
            "    - 2\n    + 3",
            "on lb3, it is a directory",
        ] {
            assert!(remarks.contains(fragment), "{remarks}");
        }
        assert_eq!(input.remarks.len(), 2, "{remarks}");
    }

    #[test]
    fn files_are_not_copied_if_an_older_agent_does_not_report_them() {
        let text = "acl a src -f /x/a.lst\n";
        let nodes = [
            ("lb1", local_config(text, &[("/x/a.lst", Ok("1"))])),
            ("lb2", local_config(text, &[])),
        ];
        let nodes = nodes.map(|(node, config)| (node.to_owned(), config));
        let input = import_files(&nodes.into());
        assert!(input.files.is_empty() && input.texts.values().all(|actual| actual == text));
        assert!(input.remarks.concat().contains("older hafleet"));
    }

    #[test]
    fn long_diffs_and_line_ending_changes_are_summarised() {
        let lines =
            |range: std::ops::Range<u32>| range.map(|n| format!("{n}\n")).collect::<String>();
        let diff = changed_lines(&lines(0..20), &lines(10..20));
        assert!(diff.contains("- 5\n    and 4 more"), "{diff}");
        assert!(changed_lines("a\n", "a\r\n").contains("line endings"));
    }
}

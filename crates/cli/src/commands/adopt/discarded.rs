//! Warns if a new spec discards configuration that `hafleet adopt --merge` preserved.
//!
//! That command merges the nodes' haproxy.cfg files into one template. Wherever the files disagree, the template has a
//! *difference*: a conditional with one [`Variant`] for each group of nodes. If a user later imports one node's
//! original file, the new spec lacks these differences. The new spec also lacks the sections that a haproxy.cfg cannot
//! express, such as `dns` and `tests`.

use std::collections::BTreeSet;

use hafleet_haproxy::text::plain_words;
use hafleet_model::Digest;
use hafleet_model::spec::{BackupSettings, Publication, Spec, SpecFile};

use super::differences::{MergedTemplate, Segment, Variant};
use crate::print::truncated_list;

/// The template variables whose values differ between nodes.
const NODE_VARIABLES: [&str; 3] = ["node.id", "node.zone", "node.address"];
const MAX_QUOTED_LINES: usize = 30;

/// Returns a warning for each kind of configuration that `current` has and `proposed` discards. Each file in
/// `proposed` must have its content or digest filled in, so that it can be compared.
pub(crate) fn warnings(current: &Spec, proposed: &Spec) -> Vec<String> {
    let [current_text, proposed_text] =
        [current, proposed].map(|spec| spec.template.as_deref().unwrap_or_default());
    let current_template = MergedTemplate::parse(current_text);
    let warnings = [
        discarded_differences(&current_template, &MergedTemplate::parse(proposed_text)),
        discarded_variables(&current_template, proposed_text),
        discarded_sections(current, proposed),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns a warning that quotes each difference that `before` has and `after` lacks. Edited differences do not count.
fn discarded_differences(before: &MergedTemplate, after: &MergedTemplate) -> Option<String> {
    // `describe_differences` uses `all_nodes` to list the nodes of each `else` branch. The fleet's nodes are unknown
    // here, so pass an empty set. Each `else` branch is then labelled "other nodes".
    let all_nodes = BTreeSet::new();
    let descriptions = before.describe_differences(&all_nodes);
    let mut discarded = String::new();
    for (difference, description) in before.differences().zip(descriptions) {
        if is_removed(difference, before, after) && affects_haproxy(difference) {
            discarded.push_str(&description);
        }
    }

    let lines = discarded.lines().filter(|line| !line.is_empty());
    let mut lines: Vec<_> = lines.map(str::to_owned).collect();
    if lines.len() > MAX_QUOTED_LINES {
        let omitted = lines.split_off(MAX_QUOTED_LINES).len();
        lines.push(format!("  and {omitted} more lines"));
    }
    (!lines.is_empty()).then(|| {
        format!(
            "this spec discards per-node configuration:\n{}\nTo keep it, edit the output of `hafleet spec get`. To use \
             one node's version everywhere, run `hafleet adopt --settle NUMBER=NODE`",
            lines.join("\n")
        )
    })
}

fn is_removed(difference: &[Variant], before: &MergedTemplate, after: &MergedTemplate) -> bool {
    if after
        .differences()
        .any(|other| other.as_slice() == difference)
    {
        return false;
    }
    // The difference was either edited or removed. An edited difference still groups the nodes in the same way, so
    // count the differences with that grouping. If `after` has fewer, the difference was removed.
    let count_with_same_nodes = |template: &MergedTemplate| {
        template
            .differences()
            .filter(|other| has_same_nodes(difference, other))
            .count()
    };
    count_with_same_nodes(after) < count_with_same_nodes(before)
}

fn has_same_nodes(first: &[Variant], second: &[Variant]) -> bool {
    let [first, second] =
        [first, second].map(|variants| variants.iter().map(|variant| &variant.nodes));
    first.eq(second)
}

/// Returns whether the variants differ in more than comments. A missing `else` branch is an empty variant.
fn affects_haproxy(variants: &[Variant]) -> bool {
    let has_else = variants.iter().any(|variant| variant.nodes.is_none());
    let implicit_else = (!has_else).then_some("");
    let texts = variants.iter().map(|variant| variant.text.as_str());
    let distinct: BTreeSet<Vec<_>> = texts
        .chain(implicit_else)
        .map(|text| text.lines().flat_map(plain_words).collect())
        .collect();
    distinct.len() > 1
}

/// Returns a warning that lists the per-node variables that `before` uses and `after` does not.
fn discarded_variables(before: &MergedTemplate, after: &str) -> Option<String> {
    // Skip the differences. Their conditions always use `node.id`, and `discarded_differences` already reports them.
    let common_texts = before.0.iter().filter_map(|segment| match segment {
        Segment::Common(text) => Some(text.as_str()),
        Segment::Difference(_) => None,
    });
    let tag_lines: Vec<_> = common_texts
        .flat_map(str::lines)
        .filter(|line| line.contains("{{") || line.contains("{%"))
        .collect();
    let variables: Vec<_> = (NODE_VARIABLES.into_iter())
        .filter(|name| tag_lines.iter().any(|line| line.contains(name)) && !after.contains(name))
        .collect();
    (!variables.is_empty()).then(|| {
        format!(
            "this spec discards per-node configuration: only the fleet's current template uses {}. To keep it, edit \
             the output of `hafleet spec get`",
            variables.join(", ")
        )
    })
}

/// Returns a warning that lists the spec sections and files that `proposed` loses. Warns only for a *conversion*: a
/// change that removes the `template` or `haproxy_cfg` field.
fn discarded_sections(current: &Spec, proposed: &Spec) -> Option<String> {
    let is_conversion = (current.template.is_some() && proposed.template.is_none())
        || (current.haproxy_cfg.is_some() && proposed.haproxy_cfg.is_none());
    if !is_conversion {
        return None;
    }
    let proposed_sections = section_names(proposed);
    let current_sections = section_names(current);
    let lost_sections = current_sections.difference(&proposed_sections);
    let lost_files = current
        .files
        .iter()
        .filter(|(name, file)| proposed.files.get(*name).and_then(digest) != digest(file));
    let lost: Vec<_> = lost_sections
        .map(|name| format!("`{name}`"))
        .chain(lost_files.map(|(name, _)| format!("the content of {name}")))
        .collect();
    (!lost.is_empty()).then(|| {
        format!(
            "this spec discards {} from the fleet's current spec. To convert that spec without loss, run `hafleet spec \
             get | hafleet spec import -`",
            truncated_list(&lost)
        )
    })
}

fn digest(file: &SpecFile) -> Option<Digest> {
    let inline = file.text().map(|text| Digest::of(text.as_bytes()));
    inline.or(file.attachment_digest())
}

/// Returns the names of the sections that `spec` has and that a haproxy.cfg cannot express
/// ([`Spec::preserved_sections`]). `files` is omitted, because the caller compares each file separately.
fn section_names(spec: &Spec) -> BTreeSet<&'static str> {
    let sections = [
        ("addresses", !spec.addresses.is_empty()),
        ("backup", spec.backup != BackupSettings::default()),
        ("certificates", !spec.certificates.is_empty()),
        ("dns", spec.dns != Publication::default()),
        ("rollout", spec.rollout.is_some()),
        ("sign_in", !spec.sign_in.is_empty()),
        ("tests", !spec.tests.is_empty()),
    ];
    let present = sections.into_iter().filter(|(_, is_present)| *is_present);
    present.map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Two templates with one difference each.
    const TIMEOUT: &str =
        "defaults\n{% if node.id == \"lb3\" %}\n timeout server 5s\n{% endif %}\n";
    const SERVER: &str = "backend pay\n{% if node.id == \"lb3\" %}\n server p3 :3\n{% else %}\n server p1 :1\n{% endif %}\n";

    fn template_warnings(before: &str, after: &str) -> String {
        let spec = |template: &str| Spec {
            template: Some(template.to_owned()),
            ..Spec::default()
        };
        warnings(&spec(before), &spec(after)).join("\n")
    }

    #[test]
    fn only_removed_differences_are_quoted() {
        let both = format!("{TIMEOUT}{SERVER}");
        let warning = template_warnings(&both, TIMEOUT);
        assert!(warning.contains("2  backend pay"), "{warning}");
        assert!(warning.contains("server p3 :3"), "{warning}");
        assert!(!warning.contains("timeout"), "{warning}");
        // Editing or adding a difference causes no warning.
        assert_eq!(template_warnings(&both, &both.replace(":3", ":4")), "");
        assert_eq!(template_warnings(TIMEOUT, &both), "");
    }

    #[test]
    fn conversion_warns_if_it_changes_the_content_of_a_file() {
        let load = |text: &str| hafleet_model::spec::load(text).unwrap().spec;
        let stored = format!("{{a.map: {{sha256: '{}'}}}}", Digest::of(b"new"));
        let current = load(&format!(
            "{{version: 1, haproxy_cfg: global, files: {stored}}}"
        ));
        let converted = |content| load(&format!("{{version: 1, files: {{a.map: {content}}}}}"));
        assert!(warnings(&current, &converted("new")).is_empty());
        let warning = warnings(&current, &converted("old")).concat();
        assert!(warning.contains("the content of a.map"), "{warning}");
    }

    #[test]
    fn dropped_backup_settings_are_reported() {
        let recipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
        let text =
            format!("{{version: 1, haproxy_cfg: global, backup: {{recipients: [{recipient}]}}}}");
        let current = hafleet_model::spec::load(&text).unwrap().spec;
        let warning = warnings(&current, &Spec::default()).concat();
        assert!(warning.contains("backup"), "{warning}");
    }

    #[test]
    fn differing_comments_are_ignored() {
        let comments = SERVER.replace(" server", " #");
        assert_eq!(template_warnings(&comments, "global\n"), "");
    }

    #[test]
    fn warning_lists_a_node_variable_only_if_it_is_dropped() {
        let by_zone = "{% if node.zone == \"a\" %}\n maxconn 5\n{% endif %}\n";
        assert!(template_warnings(by_zone, "global\n").contains("uses node.zone."));
        assert_eq!(template_warnings(by_zone, &by_zone.replace('5', "6")), "");
    }
}

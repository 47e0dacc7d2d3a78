//! Summarizes the changes to `sign_in` between two specs, so that reviewers do not overlook them in a long diff.

use std::collections::BTreeSet;

use serde_json::json;

use super::{SignInProvider, SignInRule};
use crate::spec::Spec;

/// Returns one line per added or removed provider or rule, and per changed setting.
pub fn sign_in_changes(before: &Spec, after: &Spec) -> Vec<String> {
    let providers = before.sign_in.iter().chain(&after.sign_in);
    let names: BTreeSet<_> = providers.map(|provider| &provider.name).collect();
    let mut lines = Vec::new();
    for name in names {
        let [old, new] =
            [before, after].map(|spec| spec.sign_in.iter().find(|entry| entry.name == *name));
        let mut changes = match (old, new) {
            (Some(old), Some(new)) => {
                let mut changes = setting_changes(old, new);
                changes.extend(file_changes(new, before, after));
                changes
            }
            (Some(old), None) => vec![format!("removes provider {}", old.issuer)],
            (None, Some(new)) => vec![format!("adds provider {}", new.issuer)],
            (None, None) => Vec::new(),
        };

        let old_rules = old.map_or(&[][..], |provider| &provider.rules);
        let new_rules = new.map_or(&[][..], |provider| &provider.rules);
        let removed = old_rules.iter().filter(|rule| !new_rules.contains(rule));
        changes.extend(removed.map(|rule| format!("removes rule {}", describe(rule))));
        let added = new_rules.iter().filter(|rule| !old_rules.contains(rule));
        changes.extend(added.map(|rule| format!("adds rule {}", describe(rule))));

        lines.extend(changes.iter().map(|change| format!("{name}: {change}")));
    }
    lines
}

/// Lists the changed fields other than `rules`.
fn setting_changes(old: &SignInProvider, new: &SignInProvider) -> Vec<String> {
    // Compare the providers as JSON objects. Serialization omits the fields that are unset.
    let [old_fields, new_fields] = [json!(old), json!(new)];
    let objects = [&old_fields, &new_fields].map(|fields| fields.as_object());
    let fields = objects.into_iter().flatten().flat_map(|map| map.keys());
    let fields: BTreeSet<_> = fields.filter(|field| *field != "rules").collect();
    let changed = fields
        .into_iter()
        .filter(|field| old_fields.get(field) != new_fields.get(field));
    let settings = changed.map(|field| match new_fields.get(field) {
        Some(value) => format!("changes {field} to {value}"),
        None => format!("changes {field} to its default"),
    });
    settings.collect()
}

fn file_changes(provider: &SignInProvider, before: &Spec, after: &Spec) -> Vec<String> {
    // `ca` and `keys` refer to entries of `files`. An entry's content can change even if the reference does not.
    let files = provider.ca.iter().chain(&provider.keys);
    let files = files.filter(|name| before.files.get(*name) != after.files.get(*name));
    files
        .map(|name| format!("changes the content of {name}"))
        .collect()
}

/// Formats a rule as `groups=shop -> viewer, teams shop`.
fn describe(rule: &SignInRule) -> String {
    // Quote unusual text. Otherwise a crafted claim value such as `x -> viewer` could be mistaken for the rule's role.
    let quote = |text: &str| match text.chars().all(|c| c.is_ascii_graphic() && c != '"') {
        true => text.to_owned(),
        false => format!("{text:?}"),
    };
    let claims = rule.claims.iter();
    let claims =
        claims.map(|(name, value)| format!("{}={}", quote(name), quote(&value.to_string())));
    let claims = claims.collect::<Vec<_>>().join(" ");
    let mut text = format!("{claims} -> {}", rule.role.as_str());
    if !rule.teams.is_empty() {
        text.push_str(&format!(", teams {}", rule.teams.join(" ")));
    }
    if let Some(user) = &rule.user {
        text.push_str(&format!(", user {user}"));
    }
    text
}

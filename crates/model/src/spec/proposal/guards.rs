//! Stops a non-admin from bypassing a stored rule that guards *node data*: the environment variables, node-local maps
//! and lists, and Lua results that raw configuration reads.
//!
//! A dry run shows response headers to the caller, and a raw rule may fill those with node data. Any other rule could
//! be the *guard* that keeps requests away from that rule, so a spec that reads node data must keep all of them.
//!
//! A raw rule may also copy node data into the request, where a later redirect or route could reveal it. Only a
//! frontend has such generated rules after its raw rules, so that frontend cannot change at all.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_haproxy_text::{FileKind, named_files, named_variables};

use super::{REMEDY, changed_files};
use crate::spec::{Diagnostic, Diagnostics, Frontend, LoadedSpec, Mode, Spec, Team};

/// Checks that a non-admin's spec keeps the guards of the `current` spec. [`check_proposal`](super::check_proposal) has
/// already rejected new raw configuration. `is_member` returns whether the caller belongs to a team of `current`.
///
/// # Errors
/// If `loaded` reads node data, reports each change that could disable or bypass a guard.
pub fn check_guards(
    loaded: &LoadedSpec,
    current: Option<&LoadedSpec>,
    is_member: impl Fn(&Team) -> bool,
) -> Result<(), Diagnostics> {
    let spec = &loaded.spec;
    let sections = raw_sections(spec);
    let reads_any = |section: &RawSection<'_>| reads_node_data(spec, section.texts);
    // A template can generate any raw configuration.
    let needs_guards = spec.template.is_some() || sections.values().any(reads_any);
    let Some(current) = current.filter(|_| needs_guards) else {
        return Ok(());
    };
    let changes = changed_sections(&sections, &current.spec)
        .into_iter()
        .chain(changed_lists(spec, &sections, &current.spec))
        .chain(changed_frontends(loaded, current))
        .chain(changed_teams(spec, &current.spec, is_member));
    let errors = changes.map(|(path, change)| {
        let message = format!(
            "{change}. Raw configuration reads variables or files on the nodes, so a change that \
             could reveal them requires permission to apply specs: {REMEDY}"
        );
        loaded.locate(Diagnostic::new(path, message))
    });
    let errors: Vec<_> = errors.collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Diagnostics::truncated(errors.into_iter())),
    }
}

/// The field path and the description of a change that only an admin may make.
type Change = (String, String);

/// The raw configuration of one section or top-level field.
struct RawSection<'a> {
    path: String,
    /// HAProxy ignores HTTP rules in `tcp` mode.
    mode: Option<Mode>,
    texts: &'a [String],
}

/// Sections by label, such as `frontend web`. Unlike a path, a label does not depend on the section's position.
type RawSections<'a> = BTreeMap<String, RawSection<'a>>;

fn raw_sections<'a>(spec: &'a Spec) -> RawSections<'a> {
    let mut sections = RawSections::new();
    let mut add = |label: String, path: String, mode, texts: &'a [String]| {
        sections.insert(label, RawSection { path, mode, texts });
    };
    for (path, texts) in [
        ("global.raw", spec.global.raw.as_slice()),
        ("defaults.raw", spec.defaults.raw.as_slice()),
        ("raw", spec.raw.as_slice()),
        ("template", spec.template.as_slice()),
        ("haproxy_cfg", spec.haproxy_cfg.as_slice()),
    ] {
        add(format!("`{path}`"), path.to_owned(), None, texts);
    }
    for (index, frontend) in spec.frontends.iter().enumerate() {
        let label = format!("frontend {}", frontend.name);
        let path = format!("frontends[{index}].raw");
        for (bind_index, bind) in frontend.binds.iter().enumerate() {
            let label = format!("the bind on {} port {} of {label}", bind.address, bind.port);
            let path = format!("frontends[{index}].binds[{bind_index}].raw");
            add(label, path, None, &bind.raw);
        }
        add(label, path, Some(frontend.mode), &frontend.raw);
    }
    for (index, backend) in spec.backends.iter().enumerate() {
        let label = format!("backend {}", backend.name);
        let path = format!("backends[{index}].raw");
        add(label, path, Some(backend.mode), &backend.raw);
    }
    sections
}

/// Returns whether the raw `texts` of `spec` read node data. Certificates and pages do not count, because a dry run uses
/// throwaway certificates and shows no response bodies.
fn reads_node_data(spec: &Spec, texts: &[String]) -> bool {
    let is_node_local = |name: &str| !spec.files.contains_key(name);
    let mut texts = texts.iter();
    texts.any(|text| fetches_node_data(spec, text) || lists(text).any(is_node_local))
}

/// Returns whether `text` obtains a value from node data. An ACL list yields no value, only whether a request matches.
fn fetches_node_data(spec: &Spec, text: &str) -> bool {
    let is_lua = text.contains("lua-load") || text.contains("lua.");
    let has_local_map = named_files(text)
        .into_iter()
        .any(|file| matches!(file.kind, FileKind::Map) && !spec.files.contains_key(file.name));
    is_lua || has_local_map || named_variables(text).next().is_some()
}

/// Returns whether the raw rules of `frontend` can copy node data into a request. Any other section may have stored node
/// data in a process-wide variable.
fn handles_node_data(spec: &Spec, frontend: &Frontend) -> bool {
    let mut texts = frontend.raw.iter();
    texts.any(|text| fetches_node_data(spec, text) || text.contains("proc."))
}

/// Returns the names of the maps and ACL lists in `text`.
fn lists(text: &str) -> impl Iterator<Item = &str> {
    let files = named_files(text).into_iter();
    let lists = files.filter(|file| matches!(file.kind, FileKind::Map | FileKind::List));
    lists.map(|file| file.name)
}

/// Finds raw configuration that was removed, reordered, repeated or moved, or whose section has another mode.
fn changed_sections(sections: &RawSections<'_>, current: &Spec) -> Vec<Change> {
    let stored = raw_sections(current);
    let mut changes = Vec::new();
    for (label, section) in sections {
        let is_unchanged = match stored.get(label).filter(|stored| !stored.texts.is_empty()) {
            Some(stored) => (stored.mode, stored.texts) == (section.mode, section.texts),
            None => section.texts.is_empty(),
        };
        if !is_unchanged {
            let change =
                format!("{label} has other raw lines, or another mode, in the current spec");
            changes.push((section.path.clone(), change));
        }
    }
    for (label, section) in &stored {
        if !section.texts.is_empty() && !sections.contains_key(label) {
            // The empty path means the whole spec.
            let change = format!("{label} has raw lines in the current spec, and is missing");
            changes.push((String::new(), change));
        }
    }
    changes
}

/// Finds changed maps and lists that raw rules use. An empty list can disable a rule.
fn changed_lists(spec: &Spec, sections: &RawSections<'_>, current: &Spec) -> Vec<Change> {
    let texts = sections.values().flat_map(|section| section.texts);
    let used: BTreeSet<_> = texts.flat_map(|text| lists(text)).collect();
    let change = "this file differs from the current spec, and raw lines use it";
    changed_files(spec, Some(current))
        .filter(|(name, _)| used.contains(name.as_str()))
        .map(|(name, _)| (format!("files.{name}"), change.to_owned()))
        .collect()
}

/// Finds new or changed frontends that handle node data, or that guard a backend that reads it. Teams' parts are left to
/// [`changed_teams`], because they can select only their own backends.
fn changed_frontends(loaded: &LoadedSpec, current: &LoadedSpec) -> Vec<Change> {
    let spec = &loaded.spec;
    let backends = spec.backends.iter();
    let backends = backends.filter(|backend| reads_node_data(spec, &backend.raw));
    let mut guarded: BTreeSet<_> = backends.map(|backend| backend.name.as_str()).collect();
    if reads_node_data(spec, spec.raw.as_slice()) {
        let sections = spec.raw.iter();
        let sections = sections.flat_map(|raw| hafleet_haproxy_text::sections(raw));
        let backends = sections.filter(|section| ["backend", "listen"].contains(&section.kind()));
        guarded.extend(backends.filter_map(|section| section.name()));
    }
    let can_select_guarded = |frontend: &Frontend| {
        let mut selected = frontend.backends();
        // A raw `use_backend` or `default_backend` line may select any backend.
        let selects_any = frontend.raw.iter().any(|text| text.contains("_backend"));
        selected.any(|name| guarded.contains(name)) || (selects_any && !guarded.is_empty())
    };
    let stored = &current.own_spec().frontends;
    let change = "this frontend differs from the current spec, and has raw lines or can select a \
        backend with raw lines";
    let frontends = loaded.own_spec().frontends.iter().enumerate();
    frontends
        .filter(|(_, frontend)| handles_node_data(spec, frontend) || can_select_guarded(frontend))
        .filter(|(_, frontend)| !stored.contains(frontend))
        .map(|(index, _)| (format!("frontends[{index}]"), change.to_owned()))
        .collect()
}

/// Finds changed grants and parts on the frontends that handle node data. Members may change their team's parts, because
/// the team's servers receive the requests anyway.
fn changed_teams(spec: &Spec, current: &Spec, is_member: impl Fn(&Team) -> bool) -> Vec<Change> {
    let frontends = spec.frontends.iter();
    let frontends = frontends.filter(|frontend| handles_node_data(spec, frontend));
    let frontends: BTreeSet<_> = frontends.map(|frontend| &frontend.name).collect();
    let part_digests = |spec: &Spec, team: &Team| -> Vec<_> {
        let parts = spec.parts.iter().filter(|(id, _)| id.team() == team.name);
        parts.map(|(_, record)| record.sha256).collect()
    };
    let is_allowed = |team: &Team| {
        current.team(&team.name).is_some_and(|stored| {
            (&stored.frontend, &stored.hosts) == (&team.frontend, &team.hosts)
                && (part_digests(spec, team) == part_digests(current, team) || is_member(stored))
        })
    };
    let change = "this team uses a frontend with raw lines, and its grant differs from the current \
        spec, or its parts differ and you are not a member";
    let teams = spec.teams.iter().enumerate();
    teams
        .filter(|(_, team)| frontends.contains(&team.frontend) && !is_allowed(team))
        .map(|(index, _)| (format!("teams[{index}]"), change.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::spec::{admin_only_content, load, load_part};

    const SPEC: &str = "version: 1
files: {hashes.lst: cafe, other.lst: 192.0.2.1}
teams: [{name: shop, frontend: web, hosts: [shop.example.com]}]
frontends:
  - name: web
    binds: [{port: 80}]
    default_backend: vault
    raw: ['http-request deny unless { hdr(token),sha2,hex -f hashes.lst }', &log 'option httplog']
  - {name: open, binds: [{port: 81}], default_backend: app}
  - {name: db, binds: [{port: 82}], raw: ['option dontlognull']}
backends:
  - {name: app}
  - {name: vault, raw: ['http-request return hdr key %[env(KEY)]']}
raw: |
  backend extra
";

    /// Returns the paths of the errors for a viewer who replaces `from` with `to` in the `stored` spec.
    fn error_paths(stored: &str, (from, to): (&str, &str)) -> Vec<String> {
        assert!(stored.contains(from), "{from}");
        let [stored, proposed] =
            [stored, &stored.replace(from, to)].map(|text| load(text).unwrap());
        let Err(errors) = check_guards(&proposed, Some(&stored), |_| true) else {
            return Vec::new();
        };
        assert!(admin_only_content(&errors).is_some(), "{errors}");
        errors.0.into_iter().map(|error| error.path).collect()
    }

    fn load_with_part(text: &str) -> LoadedSpec {
        let part = "version: 1\npart: shop/a\nbackends: [{name: shop.a}]\n\
                    routes: [{host: shop.example.com, backend: shop.a}]\n";
        let part = Arc::new(load_part(part).unwrap());
        load(text).unwrap().with_parts([part]).unwrap()
    }

    #[test]
    fn guards_of_node_data_cannot_be_disabled_or_bypassed() {
        let guard = "'http-request deny unless { hdr(token),sha2,hex -f hashes.lst }'";
        let (first, log) = (format!("{guard}, "), "&log 'option httplog'");
        let in_order = format!("{first}{log}");
        let reordered = format!("{log}, {guard}");
        let cases = [
            ((first.as_str(), ""), "frontends[0].raw"),
            ((in_order.as_str(), reordered.as_str()), "frontends[0].raw"),
            (
                ("'option httplog']", "'option httplog', *log]"),
                "frontends[0].raw",
            ),
            (("default_backend: app", "raw: [*log]"), "frontends[1].raw"),
            (("name: db,", "name: db, mode: tcp,"), "frontends[2].raw"),
            (("name: db,", "name: db2,"), ""),
            (("raw: |\n  backend extra\n", ""), "raw"),
            (("cafe", "ffff"), "files.hashes.lst"),
            (
                ("default_backend: app", "default_backend: vault"),
                "frontends[1]",
            ),
            (("port: 80", "port: 8080"), "frontends[0]"),
        ];
        let without_node_data = SPEC.replace("env(KEY)", "path");
        for (change, path) in cases {
            let paths = error_paths(SPEC, change);
            assert!(
                paths.iter().any(|actual| actual == path),
                "{change:?}: {paths:?}"
            );
            assert_eq!(error_paths(&without_node_data, change), [""; 0]);
        }
    }

    #[test]
    fn node_data_is_variables_local_lists_and_lua() {
        let removal = ("raw: ['option dontlognull']", "default_backend: app");
        for (sample, is_node_data) in [
            ("str(\"${KEY}\")", true),
            ("path,map(/etc/keys.map)", true),
            ("lua.key", true),
            ("path,map(other.lst)", false),
            ("path,regsub(a$,b)", false),
        ] {
            let paths = error_paths(&SPEC.replace("env(KEY)", sample), removal);
            assert_eq!(!paths.is_empty(), is_node_data, "{sample}");
        }
    }

    #[test]
    fn backend_in_top_level_raw_is_guarded() {
        let stored = format!("{SPEC}    http-request return hdr key %[env(KEY)]\n");
        let change = ("default_backend: app", "default_backend: extra");
        assert_eq!(error_paths(&stored, change), ["frontends[1]"]);
        assert_eq!(error_paths(SPEC, change), [""; 0]);
    }

    #[test]
    fn frontend_that_copies_node_data_into_requests_cannot_change() {
        let redirect = "name: db, redirects: [{path_prefix: /a, replace_prefix: /b}],";
        let route = "name: db, routes: [{headers: {key: guess}, backend: app}],";
        for (sample, expected) in [
            ("env(KEY)", &["frontends[2]"][..]),
            ("var(proc.key)", &["frontends[2]"]),
            ("src,map(/etc/keys.map)", &["frontends[2]"]),
            ("src", &[]),
        ] {
            let rule = format!("http-request set-query key=%[{sample}]");
            let stored = SPEC.replace("option dontlognull", &rule);
            for change in [redirect, route] {
                assert_eq!(error_paths(&stored, ("name: db,", change)), expected);
            }
            assert_eq!(error_paths(&stored, ("port: 81", "port: 8081")), [""; 0]);
        }
    }

    #[test]
    fn frontend_that_only_matches_a_local_list_can_change() {
        let stored = SPEC.replace("option dontlognull", "acl listed src -f /etc/clients.lst");
        assert_eq!(error_paths(&stored, ("port: 82", "port: 8082")), [""; 0]);
    }

    #[test]
    fn only_members_add_rules_to_a_frontend_with_node_data() {
        let text = SPEC.replace("option httplog", "http-request set-query %[env(KEY)]");
        for change in [
            ("name: shop", "name: new"),
            ("[shop.", "['*.example.com', shop."),
        ] {
            assert_eq!(error_paths(&text, change), ["teams[0]"], "{change:?}");
        }
        let (stored, proposed) = (load(&text).unwrap(), load_with_part(&text));
        check_guards(&proposed, Some(&stored), |_| false).unwrap_err();
        check_guards(&proposed, Some(&stored), |team| team.name == "shop").unwrap();
        check_guards(&proposed, Some(&proposed), |_| false).unwrap();
    }

    #[test]
    fn unrelated_changes_and_parts_are_allowed() {
        for change in [
            ("port: 81", "port: 8081"),
            ("192.0.2.1", "192.0.2.2"),
            ("{name: app}", "{name: new}\n  - {name: app}"),
        ] {
            assert_eq!(error_paths(SPEC, change), [""; 0], "{change:?}");
        }
        let (stored, with_part) = (load(SPEC).unwrap(), load_with_part(SPEC));
        check_guards(&with_part, Some(&stored), |_| false).unwrap();
        check_guards(&stored, Some(&with_part), |_| false).unwrap();
    }
}

//! `hafleet adopt --merge`, which turns the nodes' adopted haproxy.cfg files into one spec.
//!
//! `hafleet adopt` records a node's existing haproxy.cfg as its *local configuration* (`own_configuration` in the API).
//! The merged spec holds one template for all nodes. Lines that all nodes share appear in it once. Wherever the
//! configurations disagree, the template has a *difference*: a conditional with each node's version of the lines.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use hafleet_api::v1::node_status::Liveness;
use hafleet_api::{WriteResponse as _, v1};
use hafleet_haproxy::text::split;
use hafleet_model::Digest;
use hafleet_model::spec::{self, AttachedFile, LoadedSpec, Spec, SpecFile};
use serde::Serialize;
use tonic::Code;

use super::differences::{MergedTemplate, is_plain};
use super::files::{self, LocalConfig, MergeInput};
use super::selection::join_with_and;
use crate::client::{self, Client, into_message};
use crate::commands::import::fits_inline;
use crate::commands::write_output::print_fleet_warnings;
use crate::commands::write_watcher::wait_for_nodes;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer};
use crate::prompt;

const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// The JSON output of `--merge` and `--settle`.
#[derive(Serialize)]
pub(super) struct MergeReport {
    pub(super) revision: String,
    pub(super) nodes: Vec<String>,
    #[serde(rename = "places")]
    pub(super) difference_count: usize,
    pub(super) reloaded: Vec<String>,
    pub(super) files: Vec<String>,
    /// Notes on referenced files, such as maps, that differ between nodes or were not copied into the spec.
    pub(super) remarks: Vec<String>,
}

/// Merges the nodes' local configurations into one spec, applies the spec, and switches those nodes to it. Maps and
/// other files that the configurations refer to are copied into the spec, unless `leave_files` is set.
pub(super) async fn merge(
    skip_prompt: bool,
    leave_files: bool,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let status = fleet_status(&mut client).await?;
    let local_configs = fetch_local_configs(&mut client, &status).await?;
    if local_configs.is_empty() {
        return Err(Failure::invalid(
            "no node has a local configuration; run `hafleet adopt` on each node first",
        ));
    }
    let nodes: BTreeSet<_> = local_configs.keys().cloned().collect();
    let MergeInput {
        texts,
        files,
        remarks,
    } = match leave_files {
        true => MergeInput::without_files(local_configs),
        false => files::import_files(&local_configs),
    };
    let template = MergedTemplate::merge(&texts);
    let (current, current_revision) = current_spec(&mut client).await?.unzip();
    let file_names: Vec<_> = files.keys().cloned().collect();

    if printer.is_human_readable() {
        print::line(&format_comparison(&template, &nodes))?;
        if !file_names.is_empty() {
            print::line(&format_files_notice(&file_names))?;
        }
    }
    remarks.iter().for_each(|remark| print::note(remark));
    let mut warnings = password_warnings(&texts);
    if let Some(revision) = &current_revision {
        warnings.push(format!(
            "This replaces the fleet's current spec, revision {revision}."
        ));
    }
    // Skip witnesses. A witness is a node that only counts toward the quorum and runs no HAProxy.
    let unadopted_nodes = status
        .nodes
        .iter()
        .filter(|node| !nodes.contains(&node.id) && !node.witness);
    warnings.extend(unadopted_nodes.map(|node| {
        format!(
            "{} has no local configuration and will use the most common one.",
            node.id
        )
    }));
    confirm_warnings(&warnings, skip_prompt, printer)?;

    // Record each node's last reload before applying the spec, to detect afterwards which nodes had to reload.
    let reloads_before = last_reloads(&mut client, &nodes).await?;
    let SpecFiles { entries, contents } = to_spec_files(files);
    let current = current.map(|loaded| loaded.spec);
    let text = serialize_spec(&merged_spec(&template, current.as_ref(), entries))?;
    let comment = "merge the nodes' local configurations";
    let revision = apply_now(&mut client, text, contents, current_revision, comment).await?;
    // `FollowFleet` makes a node run the fleet's spec instead of its local configuration.
    for node in &nodes {
        let request = client.request(v1::FollowFleetRequest {
            node_id: node.clone(),
        });
        into_message(client.admin.follow_fleet(request).await)?;
    }
    let merged = revision.parse().map_err(anyhow::Error::from)?;
    wait_for_nodes(
        &mut client,
        merged,
        APPLY_TIMEOUT,
        &Vec::from_iter(nodes.iter().cloned()),
    )
    .await?;
    let reloads_after = last_reloads(&mut client, &nodes).await?;
    let reloaded = nodes
        .iter()
        .filter(|node| reloads_before.get(*node) != reloads_after.get(*node));

    let report = MergeReport {
        revision,
        difference_count: template.difference_count(),
        reloaded: reloaded.cloned().collect(),
        nodes: nodes.iter().cloned().collect(),
        files: file_names,
        remarks,
    };
    printer.print(&report, |report| format_report(report, &nodes))
}

pub(super) async fn fleet_status(client: &mut Client) -> Result<v1::FleetStatus, Failure> {
    let request = client.request(v1::GetStatusRequest::default());
    into_message(client.admin.get_status(request).await)
}

/// Returns the ID of each node's last successful reload, if any. Queries each node directly, because gossip may still
/// describe the HAProxy process from before the adoption.
async fn last_reloads(
    client: &mut Client,
    nodes: &BTreeSet<String>,
) -> Result<BTreeMap<String, u64>, Failure> {
    let mut ids = BTreeMap::new();
    for node in nodes {
        let request = client.request(v1::GetNodeRequest {
            node_id: node.clone(),
            ..Default::default()
        });
        let reloads = into_message(client.admin.get_node(request).await)?.reloads;
        if let Some(reload) = reloads.iter().find(|reload| reload.error.is_empty()) {
            ids.insert(node.clone(), reload.id);
        }
    }
    Ok(ids)
}

async fn fetch_local_configs(
    client: &mut Client,
    status: &v1::FleetStatus,
) -> Result<BTreeMap<String, LocalConfig>, Failure> {
    let mut local_configs = BTreeMap::new();
    // Query each node directly, because gossip may not yet show its local configuration.
    let live_load_balancers = status
        .nodes
        .iter()
        .filter(|node| node.liveness() == Liveness::Live && !node.witness);
    for node in live_load_balancers {
        if let Some(config) = fetch_local_config(client, &node.id).await? {
            local_configs.insert(node.id.clone(), config);
        }
    }
    Ok(local_configs)
}

async fn fetch_local_config(
    client: &mut Client,
    node: &str,
) -> Result<Option<LocalConfig>, Failure> {
    let request = client.request(v1::GetOwnConfigurationRequest {
        node_id: node.to_owned(),
    });
    let response = into_message(client.admin.get_own_configuration(request).await)?;
    if response.spec.is_empty() {
        return Ok(None);
    }
    let loaded = spec::load(&response.spec).map_err(Failure::invalid)?;
    let Some(text) = loaded.spec.haproxy_cfg else {
        return Err(Failure::invalid(format_args!(
            "cannot merge the local configuration of {node}, because it is not a haproxy.cfg"
        )));
    };
    Ok(Some(LocalConfig {
        text,
        files: response.files,
    }))
}

/// The files of a spec that is about to be applied, keyed by name.
struct SpecFiles {
    /// The spec's `files` section.
    entries: BTreeMap<String, SpecFile>,
    /// The contents to upload for entries that have only a digest.
    contents: HashMap<String, String>,
}

/// Converts `files` to spec entries. Short files are inlined, and long files are referenced by digest.
fn to_spec_files(files: BTreeMap<String, String>) -> SpecFiles {
    let (mut entries, mut contents) = (BTreeMap::new(), HashMap::new());
    for (name, content) in files {
        let entry = match fits_inline(&content) {
            true => SpecFile::Text(content.into()),
            false => {
                let sha256 = Some(Digest::of(content.as_bytes()));
                contents.insert(name.clone(), content);
                SpecFile::Attached(AttachedFile { from: None, sha256 })
            }
        };
        entries.insert(name, entry);
    }
    SpecFiles { entries, contents }
}

/// Returns the fleet's spec and its revision, or `None` if the fleet has no spec yet.
pub(super) async fn current_spec(
    client: &mut Client,
) -> Result<Option<(LoadedSpec, String)>, Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    match client.admin.get_spec(request).await {
        Ok(current) => {
            let current = current.into_inner();
            let loaded = spec::load(&current.spec).map_err(Failure::invalid)?;
            let revision = current.revision.unwrap_or_default().revision;
            Ok(Some((loaded, revision)))
        }
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status.into()),
    }
}

/// Applies the spec `text` without a rollout, and returns the new revision. `files` are the contents to upload. Fails if
/// the fleet's spec is no longer at `expected_revision`.
pub(super) async fn apply_now(
    client: &mut Client,
    text: String,
    files: HashMap<String, String>,
    expected_revision: Option<String>,
    comment: &str,
) -> Result<String, Failure> {
    let request = client.request(v1::ApplySpecRequest {
        spec: text,
        expected_revision: expected_revision.unwrap_or_default(),
        comment: comment.to_owned(),
        force_without_majority: false,
        // The time that this command has run so far, for the trace of the write.
        spent: client::elapsed_since_start(),
        files,
        // Skip the rollout.
        now: true,
        ..v1::ApplySpecRequest::default()
    });
    let response = into_message(client.admin.apply_spec(request).await)?;
    print_fleet_warnings(&response);
    response.require_commit()?;
    Ok(response.revision.unwrap_or_default().revision)
}

/// Builds a spec from `merged` and `files`. Keeps the sections of `current` that a haproxy.cfg cannot express.
fn merged_spec(
    merged: &MergedTemplate,
    current: Option<&Spec>,
    mut files: BTreeMap<String, SpecFile>,
) -> Spec {
    let mut spec = current.unwrap_or(&Spec::default()).preserved_sections();
    // If a new file has the same name as a file kept from `current`, the kept file wins.
    files.append(&mut spec.files);
    spec.files = files;
    let template = merged.to_template();
    match is_plain(&template) {
        true => spec.haproxy_cfg = Some(template),
        false => spec.template = Some(template),
    }
    spec
}

/// Serialises `spec` as readable YAML. Falls back to JSON if the YAML would not parse back to the same spec.
fn serialize_spec(spec: &Spec) -> Result<String, Failure> {
    if let Some(configuration) = &spec.haproxy_cfg
        && spec.files.is_empty()
    {
        return Ok(spec::wrap_haproxy_cfg(configuration, spec));
    }
    let mut text = spec.preserved_sections_yaml();
    if !spec.files.is_empty() {
        let files = serde_json::json!({"files": &spec.files});
        text.push_str(&serde_saphyr::to_string(&files).map_err(anyhow::Error::from)?);
    }
    let blocks = [
        ("haproxy_cfg", &spec.haproxy_cfg),
        ("template", &spec.template),
    ];
    for (key, block) in blocks {
        let Some(block) = block else { continue };
        // `|2+` starts a YAML literal block that is indented by 2 spaces and keeps its trailing blank lines.
        text.push_str(&format!("{key}: |2+\n"));
        for line in block.lines() {
            let line = match line.is_empty() {
                true => "\n".to_owned(),
                false => format!("  {line}\n"),
            };
            text.push_str(&line);
        }
    }
    if spec::load(&text).is_ok_and(|loaded| loaded.spec == *spec) {
        return Ok(text);
    }
    Ok(serde_json::to_string_pretty(&spec).map_err(anyhow::Error::from)?)
}

fn confirm_warnings(
    warnings: &[String],
    skip_prompt: bool,
    printer: Printer,
) -> Result<(), Failure> {
    if warnings.is_empty() || skip_prompt {
        warnings.iter().for_each(|warning| print::note(warning));
        return Ok(());
    }
    let text = warnings.join("\n");
    if !printer.can_prompt() {
        let message = format!("{text}\nNothing was changed; pass --yes to continue");
        return Err(Failure::new(Exit::Refused, message));
    }
    print::note(&text);
    prompt::confirm("Apply the merged spec?")
}

/// Warns about passwords in `texts`, which every viewer could read in the spec.
fn password_warnings(texts: &BTreeMap<String, String>) -> Vec<String> {
    let mut directives = BTreeSet::new();
    for line in texts.values().flat_map(|text| text.lines()) {
        let words = split(line);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["stats", "auth", ..] => directives.insert("`stats auth`".to_owned()),
            ["user", name, "password" | "insecure-password", ..] => {
                directives.insert(format!("`user {name}`"))
            }
            _ => false,
        };
    }
    let directives: Vec<_> = directives.into_iter().collect();
    match directives.is_empty() {
        true => Vec::new(),
        false => vec![format!(
            "The spec contains passwords that viewers will be able to read: {}.",
            join_with_and(&directives)
        )],
    }
}

fn format_comparison(merged: &MergedTemplate, nodes: &BTreeSet<String>) -> String {
    let names = join_with_and(&nodes.iter().cloned().collect::<Vec<_>>());
    match (merged.difference_count(), nodes.len()) {
        (0, 1) => format!("{names} has a local configuration."),
        (0, _) => format!("{names} have the same configuration."),
        (1, _) => format!(
            "{names} have the same configuration, with 1 difference:{}",
            merged.format_differences(nodes)
        ),
        (count, _) => format!(
            "{names} have the same configuration, with {count} differences:{}",
            merged.format_differences(nodes)
        ),
    }
}

fn format_files_notice(names: &[String]) -> String {
    format!(
        "{} {} copied into the spec. HAProxy reloads once and no longer reads the local files. If \
         local programs update them, pass --leave-files.",
        join_with_and(names),
        if names.len() == 1 { "is" } else { "are" },
    )
}

fn format_report(report: &MergeReport, nodes: &BTreeSet<String>) -> String {
    let mut text = format!("Revision {} is now the fleet's spec.", report.revision);
    if report.difference_count > 0 {
        text.push_str(" Each node keeps its own version of the differences.");
    }
    match report.reloaded.is_empty() {
        true => text.push_str(" No reload was needed."),
        false => text.push_str(&format!(" Reloaded: {}.", report.reloaded.join(", "))),
    }
    if let Some(first) = nodes.first()
        && report.difference_count > 0
    {
        text.push_str(&format!(
            "\nTo use {first}'s version of difference 1 on all nodes: hafleet adopt --settle 1={first}"
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serialized_template_round_trips() {
        let file = |text: &str| SpecFile::Text(text.into());
        let files = [
            ("a.map", "a b\n\n"),
            ("b.lua", "  x\r\n\tend"),
            ("c.lst", ""),
        ];
        let files: BTreeMap<_, _> = files
            .map(|(name, text)| (name.to_owned(), file(text)))
            .into();
        for template in [
            "global\n\n{% if a %}\n  x\n{% endif %}\n",
            "  global\n",
            "a\n\n\n",
        ] {
            for files in [BTreeMap::new(), files.clone()] {
                let spec = Spec {
                    version: Spec::VERSION,
                    template: Some(template.to_owned()),
                    files,
                    ..Spec::default()
                };
                let text = serialize_spec(&spec).unwrap();
                // The output is YAML, not the JSON fallback.
                assert!(text.starts_with("version:"), "{text}");
                assert_eq!(spec::load(&text).unwrap().spec, spec);
            }
        }
    }

    #[test]
    fn merged_spec_preserves_addresses_and_tests() {
        let text = "version: 1
addresses: [{ip: 192.0.2.10, id: 7}]
tests: [{url: 'http://a/', backend: b}]";
        let current = spec::load(text).unwrap().spec;
        let map = ("a.map".to_owned(), SpecFile::Text("a b\n".into()));
        for files in [BTreeMap::new(), BTreeMap::from([map])] {
            let merged = merged_spec(&MergedTemplate::parse("global\n"), Some(&current), files);
            let text = serialize_spec(&merged).unwrap();
            assert!(text.starts_with("version:"), "{text}");
            let written = spec::load(&text).unwrap().spec;
            assert_eq!(written.addresses, current.addresses);
            assert_eq!(written.tests, current.tests);
        }
    }

    #[test]
    fn password_warning_omits_the_passwords() {
        let text =
            "listen s\n  stats auth ada:secret\nuserlist u\n  user bob insecure-password hush\n";
        let texts = [("lb1".to_owned(), text.to_owned())].into();
        let warning = password_warnings(&texts).concat();
        assert!(warning.contains("`stats auth` and `user bob`"), "{warning}");
        assert!(!warning.contains("secret") && !warning.contains("hush"));
    }
}

//! `hafleet support`: creates a support bundle, an archive with the diagnostics that a bug report needs.
//!
//! [`fleet`] queries the agents, [`local`] inspects this machine, and [`redact`] removes secrets.

mod fleet;
mod local;
mod redact;

use std::fmt::Display;
use std::path::PathBuf;

use anyhow::Context as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use hafleet_agent::Config;
use hafleet_kit::file;
use hafleet_model::FleetName;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use self::redact::{Redactor, Scrubber};
use crate::commands::args::SupportArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, plain};
use crate::progress::Progress;

const REDACTION_NOTICE: &str = "Passwords, keys, tokens and header values were redacted. Names, addresses and comments were \
     not: review the bundle before you share it.";

/// The configuration files in the bundle. Secrets are removed in two steps:
///
/// 1. While these files are collected, the [`Redactor`] removes their secrets and remembers the values.
/// 2. The [`Scrubber`] then removes the same values from all other files, which may quote the configuration.
const REDACTED_FILES: [&str; 3] = ["spec.yaml", "agent.toml", "haproxy.cfg"];

#[derive(Debug, Default, Serialize)]
struct Bundle {
    entries: Vec<Entry>,
    /// The items that could not be collected.
    missing: Vec<Missing>,
}

#[derive(Debug, Serialize)]
struct Entry {
    name: &'static str,
    #[serde(rename = "what")]
    description: &'static str,
    /// The file's text, or a value that is written as JSON.
    #[serde(skip)]
    body: Value,
}

#[derive(Debug, Serialize)]
struct Missing {
    what: String,
    reason: String,
}

impl Bundle {
    /// Adds the file `name`, or records why it could not be collected.
    fn add(
        &mut self,
        name: &'static str,
        description: &'static str,
        body: Result<impl Serialize, impl Display>,
    ) {
        let body = body.map_err(|reason| reason.to_string());
        let body =
            body.and_then(|body| serde_json::to_value(body).map_err(|error| error.to_string()));
        match body {
            Ok(body) => self.entries.push(Entry {
                name,
                description,
                body,
            }),
            Err(reason) => self.add_missing(name, reason),
        }
    }

    fn add_missing(&mut self, item: &str, reason: impl Display) {
        self.missing.push(Missing {
            what: item.to_owned(),
            reason: reason.to_string(),
        });
    }

    fn table(&self) -> String {
        let rows = self.entries.iter();
        let rows = rows.map(|entry| vec![plain(entry.name), plain(entry.description)]);
        print::table(&["file", "description"], rows.collect())
    }
}

pub(crate) async fn run(
    args: &SupportArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let config = Config::load(&args.config).ok();
    let mut target = target.clone();
    // On a node, connect to the local agent unless the user has specified an endpoint.
    if let Some(config) = config.as_ref().filter(|_| target.endpoint.is_empty()) {
        target.endpoint.push(config.address().to_string());
    }
    let (mut bundle, mut redactor) = (Bundle::default(), Redactor::default());
    let progress = Progress::start("collecting diagnostics");
    let fleet_result = match crate::client::connect_as_admin(&target).await {
        Ok(mut client) => fleet::collect(&mut client, &mut redactor, &mut bundle).await,
        Err(failure) => Err(failure),
    };
    let fleet_name = match (fleet_result, &config) {
        (Ok(name), _) => name.parse::<FleetName>().ok(),
        // The fleet is unreachable and this machine is not a node, so there is nothing to collect.
        (Err(failure), None) if !args.config.exists() => return Err(failure),
        // The fleet is unreachable, but this machine is a node. Collect the local diagnostics anyway.
        (Err(failure), config) => {
            bundle.add_missing("the fleet", failure);
            if let Some(config) = config {
                local::collect_without_agent(&args.config, config, &mut bundle).await;
            }
            config.as_ref().map(|config| config.fleet.clone())
        }
    };
    local::collect(&args.config, config.as_ref(), &mut redactor, &mut bundle).await;
    drop(progress);

    // Build the scrubber only after collection, when all secrets are known. It also scrubs the error messages in
    // `bundle.missing`, because they may quote secrets.
    let scrubber = redactor.scrubber().map_err(Failure::invalid)?;
    for missing in &mut bundle.missing {
        missing.reason = scrubber.scrub_text(&missing.reason);
    }
    let now = Timestamp::now();
    let fleet_suffix = fleet_name.map_or_else(String::new, |name| format!("-{name}"));
    let bundle_name = format!(
        "hafleet-support{fleet_suffix}-{}",
        now.strftime("%Y%m%dT%H%M%SZ")
    );
    let path = args.out.clone();
    let path = path.unwrap_or_else(|| PathBuf::from(format!("{bundle_name}.tar.gz")));
    let archive = build_archive(&bundle, &scrubber, &bundle_name, now)
        .context("cannot create the archive")?;
    let result = file::write_new(&path, &archive, file::PRIVATE);
    result.with_context(|| path.display().to_string())?;

    for missing in &bundle.missing {
        print::note(&format!(
            "not included: {}: {}",
            missing.what, missing.reason
        ));
    }
    let mut output = serde_json::to_value(&bundle).map_err(anyhow::Error::from)?;
    output["file"] = path.display().to_string().into();
    printer.print(&output, |_| {
        let (file, table) = (path.display(), bundle.table());
        format!(
            "wrote {file}\n\n{table}\n\n{}",
            print::wrap(REDACTION_NOTICE, 0)
        )
    })
}

/// Builds a gzipped tar archive of `bundle`. `directory` is the name of the archive's top-level directory.
fn build_archive(
    bundle: &Bundle,
    scrubber: &Scrubber,
    directory: &str,
    now: Timestamp,
) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    let mut add = |file: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(file::PRIVATE);
        header.set_size(u64::try_from(text.len()).unwrap_or(u64::MAX));
        header.set_mtime(u64::try_from(now.as_second()).unwrap_or_default());
        archive.append_data(&mut header, format!("{directory}/{file}"), text.as_bytes())
    };
    let missing = bundle.missing.iter();
    let missing =
        missing.map(|missing| format!("not included: {}: {}\n", missing.what, missing.reason));
    let rows = bundle.entries.iter();
    let rows = rows.map(|entry| format!("{:<16}{}\n", entry.name, entry.description));
    let (rows, missing) = (rows.collect::<String>(), missing.collect::<String>());
    add(
        "README.txt",
        &format!("{rows}\n{missing}\n{REDACTION_NOTICE}\n"),
    )?;
    for entry in &bundle.entries {
        let mut body = entry.body.clone();
        if !REDACTED_FILES.contains(&entry.name) {
            scrubber.scrub_value(&mut body);
        }
        let text = match body {
            Value::String(text) => text,
            body => serde_json::to_string_pretty(&body)?,
        };
        add(entry.name, &format!("{text}\n"))?;
    }
    archive.into_inner()?.finish()
}

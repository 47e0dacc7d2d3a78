//! `hafleet spec import`: a spec out of a haproxy.cfg, with the files that it names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hafleet_haproxy::Sandbox;
use hafleet_haproxy::import::{
    Bases, FoundFile, Import, Kept, Readers, TakenIn, found_files, import, renamed,
};
use hafleet_haproxy::text::FileKind;
use hafleet_model::spec::Finding;
use serde_json::{Value, json};

use super::check::context;
use crate::args::ImportArgs;
use crate::failure::Failure;
use crate::print::{self, Printer};
use crate::spec_file::SpecFile;

/// The longest file that stands in the spec itself, in bytes and lines.
const SHORT: (usize, usize) = (4096, 100);

/// Prints the spec that means the same as a haproxy.cfg. What stays text is told on standard error.
pub(crate) fn run(args: &ImportArgs, printer: Printer) -> Result<(), Failure> {
    let file = SpecFile::read(&args.files)?;
    let Some(text) = file.load()?.spec.haproxy_cfg else {
        return Err(Failure::invalid(format_args!(
            "{} is already a spec, not a haproxy.cfg",
            file.name
        )));
    };
    let named = match args.leave_files {
        true => Named::default(),
        false => Named::of(&text, args)?,
    };
    let node = context(None, &args.certificate_dir, [127, 0, 0, 1].into())?;
    let text = renamed(&text, &named.names);
    let Import { mut spec, mut kept } = import(&text, &node, &Sandbox::of_this_program());
    if let (Value::Object(spec), false) = (&mut spec, named.files.is_empty()) {
        spec.insert("files".to_owned(), json!(named.files));
    }
    // What is said of a bind's certificate is not said again.
    let mut more = named.kept;
    let names = |kept: &Kept, file: &str| kept.message.split(' ').any(|word| word == file);
    more.retain(|(file, _)| !kept.iter().any(|kept| names(kept, file)));
    kept.extend(more.into_iter().map(|(_, kept)| kept));
    kept.sort_by_key(|kept| kept.line);
    for part in kept {
        let message = format!("line {}: {}", part.line, part.message);
        print::note(&file.told(&Finding::new("haproxy_cfg", message)));
    }
    let yaml = serde_saphyr::to_string(&spec).map_err(anyhow::Error::from)?;
    printer.answer_file(&spec, &yaml)
}

/// The files that a configuration names.
#[derive(Default)]
struct Named {
    /// Those of the spec.
    files: BTreeMap<String, Value>,
    /// What they are called there, by what they were called before.
    names: BTreeMap<String, String>,
    /// Those that stay on the nodes, and why.
    kept: Vec<(String, Kept)>,
}

impl Named {
    /// Those that `text` names, which stands in the files of `args`.
    fn of(text: &str, args: &ImportArgs) -> Result<Self, Failure> {
        let start = std::env::current_dir().map_err(anyhow::Error::from)?;
        let first = args.files.first().map_or(Path::new("-"), PathBuf::as_path);
        let config = match first.is_dir() {
            true => first,
            false => first.parent().unwrap_or(first),
        };
        let bases = Bases {
            config: start.join(config),
            start: start.clone(),
        };
        let (mut named, mut taken) = (Self::default(), TakenIn::default());
        for file in found_files(text, &bases) {
            // Nodes have these already.
            if Path::new(&file.name).starts_with(&args.certificate_dir) {
                continue;
            }
            match content(&file) {
                Ok(content) => {
                    let above = file.path.parent().and_then(Path::file_name);
                    let mark = above.unwrap_or_default().to_string_lossy();
                    let name = taken.add(&file.path, file.kind, &content, &mark);
                    let entry = entry(&content, &file.path, &start);
                    named.files.insert(name.clone(), entry);
                    named.names.insert(file.name, name);
                }
                Err(why) => {
                    let message = format!("{} was not imported and must exist on each node: {why}", file.name);
                    let line = file.line;
                    named.kept.push((file.name, Kept { line, message }));
                }
            }
        }
        Ok(named)
    }
}

/// What the spec gets of `file`.
///
/// # Errors
/// Why it does not.
fn content(file: &FoundFile) -> Result<String, String> {
    let certificates = "use `hafleet certificate put` to distribute certificates and keys to all nodes";
    match file.kind {
        FileKind::Certificate | FileKind::CertificateList => Err(certificates.to_owned()),
        kind if kind.is_for_spec() => file.read(Readers::Same),
        _ => Err("a spec can contain only maps, lists, Lua scripts, error pages and CA certificates".to_owned()),
    }
}

/// Whether `content` stands in the spec itself.
pub(crate) fn is_short(content: &str) -> bool {
    let (bytes, lines) = SHORT;
    content.len() <= bytes && content.lines().count() <= lines
}

/// A file of the spec: a short one itself, and of others where they are, from the directory `here`, where the spec will be.
fn entry(content: &str, path: &Path, here: &Path) -> Value {
    if is_short(content) {
        return json!(content);
    }
    let from = path.strip_prefix(here).unwrap_or(path);
    json!({"from": from.to_string_lossy()})
}

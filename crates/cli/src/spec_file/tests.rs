//! Tests of reading specs and haproxy.cfg files, and of the locations in their errors.

use std::fs;

use super::*;

fn write_files(names_and_contents: &[(&str, &str)]) -> (tempfile::TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().unwrap();
    let paths = names_and_contents.iter().map(|(name, text)| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path
    });
    let paths = paths.collect();
    (dir, paths)
}

fn format_error_at(file: &SpecFile, line: usize) -> String {
    file.format_diagnostic(&Diagnostic::new(
        HAPROXY_CFG_FIELD,
        format!("line {line}: unknown keyword"),
    ))
}

#[test]
fn haproxy_cfg_errors_map_to_their_source_files() {
    let (dir, _) = write_files(&[
        ("10-global.cfg", "# ours\nglobal\n  maxconn 9"),
        ("20-web.cfg", "frontend web\n  bnid :80\n"),
        ("web.cfg.old", "ignored because of its extension"),
    ]);
    let file = SpecFile::read(&[dir.path().to_owned()]).unwrap();
    let spec = file.load().unwrap().spec;
    assert_eq!(
        spec.haproxy_cfg.as_deref(),
        Some("# ours\nglobal\n  maxconn 9\nfrontend web\n  bnid :80\n")
    );
    let error_at =
        |line| format_error_at(&file, line).replace(&format!("{}/", dir.path().display()), "");
    assert_eq!(error_at(3), "10-global.cfg:3: unknown keyword");
    assert_eq!(error_at(5), "20-web.cfg:2: unknown keyword");
}

#[test]
fn spec_with_cfg_extension_is_still_a_spec() {
    let text = "# a comment\nglobal: {maxconn: 9}\nversion: 1\n";
    let (_dir, paths) = write_files(&[("spec.cfg", text)]);
    let file = SpecFile::read(&paths).unwrap();
    assert_eq!(file.text, text);
    let message = file.format_diagnostic(&Diagnostic::new("global", "invalid value"));
    assert!(
        message.ends_with("spec.cfg: global: invalid value"),
        "{message}"
    );
}

#[test]
fn syntax_errors_quote_the_source() {
    let text = "version: 1\nfrontends:\n- binds: [{port: 80}\n  name: a\n";
    let (_dir, paths) = write_files(&[("spec.yaml", text)]);
    let file = SpecFile::read(&paths).unwrap();
    let message = file.load().unwrap_err().to_string();
    assert!(
        message.ends_with("     3  - binds: [{port: 80}\n     4    name: a"),
        "{message}"
    );

    // Other errors do not quote the source.
    let message = file.format_diagnostic(&Diagnostic::new("global", "invalid value"));
    assert!(!message.contains('\n'), "{message}");
}

#[test]
fn spec_cannot_be_combined_with_other_files() {
    let (_dir, paths) = write_files(&[("a.cfg", "global\n"), ("b.yaml", "version: 1\n")]);
    let error = SpecFile::read(&paths).unwrap_err().to_string();
    assert!(error.contains("b.yaml is not a haproxy.cfg"), "{error}");
}

#[test]
fn directory_is_read_as_haproxy_cfg_unless_its_spec_references_the_cfg_file() {
    let is_haproxy_cfg = |spec: &str| {
        let (dir, _) = write_files(&[("spec.yaml", spec), ("lb.cfg", "global\n")]);
        let file = SpecFile::read(&[dir.path().to_owned()]).unwrap();
        file.is_haproxy_cfg()
    };
    assert!(is_haproxy_cfg("version: 1\n"));
    assert!(!is_haproxy_cfg(
        "version: 1\nfiles: {a.cfg: {from: ./lb.cfg}}\n"
    ));
}

#[test]
fn ambiguous_or_incomplete_directories_are_rejected() {
    let (dir, _) = write_files(&[("spec.yml", "version: 1\n")]);
    let with_parts = true;
    let read = || SpecFile::read_with(&[dir.path().to_owned()], with_parts);
    assert!(read().is_ok());

    // A dangling symlink is an error, because its missing target may be a part.
    fs::create_dir(dir.path().join("parts")).unwrap();
    std::os::unix::fs::symlink("../missing", dir.path().join("parts/shop")).unwrap();
    let error = read().unwrap_err().to_string();
    assert!(error.contains("parts/shop: "), "{error}");

    fs::write(dir.path().join("spec.yaml"), "version: 1\n").unwrap();
    let error = read().unwrap_err().to_string();
    assert!(error.contains("spec.yml exist"), "{error}");
}

#[test]
fn invalid_flag_is_not_attributed_to_the_spec_file() {
    let (_dir, paths) = write_files(&[("spec.yaml", "version: 1\n")]);
    let file = SpecFile::read(&paths).unwrap();
    let status = Status::from(hafleet_api::Failure::invalid(
        "node_ids",
        "lb2 is unreachable",
    ));
    assert_eq!(file.rpc_failure(&status).to_string(), "lb2 is unreachable");
}

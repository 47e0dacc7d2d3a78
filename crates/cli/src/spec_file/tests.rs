use super::*;

fn written(files: &[(&str, &str)]) -> (tempfile::TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().unwrap();
    let paths = files.iter().map(|(name, text)| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path
    });
    let paths = paths.collect();
    (dir, paths)
}

fn told(file: &SpecFile, line: usize) -> String {
    file.told(&Finding::new(
        WHOLE,
        format!("line {line}: unknown keyword"),
    ))
}

#[test]
fn a_haproxy_cfg_is_a_spec_and_its_faults_are_told_where_they_stand() {
    let (dir, _) = written(&[
        ("10-global.cfg", "# ours\nglobal\n  maxconn 9"),
        ("20-web.cfg", "frontend web\n  bnid :80\n"),
        ("web.cfg.old", "nonsense"),
    ]);
    let file = SpecFile::read(&[dir.path().to_owned()]).unwrap();
    let spec = file.load().unwrap().spec;
    assert_eq!(
        spec.haproxy_cfg.as_deref(),
        Some("# ours\nglobal\n  maxconn 9\nfrontend web\n  bnid :80\n")
    );
    let place = |line| told(&file, line).replace(&format!("{}/", dir.path().display()), "");
    assert_eq!(place(3), "10-global.cfg:3: unknown keyword");
    assert_eq!(place(5), "20-web.cfg:2: unknown keyword");
}

#[test]
fn a_spec_stays_what_it_is_whatever_its_name() {
    let text = "# a comment\nglobal: {maxconn: 9}\nversion: 1\n";
    let (_dir, paths) = written(&[("spec.cfg", text)]);
    let file = SpecFile::read(&paths).unwrap();
    assert_eq!(file.text, text);
    let told = file.told(&Finding::new("global", "it is wrong"));
    assert!(told.ends_with("spec.cfg: global: it is wrong"), "{told}");
}

#[test]
fn a_fault_of_the_notation_is_told_with_its_lines() {
    let text = "version: 1\nfrontends:\n- binds: [{port: 80}\n  name: a\n";
    let (_dir, paths) = written(&[("spec.yaml", text)]);
    let file = SpecFile::read(&paths).unwrap();
    let told = file.load().unwrap_err().to_string();
    assert!(
        told.ends_with("     3  - binds: [{port: 80}\n     4    name: a"),
        "{told}"
    );
    let told = file.told(&Finding::new("global", "it is wrong"));
    assert!(!told.contains('\n'), "{told}");
}

#[test]
fn a_spec_beside_others_is_refused() {
    let (_dir, paths) = written(&[("a.cfg", "global\n"), ("b.yaml", "version: 1\n")]);
    let words = SpecFile::read(&paths).unwrap_err().to_string();
    assert!(
        words.contains("b.yaml is not a haproxy.cfg"),
        "{words}"
    );
}

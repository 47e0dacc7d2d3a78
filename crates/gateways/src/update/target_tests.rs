//! Tests of locking and replacing `haproxy.cfg`. A marker file exists until HAProxy has loaded the replacement.

use super::*;

#[test]
fn replaced_file_is_pending_until_marked_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("haproxy.cfg");
    let target = Target::lock(&path).unwrap();
    assert_eq!(target.read_text().unwrap(), None);
    assert!(
        !target.is_reload_pending(),
        "a missing file needs no reload"
    );
    target.replace(target.stage("one\n").unwrap()).unwrap();
    assert_eq!(target.read_text().unwrap().as_deref(), Some("one\n"));
    assert!(target.is_reload_pending());
    drop(target);
    let target = Target::lock(&path).unwrap();
    assert!(
        target.is_reload_pending(),
        "the reload is still pending when the next update locks the file"
    );
    target.mark_loaded().unwrap();
    assert!(!target.is_reload_pending());
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().count(),
        1,
        "no marker or temporary file remains"
    );
}

#[test]
fn lock_excludes_concurrent_updates() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("haproxy.cfg");
    let first = Target::lock(&path).unwrap();
    assert_eq!(
        Target::lock(&path).unwrap_err().kind,
        UpdateErrorKind::Rejected
    );
    drop(first);
    assert!(Target::lock(&path).is_ok());
}

#[test]
fn replace_keeps_permissions_and_follows_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let (file, link) = (dir.path().join("real.cfg"), dir.path().join("haproxy.cfg"));
    fs::write(&file, "one\n").unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    let target = Target::lock(&link).unwrap();
    target.replace(target.stage("two\n").unwrap()).unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "two\n");
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o640
    );
}

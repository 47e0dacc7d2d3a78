//! Tests of the file operations. Those that involve another user run only as root.

use super::*;

use std::fs;
use std::os::unix::fs::symlink;

const OTHER_UID: u32 = 99;

/// Creates the directories `home` and `etc` in a temporary directory. Returns the temporary directory, `home` and
/// `etc`. Returns `None` if the test does not run as root and must be skipped.
///
/// `home` and its subdirectory `own` belong to `OTHER_UID`. `etc` and its file `victim` belong to root.
fn untrusted_home() -> Option<(tempfile::TempDir, PathBuf, PathBuf)> {
    let temp_dir = tempfile::tempdir().unwrap();
    if fs::metadata(temp_dir.path()).unwrap().uid() != 0 {
        return None;
    }
    let (home, etc) = (temp_dir.path().join("home"), temp_dir.path().join("etc"));
    fs::create_dir_all(home.join("own")).unwrap();
    fs::create_dir(&etc).unwrap();
    for path in [&home, &home.join("own")] {
        std::os::unix::fs::chown(path, Some(OTHER_UID), Some(OTHER_UID)).unwrap();
    }
    fs::write(etc.join("victim"), "root's").unwrap();
    Some((temp_dir, home, etc))
}

/// Creates a symlink that belongs to `OTHER_UID`.
fn untrusted_symlink(target: &Path, path: &Path) {
    symlink(target, path).unwrap();
    std::os::unix::fs::lchown(path, Some(OTHER_UID), Some(OTHER_UID)).unwrap();
}

#[test]
fn write_sets_mode_and_leaves_no_temporary_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a");
    write_new(&path, b"one", PRIVATE).unwrap();
    let error = write_new(&path, b"two", PUBLIC).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
    assert_eq!(fs::read(&path).unwrap(), b"one");
    write(&path, b"three", PUBLIC).unwrap();
    let mode = fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, PUBLIC);
    drop(StagedFile::in_directory(directory.path(), b"x", PRIVATE).unwrap());
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
}

#[test]
fn remove_all_is_recursive_and_does_not_follow_symlinks() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    create_dir_all(&path("a/b/c")).unwrap();
    fs::write(path("kept"), "x").unwrap();
    symlink(path("kept"), path("a/b/link")).unwrap();
    symlink(directory.path(), path("a/b/c/up")).unwrap();
    remove_all(&path("a")).unwrap();
    assert!(!path("a").exists() && path("kept").exists());
    let missing = remove_all(&path("a")).unwrap_err();
    assert_eq!(missing.kind(), io::ErrorKind::NotFound);
}

#[test]
fn files_created_by_root_belong_to_directory_owner() {
    let Some((_temp_dir, home, _)) = untrusted_home() else {
        return;
    };
    let nested = home.join("a/b");
    create_dir_all(&nested).unwrap();
    create_dir_all(&nested).unwrap();
    write(&nested.join("c"), b"x", PRIVATE).unwrap();
    append(&nested.join("d"), PRIVATE).unwrap();
    for path in ["a", "a/b", "a/b/c", "a/b/d"].map(|name| home.join(name)) {
        let metadata = fs::metadata(path).unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (OTHER_UID, OTHER_UID));
    }
}

/// Root writes a *staged* (temporary) file in the other user's directory, and then renames it. Between these steps, the
/// user substitutes symlinks that point to root's files. Root's files must not change.
#[test]
fn symlink_race_cannot_change_files_of_root() {
    let Some((_temp_dir, home, etc)) = untrusted_home() else {
        return;
    };
    let (user_directory, victim) = (home.join("own"), etc.join("victim"));
    let before = fs::metadata(&victim).unwrap();
    let user_metadata = fs::metadata(&user_directory).unwrap();
    let staged = StagedFile::in_directory(&user_directory, b"new", PRIVATE).unwrap();

    // Before root changes the staged file's owner, the user replaces the staged file with a symlink to `victim`.
    fs::remove_file(staged.path()).unwrap();
    untrusted_symlink(&victim, staged.path());
    staged.copy_owner_and_mode(&user_metadata).unwrap();

    // Before the final rename, the user replaces the whole directory with a symlink to `etc`.
    fs::rename(&user_directory, home.join("moved")).unwrap();
    untrusted_symlink(&etc, &user_directory);
    staged.replace(&user_directory.join("victim")).unwrap();

    let after = fs::metadata(&victim).unwrap();
    assert_eq!(fs::read(&victim).unwrap(), b"root's");
    assert_eq!((after.uid(), after.mode()), (before.uid(), before.mode()));
    assert!(home.join("moved/victim").is_symlink());
}

#[test]
fn root_does_not_follow_user_symlinks_to_root_files() {
    let Some((_temp_dir, home, etc)) = untrusted_home() else {
        return;
    };
    let (dir_link, file_link) = (home.join("directory"), home.join("file"));
    untrusted_symlink(&etc, &dir_link);
    untrusted_symlink(&etc.join("victim"), &file_link);
    let victim_path = dir_link.join("victim");
    let results = [
        write(&victim_path, b"x", PUBLIC),
        write_new(&dir_link.join("new"), b"x", PUBLIC),
        append(&file_link, PUBLIC).map(drop),
        create(&file_link, PUBLIC).map(drop),
        open(&victim_path).map(drop),
        change_owner(&victim_path, OTHER_UID, None),
        remove(&victim_path),
        remove_all(&victim_path),
        rename(&victim_path, &home.join("own/taken")),
        hard_link(&victim_path, &home.join("own/taken")),
        create_dir_all(&dir_link.join("new")),
        create_private_dir(&dir_link),
        create_symlink(&file_link, &dir_link.join("new")),
    ];
    for result in results {
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
    // The next two operations succeed, because they act on the symlink itself and not on its target.
    change_owner(&file_link, OTHER_UID, None).unwrap();
    write(&file_link, b"x", PUBLIC).unwrap();
    let victim = fs::metadata(etc.join("victim")).unwrap();
    assert_eq!(victim.uid(), 0);
    assert_eq!(fs::read(etc.join("victim")).unwrap(), b"root's");
    assert_eq!(fs::read_dir(&etc).unwrap().count(), 1);
}

#[test]
fn hard_link_to_root_file_in_user_directory_is_rejected() {
    let Some((_temp_dir, home, etc)) = untrusted_home() else {
        return;
    };
    let link_path = home.join("name");
    fs::hard_link(etc.join("victim"), &link_path).unwrap();
    assert!(change_owner(&link_path, OTHER_UID, None).is_err());
    assert!(append(&link_path, PUBLIC).is_err());
    assert!(create(&link_path, PUBLIC).is_err());
    assert_eq!(fs::read(etc.join("victim")).unwrap(), b"root's");
}

#[test]
fn trusted_symlinks_are_followed() {
    let Some((_temp_dir, home, etc)) = untrusted_home() else {
        return;
    };
    // A symlink that belongs to root is followed.
    symlink("../home/own", etc.join("configs")).unwrap();
    write(&etc.join("configs/a"), b"a", PUBLIC).unwrap();
    assert_eq!(fs::read(home.join("own/a")).unwrap(), b"a");
    // A user's symlink is followed if it leads to a directory of that user.
    untrusted_symlink(Path::new("own"), &home.join("current"));
    write(&home.join("current/b"), b"b", PUBLIC).unwrap();
    assert_eq!(fs::read(home.join("own/b")).unwrap(), b"b");
    // `append` follows root's symlink to a file.
    symlink(home.join("own/a"), etc.join("log")).unwrap();
    append(&etc.join("log"), PUBLIC)
        .unwrap()
        .write_all(b"b")
        .unwrap();
    assert_eq!(fs::read(home.join("own/a")).unwrap(), b"ab");
    // A symlink loop fails instead of hanging.
    symlink("loop", etc.join("loop")).unwrap();
    assert!(write(&etc.join("loop/x"), b"", PUBLIC).is_err());
    // The links in `/proc/self/fd` are followed too. They are *magic links*, which only the kernel can resolve.
    let directory = File::open(home.join("own")).unwrap();
    let fd = std::os::fd::AsRawFd::as_raw_fd(&directory);
    let path = PathBuf::from(format!("/proc/self/fd/{fd}/c"));
    write(&path, b"c", PUBLIC).unwrap();
    assert_eq!(fs::read(home.join("own/c")).unwrap(), b"c");
}

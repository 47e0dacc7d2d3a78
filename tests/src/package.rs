//! Builds a Debian package with hafleet's real maintainer scripts. To speed up the build, the package contains a
//! symlink in place of the binary.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use crate::host::repository_root;
use crate::site::{AGENT_UNIT, AgentUnit};

/// Builds `directory/hafleet_<version>.deb`, and copies `program` into `directory` as the target of the symlink.
/// Test machines must mount `directory` at `/srv`.
///
/// # Panics
/// Panics if the package cannot be built.
pub fn build_deb(directory: &Path, version: u32, program: &Path) {
    let unit = AgentUnit::new(&std::collections::BTreeMap::new());
    build_with(
        directory,
        version,
        program,
        &[(format!("units/{AGENT_UNIT}"), unit.text().to_owned())],
    );
}

/// Like [`build_deb`], but for a complete Debian system, and with all units and the needrestart override.
pub fn build_deb_for_debian(directory: &Path, version: u32, program: &Path) {
    let files = [
        ("systemd/hafleet.service", "usr/lib/systemd/system"),
        ("systemd/hafleet-vrrp.service", "usr/lib/systemd/system"),
        ("systemd/hafleet-vrrp.path", "usr/lib/systemd/system"),
        ("systemd/hafleet-drain.service", "usr/lib/systemd/system"),
        ("systemd/hafleet-drain", "usr/lib/hafleet"),
        ("needrestart/hafleet.conf", "etc/needrestart/conf.d"),
    ];
    let files = files.map(|(source, target)| {
        let text = fs::read_to_string(repository_root().join("deploy").join(source));
        let name = source.rsplit('/').next().unwrap_or(source);
        (
            format!("{target}/{name}"),
            text.expect("deployment file should be readable"),
        )
    });
    build_with(directory, version, program, &files);
}

/// Builds the package with further `files`, each a path and a text that is written for an installation in `/usr/local`.
fn build_with(directory: &Path, version: u32, program: &Path, files: &[(String, String)]) {
    let binary_name = format!("hafleet-{version}");
    fs::copy(program, directory.join(&binary_name)).expect("binary should be copied");
    let root = directory.join(format!("package-{version}"));
    let staged_path = |path: &str| {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("staged path should have a parent"))
            .expect("staging directory should be created");
        path
    };
    symlink(
        Path::new("/srv").join(binary_name),
        staged_path("usr/bin/hafleet"),
    )
    .expect("symlink should be created");
    for (path, text) in files {
        let path = staged_path(path);
        fs::write(&path, text.replace("/usr/local/", "/usr/")).expect("file should be writable");
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
            .expect("file mode should be settable");
    }

    let source = repository_root().join("deploy/debian");
    let users = staged_path("usr/lib/sysusers.d/hafleet.conf");
    fs::copy(source.join("hafleet.sysusers"), users).expect("sysusers file should be copied");
    for script in ["postinst", "prerm", "postrm"] {
        fs::copy(
            source.join(script),
            staged_path(&format!("DEBIAN/{script}")),
        )
        .expect("maintainer script should be copied");
    }
    let control =
        fs::read_to_string(source.join("control")).expect("control file should be readable");
    let control = control
        .replace("@VERSION@", &version.to_string())
        .replace("@ARCHITECTURE@", "all")
        .replace("@SIZE@", "1")
        .replace("@LIBRARIES@", "libc6");
    fs::write(staged_path("DEBIAN/control"), control).expect("control file should be writable");
    let output = Command::new("dpkg-deb")
        .args(["--root-owner-group", "-Znone", "--build"])
        .arg(&root)
        .arg(directory.join(format!("hafleet_{version}.deb")))
        .output()
        .expect("dpkg-deb should start");
    assert!(output.status.success(), "{output:?}");
}

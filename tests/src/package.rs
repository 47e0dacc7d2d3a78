//! hafleet's Debian package with its own scripts, without the time that it takes to pack the program: that stays outside of it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use crate::existing::{AgentsUnit, UNIT};
use crate::machine::repository;

/// Makes `directory/hafleet_<version>.deb`. Machines see `directory` as `/srv`, where it gets a copy of `program`.
///
/// # Panics
/// When the package cannot be made.
pub fn pack(directory: &Path, version: u32, program: &Path) {
    let own = format!("hafleet-{version}");
    fs::copy(program, directory.join(&own)).expect("binary should be copied");
    let root = directory.join(format!("package-{version}"));
    let place = |path: &str| {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("directory should be accessible")).expect("directory should be accessible");
        path
    };
    symlink(Path::new("/srv").join(own), place("usr/bin/hafleet")).expect("symlink should be created");
    let unit = AgentsUnit::new(&std::collections::BTreeMap::new());
    let unit = unit.text().replace("/usr/local/bin/", "/usr/bin/");
    fs::write(place(&format!("units/{UNIT}")), unit).expect("unit file should be writable");

    let source = repository().join("deploy/debian");
    let users = place("usr/lib/sysusers.d/hafleet.conf");
    fs::copy(source.join("hafleet.sysusers"), users).expect("sysusers file should be copied");
    for script in ["postinst", "prerm", "postrm"] {
        fs::copy(source.join(script), place(&format!("DEBIAN/{script}"))).expect("boot script should be writable");
    }
    let control = fs::read_to_string(source.join("control")).expect("control file should be readable");
    let control = control
        .replace("@VERSION@", &version.to_string())
        .replace("@ARCHITECTURE@", "all")
        .replace("@SIZE@", "1")
        .replace("@LIBRARIES@", "libc6");
    fs::write(place("DEBIAN/control"), control).expect("control file should be writable");
    let packed = Command::new("dpkg-deb")
        .args(["--root-owner-group", "-Znone", "--build"])
        .arg(&root)
        .arg(directory.join(format!("hafleet_{version}.deb")))
        .output()
        .expect("dpkg-deb should start");
    assert!(packed.status.success(), "{packed:?}");
}

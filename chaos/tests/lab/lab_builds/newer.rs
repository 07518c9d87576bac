//! A build whose `builder` is an image with a recent buildah, such as Debian 13 has.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rialto_chaos::netns::{Lab, run};

use super::{BUSYBOX, Project, builders, sh};
use crate::{cluster_of, registry};

/// Copies a program to `/bin` of a root directory, and its libraries to `/lib`.
fn install(program: &Path, root: &Path) {
    fs::copy(program, root.join("bin").join(program.file_name().unwrap())).unwrap();

    // The program is not in the directory for which it was installed.
    let libraries = program.ancestors().nth(2).unwrap().join("lib");
    let listing = Command::new("ldd").arg(program).env("LD_LIBRARY_PATH", libraries).output().unwrap().stdout;
    let listing = String::from_utf8(listing).unwrap();
    for line in listing.lines().map(str::trim) {
        let Some(source) = line.split_whitespace().find(|word| word.starts_with('/')) else { continue };
        // The program names the loader by its path, and the libraries by their names.
        let copy = match line.split_once(" => ") {
            Some((name, _)) => root.join("lib").join(name),
            None => root.join(&source[1..]),
        };
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(source, copy).unwrap();
    }
}

/// Returns the OCI layout of an image with busybox, flock and this buildah.
fn builder_image(lab: &Lab, buildah: &Path) -> PathBuf {
    let root = lab.folder().join("builder-root");
    fs::create_dir_all(root.join("bin")).unwrap();
    let applets = Command::new("busybox").arg("--list").output().unwrap().stdout;
    for applet in String::from_utf8(applets).unwrap().lines().filter(|applet| !["busybox", "flock"].contains(applet)) {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    install(Path::new("/usr/bin/flock"), &root);
    install(buildah, &root);
    fs::create_dir(root.join("etc")).unwrap();
    fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n").unwrap();

    let layout = registry::image(lab, "builder", &[]);
    let layer = lab.folder().join("builder.tar").display().to_string();
    run("tar", &["-cf", &layer, "-C", &root.to_string_lossy(), "."]).unwrap();
    run("umoci", &["raw", "add-layer", "--image", &format!("{}:web", layout.display()), &layer]).unwrap();
    layout
}

#[test]
fn a_recent_buildah_builds_a_here_document() {
    let Some(builder) = builders::of_conda_forge() else { return };
    let buildah = builder.prefix.unwrap().join("bin/buildah");
    if !rialto_test_support::require_program("umoci") {
        return;
    }
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    machine.done(&["image", "import", "--name", "builder", &builder_image(&lab, &buildah).to_string_lossy()]).unwrap();

    // Debian 12's buildah cannot read a here-document, so the result also shows which one has built it.
    let project = Project::new(&lab);
    project.define("x-rialto: {builder: builder}", &format!("{BUSYBOX}RUN <<END\necho built >/result\nEND\n"));
    project.deploy(machine, "default").ok().unwrap();
    assert_eq!(sh(machine, "cat /result"), "built\n");
}

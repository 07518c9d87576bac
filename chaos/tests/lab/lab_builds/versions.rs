//! A build goes to a builder that reads its Dockerfile, and fails with a cure if there is none.

use std::fs;

use rialto_chaos::netns::{Lab, Machine, run, until};
use rialto_protocol::model::constraint::BUILDAH;

use super::{Project, builders, image_of, sh};
use crate::{TIMEOUT, cluster_of};

const FROM: &str = "FROM base AS tools\nRUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]\n";

/// Imports the image `base`, which has busybox and declares the volume `/data`.
fn import_base(lab: &Lab, machine: &Machine) {
    let root = lab.folder().join("base-root");
    fs::create_dir_all(root.join("bin")).unwrap();
    fs::create_dir(root.join("data")).unwrap();
    fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
    let layer = lab.folder().join("base.tar").display().to_string();
    run("tar", &["-cf", &layer, "-C", &root.to_string_lossy(), "."]).unwrap();

    let layout = lab.folder().join("base").display().to_string();
    let image = format!("{layout}:base");
    run("umoci", &["init", "--layout", &layout]).unwrap();
    run("umoci", &["new", "--image", &image]).unwrap();
    run("umoci", &["raw", "add-layer", "--image", &image, &layer]).unwrap();
    run("umoci", &["config", "--image", &image, "--config.volume", "/data", "--config.env", "PATH=/bin"]).unwrap();
    machine.done(&["image", "import", "--name", "base", &layout]).unwrap();
}

#[test]
fn an_old_builder_keeps_the_writes_to_inherited_volumes() {
    if !rialto_test_support::require_program("umoci") {
        return;
    }
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    import_base(&lab, machine);
    let project = Project::new(&lab);
    let steps = "VOLUME /logs\nFROM tools\nRUN mkdir -p /logs && echo base >/data/file && echo stage >/logs/file\n";
    project.define("", &format!("{FROM}{steps}"));

    project.deploy(machine, "default").ok().unwrap();
    assert_eq!(sh(machine, "cat /data/file /logs/file"), "base\nstage\n");
    let detail = machine.done(&["image", "inspect", &image_of(machine, "web")]).unwrap().stdout;
    assert!(detail.contains("/data") && detail.contains("/logs"), "{detail}");
}

#[test]
fn a_build_goes_to_the_machine_whose_builder_reads_it() {
    let Some(current) = builders::of_conda_forge() else { return };
    if !rialto_test_support::require_program("umoci") {
        return;
    }
    let Some(lab) = cluster_of(2, 2) else { return };
    let machine = lab.machine(0);
    import_base(&lab, machine);
    let project = Project::new(&lab);
    project.write("docs/page", "text");
    project.define("", &format!("{FROM}COPY --parents docs/page /\nRUN echo kept >/data/file\n"));

    let refused = project.deploy(machine, "default");
    assert_eq!(refused.code, 1, "{refused:?}");
    for part in ["line 3 of the Dockerfile: `--parents` needs buildah 1.40", "micromamba create"] {
        assert!(refused.stderr.contains(part), "{refused:?}");
    }

    let version = current.give_to(lab.machine(1));
    let is_reported = || {
        let rows = machine.machines().map_err(|error| error.to_string())?;
        let has_it = rows.iter().any(|row| row.name == "m2" && row.labels.get(BUILDAH) == Some(&version));
        if has_it { Ok(()) } else { Err(format!("{rows:?}")) }
    };
    until("the new version", 4 * TIMEOUT, is_reported).unwrap();
    assert!(machine.done(&["machine", "ls"]).unwrap().stdout.contains(&version));

    let output = project.deploy(machine, "default").ok().unwrap().stderr;
    assert!(output.contains(" on m2 as build-") && !output.contains("could not build"), "{output}");
    assert_eq!(sh(machine, "cat /docs/page /data/file"), "textkept\n");
}

#[test]
#[ignore = "it needs Debian 13's buildah; make verify runs it"]
fn each_builder_gives_the_right_image_or_names_what_it_lacks() {
    let Some(all) = builders::all() else { return };
    if !rialto_test_support::require_program("umoci") {
        return;
    }
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    import_base(&lab, machine);
    let project = Project::new(&lab);
    project.write("docs/page", "text");

    for builder in all {
        let version = builder.give_to(machine);
        let minor: u32 = version.split('.').nth(1).unwrap().parse().unwrap();
        let deploy = |steps: &str| {
            // With equal inputs, the cluster would keep the image of the previous builder.
            project.define("", &format!("{FROM}{steps}\n# {version}\n"));
            project.deploy(machine, "default")
        };

        // The last step of each fails if the builder has misread the others.
        for (since, steps) in [
            (28, "RUN echo kept >/data/file\nRUN test -e /data/file"),
            (36, "RUN <<EOF\ntouch /file\nEOF\nRUN test -e /file"),
            (36, "COPY <<EOF /file\ntext\nEOF\nRUN grep text /file"),
            (43, "RUN cat << EOF >/file\ntext\nEOF\nRUN grep text /file"),
            (37, "HEALTHCHECK --interval=1s --start-interval=1s CMD true"),
            (38, "COPY --exclude=**/page docs /docs\nRUN test ! -e /docs/page"),
            (40, "COPY --parents docs/page /\nRUN test -e /docs/page"),
            (29, "RUN --mount=type=bind,source=docs,target=in test -e in/page"),
            (39, "ENV NAME=${PATH%bin}file\nRUN test $NAME = /file"),
        ] {
            let output = deploy(steps);
            let cure = format!("needs buildah 1.{since}");
            let is_refused = output.code == 1 && output.stderr.contains("line 3") && output.stderr.contains(&cure);
            assert!(if minor >= since { output.code == 0 } else { is_refused }, "{}: {output:?}", builder.name);
        }

        let output = deploy("COPY --chmod=+x docs/page /");
        assert!(output.code == 1 && output.stderr.contains("--chmod=755"), "{}: {output:?}", builder.name);

        // The builder learns of a volume before the last step only if its path depends on the stage.
        let output = deploy("ARG A=/a\nVOLUME $A\nFROM tools\nRUN true").ok().unwrap();
        assert_eq!(output.stderr.contains("older versions discard it"), minor < 37, "{}: {output:?}", builder.name);
    }
}

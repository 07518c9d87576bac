//! Seeded edits of a Dockerfile, its arguments and its context give the same image with the cache as without it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rialto_chaos::netns::{GitServer, Machine};
use rialto_sim::rng::SimRng;
use serde_json::Value;

use super::builders::{self, Builder};
use super::{BUSYBOX, Project, image_of, publish};
use crate::cluster_of;
use crate::seeds::setting;

/// The places that an edit can change. Each has a value from 1 to 3, which replaces `@NAME@` in the files.
const PLACES: [&str; 13] = [
    "argument", "default", "global", "command", "owner", "content", "mode", "name", "mounted", "download", "label",
    "document", "stage",
];

/// The edits of each deploy. An edit renews all later steps and would hide their faults, so those of one deploy are in
/// stages that do not depend on each other.
const ROUNDS: [&[&str]; 8] = [
    &["owner", "command", "stage"],
    &["content", "mounted"],
    &["mode", "download"],
    &["name", "document"],
    &["argument"],
    &["global"],
    &["default"],
    &["label"],
];

/// A mounted directory renews all later steps at each edit, so it has a stage of its own, where it hides nothing.
/// A `RUN` records the values of arguments and would hide a stale setting, so none follows them in their stage.
const STEPS: &str = "FROM tools AS other
RUN echo @stage@ >/stage
FROM tools AS mounting
RUN --mount=type=bind,source=src,target=/a --mount=type=bind,from=other,target=/b cat /a/* /b/stage >/seen
FROM tools AS copying
COPY --chown=@owner@ empty /out/copied/empty
COPY src /out/copied/src
FROM tools AS making
RUN mkdir -p /out/made && echo @command@ >/out/made/command
RUN --mount=type=bind,source=version,target=/in cat /in >/out/made/mounted
@fetch@
@script@
FROM tools AS parent
ARG WORD
ENV INHERITED=$WORD
FROM parent
COPY --from=copying /out /out
COPY --from=making /out /out
COPY --from=mounting /seen /out/other/
ARG GLOBAL
LABEL global=$GLOBAL
WORKDIR /out/other/$GLOBAL
ARG ACCOUNT=@default@
USER $ACCOUNT
";

/// The second service has a Dockerfile of its own, so that it adds nothing to the cache of the first.
const COMPOSE: &str = "x-service: &service {command: [sleep, '600'], user: '0', stop_grace_period: 0s}
x-build: &build {context: ., args: {WORD: word-@argument@}, labels: {name-@label@: value}}
services:
  cached: {<<: *service, build: *build}
  fresh: {<<: *service, build: {<<: *build, dockerfile: Fresh, no_cache: true}}
";

type Values = [u64; PLACES.len()];

/// Without a `server`, the Dockerfile has no download.
fn write(project: &Project, server: Option<&GitServer>, values: &Values, has_here_documents: bool) {
    let fill = |text: &str| {
        let places = PLACES.iter().zip(values);
        places.fold(text.to_string(), |text, (place, value)| text.replace(&format!("@{place}@"), &value.to_string()))
    };

    let fetch = match server {
        Some(server) => format!("ADD {} /out/made/download", publish(server, &fill("@download@"))),
        None => "RUN echo @download@ >/out/made/download".to_string(),
    };
    let command = "echo @document@ >/out/made/document";
    let script = if has_here_documents { format!("RUN <<END\n{command}\nEND") } else { format!("RUN {command}") };
    let steps = STEPS.replace("@fetch@", &fetch).replace("@script@", &script);
    for name in ["Dockerfile", "Fresh"] {
        project.write(name, fill(&format!("ARG GLOBAL=global-@global@\n{BUSYBOX}{steps}")));
    }
    project.write("compose.yaml", fill(COMPOSE));
    project.write("version", fill("@mounted@"));

    let file = fill("src/file-@name@");
    let mode = u32::from_str_radix(&fill("7@mode@4"), 8).unwrap();
    let _ = fs::remove_dir_all(project.0.join("src"));
    project.write(&file, fill("@content@"));
    fs::set_permissions(project.0.join(file), Permissions::from_mode(mode)).unwrap();
    fs::create_dir_all(project.0.join("empty")).unwrap();
}

/// The files that each independent stage has made for a service, and then the settings of its image.
fn result_of(machine: &Machine, service: &str) -> Vec<String> {
    let list = "for d in copied made other; do \
                for f in $(find /out/$d | sort); do stat -c '%n %F %a %u:%g' $f; [ -d $f ] || cat $f; done; \
                echo END; done";
    let files = machine.done(&["exec", &format!("shop.{service}.1"), "--", "sh", "-c", list]).unwrap().stdout;
    let mut parts = Vec::from_iter(files.split_terminator("END\n").map(String::from));

    let detail: Value = machine.json(&["image", "inspect", &image_of(machine, service)]).unwrap();
    let mut settings = detail["says"].clone();
    // The digest of a layer covers the times of its files.
    settings.as_object_mut().unwrap_or_else(|| panic!("{detail}")).remove("layers");
    parts.push(settings.to_string());
    parts
}

/// Deploys after each of `rounds` rounds of edits. No place is edited twice.
fn compare(builder: &Builder, seed: u64, rounds: usize) {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let has_here_documents = !builder.give_to(machine).starts_with("1.28.");
    // A download makes each deploy build, and each mounted stage count as changed. Half of the seeds do without.
    let server = (seed & 1 == 1).then(|| GitServer::start(&lab, machine).unwrap());
    let project = Project::new(&lab);

    let mut values: Values = [1; PLACES.len()];
    write(&project, server.as_ref(), &values, has_here_documents);
    project.deploy(machine, "default").ok().unwrap();
    let mut before = result_of(machine, "fresh");

    let mut rng = SimRng::new(seed, "build edits");
    let mut unedited = ROUNDS.to_vec();
    let mut has_used_cache = false;
    for number in 1..=rounds {
        let round = unedited.swap_remove(rng.below(unedited.len() as u64) as usize);
        for (place, value) in PLACES.iter().zip(&mut values) {
            if round.contains(place) {
                *value = 2 + rng.below(2);
            }
        }
        write(&project, server.as_ref(), &values, has_here_documents);
        has_used_cache |= project.deploy(machine, "default").ok().unwrap().stderr.contains("Using cache");

        let edit = format!("{}, seed {seed}, round {number} of {round:?}", builder.name);
        let fresh = result_of(machine, "fresh");
        let changes = fresh.iter().zip(&before).filter(|(new, old)| new != old).count();
        assert!(changes >= round.len(), "the comparison does not see each edit: {edit}");
        assert_eq!(result_of(machine, "cached"), fresh, "{edit}");
        before = fresh;
    }
    assert!(has_used_cache, "{}, seed {seed}", builder.name);
}

#[test]
fn a_few_edits_give_the_same_image_with_the_cache_and_without() {
    compare(&builders::of_host(), 0, 3);
}

#[test]
#[ignore = "it takes many minutes; make verify runs it"]
fn seeded_edits_give_the_same_image_with_the_cache_and_without_on_each_builder() {
    let Some(all) = builders::all() else { return };
    let seed = setting("RIALTO_BUILD_SEED").unwrap_or(1);
    for builder in &all {
        compare(builder, seed, ROUNDS.len());
    }
}

//! Keeps buildah from reusing a cached step whose result would differ.
//!
//! buildah looks a step up by the history of the steps before it, and that history omits some inputs. It does have the
//! name of each `ARG` with a value. So a step with such inputs gets a *key*: an `ARG` before it whose name has their
//! digest.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec::encode;
use serde::Serialize;

use super::{Instruction, downloads, origin, split};
use crate::request::values_of;

const KEY_DIGITS: usize = 16;

/// Adds the keys to a Dockerfile for podman or buildah on a user's computer. Returns `None` if it needs none.
///
/// `deploy` differs for each deploy. `mounted` returns the digest of a path in the main context that a step mounts, or
/// for `None` that of all the build's inputs.
pub fn with_cache_keys(
    dockerfile: &str,
    options: &[String],
    platform: &str,
    deploy: &str,
    mounted: &dyn Fn(Option<&str>) -> String,
) -> Option<String> {
    let mut instructions = split(dockerfile);
    downloads::mark(&mut instructions, options);
    assign(&mut instructions, options, platform, deploy);

    let mut text = String::new();
    let mut has_keys = false;
    for instruction in &instructions {
        let keys = lines(instruction, mounted);
        has_keys |= !keys.is_empty();
        text.extend([instruction.comments.as_str(), keys.as_str(), instruction.text.as_str()]);
    }
    has_keys.then_some(text)
}

/// The lines that go before an instruction.
pub(super) fn lines(instruction: &Instruction, mounted: &dyn Fn(Option<&str>) -> String) -> String {
    let mut lines = String::new();
    if let Some(key) = &instruction.key {
        lines += &format!("ARG RIALTO_KEY_{key}=1\n");
    }

    // The history has nothing about the files that a step mounts.
    let defers_mount = instruction.words[0] == "ONBUILD" && instruction.text.contains("--mount=");
    for path in instruction.bind_mounts().chain(defers_mount.then_some(None)) {
        lines += &format!("ARG RIALTO_MOUNT_{}=1\n", mounted(path));
    }
    lines
}

/// Gives a key to each instruction that needs one. The downloads must have been marked.
pub(super) fn assign(instructions: &mut [Instruction], options: &[String], platform: &str, deploy: &str) {
    // What decides the value of each argument that comes from outside a stage. The builder has the only complete
    // expansion of variables, so these are digests of the declarations and not the values themselves.
    let mut outer: BTreeMap<String, String> = BTreeMap::new();
    for name in ["TARGETPLATFORM", "TARGETARCH", "TARGETVARIANT"] {
        outer.insert(name.into(), platform.into());
    }
    for (name, value) in values_of(options, "build-arg").filter_map(|pair| pair.split_once('=')) {
        outer.insert(name.into(), digest(&value));
    }

    let labels = BTreeSet::from_iter(values_of(options, "label").filter_map(|pair| pair.split('=').next()));
    let labels_digest = digest(&labels);
    let has_downloads = instructions.iter().any(|instruction| instruction.downloads);

    end_mounted_stages(instructions);

    let mut is_in_stage = false;
    let mut declared: BTreeSet<String> = BTreeSet::new();
    let mut keys_in_stage = 0_u64;
    for instruction in instructions {
        if instruction.words[0] == "FROM" {
            is_in_stage = true;
            declared.clear();
            keys_in_stage = 0;
            continue;
        }

        let mentioned = mentioned(&instruction.text, &outer);
        if !is_in_stage {
            let declaration = digest(&(&instruction.text, &mentioned));
            outer.extend(instruction.declared_names().map(|name| (name.to_string(), declaration.clone())));
            continue;
        }

        // buildah 1.28 writes the build's labels into every cached step. It overwrites a label, but never removes one.
        let starts_with_labels = keys_in_stage == 0 && !labels.is_empty();
        // Nothing tells whether a download has changed the files of a mounted stage.
        let mounts_stage = instruction.words[0] == "RUN" && instruction.flags().any(|flag| origin(flag).is_some());
        let runs_each_time = has_downloads && mounts_stage;
        let uses_undeclared = mentioned.keys().any(|name| !declared.contains(name));

        if starts_with_labels || runs_each_time || is_misjudged(instruction, uses_undeclared) {
            // The history has a set of names, so the count keeps two equal instructions from having one key.
            let inputs =
                (keys_in_stage, &instruction.text, &mentioned, &labels_digest, runs_each_time.then_some(deploy));
            let key = digest(&inputs);
            instruction.key = Some(key);
            keys_in_stage += 1;
        }
        if instruction.words[0] == "ARG" {
            declared.extend(instruction.declared_names().map(String::from));
        }
    }
}

/// buildah 1.28 mounts a cached stage as it was before its last step. A key at the stage's end becomes that step.
fn end_mounted_stages(instructions: &mut [Instruction]) {
    let runs = instructions.iter().filter(|instruction| instruction.words[0] == "RUN");
    let mounted = BTreeSet::from_iter(runs.flat_map(Instruction::flags).filter_map(origin).map(str::to_lowercase));
    let may_be_any = mounted.iter().any(|name| name.contains('$'));

    let mut follows_mounted = false;
    let starts = instructions.iter_mut().filter(|instruction| instruction.words[0] == "FROM");
    for (number, start) in starts.enumerate() {
        if follows_mounted {
            start.key = Some("END".into());
        }
        let is_named = start.operands().nth(2).is_some_and(|name| mounted.contains(&name.to_lowercase()));
        follows_mounted = may_be_any || is_named || mounted.contains(&number.to_string());
    }
}

/// Whether the history omits something that decides the result of this instruction, or of later ones.
fn is_misjudged(instruction: &Instruction, uses_undeclared: bool) -> bool {
    let has_here_document = instruction.words.iter().any(|word| word.contains("<<"));
    // An argument such as `HTTP_PROXY` needs no declaration. As with Docker, it does not renew a `RUN`.
    let expands_undeclared = uses_undeclared && instruction.text.contains('$');

    match instruction.words[0].as_str() {
        // Only `RUN` records the values of arguments. `ENV`, `USER` and the others record `$NAME`.
        "ARG" | "ONBUILD" => true,
        "RUN" => has_here_document,
        // The digest of the copied files misses `--chown` for an empty directory and for an archive.
        "COPY" | "ADD" => {
            let has_options = instruction.flags().any(|flag| origin(flag).is_none() && !flag.starts_with("--link"));
            has_options || has_here_document || expands_undeclared
        }
        _ => expands_undeclared,
    }
}

/// The arguments whose names occur in a text.
fn mentioned(text: &str, arguments: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    // The name of an argument may have a dot or a hyphen, although these end the name in `$NAME`.
    let names = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    let long_names = text.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '.' | '-'));

    let found = names.chain(long_names).filter_map(|name| arguments.get_key_value(name));
    found.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn digest<T: Serialize>(inputs: &T) -> String {
    blake3::hash(&encode(inputs)).to_hex()[..KEY_DIGITS].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyed(dockerfile: &str, options: &[&str], deploy: &str) -> Option<String> {
        let options = Vec::from_iter(options.iter().map(ToString::to_string));
        with_cache_keys(dockerfile, &options, "linux/amd64", deploy, &|path| path.unwrap_or("all").to_string())
    }

    fn keys(dockerfile: &str, options: &[&str], deploy: &str) -> Vec<String> {
        let text = keyed(dockerfile, options, deploy).unwrap_or_default();
        text.lines().filter(|line| line.starts_with("ARG RIALTO_")).map(String::from).collect()
    }

    #[test]
    fn an_input_that_the_history_omits_changes_a_key() {
        // Each `@` is 1 in one build, and 2 in the other.
        for (dockerfile, option) in [
            ("FROM a\nARG A\nENV B=$A", "--build-arg=A=@"),
            ("FROM a\nARG a.b\nUSER ${a.b}", "--build-arg=a.b=@"),
            ("FROM a\nARG A=@\nUSER $A", ""),
            ("ARG A\nARG B=${A%.0}\nFROM a\nARG B\nWORKDIR /$B", "--build-arg=A=@"),
            ("ARG A=@\nFROM a\nARG A\nLABEL a=$A", ""),
            ("FROM a\nENV B=$HTTP_PROXY", "--build-arg=HTTP_PROXY=@"),
            ("FROM a AS b\nONBUILD ARG A\nFROM b", "--build-arg=A=@"),
            ("FROM a\nCOPY --chown=@ empty /empty", ""),
            ("FROM a\nRUN <<END\necho @\nEND", ""),
            ("FROM a\nRUN true", "--label=name@=value"),
        ] {
            let with = |value: &str| keys(&dockerfile.replace('@', value), &[&option.replace('@', value)], "");
            assert_ne!(with("1"), with("2"), "{dockerfile}");
        }
    }

    #[test]
    fn the_steps_before_a_changed_argument_keep_their_keys() {
        let dockerfile = "ARG COMMIT\nFROM a\nARG MODE\nRUN install\nARG COMMIT\nENV COMMIT=$COMMIT";
        let first = keys(dockerfile, &["--build-arg=COMMIT=1", "--label=commit=1"], "1");
        let second = keys(dockerfile, &["--build-arg=COMMIT=2", "--label=commit=2"], "2");

        assert_eq!(first.len(), 2);
        assert_eq!(first[0], second[0]);
        assert_ne!(first[1], second[1]);
    }

    #[test]
    fn a_mounted_stage_is_read_again_only_beside_a_download() {
        let dockerfile = "FROM a AS b\nADD SOURCE /\nFROM a\nRUN --mount=from=b,target=/b true";
        assert_eq!(keys(dockerfile, &[], "1"), keys(dockerfile, &[], "2"));

        let downloading = dockerfile.replace("SOURCE", "https://example.com/rules");
        assert_ne!(keys(&downloading, &[], "1"), keys(&downloading, &[], "2"));
    }

    #[test]
    fn only_a_mounted_stage_ends_with_a_key() {
        for name in ["One", "0"] {
            let dockerfile = format!("FROM a AS one\nRUN make\nFROM b\nFROM c\nRUN --mount=from={name},target=/m true");
            let text = keyed(&dockerfile, &[], "").unwrap();
            assert!(text.contains("RUN make\nARG RIALTO_KEY_END=1\nFROM b\nFROM c\n"), "{text}");
        }
    }

    #[test]
    fn only_keys_are_added() {
        assert_eq!(keyed("ARG A\nFROM $A\nCOPY --from=b . .\nENV PATH=$PATH:/x\nRUN true", &[], ""), None);
        for start in ["<<END", "<< END", "3<<-END"] {
            assert_eq!(keys(&format!("FROM a\nRUN cat {start}\nARG A\nEND"), &[], "").len(), 1, "{start}");
        }
        assert_eq!(
            keyed("# top\nFROM a\n# why\nRUN --mount=src=lock,target=/l \\\n  true\n", &[], "").unwrap(),
            "# top\nFROM a\n# why\nARG RIALTO_MOUNT_lock=1\nRUN --mount=src=lock,target=/l \\\n  true\n"
        );
    }
}

//! Finds what a Dockerfile needs from its builder. It changes nothing, and leaves unknown syntax to the builder.

use std::collections::BTreeSet;

use super::{Dockerfile, Instruction, delimiters, mount_field, name_length};
use crate::buildah::{Feature, Need};

/// A longer path is cut in messages.
const PATH_CHARS_MAX: usize = 200;
const QUOTES: [char; 2] = ['"', '\''];

/// What a stage passes to those that are built on it.
#[derive(Clone, Copy, Default)]
struct Inherited<'a> {
    /// One of the volumes that the builder knows.
    volume: Option<&'a str>,
    /// Whether the Dockerfile has set a `WORKDIR`.
    has_directory: bool,
}

impl Dockerfile {
    /// The first use of each feature in the stages that the target needs.
    pub fn needs(&self) -> Vec<Need> {
        let stages = self.numbered_stages();
        let used = used_stages(&stages, self.target);

        let mut needs: Vec<Need> = Vec::new();
        let mut results: Vec<Inherited<'_>> = Vec::new();
        for (number, stage) in stages.iter().enumerate() {
            let (_, from) = stage[0];
            let mut state = from.stages.first().map(|parent| results[*parent]).unwrap_or_default();

            if used.contains(&number) {
                for &(line, instruction) in stage {
                    for need in state.apply(line, instruction) {
                        if needs.iter().all(|earlier| earlier.feature != need.feature) {
                            needs.push(need);
                        }
                    }
                }
            }

            // The builder gets such a volume after the stage's last step, so it affects only later stages.
            let bound = stage.iter().filter(|(_, instruction)| instruction.is_bound_to_stage);
            state.volume = state.volume.or(bound.flat_map(|&(_, instruction)| paths(instruction)).next());
            results.push(state);
        }
        needs
    }

    /// The instructions of each stage, beginning with its `FROM`, and the numbers of their lines.
    pub(super) fn numbered_stages(&self) -> Vec<Vec<(usize, &Instruction)>> {
        let mut stages: Vec<Vec<(usize, &Instruction)>> = Vec::new();
        let mut line = 1;
        for instruction in &self.instructions {
            line += instruction.comments.lines().count();
            if instruction.words[0] == "FROM" {
                stages.push(Vec::new());
            }
            if let Some(stage) = stages.last_mut() {
                stage.push((line, instruction));
            }
            line += instruction.text.lines().count();
        }
        stages
    }
}

/// The builder skips all other stages.
fn used_stages(stages: &[Vec<(usize, &Instruction)>], target: usize) -> BTreeSet<usize> {
    let mut used = BTreeSet::from([target]);
    // A stage names only earlier ones.
    for (number, stage) in stages.iter().enumerate().rev() {
        if used.contains(&number) {
            used.extend(stage.iter().flat_map(|(_, instruction)| instruction.stages.iter().copied()));
        }
    }
    used
}

impl Inherited<'_> {
    /// Follows one instruction, and returns what it needs.
    fn apply(&mut self, line: usize, instruction: &Instruction) -> Vec<Need> {
        let features = features(instruction, self.has_directory);
        let mut needs = Vec::from_iter(features.into_iter().map(|feature| Need { line, feature, volume: None }));

        self.has_directory |= instruction.words[0] == "WORKDIR";
        if instruction.words[0] == "RUN"
            && let Some(volume) = self.volume
        {
            let volume = Some(volume.chars().take(PATH_CHARS_MAX).collect());
            needs.push(Need { line, feature: Feature::StepWithVolume, volume });
        }
        needs
    }
}

/// The operands, whether they are words or a JSON list.
fn paths(instruction: &Instruction) -> impl Iterator<Item = &str> {
    let parts = instruction.operands().flat_map(|word| word.split(','));
    parts.map(|part| part.trim_matches(['[', ']', '"', '\''])).filter(|path| !path.is_empty())
}

fn features(instruction: &Instruction, has_directory: bool) -> Vec<Feature> {
    let keyword = instruction.words[0].as_str();
    let mut all = Vec::new();
    if matches!(keyword, "RUN" | "COPY" | "ADD") {
        all.extend(here_document(instruction));
    }
    if matches!(keyword, "RUN" | "COPY" | "ADD" | "HEALTHCHECK") {
        all.extend(instruction.flags().flat_map(|flag| flag_features(instruction, flag, has_directory)));
    }

    // A shell expands the variables of commands. After a quote or an escape, `${` may be plain text.
    let is_expanded = matches!(keyword, "ARG" | "ENV" | "COPY" | "ADD" | "WORKDIR" | "USER" | "LABEL" | "EXPOSE");
    if is_expanded && !instruction.words.iter().any(|word| word.contains(['\'', '\\'])) {
        let variables = instruction.words.iter().flat_map(|word| word.split("${").skip(1));
        all.extend(variables.flat_map(variable_features));
    }
    all
}

fn here_document(instruction: &Instruction) -> Option<Feature> {
    let last_line = instruction.text.lines().last()?.trim_start_matches('\t');
    if !delimiters(&instruction.words).contains(&last_line) {
        return None;
    }

    // buildah puts such a script below /dev, which it does not mount when it isolates steps with chroot.
    let is_whole_command = instruction.words[0] == "RUN" && instruction.operands().next()?.starts_with("<<");
    let first_line = instruction.text.split_once("<<")?.1.lines().nth(1)?;
    if is_whole_command && first_line.starts_with("#!") {
        return Some(Feature::ScriptHereDocument);
    }

    let is_spaced = instruction.words.iter().all(|word| super::delimiter(word) != Some(last_line));
    Some(if is_spaced { Feature::SpacedHereDocument } else { Feature::HereDocument })
}

fn flag_features(instruction: &Instruction, flag: &str, has_directory: bool) -> Vec<Feature> {
    let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
    let value = value.trim_matches(QUOTES);

    match name {
        "--start-interval" => vec![Feature::StartInterval],
        "--exclude" if depends_on_source(instruction, value) => vec![Feature::Exclude, Feature::ExcludeBelowSource],
        "--exclude" => vec![Feature::Exclude],
        "--parents" if value == "true" => vec![Feature::Parents],
        "--checksum" => vec![Feature::Checksum],
        "--chmod" if !value.contains('$') && value.contains(['+', '-', '=']) => vec![Feature::SymbolicMode],
        "--keep-git-dir" if value == "true" => vec![Feature::KeepGitDirectory],
        "--unpack" => vec![Feature::Unpack],
        "--network" if value == "none" => vec![Feature::Network, Feature::NoNetwork],
        "--network" => vec![Feature::Network],
        "--security" => vec![Feature::Security],
        "--mount" => mount_features(flag, has_directory),
        _ => Vec::new(),
    }
}

/// Whether a pattern matches other files from the root of the context than from a source.
fn depends_on_source(instruction: &Instruction, pattern: &str) -> bool {
    let mut sources = Vec::from_iter(paths(instruction));
    sources.pop();

    let is_root = |source: &&str| matches!(*source, "." | "./" | "/");
    !pattern.trim_start_matches('!').starts_with("**") && !sources.iter().all(is_root)
}

fn mount_features(flag: &str, has_directory: bool) -> Vec<Feature> {
    // Quotes may surround the whole list, or one value.
    let flag = flag.replace(QUOTES, "");
    let field = |prefix: &str| mount_field(&flag, prefix);

    let kind = field("type=").unwrap_or("bind");
    let is_secret = kind == "secret";
    let needs_target = matches!(kind, "bind" | "cache" | "tmpfs");
    let target = field("target=").or(field("dst=")).or(field("destination="));
    let is_relative = target.is_some_and(|path| !path.starts_with(['/', '$']));

    let checks = [
        // An old buildah mounts such a secret below the root directory.
        (is_relative && (needs_target || (is_secret && has_directory)), Feature::RelativeTarget),
        (needs_target && target.is_none() && !flag.contains('$'), Feature::NoTarget),
        (field("sharing=") == Some("private"), Feature::PrivateCache),
        (field("size=").is_some(), Feature::TmpfsSize),
        (is_secret && field("required") == Some(""), Feature::BareRequired),
        (is_secret && field("env=").is_some(), Feature::SecretVariable),
        (is_secret && field("id=").is_none(), Feature::SecretWithoutId),
    ];
    checks.into_iter().filter(|(applies, _)| *applies).map(|(_, feature)| feature).collect()
}

/// `variable` is the text after `${`.
fn variable_features(variable: &str) -> Vec<Feature> {
    match &variable.as_bytes()[name_length(variable)..] {
        [b'#', b'#', ..] | [b'%' | b'/', ..] | [b':', b'?', ..] => vec![Feature::PatternInVariable],
        [b'#', ..] => vec![Feature::PatternInVariable, Feature::ShortestPrefix],
        [b'-' | b'+', ..] => vec![Feature::DefaultWithoutColon],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BuildRequest;

    fn needs(text: &str) -> Vec<Need> {
        let request = BuildRequest { dockerfile: text.into(), ..BuildRequest::default() };
        Dockerfile::of(&request, "amd64").unwrap().needs()
    }

    fn found(text: &str) -> Vec<Feature> {
        needs(text).iter().map(|need| need.feature).collect()
    }

    #[test]
    fn each_feature_is_found() {
        for (step, expected) in [
            ("RUN <<EOF\nfrom os import path\nEOF", &[Feature::HereDocument][..]),
            ("copy <<-'EOF' /script\n#!/bin/sh\n\tEOF", &[Feature::HereDocument]),
            ("RUN python3 << EOF\nfrom os import path\nEOF", &[Feature::SpacedHereDocument]),
            ("RUN <<EOF\n#!/bin/sh\nEOF", &[Feature::ScriptHereDocument]),
            ("HEALTHCHECK --start-interval=5s CMD true", &[Feature::StartInterval]),
            ("COPY --exclude=*.md . /src", &[Feature::Exclude]),
            ("COPY --exclude=**/*.md docs /src", &[Feature::Exclude]),
            ("COPY --exclude=*.md docs /src", &[Feature::Exclude, Feature::ExcludeBelowSource]),
            ("COPY --parents --chmod=+x a /", &[Feature::Parents, Feature::SymbolicMode]),
            ("ADD --checksum=sha256:01 --unpack=true a /", &[Feature::Checksum, Feature::Unpack]),
            ("ADD --keep-git-dir a /", &[Feature::KeepGitDirectory]),
            ("RUN --network=none --security=insecure a", &[Feature::Network, Feature::NoNetwork, Feature::Security]),
            ("RUN --mount=type=bind,source=a,target=a a", &[Feature::RelativeTarget]),
            ("RUN --mount=type=bind,source=. a", &[Feature::NoTarget]),
            ("RUN --mount=type=cache,dst=/a,sharing=private a", &[Feature::PrivateCache]),
            ("RUN --mount=type=tmpfs,dst=/a,size=1 a", &[Feature::TmpfsSize]),
            ("RUN --mount=type=secret,id=a,required,env=A a", &[Feature::BareRequired, Feature::SecretVariable]),
            ("RUN --mount=type=secret,target=/a a", &[Feature::SecretWithoutId]),
            ("ENV A=${B#v}", &[Feature::PatternInVariable, Feature::ShortestPrefix]),
            ("ENV A=${B%.*} C=${D-e}", &[Feature::PatternInVariable, Feature::DefaultWithoutColon]),
        ] {
            assert_eq!(found(&format!("FROM a\n{step}\n")), expected, "{step}");
        }
    }

    #[test]
    fn what_every_builder_reads_needs_nothing() {
        for steps in [
            "RUN echo $((1 << 2)) '<<EOF' ${A%b} --network=none",
            "COPY --link --chmod=755 a /\nCOPY --chmod=${MODE:-644} a /",
            "RUN --mount=target=\"/a\" --mount=type=cache,target=$HOME/a --mount=type=secret,id=a,required=true a",
            "ENV A=${B:-c} D=${E}/f\nENV PS1='${PWD#/}'",
            "VOLUME /data\nRUN touch /data/a",
            "COPY --parents a /\nFROM b",
            "FROM db AS one\nVOLUME /data\nFROM one\nRUN touch /data/a",
            "FROM b AS tools\nARG A\nVOLUME $A\nRUN a\nFROM a\nCOPY --from=tools /a /\nRUN touch $A/a",
        ] {
            assert!(found(&format!("FROM a\n{steps}\n")).is_empty(), "{steps}");
        }
    }

    #[test]
    fn a_step_needs_its_writes_kept_if_the_builder_knows_a_volume() {
        let text = "FROM a AS one\nARG A\nVOLUME $A\nFROM one AS two\nFROM two\nRUN make";
        assert_eq!(found(text), [Feature::StepWithVolume]);
    }

    #[test]
    fn a_message_names_the_first_line_the_feature_and_the_version() {
        let text = "# top\nARG A\n\nFROM a\nRUN a \\\n# note\n  b\n\nRUN <<EOF\n\nEOF\nCOPY --chmod=+x <<EOF /a\nEOF";
        assert_eq!(
            Vec::from_iter(needs(text).iter().map(ToString::to_string)),
            [
                "line 9 of the Dockerfile: a here-document needs buildah 1.36",
                "line 12 of the Dockerfile: buildah does not support `--chmod` with letters (write the mode as a \
                 number, as in `--chmod=755`)",
            ]
        );
    }
}

//! Finds the images that a Dockerfile needs, and replaces their names. The peer fetches them, so the builder needs no
//! registry login. All other syntax is left to the builder.
//!
//! `cache_keys` corrects the builder's cache, and `downloads` finds the steps that fetch a URL. `syntax` finds what a
//! version of the builder would misread, and `volumes` keeps the writes to a volume.

mod cache_keys;
mod downloads;
mod syntax;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use crate::BuildRequest;
pub use cache_keys::with_cache_keys;

/// The longest value of an argument that can become part of an image's name, in bytes.
const VALUE_BYTES_MAX: usize = 1_024;
/// The deepest nesting of default values.
const DEPTH_MAX: usize = 8;

type Arguments = BTreeMap<String, String>;

/// An instruction, with the comments before it and the here-documents after it.
#[derive(Default)]
struct Instruction {
    comments: String,
    text: String,
    /// The keyword in upper case, and the other words.
    words: Vec<String>,
    /// The numbers of the earlier stages that it names.
    stages: Vec<usize>,
    /// The images that it names, as written and with their variables filled in.
    images: Vec<(String, String)>,
    /// Whether it may fetch a URL.
    downloads: bool,
    /// The digest of the inputs that the builder's cache overlooks.
    key: Option<String>,
    /// Whether it is a `VOLUME` that a later stage could not declare in its place.
    is_bound_to_stage: bool,
}

/// A Dockerfile whose stages are resolved.
pub struct Dockerfile {
    /// The number of the stage that is built.
    target: usize,
    instructions: Vec<Instruction>,
    needed: BTreeSet<String>,
    downloads: bool,
    /// The volumes of the target's base image, which the builder's copy of it lacks.
    base_volumes: Vec<String>,
}

/// A stage's name, the images that it needs, and the stages that it needs.
#[derive(Default)]
struct Stage {
    name: Option<String>,
    images: Vec<String>,
    stages: Vec<usize>,
    downloads: bool,
}

impl Dockerfile {
    pub fn of(request: &BuildRequest, architecture: &str) -> Result<Self, String> {
        let given: BTreeMap<&str, &str> =
            request.values_of("build-arg").filter_map(|one| one.split_once('=')).collect();
        let mut global = platform_arguments(architecture);
        let mut stages: Vec<Stage> = Vec::new();
        let mut instructions = split(&request.dockerfile);
        downloads::mark(&mut instructions, &request.options);
        volumes::mark(&mut instructions);
        cache_keys::assign(&mut instructions, &request.options, architecture, &request.deploy);
        for instruction in &mut instructions {
            let is_from = instruction.words[0] == "FROM";
            if instruction.words[0] == "ARG" && stages.is_empty() {
                instruction.words[1..].iter().for_each(|word| declare(word, &given, &mut global));
            }
            let mut stage = if is_from {
                Stage::default()
            } else {
                let Some(last) = stages.pop() else { continue };
                last
            };
            for written in instruction.references() {
                let name = expand(&written, &global, 0);
                let numbered = name.parse().ok().filter(|number| !is_from && *number < stages.len());
                match position(&stages, &name).or(numbered) {
                    Some(earlier) => {
                        stage.stages.push(earlier);
                        instruction.stages.push(earlier);
                    }
                    None if name == "scratch" || request.contexts.contains(&name) => {}
                    None if name.is_empty() => return Err(format!("the name of the image {written} is empty")),
                    None => {
                        stage.images.push(name.clone());
                        instruction.images.push((written, name));
                    }
                }
            }
            if is_from {
                stage.name = instruction.operands().nth(2).map(|name| name.to_lowercase());
            }
            stage.downloads |= instruction.downloads;
            stages.push(stage);
        }
        let target = match request.values_of("target").last() {
            Some(name) => position(&stages, name).ok_or_else(|| format!("the Dockerfile has no stage {name}"))?,
            None => stages.len().checked_sub(1).ok_or("the Dockerfile has no FROM")?,
        };
        let mut needed = BTreeSet::new();
        let mut downloads = false;
        let mut left = BTreeSet::from([target]);
        while let Some(number) = left.pop_last() {
            needed.extend(stages[number].images.iter().cloned());
            downloads |= stages[number].downloads;
            left.extend(&stages[number].stages);
        }
        Ok(Self { target, instructions, needed, downloads, base_volumes: Vec::new() })
    }

    /// The ID in the name of the image. It is `inputs`, unless the target downloads a file. Each deploy must then build.
    pub fn build_id(&self, inputs: &str, deploy: &str) -> String {
        if !self.downloads {
            return inputs.into();
        }
        blake3::hash(format!("{inputs} {deploy}").as_bytes()).to_hex().to_string()
    }

    /// The images that the target needs.
    pub fn images(&self) -> &BTreeSet<String> {
        &self.needed
    }

    /// The paths in the main context that steps mount.
    pub fn mounted_paths(&self) -> BTreeSet<&str> {
        self.instructions.iter().flat_map(Instruction::bind_mounts).flatten().collect()
    }

    /// The text for the builder, in which each image has the name in `local`. `files` has the digests of the mounted
    /// files, and `inputs` stands for those of all other mounts.
    pub fn text(&self, local: &BTreeMap<String, String>, files: &BTreeMap<String, String>, inputs: &str) -> String {
        let mounted =
            |path: Option<&str>| path.and_then(|path| files.get(path)).map_or(inputs, String::as_str).to_string();
        let mut volumes = self.volume_lines();

        let mut all = String::new();
        let mut stage_end = String::new();
        let mut next_stage = 0;
        for instruction in &self.instructions {
            all += &instruction.comments;
            all += &cache_keys::lines(instruction, &mounted);
            if instruction.words[0] == "FROM" {
                all += &stage_end;
                stage_end = volumes.remove(&next_stage).unwrap_or_default();
                next_stage += 1;
            }
            if instruction.words[0] != "VOLUME" {
                all += &instruction.renamed(local);
            }
        }
        all + &stage_end
    }
}

impl Instruction {
    fn flags(&self) -> impl Iterator<Item = &str> {
        self.words[1..].iter().map(String::as_str).take_while(|word| word.starts_with("--"))
    }

    fn operands(&self) -> impl Iterator<Item = &String> {
        self.words[1..].iter().skip_while(|word| word.starts_with("--"))
    }

    /// The names that `ARG` or `ENV` sets. The words of a value with spaces are among them.
    fn declared_names(&self) -> impl Iterator<Item = &str> {
        self.words[1..].iter().filter_map(|word| word.split('=').next())
    }

    /// Each has its path, if that is in the main context.
    fn bind_mounts(&self) -> impl Iterator<Item = Option<&str>> {
        let mounts = self.flags().filter(|flag| flag.starts_with("--mount="));
        let binds = mounts.filter(|flag| mount_field(flag, "type=").is_none_or(|kind| kind == "bind"));
        binds.map(|flag| mount_field(flag, "source=").or(mount_field(flag, "src=")).filter(|_| origin(flag).is_none()))
    }

    /// The images and stages that it names.
    fn references(&self) -> Vec<String> {
        match self.words[0].as_str() {
            "FROM" => self.operands().take(1).cloned().collect(),
            "COPY" | "RUN" => self.flags().filter_map(origin).map(String::from).collect(),
            _ => Vec::new(),
        }
    }

    fn renamed(&self, local: &BTreeMap<String, String>) -> String {
        let local_name = |old: &str| local.get(&self.images.iter().find(|(written, _)| written == old)?.1);
        if self.words[0] == "FROM" {
            let mut words = self.words.clone();
            if let Some(image) = words.get_mut(1 + self.flags().count())
                && let Some(name) = local_name(image)
            {
                image.clone_from(name);
            }
            return words.join(" ") + "\n";
        }
        let mut text = self.text.clone();
        for flag in self.flags() {
            let replacement = match origin(flag).and_then(|old| Some((old, local_name(old)?))) {
                Some((old, name)) => flag.replacen(&format!("from={old}"), &format!("from={name}"), 1),
                // It only improves caching, and buildah rejects it before version 1.41.
                None if matches!(flag, "--link" | "--link=true") => String::new(),
                None => continue,
            };
            text = text.replacen(flag, &replacement, 1);
        }
        text
    }
}

/// The image or stage in `--from` or `--mount`.
fn origin(flag: &str) -> Option<&str> {
    flag.strip_prefix("--from=").or_else(|| mount_field(flag, "from="))
}

fn mount_field<'a>(flag: &'a str, prefix: &str) -> Option<&'a str> {
    flag.strip_prefix("--mount=")?.split(',').find_map(|field| field.strip_prefix(prefix))
}

fn position(stages: &[Stage], name: &str) -> Option<usize> {
    let name = Some(name.to_lowercase());
    stages.iter().rposition(|stage| stage.name == name)
}

fn platform_arguments(architecture: &str) -> Arguments {
    let platform = format!("linux/{architecture}");
    let values = [("PLATFORM", platform.as_str()), ("OS", "linux"), ("ARCH", architecture)];
    let of = |prefix| values.map(|(name, value)| (format!("{prefix}{name}"), value.to_string()));
    ["BUILD", "TARGET"].into_iter().flat_map(of).collect()
}

/// Applies one word of `ARG`.
fn declare(word: &str, given: &BTreeMap<&str, &str>, all: &mut Arguments) {
    let default = word.split_once('=');
    let name = default.map_or(word, |(name, _)| name);
    let value = given.get(name).map(ToString::to_string).or_else(|| Some(expand(default?.1, all, 0)));
    all.extend(value.map(|value| (name.to_string(), value)));
}

/// Removes quotes, and fills in `$NAME`, `${NAME}`, `${NAME:-DEFAULT}` and `${NAME:+OTHER}`.
///
/// Reaching a limit is no error. The result is cut after [`VALUE_BYTES_MAX`] characters, and variables that are nested
/// [`DEPTH_MAX`] deep stay as they are written.
fn expand(word: &str, arguments: &Arguments, depth: usize) -> String {
    let mut result = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        // Arguments can repeat each other and defaults can nest, so both the length and the recursion need a limit.
        if result.len() >= VALUE_BYTES_MAX || depth >= DEPTH_MAX {
            break;
        }

        let (variable, after_variable) = braced(after).unwrap_or_else(|| after.split_at(name_length(after)));
        result += before;
        result += &variable_value(variable, arguments, depth);
        rest = after_variable;
    }

    let unquoted = result.chars().chain(rest.chars()).filter(|c| !matches!(c, '"' | '\''));
    unquoted.take(VALUE_BYTES_MAX).collect()
}

/// The text that replaces `NAME`, `NAME:-DEFAULT` or `NAME:+OTHER`. The colon is optional.
fn variable_value(variable: &str, arguments: &Arguments, depth: usize) -> String {
    let (name, modifier) = variable.split_at(name_length(variable));

    // As in a shell, the colon makes an empty value count as unset.
    let empty_is_unset = modifier.starts_with(':');
    let value = match arguments.get(name) {
        Some(value) if value.is_empty() && empty_is_unset => None,
        value => value,
    };

    match (modifier.trim_start_matches(':').split_at_checked(1), value) {
        (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => expand(other, arguments, depth + 1),
        _ => value.cloned().unwrap_or_default(),
    }
}

/// The length of the variable's name with which `text` begins.
fn name_length(text: &str) -> usize {
    text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
}

/// Splits `{INNER}REST`.
fn braced(text: &str) -> Option<(&str, &str)> {
    let mut open = 1;
    text.strip_prefix('{')?.split_once(|c: char| {
        open += i32::from(c == '{') - i32::from(c == '}');
        open == 0
    })
}

fn split(text: &str) -> Vec<Instruction> {
    let text = text.trim_start_matches('\u{feff}');
    let mut directives = text.lines().take_while(|line| line.starts_with('#'));
    let escape =
        if directives.any(|line| line.replace(' ', "").eq_ignore_ascii_case("#escape=`")) { '`' } else { '\\' };
    let mut all = Vec::new();
    let mut next = Instruction::default();
    let mut joined = String::new();
    let mut lines = text.lines().chain([""]).peekable();
    while let Some(line) = lines.next() {
        let is_blank = line.trim().is_empty() || line.trim_start().starts_with('#');
        let part = if is_blank && joined.is_empty() { &mut next.comments } else { &mut next.text };
        part.extend([line, "\n"]);
        if is_blank && lines.peek().is_some() {
            continue;
        }
        let continued = line.trim_end().strip_suffix(escape);
        joined += continued.unwrap_or(line);
        if continued.is_some() || joined.trim().is_empty() {
            continue;
        }
        next.words = std::mem::take(&mut joined).split_whitespace().map(String::from).collect();
        next.words[0].make_ascii_uppercase();
        for end in delimiters(&next.words) {
            // Without its end, it is only text that looks like a here-document.
            let Some(last) = lines.clone().position(|line| line.trim_start_matches('\t') == end) else { continue };
            lines.by_ref().take(last + 1).for_each(|line| next.text.extend([line, "\n"]));
        }
        all.push(std::mem::take(&mut next));
    }
    all
}

/// The lines that end the here-documents of an instruction. A space may follow `<<`.
fn delimiters(words: &[String]) -> Vec<&str> {
    let ends = words.iter().enumerate().filter_map(|(at, word)| match word.as_str() {
        "<<" | "<<-" => words.get(at + 1).map(|end| end.trim_matches(['"', '\''])),
        word => delimiter(word),
    });
    ends.collect()
}

/// The line that ends the here-document that a word begins.
fn delimiter(word: &str) -> Option<&str> {
    let word = word.trim_start_matches(|c: char| c.is_ascii_digit());
    Some(word.strip_prefix("<<")?.trim_start_matches('-').trim_matches(['"', '\''])).filter(|end| !end.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, options: &[&str]) -> Result<Dockerfile, String> {
        let options = options.iter().map(ToString::to_string).collect();
        let contexts = vec!["assets".into()];
        Dockerfile::of(&BuildRequest { dockerfile: text.into(), options, contexts, ..BuildRequest::default() }, "arm64")
    }

    #[test]
    fn only_the_images_of_the_target_are_needed() {
        let stages = "FROM a AS One\nFROM b AS two\nFROM one\nCOPY --from=c /x /x\nCOPY --from=assets . .";
        for (text, options, expected) in [
            (stages, &[][..], "a c"),
            (stages, &["--target=two"], "b"),
            ("FROM a\nFROM scratch\nCOPY --from=0 / /\nRUN --mount=from=b,target=/m x --from=c", &[], "a b"),
            ("\u{feff}from --platform=$BUILDPLATFORM \\\r\n# note\r\n node as node\r\n", &[], "node"),
            ("ARG V=1 W\nARG N=\"py:$V\"\nFROM ${R:+$R/}$N-${W:-${TARGETARCH}}", &["--build-arg=V=3"], "py:3-arm64"),
            (
                "FROM a\nRUN python <<'END'\nfrom os import path\nEND\nRUN echo $((1 <<2))\nCOPY --from=b / /",
                &[],
                "a b",
            ),
            ("# escape=`\nFROM a\nRUN python `\nfrom x\\\nCOPY --from=b / / `", &[], "a b"),
        ] {
            assert_eq!(Vec::from_iter(parse(text, options).unwrap().needed).join(" "), expected, "{text}");
        }
        assert!(parse("# nothing\n\\", &[]).is_err() && parse("FROM $X", &[]).is_err());
        assert!(parse(stages, &["--target=three"]).is_err());
    }

    #[test]
    fn each_deploy_builds_only_if_the_target_may_download() {
        for (steps, option, expected) in [
            ("ADD https://example.com/a /a", "", true),
            ("ADD --chmod=755 [\"a\", \"https://example.com/a\", \"/\"]", "", true),
            ("ARG A\nENV B=$A/file\nADD ${B} /", "--build-arg=A=https://example.com", true),
            ("ADD $FROM_THE_BASE /", "", true),
            ("ADD --checksum=sha256:01 https://example.com/a /a", "", false),
            ("ENV SITE=https://example.com\nARG JAR=target/*.jar\nADD ${JAR} app-$V.tar $HOME/", "", false),
            ("ADD https://example.com/a /a\nFROM b", "", false),
            ("ADD https://example.com/a /a\nFROM b\nCOPY --from=0 /a /", "", true),
        ] {
            let dockerfile = parse(&format!("FROM a\n{steps}"), &[option]).unwrap();
            assert_eq!(dockerfile.build_id("01", "first") != dockerfile.build_id("01", "second"), expected, "{steps}");
        }
    }

    #[test]
    fn the_builder_gets_local_names_and_the_same_commands() {
        let text = "# top\nARG A=a\nFROM $A AS b\nCOPY --link --from=a a  a\nRUN --mount=target=/m \\\n  echo 'a  a'\n";
        let expected = "# top\nARG A=a\nFROM x AS b\nCOPY  --from=x a  a\nARG RIALTO_MOUNT_01=1\n\
                        RUN --mount=target=/m \\\n  echo 'a  a'\n";
        assert_eq!(
            parse(text, &[]).unwrap().text(&[("a".into(), "x".into())].into(), &BTreeMap::new(), "01"),
            expected
        );
    }
}

//! Keeps what steps write to a volume, as Docker does.
//!
//! buildah before 1.37 discards those writes. So the builder gets base images without their volumes, and learns of all
//! volumes only after the target's last step.

use std::collections::{BTreeMap, BTreeSet};

use super::{Dockerfile, Instruction, name_length};

/// Sets `is_bound_to_stage` for each `VOLUME` that has a variable whose value may differ in a later stage.
pub(super) fn mark(instructions: &mut [Instruction]) {
    // An argument ends with its stage, and only a later `ENV` changes any other variable.
    let arguments = instructions.iter().filter(|instruction| instruction.words[0] == "ARG");
    let mut changing: BTreeSet<String> = arguments.flat_map(Instruction::declared_names).map(String::from).collect();

    for instruction in instructions.iter_mut().rev() {
        if instruction.words[0] == "ENV" {
            changing.extend(instruction.declared_names().map(String::from));
        }
        if instruction.words[0] == "VOLUME" {
            let is_bound = instruction.text.split('$').skip(1).any(|after| {
                let name = after.trim_start_matches('{');
                changing.contains(&name[..name_length(name)])
            });
            instruction.is_bound_to_stage = is_bound;
        }
    }
}

impl Dockerfile {
    /// Makes the target declare the volumes of its base image. `volumes` has those that were removed from each image.
    pub fn restore_volumes(&mut self, volumes: &BTreeMap<String, Vec<String>>) {
        let (_, first) = self.lineage();
        let paths = first.images.first().and_then(|(_, name)| volumes.get(name));

        // The builder refuses an empty path.
        let paths = paths.into_iter().flatten().filter(|path| !path.trim().is_empty());
        self.base_volumes = paths.cloned().collect();
    }

    /// The instructions that end each stage, by its number.
    pub(super) fn volume_lines(&self) -> BTreeMap<usize, String> {
        let mut lines: BTreeMap<usize, String> = BTreeMap::new();
        if !self.base_volumes.is_empty() {
            let paths = Vec::from_iter(self.base_volumes.iter().map(|path| quoted(path)));
            lines.insert(self.target, format!("VOLUME [{}]\n", paths.join(", ")));
        }

        let (lineage, _) = self.lineage();
        for (number, stage) in self.numbered_stages().into_iter().enumerate() {
            for (_, instruction) in stage.into_iter().filter(|(_, instruction)| instruction.words[0] == "VOLUME") {
                // The volumes of other stages have no effect on the image.
                if instruction.is_bound_to_stage {
                    lines.entry(number).or_default().push_str(&instruction.text);
                } else if lineage.contains(&number) {
                    lines.entry(self.target).or_default().push_str(&instruction.text);
                }
            }
        }
        lines
    }

    /// The numbers of the target and of the stages that it is built on, and the `FROM` of the first of them.
    fn lineage(&self) -> (BTreeSet<usize>, &Instruction) {
        let starts = Vec::from_iter(self.instructions.iter().filter(|instruction| instruction.words[0] == "FROM"));

        let mut numbers = BTreeSet::from([self.target]);
        let mut first = starts[self.target];
        while let Some(&parent) = first.stages.first() {
            numbers.insert(parent);
            first = starts[parent];
        }
        (numbers, first)
    }
}

/// A JSON string that gives this path after the builder has expanded its variables.
fn quoted(path: &str) -> String {
    let mut text = String::new();
    for c in path.chars() {
        let is_special = matches!(c, '\\' | '"' | '\'' | '$');
        if is_special {
            text += "\\\\";
        }

        if is_special || c.is_control() {
            text += &format!("\\u{:04x}", u32::from(c));
        } else {
            text.push(c);
        }
    }
    format!("\"{text}\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BuildRequest;

    /// The text for the builder without its keys. The image `db` has had the volume `path`.
    fn text(dockerfile: &str, target: &str, path: &str) -> String {
        let options = vec![format!("--target={target}")];
        let request = BuildRequest { dockerfile: dockerfile.into(), options, ..BuildRequest::default() };
        let mut dockerfile = Dockerfile::of(&request, "amd64").unwrap();
        dockerfile.restore_volumes(&BTreeMap::from([("db".to_string(), vec![path.to_string()])]));

        let text = dockerfile.text(&BTreeMap::new(), &BTreeMap::new(), "");
        Vec::from_iter(text.lines().filter(|line| !line.starts_with("ARG RIALTO_"))).join("\n")
    }

    #[test]
    fn the_target_declares_the_volumes_that_it_inherits_after_its_last_step() {
        let dockerfile = "FROM db AS one\nVOLUME /a\nFROM b AS two\nVOLUME /b\nFROM one AS three\nVOLUME /c\nRUN make";
        assert_eq!(
            text(dockerfile, "three", "/data"),
            "FROM db AS one\nFROM b AS two\nFROM one AS three\nRUN make\nVOLUME [\"/data\"]\nVOLUME /a\nVOLUME /c"
        );
        assert_eq!(
            text(dockerfile, "two", "/data"),
            "FROM db AS one\nFROM b AS two\nVOLUME /b\nFROM one AS three\nRUN make"
        );
    }

    #[test]
    fn a_volume_stays_in_its_stage_if_its_variable_may_change() {
        for (before, after, stays) in [("ENV A=/a", "", false), ("ARG A=/a", "", true), ("", "ENV A=/b", true)] {
            let dockerfile = format!("FROM a AS one\n{before}\nVOLUME ${{A}}\nFROM one AS two\n{after}\nRUN make");
            assert_eq!(text(&dockerfile, "two", "").contains("VOLUME ${A}\nFROM one"), stays, "{dockerfile}");
        }
    }

    #[test]
    fn the_path_of_a_base_image_is_never_syntax() {
        assert_eq!(
            text("FROM db AS one", "one", "/$a\"\nb"),
            "FROM db AS one\nVOLUME [\"/\\\\\\u0024a\\\\\\u0022\\u000ab\"]"
        );
        assert_eq!(text("FROM db AS one", "one", " "), "FROM db AS one");
    }
}

//! Formats the errors and warnings of an app file. Problems with the same message form one group.

use std::collections::BTreeMap;

use rialto_protocol::compose::Problem;

/// Returns one text per group, in the order of the groups' first problems. A group lists every position.
pub fn grouped(problems: &[Problem]) -> Vec<String> {
    let mut groups: Vec<Vec<&Problem>> = Vec::new();
    let mut indexes = BTreeMap::new();
    for problem in problems {
        let index = *indexes.entry((&problem.message, &problem.hint)).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.push(problem),
            None => groups.push(vec![problem]),
        }
    }
    groups.iter().map(|group| text(group)).collect()
}

fn text(group: &[&Problem]) -> String {
    let first = group[0];
    if group.len() == 1 {
        return first.to_string();
    }
    let place = |problem: &&Problem| match problem.key.as_str() {
        "" => format!("  {}", problem.place()),
        key => format!("  {}: {key}", problem.place()),
    };
    let heading = format!("{} ({} places)", first.message, group.len());
    let hint = first.hint.iter().map(|hint| format!("  hint: {hint}"));
    [heading].into_iter().chain(group.iter().map(place)).chain(hint).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_messages_are_shown_once_with_every_position() {
        let text = "services:\n  a: {image: a, imgae: a}\n  b: {image: a, restart: x}\n  c: {image: a, imgae: a}\n";
        let groups = grouped(&rialto_protocol::compose::parse(text, "f").unwrap_err());
        assert_eq!(
            groups[0],
            "unknown key (2 places)\n  f:2:17: services.a.imgae\n  f:4:17: services.c.imgae\n  hint: did you mean 'image'?"
        );
        assert!(groups.len() == 2 && groups[1].starts_with("f:3:26: services.b.restart: invalid value"), "{groups:?}");
    }
}

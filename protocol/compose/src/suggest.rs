//! Error messages and spelling suggestions for unknown keys and values.

use super::keys::Level;
use super::quantity::shown;

const ON_THE_VOLUME: &str = "set it in the top-level volumes, as in `volumes: {data: {x-rialto: {copies: 2}}}`";

/// The message and hint for a key that the specification does not allow in this mapping.
pub fn unknown(level: &Level, key: &str) -> (String, Option<String>) {
    if key.starts_with("x-rialto") && level.key("x-rialto").is_none() {
        let hint = match level.name {
            "a mount" | "volume" | "bind" => ON_THE_VOLUME,
            _ => "move it next to the service's image key",
        };
        return ("x-rialto is allowed only in a service or a volume".into(), Some(hint.into()));
    }
    let hint = match (level.name, key) {
        ("x-rialto" | "a volume", "copies" | "min_copies" | "backup" | "snapshots") => ON_THE_VOLUME.into(),
        ("reservations", "pids") => "move it under limits; processes cannot be reserved".into(),
        ("limits", "devices") => "move it under reservations; devices cannot be limited".into(),
        _ => {
            let supported = level.supported();
            let all: Vec<&str> = level.keys.iter().map(|key| key.name).collect();
            match nearest(key, &supported).or_else(|| nearest(key, &all)) {
                Some(near) => format!("did you mean '{near}'?"),
                None => format!("supported keys of {}: {}", level.name, supported.join(", ")),
            }
        }
    };
    ("unknown key".into(), Some(hint))
}

/// The closest candidate, if it is close enough to suggest a typo.
pub fn nearest<'a>(written: &str, candidates: &[&'a str]) -> Option<&'a str> {
    // A long string is no typo, and the distance takes quadratic time.
    if written.chars().count() > 40 {
        return None;
    }
    let near = |candidate: &&str| {
        let most = if candidate.len() <= 4 { 1 } else { 2 };
        let steps = distance(&written.to_lowercase(), &candidate.to_lowercase());
        (steps <= most).then_some(steps)
    };
    candidates.iter().filter_map(|c| near(c).map(|steps| (steps, *c))).min().map(|(_, candidate)| candidate)
}

/// The message for a value that is not one of `words`.
pub fn none_of(written: &str, words: &[&str]) -> String {
    let near = nearest(written, words).map(|near| format!("; did you mean {near}?")).unwrap_or_default();
    format!("invalid value '{}'; expected one of {}{near}", shown(written), words.join(", "))
}

/// The optimal string alignment distance: an edit distance in which a transposition is one step.
fn distance(a: &str, b: &str) -> usize {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    let mut rows = vec![vec![0; b.len() + 1]; a.len() + 1];
    for (i, row) in rows.iter_mut().enumerate() {
        row[0] = i;
    }
    rows[0] = (0..=b.len()).collect();
    for i in 1..=a.len() {
        for j in 1..=b.len() {
            let change = usize::from(a[i - 1] != b[j - 1]);
            let mut best = (rows[i - 1][j] + 1).min(rows[i][j - 1] + 1).min(rows[i - 1][j - 1] + change);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                best = best.min(rows[i - 2][j - 2] + 1);
            }
            rows[i][j] = best;
        }
    }
    rows[a.len()][b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion() {
        for (written, meant) in [
            ("imgae", Some("image")),
            ("Image", Some("image")),
            ("comand", Some("command")),
            ("enviroment", Some("environment")),
            ("port", Some("ports")),
            ("xyz", None),
            ("", None),
        ] {
            assert_eq!(nearest(written, &super::super::keys::SERVICE.supported()), meant, "{written}");
        }
    }
}

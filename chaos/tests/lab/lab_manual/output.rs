//! Compares the output that a page shows with that of a real run.

/// The line that stands for omitted output.
const OMISSION: &str = "…";
const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
/// The fewest hexadecimal digits of an ID.
const ID_DIGITS_MIN: usize = 8;

/// Finds a line of its own in `real` for each line of `shown`. Words that differ between runs match each other: IDs,
/// units, and words with a digit, such as times and the names of machines.
///
/// Returns each ID of `shown` with the real one in its place, or else the first line that is missing.
pub fn compare(shown: &str, real: &str) -> Result<Vec<(String, String)>, String> {
    let mut unmatched: Vec<&str> = real.lines().collect();
    let mut pairs = Vec::new();
    for line in shown.lines().filter(|line| line.trim() != OMISSION) {
        let position = unmatched.iter().position(|candidate| shape(candidate) == shape(line));
        let found = unmatched.remove(position.ok_or(line)?);
        pairs.extend(ids(line).map(String::from).zip(ids(found).map(String::from)));
    }
    Ok(pairs)
}

/// The words of a line, with `None` for each that differs between runs.
fn shape(line: &str) -> Vec<Option<&str>> {
    let has_digit = |word: &str| word.contains(|letter: char| letter.is_ascii_digit());
    let varies = |word: &str| has_digit(word) || ids(word).next().is_some() || UNITS.contains(&word);
    let words = line.split_whitespace().map(|word| word.trim_matches([',', '(', ')']));
    let mut shape: Vec<Option<&str>> = words.map(|word| (!varies(word)).then_some(word)).collect();
    // The order of a list, such as that of a mirror's copies, differs too.
    if line.contains(", ") {
        shape.sort();
    }
    shape
}

fn ids(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    words.filter(|word| word.len() >= ID_DIGITS_MIN && word.chars().all(|letter| letter.is_ascii_hexdigit()))
}

#[test]
fn only_the_words_that_vary_may_differ() {
    let shown = "ID  STATE\n…\nsnap-0a1b2c3d  healthy  3 KiB on m1";
    let real = "waiting\nID STATE\nsnap-deadbeef healthy 1.5 MiB on m2\n";
    assert_eq!(compare(shown, real), Ok(vec![("0a1b2c3d".into(), "deadbeef".into())]));
    assert_eq!(compare("m1, m2 (down), m3", "m3, m1, m2 (down)"), Ok(Vec::new()));
    assert_eq!(compare("ID  NAME", real), Err("ID  NAME".into()));
    assert_eq!(compare("m1 up\nm2 up", "m1 up\nm2 down"), Err("m2 up".into()));
}

//! Small files that expand without bound are rejected with one error.

use std::collections::BTreeMap;

use rialto_protocol::compose::{self, Inputs, Options, Problem, ReadError, Source};

struct Files(BTreeMap<&'static str, String>);

impl Inputs for Files {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        Ok(Source { name: path.into(), text: self.0.get(path).ok_or(ReadError::Missing)?.clone() })
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

fn only_error(app: String, others: &[(&'static str, String)]) -> Problem {
    let source = Source { name: "compose.yaml".into(), text: app };
    let files = Files(others.iter().cloned().collect());
    let mut problems = compose::load_files(vec![source], &Options::default(), &files).map(drop).unwrap_err();
    assert_eq!(problems.len(), 1, "{problems:?}");
    problems.remove(0)
}

/// An env file in which the variable `Vn` has 10^n bytes.
fn powers_of_ten(last: usize) -> String {
    (1..=last).fold("V0=x\n".into(), |text, n| format!("{text}V{n}={}\n", format!("${{V{}}}", n - 1).repeat(10)))
}

fn services(count: usize, body: &str) -> String {
    (0..count).fold("services:\n".into(), |text, n| format!("{text}  s{n}: {{image: host, {body}}}\n"))
}

#[test]
fn variables_that_repeat_each_other_are_rejected_at_their_line() {
    for (body, file) in [("", ".env"), ("env_file: a.env", "a.env")] {
        let error = only_error(services(1, body), &[(file, powers_of_ten(12))]);
        assert_eq!((error.file.as_str(), error.line), (file, 9), "{error}");
        assert!(error.message.contains("more than 32 MiB"), "{error}");
    }
}

#[test]
fn every_kind_of_repeated_use_counts() {
    let large = [(".env", powers_of_ten(6)), ("a.env", "#".repeat(200_000)), ("c.txt", "c".repeat(60_000))];
    for app in [
        services(1, &format!("command: '{}'", "$V6 ".repeat(10_000))),
        services(1, &format!("command: '{}'", "${V6:+x}".repeat(10_000))),
        services(1_000, "environment: [V6]"),
        services(1_000, "env_file: a.env"),
        services(1_000, "configs: [c]") + "configs: {c: {file: c.txt}}\n",
    ] {
        let error = only_error(app, &large);
        assert!(error.message.contains("more than 32 MiB"), "{error}");
    }
    let extended = services(1_000, "extends: base") + "  base: {command: $V6}\n";
    assert!(only_error(extended, &large).message.contains("too large in total"));
}

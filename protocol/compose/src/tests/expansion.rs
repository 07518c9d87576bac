//! Tests that small files cannot make the parser produce much.

use std::cell::Cell;

use crate::{Inputs, Options, Problem, ReadError, Source, load_files};

/// Every path holds `file`, and the variable `BIG` has 1 MiB.
#[derive(Default)]
struct Everywhere {
    file: String,
    reads: Cell<usize>,
    lookups: Cell<usize>,
}

impl Inputs for Everywhere {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        if path == ".env" {
            return Err(ReadError::Missing);
        }
        self.reads.set(self.reads.get() + 1);
        Ok(Source { name: path.into(), text: self.file.clone() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.lookups.set(self.lookups.get() + 1);
        (name == "BIG").then(|| "x".repeat(1 << 20))
    }
}

fn errors(text: String, inputs: &Everywhere) -> Vec<Problem> {
    load_files(vec![Source { name: "compose.yaml".into(), text }], &Options::default(), inputs).unwrap_err()
}

fn assert_reports(errors: &[Problem], text: &str) {
    assert!(errors.iter().any(|error| error.message.contains(text)), "{:?}", errors.first());
}

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(|number| line(number) + "\n").collect()
}

#[test]
fn a_long_key_is_refused_before_paths_repeat_it() {
    let text = format!("services:\n  ? {}\n  : {{image: a, b: 1, c: 2}}\n", "s.".repeat(50_000));
    let errors = errors(text, &Everywhere::default());
    assert_eq!(errors.len(), 1);
    assert_reports(&errors, "a key is longer than 1024 characters");
}

#[test]
fn the_aliases_of_all_files_share_one_limit() {
    let file = format!("x-a: &a {}\nx-b: [{}]\nservices: {{}}\n", "y".repeat(100_000), ["*a"; 38].join(","));
    let inputs = Everywhere { file, ..Everywhere::default() };
    let text = format!("include:\n{}", lines(60, |number| format!("- f{number}.yaml")));
    assert_reports(&errors(text, &inputs), "too large in total");
    assert!(inputs.reads.get() < 20, "{}", inputs.reads.get());
}

#[test]
fn no_variable_is_copied_beyond_the_limit() {
    let inputs = Everywhere::default();
    let text = format!("services:\n  s:\n    image: a{}\n", "$BIG".repeat(5_000));
    assert_reports(&errors(text, &inputs), "expand to more than 32 MiB");
    assert!(inputs.lookups.get() < 40, "{}", inputs.lookups.get());
}

#[test]
fn short_variables_count_with_their_memory() {
    let inputs = Everywhere { file: lines(9_000, |number| format!("V{number}=")), ..Everywhere::default() };
    let text = format!("services:\n{}", lines(300, |number| format!("  s{number}: {{image: a, env_file: e}}")));
    assert_reports(&errors(text, &inputs), "expand to more than 32 MiB");
    assert!(inputs.reads.get() < 40, "{}", inputs.reads.get());
}

#[test]
fn a_definition_counts_at_each_use() {
    let volume = "volumes: {v: {driver_opts: {o: bind, device: /$BIG}}}";
    let services = lines(100, |number| format!("  s{number}: {{image: a, volumes: ['v:/data:nocopy']}}"));
    assert_reports(&errors(format!("{volume}\nservices:\n{services}"), &Everywhere::default()), "more than 32 MiB");
}

#[test]
fn too_many_services_are_not_read() {
    let text = format!("services:\n{}", lines(1_001, |number| format!("  s{number}: {{unknown: 1}}")));
    let errors = errors(text, &Everywhere::default());
    assert_eq!(errors.len(), 1);
    assert_reports(&errors, "1 to 1000 services");
}

#[test]
fn an_error_does_not_repeat_a_long_value() {
    let inputs = Everywhere { file: "A=${UNSET:?$BIG}\n".into(), ..Everywhere::default() };
    let errors = errors("services: {s: {image: a, env_file: e}}".into(), &inputs);
    assert_reports(&errors, "the required variable UNSET");
    assert!(errors.iter().all(|error| error.message.len() < 5_000));
}

//! Mutated files either parse or fail with a line and column. They never cause a panic.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rialto_protocol::compose::{self, Inputs, Options, PROBLEMS_MAX, ReadError, Source};

const SEEDS: [&str; 3] = [
    "name: shop\nx-a: &a {environment: {A: '${X:-1}'}}\nservices:\n  web:\n    <<: *a\n    image: web:1\n    command: sh -c 'echo $$PORT'\n    ports: [80, '8080-8082:80-82/udp', {target: 443, published: 8443, name: https}]\n    env_file: [a.env, {path: b, required: false}]\n    extends: {service: base, file: other.yaml}\n    deploy:\n      replicas: 3\n      resources: {limits: {cpus: '0.5', memory: 128m}, reservations: {memory: 64m}}\n      placement: {constraints: [node.labels.a == b]}\n    healthcheck: {test: [CMD, x], interval: 5s}\n  base:\n    image: host\n    profiles: [debug]\n    networks: {near: }\nnetworks: {near: {external: true}}\n",
    "include: [other.yaml, {path: [a.env]}]\nservices:\n  db:\n    image: host\n    build: {context: .}\n    user: \"5:5\"\n    ulimits: {nofile: {soft: 1, hard: 2}}\n    logging: {driver: x}\n    tmpfs: /run:size=1m\n    x-rialto: {priority: 5, health: 'tcp://:80', lost_after: 5s}\n",
    "{\"services\": {\"a\": {\"image\": \"host\", \"extends\": \"b\"}, \"b\": {\"image\": \"x\", \"extends\": \"a\"}}}\n",
];

const WORDS: [&str; 32] = [
    "services:",
    "image: ",
    "\n",
    "\n  ",
    "\t",
    ": ",
    "- ",
    "[",
    "]",
    "{",
    "}",
    "&a ",
    "*a",
    "<<: *a",
    "!reset ",
    "!override ",
    "${X:-",
    "}",
    "$",
    "$$",
    "'",
    "\"",
    "#",
    "|\n",
    "\u{0}",
    "é",
    "null",
    "-1",
    "99999999999999999999",
    "1e999",
    "---\n",
    "? ",
];

/// Replacement values for keys.
const VALUES: [&str; 24] = [
    "0",
    "-1",
    "1",
    "3",
    "1e9",
    "1.5",
    "99999999999999999999",
    "true",
    "null",
    "~",
    "''",
    "[]",
    "{}",
    "host",
    "a:b",
    "5s",
    "128m",
    "'${X}'",
    "'${NO:-1}'",
    "'a b'",
    "[a, b]",
    "{a: b}",
    "é",
    "*a",
];

/// The content of a referenced file.
const OTHER: &str = "services:\n  base:\n    image: host\n    environment: [B=2]\n";

/// The built-in files, and the corpus if it is present.
fn seeds() -> Vec<String> {
    let directory = super::corpus().and_then(|directory| std::fs::read_dir(directory).ok());
    let mut paths: Vec<_> = directory.into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let others = paths.iter().filter(|path| path.extension().is_some_and(|kind| kind == "yaml" || kind == "yml"));
    SEEDS.map(str::to_string).into_iter().chain(others.filter_map(|path| std::fs::read_to_string(path).ok())).collect()
}

/// The files that the app file refers to, one of which may be mutated too.
struct ReferencedFiles<'a>(&'a str);

impl Inputs for ReferencedFiles<'_> {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        let text = match path {
            ".env" => "X=1\nY='two'\n",
            "other.yaml" => self.0,
            "a.env" | "b" => "A=1\nB=\"$A\"\n",
            _ => return Err(ReadError::Missing),
        };
        Ok(Source { name: path.into(), text: text.into() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        (name == "X").then(|| "x".repeat(100))
    }
}

/// A seeded xorshift64* generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, most: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % most.max(1)
    }
}

fn damaged(seeds: &[String], rng: &mut Rng) -> String {
    let mut text = seeds[rng.below(seeds.len())].clone();
    if rng.below(2) == 0 {
        return misled(text, seeds, rng);
    }
    // Most files get few mutations, because an error in the first line leaves the rest untested.
    let most = [1, 1, 3, 6][rng.below(4)];
    for _ in 0..=rng.below(most) {
        let places: Vec<usize> = text.char_indices().map(|(at, _)| at).chain([text.len()]).collect();
        let from = places[rng.below(places.len())];
        match rng.below(6) {
            0 => text.insert_str(from, WORDS[rng.below(WORDS.len())]),
            1 => {
                let to = places[rng.below(places.len())];
                text.replace_range(from.min(to)..from.max(to), "");
            }
            2 => {
                let to = (from + 1 + rng.below(4)).min(text.len());
                if text.is_char_boundary(to) {
                    text.replace_range(from..to, WORDS[rng.below(WORDS.len())]);
                }
            }
            3 => {
                let lines: Vec<&str> = text.lines().collect();
                if lines.len() > 1 {
                    let (one, other) = (rng.below(lines.len()), rng.below(lines.len()));
                    let mut lines = lines.clone();
                    lines.swap(one, other);
                    text = lines.join("\n");
                }
            }
            4 => {
                let other = &seeds[rng.below(seeds.len())];
                let line = other.lines().nth(rng.below(other.lines().count())).unwrap_or_default();
                text.insert_str(from, &format!("\n{line}\n"));
            }
            _ => text.insert_str(from, &text[..from].chars().rev().take(200).collect::<String>()),
        }
        text.truncate((0..=text.len().min(4_000)).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0));
    }
    text
}

/// Mutates keys and values while keeping the YAML mostly well-formed.
fn misled(text: String, seeds: &[String], rng: &mut Rng) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_string).collect();
    for _ in 0..=rng.below(3) {
        if lines.is_empty() {
            break;
        }
        let at = rng.below(lines.len());
        match rng.below(3) {
            0 => drop(lines.remove(at)),
            1 => {
                if let Some((key, _)) = lines[at].split_once(": ") {
                    lines[at] = format!("{key}: {}", VALUES[rng.below(VALUES.len())]);
                }
            }
            _ => {
                let other: Vec<&str> = seeds[rng.below(seeds.len())].lines().collect();
                let depth = lines[at].len() - lines[at].trim_start().len();
                let line = other[rng.below(other.len())].trim_start();
                lines.insert(at + 1, format!("{}{line}", " ".repeat(depth)));
            }
        }
    }
    lines.join("\n")
}

/// Runs 1,500 files by default. `RIALTO_MUTATIONS` sets the count, and `RIALTO_SEED` the seed.
#[test]
fn no_damage_makes_the_reader_panic() {
    let number = |name: &str, usual: u64| std::env::var(name).ok().and_then(|n| n.parse().ok()).unwrap_or(usual);
    let (count, seed) = (number("RIALTO_MUTATIONS", 1_500), number("RIALTO_SEED", 4711));
    println!("seed {seed}");
    let (seeds, mut rng) = (seeds(), Rng(seed.max(1)));
    let (mut read, mut refused) = (0u64, 0u64);
    for _ in 0..count {
        let text = damaged(&seeds, &mut rng);
        let other = if rng.below(2) == 0 { OTHER.to_string() } else { damaged(&seeds, &mut rng) };
        let files = vec![Source { name: "f".into(), text: text.clone() }];
        let options = Options { profiles: vec!["*".into()], ..Options::default() };
        let outcome = catch_unwind(AssertUnwindSafe(|| compose::load_files(files, &options, &ReferencedFiles(&other))));
        match outcome.unwrap_or_else(|_| panic!("this file makes it panic:\n{text}\nbeside:\n{other}")) {
            Ok(app) => {
                assert!(!app.spec.services.is_empty(), "{text}");
                read += 1;
            }
            Err(problems) => {
                assert!((1..=PROBLEMS_MAX).contains(&problems.len()), "{text}");
                assert!(problems.iter().all(|problem| problem.line > 0 && problem.column > 0), "{text}");
                refused += 1;
            }
        }
    }
    println!("{read} read, {refused} refused, 0 panics");
    assert!(
        count < 1_000 || read > count / 50 && refused > count / 50,
        "{read} read and {refused} refused show little"
    );
}

//! Finds the loops that the daemon starts outside the runner.
//!
//! The search reads formatted source text. A task or a thread loops if the argument of its `spawn` contains a loop, or
//! names a function or a variable that does. `loops.txt` lists those that are no background work, with the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Source text by path, without comments and tests.
type Sources = BTreeMap<String, String>;

/// Calls of these mostly go to the standard library or to tokio.
const COMMON_NAMES: [&str; 9] = ["clone", "drop", "get", "insert", "lock", "new", "read", "remove", "send"];

fn read_sources(root: &Path, directory: &str, sources: &mut Sources) {
    for entry in fs::read_dir(root.join(directory)).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{directory}/{name}");
        if name.contains("tests") || name == "node_modules" {
            continue;
        } else if entry.file_type().unwrap().is_dir() {
            read_sources(root, &path, sources);
        } else if name.ends_with(".rs") {
            let text = fs::read_to_string(entry.path()).unwrap();
            let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
            let code: Vec<_> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
            sources.insert(path, code.join("\n"));
        }
    }
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Each name, with the text before and after it.
fn names(text: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    text.split(|character| !is_in_name(character)).filter(|name| !name.is_empty()).map(move |name| {
        let start = name.as_ptr() as usize - text.as_ptr() as usize;
        (&text[..start], name, &text[start + name.len()..])
    })
}

/// The text up to the first of `ends` that is outside all brackets.
fn up_to<'a>(text: &'a str, ends: &str) -> &'a str {
    let mut depth = 0;
    for (index, character) in text.char_indices() {
        depth += i32::from("([{".contains(character)) - i32::from(")]}".contains(character));
        if depth <= 0 && ends.contains(character) {
            return &text[..index];
        }
    }
    text
}

/// The file and the text of the functions of each name.
type Functions<'a> = BTreeMap<&'a str, Vec<(&'a str, &'a str)>>;

fn functions(sources: &Sources) -> Functions<'_> {
    let mut functions = Functions::new();
    for (path, text) in sources {
        for (_, name, after) in names(text).filter(|(before, _, _)| before.ends_with("fn ")) {
            functions.entry(name).or_default().push((path, up_to(after, "};")));
        }
    }
    functions
}

/// Whether `code` loops. It follows calls within its file, and with `may_leave` one call to another file.
fn reaches_loop(functions: &Functions, path: &str, code: &str, depth: u32, may_leave: bool) -> bool {
    let has_loop = names(code).any(|(_, name, _)| name == "loop" || name == "while");
    if has_loop || depth == 0 {
        return has_loop;
    }
    let own_crate = format!("{}/src/", path.split("/src/").next().unwrap());
    let mut calls = names(code).filter(|(_, name, after)| after.starts_with('(') && !COMMON_NAMES.contains(name));
    calls.any(|(before, name, _)| {
        let all = functions.get(name).map_or(&[][..], Vec::as_slice);
        let module = before.strip_suffix("::").and_then(|before| before.rsplit(|one| !is_in_name(one)).next());
        // The narrowest of these that defines the function is meant.
        let scopes = [module.map(|module| format!("/{module}")), Some(path.into()), Some(own_crate.clone())];
        let scope = scopes.into_iter().flatten().find(|scope| all.iter().any(|(file, _)| file.contains(scope)));
        let mut meant =
            all.iter().filter(|(file, _)| scope.as_ref().map_or(all.len() == 1, |scope| file.contains(scope)));
        meant.any(|(file, body)| {
            (may_leave || *file == path) && reaches_loop(functions, file, body, depth - 1, may_leave && *file == path)
        })
    })
}

/// The file and the function of each call that starts a loop.
fn spawned_loops(sources: &Sources) -> Vec<String> {
    let functions = functions(sources);
    let mut found = Vec::new();
    for (path, text) in sources {
        for (before, name, after) in names(text) {
            // A blocking or scoped task is awaited by its caller.
            let is_spawn = name.starts_with("spawn") && !["spawn_blocking", "spawn_scoped"].contains(&name);
            if !is_spawn || !after.starts_with('(') || before.ends_with("fn ") || before.ends_with("scope.") {
                continue;
            }
            let caller = before.rsplit("fn ").next().unwrap();
            let argument = up_to(after, ")");
            let variables = names(argument).filter_map(|(_, name, _)| caller.rsplit_once(&format!("let {name} =")));
            let mut parts = variables.map(|(_, rest)| up_to(rest, ";")).chain([argument]);
            if parts.any(|code| reaches_loop(&functions, path, code, 3, true)) {
                found.push(format!("{path} {}", names(caller).next().unwrap().1));
            }
        }
    }
    found
}

fn daemon() -> Sources {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut sources = Sources::new();
    read_sources(&root, "node", &mut sources);
    read_sources(&root, "rialtod", &mut sources);
    read_sources(&root, "locks/service", &mut sources);
    sources.retain(|path, _| !path.starts_with("node/runner/"));
    sources
}

#[test]
fn the_daemon_starts_no_endless_loop_outside_the_runner() {
    let mut found = spawned_loops(&daemon());
    let mut outdated = Vec::new();
    for line in include_str!("loops.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(prefix) = line.strip_suffix('*') {
            found.retain(|place| !place.starts_with(prefix));
        } else if let Some(index) = found.iter().position(|place| place == line) {
            found.remove(index);
        } else {
            outdated.push(line);
        }
    }
    assert!(found.is_empty(), "start these with the runner, or explain them in loops.txt:\n{}", found.join("\n"));
    assert!(outdated.is_empty(), "remove these from loops.txt:\n{}", outdated.join("\n"));
}

#[test]
fn the_search_finds_each_way_to_start_a_loop() {
    let callers = "
        fn inline() { tokio::spawn(async move { loop { tick().await } }); }
        fn elsewhere() { background::spawn(closing.run_until_cancelled_owned(monitor::watch(data))); }
        fn variable() { let work = move || while is_open() { tick() }; Builder::new().spawn(work); }
        fn indirect() { tasks.spawn(serve()); }
        async fn serve() { monitor::watch(data).await }
        fn once() { loop { background::spawn(monitor::measure()); } }";
    let monitor = "async fn measure() { tick().await } async fn watch(data: Data) { loop { measure().await } }";
    let sources = [("a/src/lib.rs".into(), callers.into()), ("a/src/monitor.rs".into(), monitor.into())].into();
    let expected = ["inline", "elsewhere", "variable", "indirect"].map(|name| format!("a/src/lib.rs {name}"));
    assert_eq!(BTreeSet::from_iter(spawned_loops(&sources)), expected.into());
}

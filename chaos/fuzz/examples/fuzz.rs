//! The fuzzer's main program. `scripts/fuzz` builds it with libFuzzer and runs it.
//!
//! Without arguments it lists the targets. `fuzz TARGET CORPUS [FLAG...]` adds the target's seeds to the directory
//! `CORPUS` and starts libFuzzer. If `CORPUS` is a file, libFuzzer replays it.

#![allow(unexpected_cfgs)]

use std::path::Path;
use std::process::ExitCode;

use rialto_fuzz::{TARGETS, Target};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    let [program, name, corpus, flags @ ..] = &args[..] else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        return ExitCode::SUCCESS;
    };
    let Some(target) = TARGETS.into_iter().find(|target| target.name == name) else {
        eprintln!("fuzz: unknown target {name}; run without arguments for a list");
        return ExitCode::FAILURE;
    };
    if Path::new(corpus).is_dir() {
        for (number, seed) in (target.seeds)().into_iter().enumerate() {
            std::fs::write(format!("{corpus}/seed-{number}"), seed).expect("the corpus is writable");
        }
    }
    run(target, [program, corpus].into_iter().chain(flags).collect())
}

#[cfg(not(fuzzing))]
fn run(_: Target, _: Vec<&String>) -> ExitCode {
    eprintln!("fuzz: this build has no coverage instrumentation; use scripts/fuzz");
    ExitCode::FAILURE
}

#[cfg(fuzzing)]
fn run(target: Target, args: Vec<&String>) -> ExitCode {
    use std::ffi::{CString, c_char, c_int};
    use std::sync::OnceLock;

    static TARGET: OnceLock<Target> = OnceLock::new();

    unsafe extern "C" {
        fn LLVMFuzzerRunDriver(
            argc: *mut c_int,
            argv: *mut *mut *mut c_char,
            callback: extern "C" fn(*const u8, usize) -> c_int,
        ) -> c_int;
    }

    // A panic cannot unwind out of this function. It aborts the process, and libFuzzer then saves the input.
    extern "C" fn check(data: *const u8, size: usize) -> c_int {
        // SAFETY: libFuzzer passes `size` readable bytes.
        let input = if size == 0 { &[][..] } else { unsafe { std::slice::from_raw_parts(data, size) } };
        (TARGET.wait().check)(input);
        0
    }

    TARGET.get_or_init(|| target);
    let argument = |text: &&String| CString::new(text.as_str()).expect("an argument has no NUL").into_raw();
    let mut pointers: Vec<*mut c_char> = args.iter().map(argument).chain([std::ptr::null_mut()]).collect();
    let (mut argc, mut argv) = (args.len() as c_int, pointers.as_mut_ptr());
    // SAFETY: `argv` holds `argc` C strings and a null pointer, and they outlive the call.
    match unsafe { LLVMFuzzerRunDriver(&mut argc, &mut argv, check) } {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

"""Generates the compile checks of a small crate, and compiles them against changed versions of it."""

import os
import subprocess

import pytest

import earlier_pins
import rustdoc
from signatures import generate

SAMPLE = """
#[derive(Clone)] pub struct Closed { pub name: String }
#[non_exhaustive] pub struct Open { pub size: u8 }
pub struct Other;
pub enum Choice { One, Two { count: u8 } }
pub enum Level { Low, High }
#[non_exhaustive] pub enum Cause { Room, Unknown }
pub const LIMIT: u8 = 1;
pub async fn wait(name: &str) {}
impl Closed { pub fn get(&self, key: &str) -> &str { &self.name } }
pub trait Port: Send { fn send(&self, byte: u8); fn flush(&self) {} }
pub trait Topic { const NAME: &'static str; const MAX: u32 = 1; }
pub trait Unwrap<T>: Sized { fn unwrap(self) -> Option<T>; }
pub use Closed as Former;
"""


@pytest.fixture(scope="module")
def errors(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sample")
    library = ["sample.rs", "--edition=2024", "--crate-type=lib"]
    (directory / "sample.rs").write_text(SAMPLE)
    crate = rustdoc.run(library, directory, dict(os.environ))
    (directory / "checks.rs").write_text(generate("sample", {"sample": crate}, ["sample"], {}))

    def compile_against(old, new):
        assert old in SAMPLE
        (directory / "sample.rs").write_text(SAMPLE.replace(old, new))
        rustc = ["rustc", "--emit=metadata", "-Awarnings"]
        subprocess.run([*rustc, *library], cwd=directory, check=True)
        checks = [*rustc, "checks.rs", *library[1:], "--extern=sample=libsample.rmeta"]
        return subprocess.run(checks, cwd=directory, capture_output=True, text=True).stderr

    return compile_against


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("pub size: u8", "pub size: u8, pub more: u8"),
        ("Room, Unknown", "Room, Unknown, Relay"),
        ("Room, Unknown", "Room, Relay = 2, Unknown = 1"),
        ("fn flush(&self) {}", "fn flush(&self) {} fn close(&self) {}"),
        ("pub use Closed as Former", "#[doc(hidden)] pub use Closed as Former"),
        ("pub struct Other;", "mod moved { pub struct Renamed; } pub use moved::Renamed as Other;"),
    ],
)
def test_a_compatible_change_compiles(errors, old, new):
    assert errors(old, new) == ""


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("pub name: String", "pub name: String, pub more: u8", "E0027"),
        ("pub name: String", "pub name: String, more: u8", "inaccessible fields"),
        ("pub name: String", "pub name: Box<String>", "E0308"),
        ("#[derive(Clone)]", "#[derive(Clone)] #[non_exhaustive]", "E0638"),
        ("#[derive(Clone)]", "", "E0277"),
        ("pub size: u8", "pub size: u8, shared: std::rc::Rc<u8>", "E0277"),
        ("pub struct Other;", "pub struct Other {}", "E0423"),
        ("One,", "One, Three,", "E0004"),
        ("count: u8", "count: u8, more: u8", "E0027"),
        ("Low, High", "High, Low", "E0080"),
        ("Room, Unknown", "Room, Relay, Unknown", "E0080"),
        ("LIMIT: u8", "LIMIT: u16", "E0308"),
        ("wait(name: &str)", "wait(name: &'static str)", "E0521"),
        ("&str) {}", "&str) { let held = std::rc::Rc::new(1); async {}.await; }", "cannot be sent"),
        ("(&self, key: &str) -> &str", "<'a>(&'a self, key: &'a str) -> &'a str", "E0621"),
        ("fn flush(&self) {}", "fn flush(&self);", "E0046"),
        ("fn flush(&self) {}", "", "E0407"),
        ("byte: u8", "byte: u16", "E0053"),
        ("Port: Send", "Port: Send + Sync", "E0277"),
        ("-> Option<T>", "-> Vec<T>", "E0053"),
        ("MAX: u32", "MAX: u64", "E0326"),
        ("MAX: u32 = 1", "MAX: u32", "E0046"),
        ("pub struct Other;", "", "E0432"),
        ("pub async fn wait", "async fn wait", "E0603"),
        ("pub fn get(&self, key: &str) -> &str { &self.name }", "", "E0599"),
        ("pub size: u8", "", "E0026"),
        ("One,", "", "E0599"),
        ("pub use Closed as Former", "pub use Other as Former", "ambiguous"),
        ("pub use Closed as Former;", "", "E0432"),
    ],
)
def test_a_breaking_change_does_not_compile(errors, old, new, error):
    assert error in errors(old, new)


def test_the_items_of_a_module_from_another_crate_are_pinned_under_both_paths(tmp_path):
    flags = ["--edition=2024", "--crate-type=lib"]
    (tmp_path / "low.rs").write_text("pub mod model { pub struct Moved; }")
    (tmp_path / "top.rs").write_text("pub use low::model;")
    subprocess.run(["rustc", "--emit=metadata", "low.rs", *flags], cwd=tmp_path, check=True)
    crates = {
        "low": rustdoc.run(["low.rs", *flags], tmp_path, dict(os.environ)),
        "top": rustdoc.run(["top.rs", *flags, "--extern=low=liblow.rmeta"], tmp_path, dict(os.environ)),
    }
    assert "pin!(low::model::Moved = top::model::Moved {" in generate("sample", crates, crates, {})

    only_top = generate("sample", crates, ["top"], {})
    assert "pin!(top::model::Moved {" in only_top
    assert "low::" not in only_top


def pins(directory, source, earlier=""):
    (directory / "sample.rs").write_text(source)
    crate = rustdoc.run(["sample.rs", "--edition=2024", "--crate-type=lib"], directory, dict(os.environ))
    return generate("sample", {"sample": crate}, ["sample"], earlier_pins.read([earlier]))


def test_hidden_items_are_not_pinned(tmp_path):
    source = """
        #[doc(hidden)] pub struct SecretType;
        #[doc(hidden)] pub mod secret_module { pub struct Inner; }
        #[doc(hidden)] pub use Shown as SecretAlias;
        pub use SecretType as SecretReexport;
        pub struct Shown { pub size: u8, #[doc(hidden)] pub secret_field: u8 }
        impl Shown { #[doc(hidden)] pub fn secret_method() {} pub fn leak() -> SecretType { SecretType } }
        #[doc(hidden)] impl Shown { pub fn secret_block() {} }
        pub enum Level { Low, #[doc(hidden)] SecretVariant, High }
        pub trait Port { fn send(&self); #[doc(hidden)] fn secret_default(&self) {} }
    """
    generated = pins(tmp_path, source)

    assert "secret" not in generated.lower()
    assert all(shown in generated for shown in ["It { size, .. }", "It::leak()", "It::High as i128 == 2", "fn send("])


def test_a_release_pins_only_what_it_adds(tmp_path):
    first = pins(tmp_path, SAMPLE)
    assert earlier_pins.read([pins(tmp_path, SAMPLE, first)]) == {}

    additions = "impl Closed { pub fn clear(&mut self) {} } pub use Other as Alias; pub struct New;"
    added = earlier_pins.read([pins(tmp_path, SAMPLE + additions, first)])

    assert added.keys() == {"sample::Closed", "sample::Other", "sample::Alias", "sample::New"}
    assert added["sample::Closed"] == {"fn clear_(a0: &mut It) { It::clear(a0); }"}
    assert added["sample::Alias"] == set()

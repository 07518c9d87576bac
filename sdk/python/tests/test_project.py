"""Projects, packages and requirements files that are sent to workers. These tests need no cluster."""

import importlib
import os
import random
import stat
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import rialto
from rialto import _project, _scratch
from rialto.executor import _requirements
from test_pip import build_wheel

PACKAGE = """
def data_file():
    from importlib import resources
    return resources.files(__name__).joinpath("one.txt").read_text()
def subdirectory():
    from .steps import clean
    return clean.ONE
def child():
    import concurrent.futures, multiprocessing
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(data_file).result()
def program():
    import subprocess, sys
    return subprocess.check_output([sys.executable, "-m", __name__], cwd="/", text=True)
"""
SAMPLE = {"__init__.py": PACKAGE, "__main__.py": "print(end='1')", "one.txt": "1", "steps/clean.py": "ONE = '1'"}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def sent(root):
    return {entry.path for entry in _project.read_project(root) if not stat.S_ISDIR(entry.mode)}


@pytest.fixture
def sample(tmp_path, monkeypatch):
    write(tmp_path / "src/sample", SAMPLE)
    monkeypatch.syspath_prepend(tmp_path / "src")
    yield importlib.import_module("sample")
    del sys.modules["sample"]


@pytest.mark.parametrize("way", ["modules", "project"])
def test_a_package_works_as_it_does_locally(peer, sample, tmp_path, way):
    with peer.executor(**{way: [sample] if way == "modules" else tmp_path}) as pool:
        (tmp_path / "src").rename(tmp_path / "moved")
        calls = [sample.data_file, sample.subdirectory, sample.child, sample.program]
        assert [pool.submit(call).result() for call in calls] == ["1"] * 4


def test_a_package_keeps_what_git_ignores_and_what_it_links_to(sample, tmp_path):
    root = write(tmp_path / "src/sample", {".gitignore": "one.txt", ".rialtoignore": "steps", "__pycache__/a": ""})
    (root / "linked").symlink_to(write(tmp_path / "outside", {"two.txt": "2"}))
    (root / "loop").symlink_to(".")
    (root / "dangling").symlink_to("absent")
    paths = {entry.path for entry in _project.read_package(root)} - {".gitignore", ".rialtoignore"}
    assert paths == {"__init__.py", "__main__.py", "one.txt", "linked", "linked/two.txt"}


def test_a_large_or_zipped_package_is_sent_as_source(peer, sample, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(_project, "PACKAGE_BYTES_MAX", 10)
    with zipfile.ZipFile(tmp_path / "archive.zip", "w") as archive:
        archive.writestr("zipped/__init__.py", "")
    monkeypatch.syspath_prepend(tmp_path / "archive.zip")

    with peer.executor(modules=[sample, "zipped"]) as pool:
        assert pool.submit(eval, "__import__('sample').__name__ + __import__('zipped').__name__", {}).result()
    assert "sample without its data files" in caplog.text


def test_calls_run_in_a_copy_of_the_project_also_after_a_crash(peer, tmp_path):
    write(tmp_path, {"run": "#!/bin/sh\ncat link", "data/a": "1", "secret": "", ".gitignore": "secret"})
    (tmp_path / "run").chmod(0o755)
    (tmp_path / "link").symlink_to("data/a")
    (tmp_path / "empty").mkdir()

    with peer.executor(project=tmp_path) as pool:
        assert isinstance(pool.submit(os._exit, 1).exception(), rialto.WorkerLost)
        assert pool.submit(subprocess.check_output, "./run").result() == b"1"
        assert set(pool.submit(os.listdir).result()) == {".gitignore", "data", "empty", "link", "run"}
    assert len(list(Path(peer.directory.name).glob("rialto-mock*"))) == 1


def test_a_worker_never_holds_a_large_file_in_memory(peer, tmp_path):
    data = os.urandom((64 << 20) + 1)
    (tmp_path / "large").write_bytes(data)
    (tmp_path / "empty").touch()

    with peer.executor(project=tmp_path) as pool:
        status = pool.submit(Path("/proc/self/status").read_text).result()
        copy = Path(pool.submit(os.getcwd).result())
        assert [(copy / name).read_bytes() for name in ["large", "empty"]] == [data, b""]
    peak_kib = int(status.partition("VmHWM:")[2].split()[0])
    assert peak_kib << 10 < len(data)


def test_which_ignore_file_counts(tmp_path):
    always = {".git/HEAD": "", "a/.git": "", "env/pyvenv.cfg": "", "env/lib": ""}
    files = {"x": "", "y": "", "a/x": "", "a/y": "", "a/z": "", "b/y": "", "b/z": ""}
    write(tmp_path, {**always, **files, ".gitignore": "x\n!.git\n!env", "a/.gitignore": "y", "b/.gitignore": "y"})
    write(tmp_path, {"a/.rialtoignore": "z\n!x"})
    assert sent(tmp_path) & {*files, *always} == {"y", "a/x", "a/y", "b/z"}

    write(tmp_path, {".rialtoignore": "/y"})
    assert sent(tmp_path) & {*files, *always} == {"x", "a/x", "a/y", "b/y", "b/z"}


def test_patterns_match_as_in_git(tmp_path):
    directories = ["", "a/", "a/b/", "a/b/a/", "b/", "ab/a/"]
    names = ["x", "a.py", "b.py", "ba", "#a", "!a", "x ", "*", "[a]", "-", "]", "é", "1"]
    write(tmp_path, {directory + name: "" for directory in directories for name in names})
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", "init", "-q", "--template="], cwd=tmp_path, env=environment, check=True)

    words = ["a", "b", "x", "*", "**", "***", "*.py", "?", "??", "a*", "*a", "[ab]", "[!a]*", "[^b-x]", "[]]", "[a-]"]
    words += ["[a", "[[:digit:]]", r"\#a", "#a", r"\!a", "x ", r"x\ ", r"\*", r"\[a]", "x\\", "é", "[x-a]", "[!]", ""]
    chance = random.Random(1)

    def line():
        path = "/".join(chance.choice(chance.choice([words, words[:5]])) for _ in range(chance.choice([1, 1, 2, 3])))
        return chance.choice(["", "", "!", "/", "!/"]) + path + chance.choice(["", "", "", "/", "\r"])

    for _ in range(200):
        rules = {name: "\n".join(line() for _ in range(3)) for name in [".gitignore", "a/.gitignore"]}
        write(tmp_path, rules)
        listing = ["git", "ls-files", "-z", "--others", "--exclude-per-directory=.gitignore"]
        listed = subprocess.check_output(listing, cwd=tmp_path, env=environment)
        assert sent(tmp_path) == set(os.fsdecode(listed).split("\0")[:-1]), rules


def test_a_project_that_cannot_be_sent_is_refused(tmp_path, monkeypatch):
    root = write(tmp_path / "project", {"big": "x" * 100})
    with pytest.raises(ValueError, match="not a directory"):
        sent(root / "absent")

    for target in [root / "big", "..", "../project/big"]:
        (root / "link").symlink_to(target)
        with pytest.raises(ValueError, match=r"'link'.*\.rialtoignore"):
            sent(root)
        (root / "link").unlink()

    os.mkfifo(root / "pipe")
    assert sent(root) == {"big"}
    monkeypatch.setattr(_project, "PROJECT_BYTES_MAX", 99)
    with pytest.raises(ValueError, match=r"'big'.*\.rialtoignore"):
        sent(root)


def test_workers_install_what_local_requirements_files_list(peer, tmp_path, monkeypatch):
    links = write(tmp_path / "links", {"index": ""})
    build_wheel(links, "listed")
    build_wheel(links, "shadowed")
    files = {
        "requirements.txt": "# all\n-r more/base.txt  # nested\nshadowed",
        "more/base.txt": "-c pins.txt\nlisted \\\n==1.0\n./near-1.0-py3-none-any.whl ; python_version > '3'",
        "more/pins.txt": "listed<2",
        "code/shadowed.py": "NAME = 'mine'",
    }
    monkeypatch.chdir(write(tmp_path / "project", files))
    build_wheel(Path(), "near")

    with peer.executor(project="code", pip=["--no-index", f"-f {links}", "-r requirements.txt"]) as pool:
        names = pool.submit(eval, "[__import__(name).NAME for name in ['listed', 'near', 'shadowed']]", {})
        assert names.result() == ["listed", "near", "mine"]


def test_the_key_follows_the_files_that_pip_reads(tmp_path, monkeypatch):
    monkeypatch.setattr(_requirements, "_local_settings", dict)
    monkeypatch.chdir(write(tmp_path, {"a.txt": "-r b.txt", "b.txt": "one\n-r a.txt"}))

    def key(*pip, project=None):
        return _requirements.read(pip, {}, project).key

    first = key("-r a.txt")
    assert first == key("-r", "a.txt") == key("-ra.txt") == key("a.txt") == key("-r a.txt", project="1")
    assert _requirements.read(["-r /in/the/image.txt"], {}).arguments == ["-r", "/in/the/image.txt"]

    write(tmp_path, {"b.txt": "two"})
    assert key("-r a.txt") != first
    write(tmp_path, {"b.txt": "-e ."})
    assert key("-r a.txt", project="1") != key("-r a.txt", project="2")
    assert key("-r in-project.txt", project="1") != key("-r in-project.txt", project="2")


def test_only_the_image_host_gets_a_volume_for_temporary_files():
    def volumes(image, **container):
        template = _scratch.on_disk(rialto.service(image, spec={"container": container}))
        return template["container"].get("mounts", {}).get("volumes")

    assert volumes("host", mounts={"volumes": [{"path": "/data"}]}) == [{"path": "/data"}, {"path": "/tmp"}]
    assert volumes("host", mounts={"volumes": [{"path": "/tmp"}]}) == [{"path": "/tmp"}]
    assert volumes("host", tmpfs=[{"path": "/tmp"}]) is None
    assert volumes("dask:1") is None

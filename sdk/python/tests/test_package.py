"""The package's version and licence, and its installation from a git URL. These tests need no cluster."""

import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

import rialto

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def source(tmp_path):
    return shutil.copytree(ROOT / "sdk/python", tmp_path / "repository/sdk/python")


def test_the_version_is_that_of_the_programs():
    assert re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1] == rialto.__version__


def test_the_wheel_and_the_sdist_have_the_licence(source, tmp_path):
    build = "import sys; from flit_core import buildapi as b; b.build_wheel(sys.argv[1]); b.build_sdist(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=source, check=True)
    name, licence = f"rialto-{rialto.__version__}", (ROOT / "LICENSE").read_bytes()
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel, tarfile.open(tmp_path / f"{name}.tar.gz") as sdist:
        assert wheel.read(f"{name}.dist-info/licenses/LICENSE") == licence
        assert b"License-Expression: Apache-2.0" in wheel.read(f"{name}.dist-info/METADATA")
        assert sdist.extractfile(f"{name}/LICENSE").read() == licence


def test_the_manuals_command_installs_from_git(source, tmp_path):
    repository, target = source.parents[1], tmp_path / "installed"
    git = ["git", "-C", repository, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in [["init", "-q"], ["add", "."], ["commit", "-qm", "Add the SDK"]]:
        subprocess.run([*git, *command], check=True)
    requirement = re.search(r'pip install "(rialto @ git\+URL.*?)"', (ROOT / "docs/programs/python.md").read_text())[1]
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation", "--no-deps", "--no-cache-dir"]
    subprocess.run([*pip, "--target", target, requirement.replace("URL", f"file://localhost{repository}")], check=True)
    show = [sys.executable, "-c", "import rialto; print(rialto.__version__, rialto.__file__)"]
    shown = subprocess.run(show, cwd=target, capture_output=True, text=True, check=True).stdout
    assert shown.split() == [rialto.__version__, str(target / "rialto/__init__.py")]

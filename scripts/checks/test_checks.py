"""Tests the release check's runner with small shell commands as parts."""

import itertools
import subprocess
import sys
from unittest.mock import Mock

import pytest

import guard
import parts
import runner
import soak
from runner import Part
from verify import SourcesChanged, Verification, hash_sources


def verify(directory, sources="one", again=False, **commands):
    """Runs the commands as parts, of which `user` needs `base`. Returns the parts that ran, and all verdicts."""
    ran = directory / "ran"
    ran.write_text("")
    table = [
        Part(name, f"echo {name} >>{ran}; {command}", ("base",) if name == "user" else ())
        for name, command in commands.items()
    ]
    verification = Verification(table, directory, lambda: sources)
    verification.resume(list(commands), again)
    return ran.read_text().split(), [verification.stored(name)[0].verdict for name in commands]


def test_a_run_continues_after_a_failure_and_the_next_one_repeats_only_that_part(tmp_path):
    assert verify(tmp_path, a="false | true", b="true") == (["a", "b"], ["FAILED", "passed"])
    assert verify(tmp_path, a="true", b="true") == (["a"], ["passed", "passed"])


def test_a_part_runs_again_on_request_with_other_sources_or_with_a_damaged_result(tmp_path):
    verify(tmp_path, a="true")
    assert verify(tmp_path, again=True, a="true")[0] == ["a"]
    assert verify(tmp_path, sources="two", a="true")[0] == ["a"]
    (tmp_path / "a.json").write_text("{")
    assert verify(tmp_path, sources="two", a="true")[0] == ["a"]


def test_a_part_runs_only_after_a_fresh_build(tmp_path):
    assert verify(tmp_path, base="false", user="true") == (["base"], ["FAILED", "NEEDS base"])
    verify(tmp_path, base="true", user="false")
    assert verify(tmp_path, base="true", user="true") == (["base", "user"], ["passed", "passed"])


def test_a_part_that_skips_a_test_has_not_passed(tmp_path):
    assert verify(tmp_path, a=r'printf "\xed\nno root\n" >>"$RIALTO_SKIP_LOG"')[1] == ["INCOMPLETE"]
    assert (tmp_path / "a.log").read_text().endswith("skipped: no root\n")


def test_a_part_ends_with_its_children_at_its_time_limit(tmp_path):
    lock = tmp_path / "lock"
    # With `set -m`, the child has its own process group.
    part = Part("a", f"set -m; flock {lock} sleep 600 & wait")
    assert runner.run(part, tmp_path / "a.log", 0.5).verdict == "TIMED OUT"
    assert subprocess.call(["flock", "--nonblock", lock, "true"]) == 0


def test_a_process_that_ignores_sigterm_is_killed(monkeypatch):
    monkeypatch.setattr(guard, "GRACE_SECONDS", 0.1)
    command = ["bash", "-c", "trap '' TERM; echo; exec sleep 600"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        process.stdout.readline()
        guard.end(process.pid)
        assert process.wait() == -9


def test_a_part_ends_when_its_runner_is_killed(tmp_path):
    lock = tmp_path / "lock"
    # The part kills the runner once the guard, its second child, exists.
    command = f"exec 9>{lock}; flock 9; until (($(pgrep -cP $PPID) == 2)); do sleep 0.01; done; kill -9 $PPID; sleep 99"
    script = f"import runner; runner.run(runner.Part('a', {command!r}), runner.Path({str(tmp_path / 'a.log')!r}))"
    assert subprocess.call([sys.executable, "-B", "-c", script], cwd=runner.ROOT / "scripts/checks") == -9
    assert subprocess.call(["flock", "--timeout", "60", lock, "true"]) == 0


def test_the_sources_include_files_that_are_not_committed(tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    empty = hash_sources(tmp_path, tmp_path / "target")
    (tmp_path / "new").write_text("1")
    assert hash_sources(tmp_path, tmp_path / "target") != empty
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path) == b"?? new\n"
    assert subprocess.check_output(["git", "count-objects"], cwd=tmp_path).startswith(b"0 objects")


@pytest.mark.parametrize("ignored", ["", "/my target/"])
def test_the_sources_exclude_the_target_directory(tmp_path, ignored):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text(ignored)
    target = tmp_path / "my target"
    before = hash_sources(tmp_path, target)
    target.mkdir()
    (target / "result").write_text("1")
    assert hash_sources(tmp_path, target) == before


def test_an_edit_stops_the_run_and_discards_only_the_current_part(tmp_path):
    source = tmp_path / "source"
    source.write_text("1")
    table = [Part("a", "true", ()), Part("b", f"echo 2 >{source}", ())]
    verification = Verification(table, tmp_path, source.read_text)
    with pytest.raises(SourcesChanged):
        verification.resume(["a", "b"])
    assert [verification.has_passed(name) for name in "ab"] == [True, False]


def test_a_second_run_is_refused(tmp_path):
    runner.lock(tmp_path)
    with pytest.raises(SystemExit, match="another run"):
        runner.lock(tmp_path)


@pytest.mark.parametrize("variable", ["SEED", "RIALTO_FORECAST_SEEDS", "RIALTO_WRITE", "INSTA_UPDATE"])
def test_a_stray_variable_does_not_narrow_a_part(tmp_path, monkeypatch, variable):
    monkeypatch.setenv(variable, "7")
    monkeypatch.setenv("RIALTO_LOG", "debug")
    assert verify(tmp_path, a=f"[[ ! -v {variable} && -v RIALTO_LOG ]]")[1] == ["passed"]


def test_names_select_one_part_or_a_family():
    assert parts.select(parts.VERIFY, ["build"]) == [parts.BUILD]
    assert len(parts.select(parts.VERIFY, ["upgrade"])) == len(parts.RELEASES)
    with pytest.raises(SystemExit, match="unknown part upgrad;"):
        parts.select(parts.VERIFY, ["upgrad"])


def test_parts_have_distinct_names_and_need_only_earlier_parts():
    earlier = set()
    for part in parts.VERIFY:
        assert part.name not in earlier
        assert earlier.issuperset(part.needs)
        earlier.add(part.name)


def test_a_soak_takes_every_part_in_turn_and_each_turn_can_be_repeated():
    names = sorted(part.name for part in parts.soak(1))
    turns = list(itertools.islice(soak.turns([], 7), len(names)))
    assert sorted(part.name for part, _ in turns) == names
    for part, seed in turns:
        assert next(soak.turns([part.name], seed)) == (part, seed)


def test_a_soak_continues_after_a_failure_until_its_time_is_over(tmp_path):
    assert not soak.soak(iter([(Part("a", "false"), 1), (Part("b", "true"), 2)]), 600, tmp_path)
    assert (tmp_path / "b-2.log").exists()
    assert soak.soak(iter([(Part("c", "true"), 1), (Part("d", "false"), 2)]), 0, tmp_path)


def test_a_soak_ends_when_every_turn_fails(tmp_path):
    assert not soak.soak(((Part("a", "false"), seed) for seed in itertools.count()), 600, tmp_path)
    assert len(list(tmp_path.iterdir())) == soak.FAILURES_MAX


def test_an_interrupted_soak_has_not_passed_and_names_its_last_turn(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(runner, "run", Mock(side_effect=[runner.Result("passed", 1), KeyboardInterrupt]))
    assert not soak.soak(iter([(Part("a", ""), 1), (Part("b", ""), 2)]), 600, tmp_path)
    assert "b     2     INTERRUPTED" in capsys.readouterr().out

"""The executor, used from outside the task network. The workers' interpreter has neither the SDK nor cloudpickle."""

import concurrent.futures
import os
import subprocess
import sys
import threading
import time
import traceback

import cloudpickle
import pytest

import rialto
from rialto.executor import _shipping

# Send this module's functions as those of a script are sent.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


class Unusual(Exception):
    pass


def fail(error):
    raise error


@pytest.fixture(scope="module")
def pool(cluster):
    options = {"initializer": lambda: os.environ.update(READY="yes")}
    with cluster.executor(
        min_workers=2, max_workers=2, retries=1, modules=["rialto"], api_role="viewer", **options
    ) as pool:
        yield pool


def test_calls_run_in_tasks(pool):
    assert isinstance(pool, concurrent.futures.Executor)
    offset = 7
    assert list(pool.map(lambda a, b: a * b + offset, range(5000), range(5000))) == [n * n + 7 for n in range(5000)]
    assert pool.submit(int, "ff", base=16).result() == 255
    assert pool.submit(lambda: (os.environ["RIALTO_FRAMEWORK"], os.environ["READY"])).result() == (pool.name, "yes")
    data = os.urandom(5 << 20)
    assert pool.submit(bytes, data).result() == data


def test_each_call_gets_its_own_copy_of_an_object(pool):
    assert [future.result() for future in [pool.submit([1, 2].pop) for _ in range(6)]] == [2] * 6


def test_a_task_connects_with_its_own_identity(pool):
    identity = pool.submit(lambda: rialto.connect().request("GET", "/v1/whoami")).result()
    assert identity["role"] == "viewer"
    assert pool.name in identity["user"]


def test_output_reaches_standard_error(pool, capsys, until):
    assert pool.submit(lambda: print("hello") or sys.stdin.read()).result() == ""
    seen = []
    until(lambda: seen.append(capsys.readouterr().err) or "hello\n" in "".join(seen))


def test_exceptions_arrive_with_their_traceback(pool):
    with pytest.raises(Unusual, match="boom") as raised:
        pool.submit(fail, Unusual("boom")).result()
    assert "in fail" in "".join(traceback.format_exception(raised.value))
    assert isinstance(pool.submit(sys.exit, 3).exception(), SystemExit)
    with pytest.raises(rialto.RemoteError, match="ValueError"):
        pool.submit(lambda: fail(ValueError(threading.Lock()))).result()
    with pytest.raises(TypeError, match="pickle"):
        pool.submit(threading.Lock).result()
    with pytest.raises(TypeError, match="pickle"):
        pool.submit(str, threading.Lock())
    with pytest.raises(ModuleNotFoundError, match="pytest"):
        pool.submit(pytest.approx, 1).result()


def test_a_call_that_crashes_its_worker_fails_alone(pool, until):
    until(lambda: pool.workers == 2)
    list(pool.map(abs, range(2000)))
    futures = [pool.submit(lambda n: os._exit(9) if n == 30 else n, n) for n in range(60)]
    with pytest.raises(rialto.WorkerLost, match=r"attempt 2: .* exit code 9"):
        futures.pop(30).result()
    assert [future.result() for future in futures] == [n for n in range(60) if n != 30]


@pytest.mark.parametrize(("end", "code"), [(sys.exit, 7), (fail, 1), (abs, 0)], ids=["exit", "raise", "return"])
def test_a_forked_child_ends_without_a_reply(pool, end, code):
    def fork():
        if (child := os.fork()) == 0:
            return end(7)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    assert pool.submit(fork).result(timeout=60) == code
    assert list(pool.map(abs, range(50), timeout=60)) == list(range(50))


def test_a_crash_is_noticed_while_a_forked_child_lives(pool):
    with pytest.raises(rialto.WorkerLost, match="exit code 9"):
        pool.submit(lambda: os._exit(9) if os.fork() else time.sleep(600)).result(timeout=90)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_program_shares_neither_connections_nor_the_pool(lab, pool):
    cluster = rialto.connect(lab.socket("m1"))
    cluster.machines()
    if (child := os.fork()) == 0:
        try:
            assert all("user" in cluster.request("GET", "/v1/whoami") for _ in range(100))
            with pytest.raises(rialto.BrokenPool):
                pool.submit(int)
            os._exit(0)
        finally:
            os._exit(1)
    assert all(cluster.machines() for _ in range(100))
    assert os.waitpid(child, 0)[1] == 0


def test_a_pool_that_fits_no_machine_breaks(cluster):
    cases = {
        "absent:1": {"image": "absent:1", "spec": {"pull": "never"}},
        "needs 64 cores": {"cpus": 64},
        "constraint": {"constraints": ["node.hostname == absent"]},
    }
    futures = {message: cluster.executor(**options).submit(int) for message, options in cases.items()}
    for message, future in futures.items():
        with pytest.raises(rialto.BrokenPool, match=f"no machine can run a worker.*{message}"):
            future.result(timeout=60)


def test_a_slow_call_does_not_hold_up_its_batch(cluster, until):
    pool = cluster.executor(min_workers=2, max_workers=2)
    until(lambda: pool.workers == 2)
    list(pool.map(abs, range(2000)))
    futures = [pool.submit(time.sleep, 600 if n == 20 else 0) for n in range(200)]
    slow = futures.pop(20)
    assert not concurrent.futures.wait(futures, timeout=60).not_done

    waiting = [pool.submit(time.sleep, 600) for _ in range(300)]
    assert waiting[-1].cancel()
    pool.terminate()
    assert isinstance(slow.exception(), rialto.BrokenPool)
    assert not concurrent.futures.wait(waiting, timeout=60).not_done
    assert pool.name not in cluster.frameworks()
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


def test_the_pool_grows_and_shrinks(cluster, until):
    with cluster.executor(max_workers=3, idle_timeout=0.3) as pool:
        assert cluster.inspect_framework(pool.name).tasks == []
        seen = set()
        until(
            lambda: (
                seen.update(pool.map(lambda _: time.sleep(0.1) or os.environ["RIALTO_TASK"], range(9)))
                or len(seen) >= 3
            )
        )
        until(lambda: cluster.inspect_framework(pool.name).tasks == [])
        future = pool.submit(abs, -1)
    assert future.result(timeout=0) == 1


def test_a_call_that_runs_out_of_memory_says_so(cluster):
    with cluster.executor(max_workers=1, memory="64m", retries=0) as pool:
        with pytest.raises(rialto.WorkerLost, match="out of memory"):
            pool.submit(lambda: len(b"x" * (1 << 30))).result()
        assert pool.submit(abs, -1).result() == 1


def test_a_call_moves_off_a_machine_that_is_drained(lab, cluster, until):
    with cluster.executor(max_workers=1) as pool:
        first = pool.submit(os.getenv, "RIALTO_MACHINE").result()
        call = pool.submit(lambda: time.sleep(600 if os.environ["RIALTO_MACHINE"] == first else 0) or "moved")
        until(call.running)
        administrator = rialto.connect(lab.socket(first))
        administrator.request("POST", f"/v1/machines/{first}/drain")
        try:
            assert call.result(timeout=90) == "moved"
        finally:
            administrator.request("POST", f"/v1/machines/{first}/undrain")


def test_modules_are_sent_to_the_workers(lab, cluster, tmp_path, monkeypatch, until):
    (tmp_path / "library").mkdir()
    (tmp_path / "library/__init__.py").write_text("FACTOR = 2\n")
    (tmp_path / "library/maths.py").write_text("from . import FACTOR\ndef divide(n):\n    return FACTOR / n\n")
    (tmp_path / "script.py").write_text(
        "import rialto, library.maths\n"
        "def twice(n):\n    return 2 * library.maths.divide(n)\n"
        "pool = rialto.connect().executor(modules=[library], max_workers=1, name='script')\n"
        "print(pool.submit(library.maths.divide, 0).exception().__cause__)\n"
        "pool.submit(twice, 4).add_done_callback(lambda future: print('result', future.result()))\n"
    )
    monkeypatch.setenv("RIALTO_CONTEXT", lab.connect_string)
    output = subprocess.run([sys.executable, tmp_path / "script.py"], capture_output=True, text=True, check=True).stdout
    assert "return FACTOR / n" in output
    # The script ends without a shutdown. It still waits for its call and removes its workers.
    assert "result 1.0" in output
    until(lambda: "script" not in cluster.frameworks())


@pytest.mark.parametrize(
    ("options", "version", "message"),
    [
        ({}, "cpython 2.7", r"workers run cpython 3\.\d+, but this program runs cpython 2\.7"),
        ({"python": "python9"}, _shipping.VERSION, "cannot start a worker with python9"),
        ({"initializer": divmod, "initargs": (1, 0)}, _shipping.VERSION, "initializer failed.*ZeroDivisionError"),
    ],
    ids=["version", "interpreter", "initializer"],
)
def test_a_pool_whose_workers_cannot_start_says_why(cluster, monkeypatch, options, version, message):
    monkeypatch.setattr(_shipping, "VERSION", version)
    with cluster.executor(max_workers=1, **options) as pool:
        with pytest.raises(concurrent.futures.BrokenExecutor, match=message):
            pool.submit(int).result(timeout=90)
        with pytest.raises(rialto.BrokenPool):
            pool.submit(int)

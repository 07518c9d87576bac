"""A `concurrent.futures.Executor` whose workers are tasks.

| Module | Purpose |
|---|---|
| `_pool` | The public interface, and the size of the framework's group of workers |
| `_calls` | The queue of calls, its division into batches, and retries |
| `_link` | The batches of one worker, and its restart after a crash |
| `_channel` | The streams of one worker process, across exec sessions |
| `_starvation` | The wait for a first worker |
| `_shipping` | The code and the files that are sent to each worker |
| `_requirements` | The packages that the workers need, and the key of their cache |
| `_pip_files` | The local files that pip's arguments name |
| `_holder` | The program that keeps a worker and its streams in the container while there is no session |
| `_install` | The program that installs those packages in the container |
| `_worker` | The program that runs the calls in the container |

Each worker's container only sleeps. The pool starts `_holder` and `_worker` in it through an exec session and talks to
them over its standard streams, so the pool needs no route to the task network. Both outlive the session.
"""

from ._pool import Executor, Settings

__all__ = ["Executor", "Settings"]

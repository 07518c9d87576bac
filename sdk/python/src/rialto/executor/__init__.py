"""A `concurrent.futures.Executor` whose workers are tasks.

| Module | Purpose |
|---|---|
| `_pool` | The public interface, and the size of the framework's group of workers |
| `_calls` | The queue of calls, its division into batches, and retries |
| `_link` | The connection to one worker |
| `_starvation` | The wait for a first worker |
| `_shipping` | The source code that is sent to each worker |
| `_requirements` | The packages that the workers need, and the key of their cache |
| `_install` | The program that installs those packages in the container |
| `_worker` | The program that runs the calls in the container |

Each worker's container only sleeps. The pool starts `_worker` in it through an exec session and talks to it over its
standard streams, so the pool needs no route to the task network.
"""

from ._pool import Executor, Settings

__all__ = ["Executor", "Settings"]

"""Sums squares in a block that Parsl submits."""

import sysconfig

import parsl
from parsl.executors import HighThroughputExecutor
from parsl.providers import GridEngineProvider


@parsl.python_app
def square(n):
    import os

    return n * n, os.environ["JOB_NAME"]


def main():
    provider = GridEngineProvider(
        init_blocks=1,
        max_blocks=1,
        worker_init=f"PATH={sysconfig.get_path('scripts')}:$PATH",
    )
    executor = HighThroughputExecutor(
        address="127.0.0.1", max_workers_per_node=2, provider=provider
    )
    with parsl.load(parsl.Config(executors=[executor], usage_tracking=0)):
        results = [future.result() for future in [square(n) for n in range(20)]]
    jobs = {job for _, job in results}
    print(f"sum {sum(value for value, _ in results)} in {len(jobs)} job")


if __name__ == "__main__":
    main()

"""Sums squares in a block that Parsl submits. The argument is `grid-engine` or `slurm`."""

import sys
import sysconfig

import parsl
from parsl.executors import HighThroughputExecutor
from parsl.launchers import SrunLauncher
from parsl.providers import GridEngineProvider, SlurmProvider


@parsl.python_app
def square(n):
    import os

    return n * n, os.environ.get("SLURM_JOB_NAME") or os.environ["JOB_NAME"]


def main():
    block = {
        "init_blocks": 1,
        "max_blocks": 1,
        "worker_init": f"PATH={sysconfig.get_path('scripts')}:$PATH",
    }
    if sys.argv[1] == "slurm":
        provider = SlurmProvider(launcher=SrunLauncher(), **block)
    else:
        provider = GridEngineProvider(**block)
    executor = HighThroughputExecutor(
        address="127.0.0.1", max_workers_per_node=2, provider=provider
    )
    with parsl.load(parsl.Config(executors=[executor], usage_tracking=0)):
        results = [future.result() for future in [square(n) for n in range(20)]]
    jobs = {job for _, job in results}
    print(f"sum {sum(value for value, _ in results)} in {len(jobs)} job")


if __name__ == "__main__":
    main()

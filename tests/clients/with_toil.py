"""Sums squares in jobs that Toil submits. One of them fails at its first try."""

import os
from pathlib import Path

from toil.common import Toil
from toil.job import Job

NEEDS = {"memory": "1G", "disk": "1M", "cores": 1}


def square(n, marker):
    if n == 3 and not marker.exists():
        marker.touch()
        os._exit(7)
    return n * n, os.environ["QUEUE"]


def total(results):
    queues = {queue for _, queue in results}
    return f"sum {sum(value for value, _ in results)} in {' '.join(queues)}"


def spread(job, marker):
    squares = [job.addChildFn(square, n, marker, **NEEDS).rv() for n in (2, 3)]
    return job.addFollowOnFn(total, squares, **NEEDS).rv()


def main():
    options = Job.Runner.getDefaultArgumentParser().parse_args()
    with Toil(options) as toil:
        print(toil.start(Job.wrapJobFn(spread, Path("tried").resolve(), **NEEDS)))


if __name__ == "__main__":
    main()

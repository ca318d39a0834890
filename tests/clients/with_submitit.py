"""Sums squares in an array of submitit, and counts in a job that requeues itself at its time limit."""

import os
import time

import submitit


def square(n: int) -> int:
    return n * n


class Resumable(submitit.helpers.Checkpointable):
    """Outlasts the time limit in its first run. The checkpoint holds the number of runs."""

    def __init__(self) -> None:
        self.runs = 0

    def __call__(self) -> str:
        self.runs += 1
        if self.runs == 1:
            time.sleep(600)
        return f"run {self.runs} after {os.environ['SLURM_RESTART_COUNT']} restart"


def main() -> None:
    executor = submitit.AutoExecutor(folder="logs")
    executor.update_parameters(
        timeout_min=1, slurm_signal_delay_s=30, slurm_array_parallelism=2
    )
    resumable = executor.submit(Resumable())
    executor.update_parameters(timeout_min=10)
    total = sum(job.result() for job in executor.map_array(square, range(5)))
    print(f"sum {total} on {executor.cluster}, {resumable.result()}")


if __name__ == "__main__":
    main()

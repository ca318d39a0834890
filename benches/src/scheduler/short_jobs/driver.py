"""Submits the benchmark's jobs through the schedulers' Python packages.

It prints one line when it is ready. It then answers each line of JSON, a `Job` of
client.rs, with the seconds that the user has waited. It ends with its input.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

SERVER_DIR = "/srv/tmp/hyperqueue"


@dataclass
class Job:
    script: str
    tasks: int | None
    predecessors: int
    outputs: str | None
    memory_mib: int | None
    waits: bool


def serve(submit: Callable[[Job], float]) -> None:
    print("ready", flush=True)
    for line in sys.stdin:
        print(submit(Job(**json.loads(line))), flush=True)


def serve_drmaa() -> None:
    # The import loads libdrmaa.so, which HyperQueue's host lacks.
    import drmaa

    def run(job: Job, after: list[str]) -> list[str]:
        template = session.createJobTemplate()
        template.remoteCommand = os.path.abspath(job.script)
        template.joinFiles = True
        own_file = f"{job.outputs}/{drmaa.JobTemplate.PARAMETRIC_INDEX}"
        template.outputPath = ":" + (own_file if job.outputs else "/dev/null")
        options = [f"-hold_jid {other}" for other in after]
        if job.memory_mib:
            options.append(f"-l h_vmem={job.memory_mib}M")
        template.nativeSpecification = " ".join(options)
        if job.tasks:
            ids: list[str] = session.runBulkJobs(template, 1, job.tasks, 1)
        else:
            ids = [session.runJob(template)]
        session.deleteJobTemplate(template)
        return ids

    def check(task: str) -> None:
        end = session.wait(task, session.TIMEOUT_WAIT_FOREVER)
        if not end.hasExited or end.exitStatus != 0:
            sys.exit(f"a task has failed: {end}")

    def submit(job: Job) -> float:
        begun = time.perf_counter()
        ids: list[str] = []
        for _ in range(job.predecessors + 1):
            ids = run(job, ids)
        if job.waits and job.tasks:
            session.synchronize(ids, session.TIMEOUT_WAIT_FOREVER, False)
        elif job.waits:
            check(ids.pop())
        seconds = time.perf_counter() - begun
        for task in ids if job.waits else []:
            check(task)
        return seconds

    with drmaa.Session() as session:
        serve(submit)


def serve_hyperqueue() -> None:
    import hyperqueue

    client = hyperqueue.Client(SERVER_DIR)

    def submit(job: Job) -> float:
        begun = time.perf_counter()
        graph = hyperqueue.Job()
        script = os.path.abspath(job.script)
        output = f"{job.outputs}/%{{TASK_ID}}" if job.outputs else None
        # HyperQueue has dependencies only between the tasks of one job.
        before: list[object] = []
        for _ in range(job.predecessors):
            before = [graph.program(script, stdout=output, stderr=None, deps=before)]
        for _ in range(job.tasks or 1):
            graph.program(script, stdout=output, stderr=None, deps=before)
        submitted = client.submit(graph)
        if job.waits:
            client.wait_for_jobs([submitted])
        return time.perf_counter() - begun

    serve(submit)


def run_hyperqueue_server(slots: int) -> None:
    from hyperqueue.cluster import LocalCluster, WorkerConfig

    # The server prints a table on standard output.
    with os.fdopen(os.dup(1), "w") as answers, open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), 1)
        os.mkdir(SERVER_DIR)
        with LocalCluster(SERVER_DIR, WorkerConfig(cores=slots)):
            print("ready", file=answers, flush=True)
            sys.stdin.read()


def main() -> None:
    match sys.argv[1:]:
        case ["drmaa"]:
            serve_drmaa()
        case ["hyperqueue"]:
            serve_hyperqueue()
        case ["hyperqueue-server", slots]:
            run_hyperqueue_server(int(slots))
        case _:
            sys.exit("usage: driver.py drmaa | hyperqueue | hyperqueue-server SLOTS")


if __name__ == "__main__":
    main()

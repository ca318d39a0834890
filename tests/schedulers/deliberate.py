"""Removes from the answers to a drawn input what differs on purpose. `docs/user/slurm.md` lists each difference."""

import re

Rule = tuple[str, str]
"""A pattern and its replacement."""


def without(names: str) -> Rule:
    """Removes words such as variables, whether a line of `observe.py` has them as set or as removed."""
    return rf" -?({names})(=\S*)?(?= |$)", ""


ALWAYS = [
    # A job that no host can take waits in some cases here, and in others under Slurm.
    (r"(?s)\A([^\n]*\n)(refused|PENDING)\n.*", r"\1does not run\n"),
    # The options of a step that fails are not in force.
    (r"(?s)verbose: [^\n]*jobid :[^\n]*\n(?=.*\nstep: fails)", ""),
    (r" CUDA_VISIBLE_DEVICES=(?= |$)", ""),
    without("LAUNCH_NODE_IPADDR|SLURMD_TRES_BIND"),
    # Slurm's ReqMem is its estimate at the submission.
    (r"^(sacct: (?:[^|]*\|){5})[^|]*", r"\1"),
]
ARRAY = [without("JOB_ID|JOBID"), (r"\b107\d{7}\b", "JOB001")]
ALLOCATION = [without(r"JOB_(GID|UID|USER)|MEM_PER_\w+"), (r" mem-per-cpu : 200;", "")]
"""A job of `salloc` or `srun` has the same variables here as one of `sbatch`."""
SRUN = [without(r"GPUS|GPUS_PER_\w+|HINT|DISTRIBUTION")]
OF_GPUS = "CUDA_VISIBLE_DEVICES|GPUS_ON_NODE|STEP_GPUS|JOB_GPUS"
OF_HOSTS = r"\w*NODELIST|NodeList|SLURMD_NODENAME|\w*CPUS_(ON|PER)_NODE|(STEP_)?TASKS_PER_NODE|GTIDS"
PLACEMENT = "NodeList|JOB_CPUS_PER_NODE|JOB_GPUS"


def apply(rules: list[Rule], text: str) -> str:
    for pattern, same in rules:
        text = re.sub(pattern, same, text, flags=re.MULTILINE)
    return text


def comparable(answer: str) -> str:
    job, _, step = answer.partition("\n")[0].partition(";")
    is_srun = "srun" in job.split()
    is_exclusive = "--exclusive" in job.split()
    is_exact = re.search("--exact|--exclusive|--overlap", step)
    rules = (
        ALWAYS
        + ARRAY * ("--array" in job)
        + ALLOCATION * ("sbatch" not in job)
        + SRUN * is_srun
    )
    # Slurm gives JOB_GPUS only to the tasks on the script's host, and DISTRIBUTION not with --mem=0.
    of_tasks = [without("JOB_GPUS")] + [without("DISTRIBUTION")] * ("--mem=0" in step)
    of_tasks += [without(OF_GPUS)] * is_exclusive
    if (is_exclusive and is_srun) or (is_exact and "--cpus-per-task" in job + step):
        of_tasks.append(without("CPUS_ON_NODE"))
    lines = apply(rules, answer).splitlines(keepends=True)
    return "".join(
        apply(of_tasks, line) if line.startswith("task.") else line for line in lines
    )


def hosts(answer: str) -> set[str]:
    listed = re.search(r"NodeList=node\[?([\d,-]+)", answer)
    spans = [span.split("-") for span in listed[1].split(",")] if listed else []
    return {
        f"node{number}"
        for span in spans
        for number in range(int(span[0]), int(span[-1]) + 1)
    }


def in_any_place(answer: str, has_steps: bool) -> str:
    """What does not depend on the choice of hosts, and on the division of the tasks among them."""
    given = answer.partition("\n")[0]
    job = given.partition(";")[0]
    named = {name: name in hosts(answer) for name in re.findall(r"node\d", job)}
    rules = [without(f"{OF_HOSTS}|{OF_GPUS}|LOCALID|NODEID"), (r"; jobid JOB.*", "")]
    # These lines repeat the hosts and the numbers of the line `scontrol`.
    rules += [
        (r"^squeue: .*\n", ""),
        (r"^(sacct: (?:[^|]*\|){2})(?:[^|]*\|){3}", r"\1"),
    ]
    if not re.search(r"--nodes=\d+( |$)", job):
        rules += [
            without(r"NumNodes|NNODES|\w+_NUM_NODES|TRES|DISTRIBUTION"),
            (r" nodes : \d;", ""),
        ]
    if "--exclusive" in job.split():
        rules.append(without("NumCPUs|TRES"))
    if not has_steps:
        rules.append((r"^(step|task\.\d+|verbose):.*\n", ""))
    return f"{apply(rules, answer)}{named}\n"


def pair(slurms: str, ours: str) -> tuple[str, str]:
    """Both answers as they are compared. Where the schedulers have placed a job differently, less is left of them."""
    both = comparable(slurms), comparable(ours)
    # A step inherits the job's --cpus-per-task here, which can move its tasks.
    inherits = "--cpus-per-task" in slurms.partition(";")[0]
    names = PLACEMENT + "|STEP_TASKS_PER_NODE" * inherits
    first, second = (re.findall(rf"\b({names})=(\S*)", answer) for answer in both)
    if first == second or not (first and second):
        return both
    has_steps = len(hosts(slurms)) == len(hosts(ours))
    return in_any_place(both[0], has_steps), in_any_place(both[1], has_steps)

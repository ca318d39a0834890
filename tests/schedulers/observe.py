"""Runs one input of `draw.py`, which is the argument in JSON, and prints what its user can see.

The first task lists only the variables that differ from the job's, and each further task those that differ from the
first's. Without an argument it prints the accounting of the user's job.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from draw import Input

PROBE = """#!/bin/sh
{
  /usr/bin/env | /usr/bin/grep -E '^(SLURM|CUDA_VISIBLE|EXTRA)'
  echo "user=$(/usr/bin/id -un)"
  echo "group=$(/usr/bin/id -gn)"
  echo "groups=$(/usr/bin/id -Gn | /usr/bin/tr ' ' '\\n' | /usr/bin/sort | /usr/bin/paste -sd,)"
  echo "umask=$(umask)"
  case ${SLURM_TASK_PID-} in $$ | $PPID) echo TASK_PID=own ;; esac
} >"${1:-task.$SLURM_PROCID}"
"""
LISTINGS = """#!/bin/sh
squeue -h -j "$SLURM_JOB_ID" -o '%a %C %D %N %P %q %j %l %m %b %c %g %u %f %k %n %x %y' >squeue
scontrol -o show job "$SLURM_JOB_ID" >scontrol
"""
SHOWN = """GroupId NodeList NumNodes NumCPUs NumTasks CPUs/Task TRES NtasksPerN:B:S:C MinCPUsNode MinMemoryNode MinMemoryCPU
OverSubscribe CpusPerTres MemPerTres TresPerJob TresPerNode TresPerTask"""
"""The keys of `scontrol show job` that depend on the options."""
ACCOUNTED = "State,ExitCode,AllocCPUS,NNodes,NodeList,ReqMem,Timelimit,Group,JobName"
VERBOSE = re.compile(r"\w+: ([a-z-]+ +: .*|jobid .*|launching .*)")
"""The lines of `--verbose` that are about the job, and not about Slurm's plugins."""
LEFT_OUT = re.compile(
    r"CONF|WORKING_CLUSTER|SRUN_COMM_\w+|STEP_LAUNCHER_PORT|NODE_ALIASES|TOPOLOGY_\w+|PRIO_PROCESS|\w+_PACK_GROUP_0|CPU_BIND\w*"
)
"""Slurm's own configuration and sockets, as the manual says, and the masks of this machine's CPUs."""
SAME = {r"365-00:00:00": "UNLIMITED", r",billing=\d+": "", r"\((\d+)\)": ""}
"""Slurm's backfill gives a year to a job without a limit. The weights of the billing and the group's number are the site's."""
NEVER_STARTS = re.compile(r"Partition|QOS|Assoc|BadConstraints")
"""The reasons of a job that waits for ever."""
RUNS_ANYWAY = re.compile(
    r"the job has no GPUs|GPUs that the job does not have|more memory than the job has"
)
"""The warnings of a step that Slurm refuses, as the manual says."""
ENDS_WITHIN_S = 40
POLL_S = 0.03


def output(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout


def program(name: str, text: str) -> None:
    Path(name).write_text(text)
    Path(name).chmod(0o755)


def variables(path: Path) -> dict[str, str]:
    lines = path.read_text().splitlines()
    found = dict(line.removeprefix("SLURM_").split("=", 1) for line in lines)
    return {
        name: value for name, value in found.items() if not LEFT_OUT.fullmatch(name)
    }


def listed(text: str) -> str:
    for pattern, same in SAME.items():
        text = re.sub(pattern, same, text)
    return text.strip()


def changes(before: dict[str, str], after: dict[str, str]) -> str:
    words = [
        f"{name}={value}" for name, value in after.items() if before.get(name) != value
    ]
    return " ".join(
        sorted(words) + sorted(f"-{name}" for name in before.keys() - after.keys())
    )


def start(given: Input) -> subprocess.Popen[bytes]:
    step = shlex.join(["srun", *given.step, "./probe"])
    lines = ["#!/bin/sh", *(f"#SBATCH {option}" for option in given.directives)]
    lines += [f"PATH={os.environ['PATH']}", "./probe job", "./listings"]
    lines += [f"timeout 20 {step} 2>step.errors; echo $? >step"]
    program("job.sh", "\n".join(lines) + "\n")
    program(
        "task.sh", '#!/bin/sh\n[ "$SLURM_PROCID" != 0 ] || ./listings\nexec ./probe\n'
    )
    words = [
        given.command,
        *given.options,
        "./task.sh" if given.command == "srun" else "./job.sh",
    ]
    if given.group:
        words = ["sg", given.group, "-c", shlex.join(words)]
    with open("errors", "w") as errors:
        return subprocess.Popen(
            words,
            env=os.environ | given.variables,
            stdout=subprocess.DEVNULL,
            stderr=errors,
        )


def run(given: Input) -> str:
    """Returns how it has ended, when its job has left the queue."""
    process = start(given)
    end = time.monotonic() + ENDS_WITHIN_S

    def is_over() -> bool:
        return process.poll() is not None and not output("squeue", "--me", "-h")

    while not is_over() and time.monotonic() < end:
        if NEVER_STARTS.search(output("squeue", "--me", "-h", "-o", "%r")):
            break
        time.sleep(POLL_S)
    if is_over():
        return "runs" if Path("squeue").exists() else "refused"
    state = output("squeue", "--me", "-h", "-o", "%T").strip()
    output("scancel", "--me")
    while not is_over():
        time.sleep(POLL_S)
    return state


def report() -> None:
    for path in map(Path, ["errors", "step.errors"]):
        lines = path.read_text().splitlines() if path.exists() else []
        if told := [
            " ".join(match[1].split())
            for match in map(VERBOSE.fullmatch, lines)
            if match
        ]:
            print("verbose:", "; ".join(told))
    if not Path("squeue").exists():
        return
    print("squeue:", listed(Path("squeue").read_text()))
    words = listed(Path("scontrol").read_text()).split()
    print(
        "scontrol:",
        *(word for word in words if word.partition("=")[0] in SHOWN.split()),
    )
    before: dict[str, str] = {}
    if Path("job").exists():
        before = variables(Path("job"))
        print("job:", changes({}, before))
        is_refused = RUNS_ANYWAY.search(Path("step.errors").read_text())
        if Path("step").read_text() != "0\n" or is_refused:
            print("step: fails")
            return
        print("step: runs")
    for path in sorted(
        Path().glob("task.[0-9]*"), key=lambda path: int(path.suffix[1:])
    ):
        own = variables(path)
        print(f"{path}:", changes(before, own))
        before = own if path.suffix == ".0" else before


def main() -> None:
    if len(sys.argv) == 1:
        if Path("squeue").exists():
            print("sacct:", listed(output("sacct", "-nXP", "-o", ACCOUNTED)))
        return
    given = Input(**json.loads(sys.argv[1]))
    program("probe", PROBE)
    program("listings", LISTINGS)
    words = [
        *(f"{name}={value}" for name, value in given.variables.items()),
        given.command,
        *given.options,
    ]
    words += [f"#SBATCH {option}" for option in given.directives]
    print(
        f"sg {given.group} " if given.group else "",
        " ".join(words),
        "; srun ",
        " ".join(given.step),
        sep="",
    )
    print(run(given))
    report()


if __name__ == "__main__":
    main()

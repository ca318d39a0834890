"""Draws inputs for Slurm's commands from a seed: a job, a step in it, and the environment of both."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Node:
    name: str
    cpus: int
    features: list[str]
    gpus: list[str]
    """The type of each."""


@dataclass(frozen=True)
class Input:
    command: str
    """`sbatch`, `salloc` or `srun`."""
    options: list[str]
    directives: list[str]
    """The options in the script of `sbatch`."""
    variables: dict[str, str]
    group: str | None
    """The group to which the user changes first."""
    step: list[str]
    """The options of the `srun` in the job."""

    def job(self) -> dict[str, str]:
        """The options of the job from all sources."""
        names = {variable: name for name, variable in VARIABLES.items()}
        of_variables = {
            names[key.partition("_")[2]]: value for key, value in self.variables.items()
        }
        return of_variables | by_name(self.directives + self.options)


def by_name(options: list[str]) -> dict[str, str]:
    return {
        name: value for name, _, value in (option.partition("=") for option in options)
    }


VARIABLES = {
    "--account": "ACCOUNT",
    "--constraint": "CONSTRAINT",
    "--gpus": "GPUS",
    "--gpus-per-node": "GPUS_PER_NODE",
    "--gres": "GRES",
    "--job-name": "JOB_NAME",
    "--mem": "MEM_PER_NODE",
    "--mem-per-cpu": "MEM_PER_CPU",
    "--partition": "PARTITION",
    "--qos": "QOS",
    "--time": "TIMELIMIT",
}
"""The options that an input variable can give."""
PREFIXES = {"sbatch": "SBATCH", "salloc": "SALLOC", "srun": "SLURM"}
Choice = tuple[float, Callable[[], str]]
"""How often an option is given, and a function that draws it."""


def read_nodes(path: Path) -> list[Node]:
    """Each line has a name, the number of CPUs, the features, and the types of the GPUs if there are any."""
    lines = [line.split() for line in path.read_text().splitlines()]
    return [
        Node(
            name,
            int(cpus),
            features.split(","),
            ",".join(gpus).split(",") if gpus else [],
        )
        for name, cpus, features, *gpus in lines
    ]


class Generator:
    def __init__(self, nodes: list[Node], seed: str) -> None:
        self.nodes = nodes
        self.random = random.Random(seed)
        self.kinds = sorted({kind for node in nodes for kind in node.gpus})

    def one(self, *values: object) -> str:
        return str(self.random.choice(values))

    def some(self, choices: list[Choice]) -> list[str]:
        options = [draw() for chance, draw in choices if self.random.random() < chance]
        self.random.shuffle(options)
        return options

    def node(self) -> str:
        return self.random.choice(self.nodes).name

    def gpus(self, *counts: int) -> str:
        kind = self.one(*self.kinds) + ":" if self.random.random() < 0.25 else ""
        return kind + self.one(*counts)

    def gpu_option(self) -> str:
        return self.one(
            f"--gres=gpu:{self.gpus(1, 1, 2, 4)}",
            f"--gres=gpu:{self.gpus(1, 2)}",
            f"--gpus={self.gpus(1, 2, 3, 4, 6)}",
            f"--gpus-per-node={self.gpus(1, 2, 4)}",
            f"--gpus-per-task={self.gpus(1, 1, 2)}",
        )

    def job(self) -> list[str]:
        one = self.one
        features = sorted({name for node in self.nodes for name in node.features})
        count = len(self.nodes)
        options = self.some(
            [
                (0.45, lambda: f"--nodes={one(1, 1, 2, 2, 2, count, f'1-{count}')}"),
                (0.45, lambda: f"--ntasks={one(1, 2, 2, 3, 4, 4, 5, 6, 8)}"),
                (0.25, lambda: f"--ntasks-per-node={one(1, 2, 2, 3, 4)}"),
                (0.3, lambda: f"--cpus-per-task={one(1, 2, 2, 3, 4)}"),
                (
                    0.35,
                    lambda: one(
                        "--mem=500",
                        "--mem=1G",
                        "--mem=0",
                        "--mem-per-cpu=100",
                        "--mem-per-cpu=400M",
                    ),
                ),
                (0.15, lambda: one("--exclusive", "--exclusive", "--exclusive=user")),
                (0.6 if self.kinds else 0, self.gpu_option),
                (0.2, lambda: f"--time={one(5, '1:30', '2:00:00', '1-0')}"),
                (0.15, lambda: f"--job-name={one('train', 'a.b-c')}"),
                (0.08, lambda: f"--partition={one('all.q', 'short')}"),
                (
                    0.08,
                    lambda: one(
                        "--account=vision", "--qos=low", "--comment=note", "--nice=10"
                    ),
                ),
                (0.1, lambda: f"--nodelist={self.node()}"),
                (0.08, lambda: f"--exclude={self.node()}"),
                (0.08, lambda: f"--constraint={one(*features, 'amd|intel')}"),
                (0.08, lambda: f"--distribution={one('block', 'cyclic')}"),
                (0.05, lambda: one("--overcommit", "--mincpus=2")),
                (
                    0.05,
                    lambda: one(
                        "--hint=nomultithread",
                        "--threads-per-core=1",
                        "--ntasks-per-core=1",
                    ),
                ),
            ]
        )
        if any(option.startswith(("--gres", "--gpus")) for option in options):
            options += self.some(
                [(0.15, lambda: one("--cpus-per-gpu=2", "--mem-per-gpu=300"))]
            )
        return options

    def step(self) -> list[str]:
        one = self.one
        return self.some(
            [
                (0.4, lambda: f"--ntasks={one(1, 1, 2, 2, 3, 4)}"),
                (0.25, lambda: f"--nodes={one(1, 1, 2)}"),
                (0.12, lambda: f"--ntasks-per-node={one(1, 2)}"),
                (0.15, lambda: f"--cpus-per-task={one(1, 2)}"),
                (
                    0.15,
                    lambda: one("--exact", "--overlap", "--exclusive", "--overcommit"),
                ),
                (0.1, lambda: one("--mem=100", "--mem-per-cpu=50", "--mem=0")),
                (
                    0.2 if self.kinds else 0,
                    lambda: one(
                        "--gres=gpu:1",
                        "--gpus=1",
                        "--gpus-per-task=1",
                        "--gpus-per-node=2",
                    ),
                ),
                (0.1, lambda: "--job-name=eval"),
                (0.08, lambda: f"--distribution={one('block', 'cyclic')}"),
                (
                    0.08,
                    lambda: one(
                        "--export=NONE", "--export=ALL,EXTRA=1", "--preserve-env"
                    ),
                ),
                (
                    0.1,
                    lambda: one(
                        "--label", "--unbuffered", "--kill-on-bad-exit", "--time=2"
                    ),
                ),
                (0.1, lambda: "--verbose"),
            ]
        )

    def input(self) -> Input:
        command = self.one("sbatch", "sbatch", "sbatch", "sbatch", "salloc", "srun")
        options: list[str] = []
        directives: list[str] = []
        variables: dict[str, str] = {}
        for option in self.job():
            name, _, value = option.partition("=")
            source = self.random.random()
            if source < 0.15 and name in VARIABLES:
                variables[f"{PREFIXES[command]}_{VARIABLES[name]}"] = value
            elif source < 0.5 and command == "sbatch":
                directives.append(option)
            else:
                options.append(option)
        options += self.some(
            [
                (0.1, lambda: "--verbose"),
                (
                    0.1 if command == "sbatch" else 0,
                    lambda: self.one("--array=3", "--export=NONE"),
                ),
            ]
        )
        group = "team" if self.random.random() < 0.1 else None
        step = [] if command == "srun" else self.step()
        return Input(command, options, directives, variables, group, step)


def contradict(options: dict[str, str]) -> bool:
    """Whether the numbers of tasks, nodes and tasks on a node are not a product."""
    if not {"--ntasks", "--ntasks-per-node"} <= options.keys():
        return False
    nodes, rest = divmod(int(options["--ntasks"]), int(options["--ntasks-per-node"]))
    return rest > 0 or options.get("--nodes", str(nodes)) != str(nodes)


def is_left_out(given: Input, nodes: list[Node]) -> bool:
    """The combinations that the manual lists because Slurm 22.05 has no consistent answer, or refuses them."""
    job = given.job()
    step = by_name(given.step)
    tasks = int(job.get("--ntasks", 0))
    least, _, most = job.get("--nodes", "1").partition("-")
    count = int(least)
    each = tasks // count * int(job.get("--cpus-per-task", 1))
    is_even = count > 1 and not most and tasks % count == 0
    has_open_nodes = bool(most) or "--gpus" in job
    return any(
        [
            contradict(job),
            contradict(step),
            "--ntasks-per-node" in job and "--mincpus" in job,
            "--ntasks-per-node" in job and has_open_nodes and given.command != "sbatch",
            "--nodelist" in job and 0 < tasks < count,
            "--gpus-per-task" in job and not tasks,
            "--cpus-per-gpu" in job,
            "--mem-per-gpu" in job
            and any(name.startswith(("--gpus", "--gres")) for name in step),
            "--gpus-per-node" in job and "--gpus" in step,
            is_even and sum(node.cpus >= each for node in nodes) < count,
        ]
    )


def draw(nodes: list[Node], seed: str) -> Input:
    generator = Generator(nodes, seed)
    while is_left_out(given := generator.input(), nodes):
        pass
    return given

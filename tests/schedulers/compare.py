"""Runs a table of shell fragments on a real scheduler or on Brickyard, and compares the answers.

The table of a scheduler is the directory `tables/SCHEDULER`, and the script `SCHEDULER` beside this file starts the real one.

    prelude.sh      functions for the rows
    TOPIC.rows      the rows: a line `== NAME`, and then bash
    TOPIC.recorded  the real scheduler's answers, written by `record`
    TOPIC.differs   Brickyard's answers where they are others, written by `accept`

The directory `tables/SCHEDULER/SHAPE` is a further table, for the cluster that its file `nodes` describes. Its rows
have both preludes. Root first runs its `setup.sh`, with the names of the rows' users. The rows of the tables `drawn-*`
come from `draw.py`, and `deliberate.py` has their differences. With `--seed`, `record` and `check` use other such rows, and keep their answers in `target/drawn`.

A row runs in the empty home directory of a user of its own, beside other rows. With `== NAME alone` no other row runs meanwhile.
With `== NAME root` it runs as root and alone, after all others and in the order of the file.
An answer is the standard output and the exit code. It also says whether a row that failed has written to standard error.

`check` passes if Brickyard gives the recorded answers, except in the rows that the manual lists. In those it must give the
answers of TOPIC.differs.
"""

import argparse
import difflib
import fnmatch
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from deliberate import pair
from draw import draw, read_nodes

HERE = Path(__file__).resolve().parent
TABLES = HERE / "tables"
MANUAL = HERE.parents[1] / "docs" / "user"
FIRST_JOB = 700_001
"""No other number in an answer looks like a job's."""
FIRST_UID = 7100
MODES = {"": 8, "alone": 1, "root": 1}
"""How many rows of each mode run at once."""
SLOTS = 64
"""No row waits for the slots of another."""
ROW_SECONDS = 180
DRAWN = "drawn"
DRAWN_ROWS = 167
"""For each shape."""
OBSERVE = "/usr/bin/python3 /run/observe.py"
PASSED_ON = ("PATH", "SGE_ROOT", "SGE_CELL", "BRICKYARD_ROOT")
MASKS = [
    (r"u\d{3}", "user"),
    (r"\d\d/\d\d/20(?!99)\d\d \d\d:\d\d:\d\d", "MM/DD/YYYY hh:mm:ss"),
    (r"20(?!99)\d\d-\d\d-\d\dT\d\d:\d\d:\d\d", "YYYY-MM-DDThh:mm:ss"),
    (
        r"[A-Z][a-z]{2} [A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d 20(?!99)\d\d",
        "Day Mon DD hh:mm:ss YYYY",
    ),
    (r"(?<![\d.])(1[789]|2[0-9])\d{8}(?![\d.])", "SECONDS"),
    (r"\b\d\.\d{5}\b", "p.ppppp"),
    (r"\b7[1-9]\d\d\b", "UID"),
    (r"(?m)[ \t]+$", ""),
]
"""What differs from run to run. Times in 2099 come from the rows, and stay."""


@dataclass(frozen=True)
class Row:
    topic: str
    name: str
    mode: str
    """`alone`, `root` or empty."""
    script: str


def tables_in(directory: Path) -> list[Path]:
    marks = [*directory.rglob("prelude.sh"), *directory.rglob("nodes")]
    return sorted({path.parent for path in marks})


def sections(path: Path) -> dict[str, str]:
    """The text below each line `== TITLE`."""
    parts = re.split(r"(?m)^== (.*)\n", path.read_text() if path.exists() else "")
    found = dict(zip(parts[1::2], parts[2::2], strict=True))
    if 2 * len(found) + 1 != len(parts):
        sys.exit(f"{path} has a name twice")
    return found


def drawn_rows(table: Path, seed: int, count: int) -> list[Row]:
    if not table.name.startswith(DRAWN):
        return []
    nodes = read_nodes(table / "nodes")
    names = [f"{table.name}-{seed}-{number}" for number in range(count)]
    inputs = {name: json.dumps(asdict(draw(nodes, name))) for name in names}
    return [
        Row(DRAWN, name, "alone", f"{OBSERVE} {shlex.quote(given)}")
        for name, given in inputs.items()
    ]


def read_rows(table: Path) -> list[Row]:
    return drawn_rows(table, 0, DRAWN_ROWS) + [
        Row(path.stem, title.split()[0], title.partition(" ")[2], script)
        for path in sorted(table.glob("*.rows"))
        for title, script in sections(path).items()
    ]


def read_answers(table: Path, suffix: str) -> dict[str, str]:
    return {
        name: text
        for path in table.glob(f"*.{suffix}")
        for name, text in sections(path).items()
    }


def write_answers(
    table: Path, rows: list[Row], suffix: str, answers: dict[str, str]
) -> None:
    table.mkdir(parents=True, exist_ok=True)
    for topic in {row.topic for row in rows}:
        names = [row.name for row in rows if row.topic == topic and row.name in answers]
        (table / f"{topic}.{suffix}").write_text(
            "".join(f"== {name}\n{answers[name]}" for name in names)
        )


def masked(text: str) -> str:
    """Numbers the jobs in the order of their submission, in the same width, and applies the masks."""
    job = re.compile(r"(?<!\d)70\d{4}(?!\d)")
    numbers = sorted(set(job.findall(text)))
    text = job.sub(lambda match: f"JOB{numbers.index(match[0]) + 1:03}", text)
    for pattern, mask in MASKS:
        text = re.sub(pattern, mask, text)
    return text if text.endswith("\n") or not text else text + "\n"


def add_users(count: int) -> list[str]:
    names = [f"u{number:03}" for number in range(count)]
    with open("/etc/passwd", "a") as users, open("/etc/group", "a") as groups:
        for uid, name in enumerate(names, FIRST_UID):
            users.write(f"{name}:x:{uid}:{uid}::/srv/{name}:/bin/bash\n")
            groups.write(f"{name}:x:{uid}:\n")
        groups.write(f"team:x:7099:{','.join(names)}\n")
    return names


def answer(row: Row, user: str, prelude: str, seconds: int) -> str:
    home = Path("/srv", user)
    if user == "root":
        shutil.rmtree(home)
    home.mkdir(exist_ok=True)
    shutil.chown(home, user, user)
    environment = {name: os.environ[name] for name in PASSED_ON if name in os.environ}
    environment |= {
        "HOME": str(home),
        "USER": user,
        "LOGNAME": user,
        "SHELL": "/bin/bash",
        "TZ": "UTC",
    }
    # Files, because a process that the row leaves behind would keep a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        code = subprocess.call(
            ["timeout", str(seconds), "bash", "-c", f"{prelude}\n{row.script}"],
            cwd=home,
            env=environment,
            user=user,
            group=user,
            extra_groups=[],
            umask=0o022,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
        )
        output.seek(0)
        text = masked(output.read().decode(errors="backslashreplace"))
        has_message = code != 0 and errors.seek(0, os.SEEK_END) > 0
    return f"{text}[exit {code}{', with a message' if has_message else ''}]\n"


def run_rows(table: Path, rows: list[Row], seconds: int) -> dict[str, str]:
    preludes = [directory / "prelude.sh" for directory in (table.parent, table)]
    prelude = "".join(path.read_text() for path in preludes if path.exists())
    # The users may not be able to reach the checkout.
    for name in ("outline.py", "observe.py", "draw.py"):
        shutil.copy(HERE / name, "/run")
    ordinary = [row for row in rows if row.mode != "root"]
    names = [row.name for row in ordinary]
    users = dict(zip(names, add_users(len(names)), strict=True))
    if (table / "setup.sh").exists():
        subprocess.run(["bash", table / "setup.sh", *users.values()], check=True)

    def run(row: Row) -> tuple[str, str]:
        start = "" if row.topic == DRAWN else f"mode={row.mode}\n{prelude}"
        return row.name, answer(row, users.get(row.name, "root"), start, seconds)

    answers: dict[str, str] = {}
    for mode, at_once in MODES.items():
        with ThreadPoolExecutor(at_once) as pool:
            answers.update(pool.map(run, [row for row in rows if row.mode == mode]))
    # Slurm's accounting lags, so it is asked last.
    for row in rows:
        if row.topic == DRAWN:
            answers[row.name] += run(Row(DRAWN, row.name, row.mode, OBSERVE))[1]
    return answers


def listed_in_manual(scheduler: str) -> set[str]:
    """The names in the last column of the page's tables that have the heading `Rows` there."""
    names: set[str] = set()
    is_list = False
    for line in (MANUAL / f"{scheduler}.md").read_text().splitlines():
        last = line.removesuffix("|").rpartition("|")[2].strip()
        is_list = line.startswith("|") and (is_list or last == "Rows")
        names.update(re.findall(r"`([^`]+)`", last) if is_list else [])
    return names


def check_manual(scheduler: str, table: Path) -> list[str]:
    accepted = read_answers(table, "differs")
    listed = listed_in_manual(scheduler)
    for other in set(tables_in(TABLES / scheduler)) - {table}:
        listed -= set(read_answers(other, "differs"))
    faults = [
        f"{name}: the manual lists it, but it does not differ\n"
        for name in sorted(listed - set(accepted))
    ]
    faults += [
        f"{name}: it differs, but the manual does not list it\n"
        for name in sorted(set(accepted) - listed)
    ]
    return faults + [
        f"{name}: there is no such row\n"
        for name in set(accepted) - {row.name for row in read_rows(table)}
    ]


def check(scheduler: str, store: Path, answers: dict[str, str]) -> list[str]:
    recorded = read_answers(store, "recorded")
    accepted = read_answers(store, "differs")
    faults = []
    for name, given in answers.items():
        if name in recorded and name.startswith(DRAWN):
            recorded[name], given = pair(recorded[name], given)
        if name not in recorded:
            faults.append(f"{name}: it has no recorded answer\n")
        elif accepted.get(name) == recorded[name]:
            faults.append(f"{name}: its accepted answer is the recorded one\n")
        elif given != (wanted := accepted.get(name, recorded[name])):
            source = "accepted" if name in accepted else scheduler
            lines = difflib.unified_diff(
                wanted.splitlines(True), given.splitlines(True), n=1
            )
            faults.append(
                f"{name}: - {source}, + Brickyard\n" + "".join(list(lines)[2:])
            )
    return faults


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=["record", "check", "accept"])
    parser.add_argument(
        "table", choices=[str(path.relative_to(TABLES)) for path in tables_in(TABLES)]
    )
    parser.add_argument(
        "patterns", nargs="*", default=["*"], help="only these rows or topics"
    )
    parser.add_argument(
        "--except", dest="left_out", action="append", default=[], help="not this topic"
    )
    parser.add_argument(
        "--seconds", type=int, default=ROW_SECONDS, help="the time limit of a row"
    )
    parser.add_argument(
        "--seed", type=int, help="other drawn rows, and no written ones"
    )
    parser.add_argument("--count", type=int, default=DRAWN_ROWS, help="with --seed")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    table = TABLES / args.table
    scheduler, _, shape = args.table.partition("/")
    everything = [
        row for each in tables_in(TABLES / scheduler) for row in read_rows(each)
    ]
    if len({row.name for row in everything}) < len(everything):
        sys.exit(f"two rows of {scheduler} have the same name")
    if unknown := {row.mode for row in everything} - set(MODES):
        sys.exit(f"a row of {scheduler} has the unknown mode {unknown.pop()}")
    store = table
    known = read_rows(table)
    if args.seed is not None:
        store = HERE.parents[1] / "target" / DRAWN / f"{shape}-{args.seed}"
        known = drawn_rows(table, args.seed, args.count)
    rows = [
        row
        for row in known
        if any(fnmatch.filter([row.name, row.topic], p) for p in args.patterns)
        and row.topic not in args.left_out
    ]
    if not rows:
        sys.exit("no row has such a name")
    if not args.inside:
        start = HERE / (scheduler if args.action == "record" else "brickyard")
        environment = os.environ | {
            "LIKE": scheduler,
            "SHAPE": shape,
            "SLOTS": str(SLOTS),
            "FIRST_JOB": str(FIRST_JOB),
            "TZ": "UTC",
        }
        os.execve(
            start,
            [start, "/usr/bin/python3", __file__, *sys.argv[1:], "--inside"],
            environment,
        )
    answers = run_rows(table, rows, args.seconds)
    recorded = read_answers(store, "recorded")
    if args.action == "record":
        write_answers(store, known, "recorded", recorded | answers)
    elif args.action == "accept":
        ours = read_answers(store, "differs") | answers
        write_answers(
            store,
            known,
            "differs",
            {name: text for name, text in ours.items() if text != recorded.get(name)},
        )
    elif faults := check_manual(scheduler, table) + check(scheduler, store, answers):
        sys.exit("".join(faults) + f"{len(faults)} faults in {len(rows)} rows")
    print(f"{args.action}: {len(rows)} rows")


if __name__ == "__main__":
    main()

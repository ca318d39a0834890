"""Writes records until the power fails, and verifies them afterwards.

    writer.py write DIR           prints the number of records whenever one more is synced
    writer.py verify DIR COUNT    fails unless the first COUNT records are intact

Each record is appended to one log, and is also a file of its own.
"""

import itertools
import os
import random
import sys


def record(number):
    source = random.Random(number)
    return source.randbytes(source.randint(1, 40_000))


def write_and_sync(file, data):
    file.write(data)
    file.flush()
    os.fsync(file.fileno())


def write(directory):
    os.mkdir(directory)
    with open(f"{directory}/log", "ab") as log:
        for number in itertools.count():
            write_and_sync(log, record(number))
            with open(f"{directory}/{number}", "wb") as file:
                write_and_sync(file, record(number))
            print(number + 1, flush=True)


def verify(directory, count):
    with open(f"{directory}/log", "rb") as log:
        for number in range(int(count)):
            wanted = record(number)
            if log.read(len(wanted)) != wanted:
                sys.exit(f"record {number} of {count} is damaged in the log")
            with open(f"{directory}/{number}", "rb") as file:
                if file.read() != wanted:
                    sys.exit(f"record {number} of {count} is damaged in its file")


if __name__ == "__main__":
    {"write": write, "verify": verify}[sys.argv[1]](*sys.argv[2:])

"""LMDB on two machines keeps every commit, or refuses the second writer.

    with_lmdb.py HERE THERE

HERE and THERE are the paths of one empty directory on two mounts.
"""

import errno
import multiprocessing
import os
import sys
import time

import lmdb

DEADLINE = 60
COMMITS = 10
OPEN = "open"


def count(transaction):
    return int(transaction.get(b"count", b"0"))


def commit(environment):
    """Adds 1 to the counter in each of several transactions."""
    for _ in range(COMMITS):
        with environment.begin(write=True) as transaction:
            transaction.put(b"count", b"%d" % (count(transaction) + 1))


def serve(pipe, path, readonly):
    try:
        environment = lmdb.open(path, readonly=readonly)
    except lmdb.Error as error:
        codes = (errno.EROFS, errno.EBUSY)
        names = (errno.errorcode[n] for n in codes if os.strerror(n) in str(error))
        pipe.send(next(names, repr(error)))
        return
    pipe.send(OPEN)
    while (request := pipe.recv()) != "close":
        if request == "commit":
            commit(environment)
        with environment.begin() as transaction:
            pipe.send(count(transaction))
    environment.close()


class User:
    """A process that opens an environment. Its first reply is `OPEN` or an error."""

    def __init__(self, path, readonly=False):
        self.pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(
            target=serve, args=(theirs, path, readonly), daemon=True
        )
        self.process.start()
        theirs.close()

    def reply(self):
        return self.pipe.recv()

    def ask(self, request):
        """Sends `commit` or `count`, and returns the counter."""
        self.pipe.send(request)
        return self.reply()

    def close(self):
        self.pipe.send("close")
        self.process.join()
        expect(self.process.exitcode, 0)


def expect(found, *allowed):
    if found not in allowed:
        raise AssertionError(f"{found!r} is none of {allowed!r}")


def opened(path, readonly=False):
    user = User(path, readonly)
    expect(user.reply(), OPEN)
    return user


def next_writer(path):
    """Opens an environment whose last writer has just closed it."""
    deadline = time.monotonic() + DEADLINE
    while (reply := (user := User(path)).reply()) != OPEN:
        expect(reply, "EROFS", "EBUSY")
        if time.monotonic() > deadline:
            raise AssertionError(f"{path} still gives {reply}")
        time.sleep(0.05)
    return user


def machines_take_turns(here, there):
    first = opened(here)
    expect(first.ask("commit"), COMMITS)
    expect(User(there).reply(), "EROFS")
    reader = opened(there, readonly=True)
    expect(reader.ask("count"), COMMITS)
    reader.close()
    expect(first.ask("commit"), 2 * COMMITS)
    first.close()
    for turn, path in enumerate((there, here), start=3):
        writer = next_writer(path)
        expect(writer.ask("commit"), turn * COMMITS)
        writer.close()


def processes_of_one_machine_share(here, there):
    writers = [opened(here) for _ in range(3)]
    for writer in writers:
        writer.pipe.send("commit")
    for writer in writers:
        writer.reply()
        writer.close()
    last = next_writer(there)
    expect(last.ask("count"), len(writers) * COMMITS)
    last.close()


def machines_start_at_once(here, there):
    users = [User(here), User(there)]
    replies = [user.reply() for user in users]
    for reply in replies:
        expect(reply, OPEN, "EROFS", "EBUSY")
    writers = [user for user, reply in zip(users, replies) if reply == OPEN]
    expect(len(writers), 0, 1)
    for writer in writers:
        writer.ask("commit")
        writer.close()
    last = next_writer(there)
    expect(last.ask("count"), len(writers) * COMMITS)
    last.close()


def main(*mounts):
    checks = [machines_take_turns, processes_of_one_machine_share]
    for number, check in enumerate(checks + 3 * [machines_start_at_once]):
        here, there = (f"{mount}/{number}" for mount in mounts)
        os.mkdir(here)
        check(here, there)


if __name__ == "__main__":
    main(*sys.argv[1:])

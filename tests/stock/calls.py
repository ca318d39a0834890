"""Compares two mounts of one directory, on two kernels, by system calls.

    calls.py compare HERE THERE COMMAND...

HERE and THERE are the directory's paths on the two hosts. COMMAND starts this script on the
other host. Each check prints a line that begins with `ok` or `FAILED`.

To add a check, write a function with one of the decorators `between_mounts` and `on_one_mount`.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import pickle
import resource
import shutil
import struct
import subprocess
import sys
import time

PAGE = 4096
USER = 1500
DEADLINE = 120
FAILURES = (AssertionError, OSError, subprocess.CalledProcessError)
BETWEEN_MOUNTS = []
ON_ONE_MOUNT = []
MAPPINGS = {}
LIBC = ctypes.CDLL(None, use_errno=True)


def between_mounts(check):
    """The check gets two `Host`s, and runs a second time with their roles swapped."""
    BETWEEN_MOUNTS.append(check)
    return check


def on_one_mount(result, since=(0, 0), before=None):
    """The check runs on each host. It returns `result`, or `before` on a Linux older than `since`."""

    def register(check):
        ON_ONE_MOUNT.append((check, result, since, before))
        return check

    return register


# --- What a host can be asked to do, besides the functions of `os` ---


def put(path, data, mode=0o644):
    with open(path, "wb") as file:
        file.write(data)
    os.chmod(path, mode)


def get(path):
    with open(path, "rb") as file:
        return file.read()


def flock(fd, operation):
    fcntl.flock(fd, operation | fcntl.LOCK_NB)


def lock_range(fd, operation, start, length):
    fcntl.lockf(fd, operation | fcntl.LOCK_NB, length, start)


def map_shared(fd, length):
    MAPPINGS[fd] = mmap.mmap(fd, length)


def load(fd, length):
    return MAPPINGS[fd][:length]


def store(fd, data):
    MAPPINGS[fd][: len(data)] = data


def store_and_sync(fd, data):
    store(fd, data)
    MAPPINGS[fd].flush()


def wait_for_lock(kind, fd, operation):
    getattr(fcntl, kind)(fd, operation)


def sent(fd):
    """The content of a small file, as `sendfile` delivers it."""
    reader, writer = os.pipe()
    os.sendfile(writer, fd, 0, 8 * PAGE)
    os.close(writer)
    with open(reader, "rb") as pipe:
        return pipe.read()


def as_user(name, *args):
    """Calls a function as an ordinary user, and raises its `OSError`."""
    child = os.fork()
    if child == 0:
        code = 255
        try:
            os.setgroups([])
            os.setgid(USER)
            os.setuid(USER)
            function_named(name)(*args)
            code = 0
        except OSError as error:
            code = error.errno
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code != 0:
        raise OSError(code, name)


def look(*paths):
    """The mode and the size of each file, or the name of an error."""
    found = (outcome(os.stat, path) for path in paths)
    return [
        one if isinstance(one, str) else (one.st_mode & 0o777, one.st_size)
        for one in found
    ]


def is_cached(*paths):
    """Whether the kernel soon answers `look` alone. A request makes the process sleep."""
    for _ in range(20):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
        look(*paths)
        if resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw == before:
            return True
    return False


def enter(path):
    """Closes what the last check has left open, and goes to another directory."""
    while MAPPINGS:
        MAPPINGS.popitem()[1].close()
    os.closerange(3, 64)
    os.chdir(path)


def function_named(name):
    return globals().get(name) or getattr(os, name)


def serve():
    while sys.stdin.buffer.peek(1):
        name, args = pickle.load(sys.stdin.buffer)
        try:
            reply = function_named(name)(*args)
        except FAILURES as error:
            reply = error
        sys.stdout.buffer.write(pickle.dumps(reply))
        sys.stdout.buffer.flush()


class Host:
    """`host.f(x)` calls `f(x)` in a process on that host."""

    def __init__(self, command, directory):
        pipe = subprocess.PIPE
        self.process = subprocess.Popen([*command, "serve"], stdin=pipe, stdout=pipe)
        self.directory = directory
        release = self.uname().release
        self.version = tuple(map(int, release.split("-")[0].split(".")[:2]))

    def __getattr__(self, name):
        def call(*args):
            self.process.stdin.write(pickle.dumps((name, args)))
            self.process.stdin.flush()
            reply = pickle.load(self.process.stdout)
            if isinstance(reply, Exception):
                raise reply
            return reply

        return call


def outcome(function, *args):
    """What a function returns, or the name of its error number."""
    try:
        return function(*args)
    except OSError as error:
        return (
            "EOPNOTSUPP"
            if error.errno == errno.EOPNOTSUPP
            else errno.errorcode[error.errno]
        )


def expect(found, wanted):
    if found != wanted:
        line = sys._getframe(1).f_lineno
        raise AssertionError(f"line {line}: {found!r:.200} instead of {wanted!r:.200}")


def eventually(wanted, function, *args):
    deadline = time.monotonic() + DEADLINE
    while (found := outcome(function, *args)) != wanted and time.monotonic() < deadline:
        time.sleep(0.1)
    expect(found, wanted)


def acl_for_user(rights):
    """The attribute of an ACL that gives the owner everything, and `rights` to the user."""
    entries = [
        (0x01, 7, -1),
        (0x02, rights, USER),
        (0x04, 0, -1),
        (0x10, 7, -1),
        (0x20, 0, -1),
    ]
    return struct.pack("<I", 2) + b"".join(
        struct.pack("<HHi", *entry) for entry in entries
    )


# --- Two mounts ---


@between_mounts
def names_change_at_once(a, b):
    expect((b.listdir(), outcome(b.stat, "old")), ([], "ENOENT"))
    a.mkdir("old")
    a.put("old/file", b"text")
    expect((b.listdir(), b.get("old/file")), (["old"], b"text"))
    a.rename("old", "new")
    expect((outcome(b.stat, "old/file"), b.listdir("new")), ("ENOENT", ["file"]))
    a.link("new/file", "hard")
    a.symlink("hard", "soft")
    expect((b.stat("new/file").st_nlink, b.get("soft")), (2, b"text"))
    expect(outcome(b.open, "hard", os.O_CREAT | os.O_EXCL), "EEXIST")
    a.unlink("new/file")
    a.rmdir("new")
    expect(sorted(b.listdir()), ["hard", "soft"])


@between_mounts
def attributes_change_at_once(a, b):
    a.put("file", b"text")
    expect(b.stat("file").st_mode, 0o100644)
    a.chown("file", USER, 7)
    a.chmod("file", 0o640)
    a.utime("file", (1, 2))
    seen = b.stat("file")
    expect(
        (seen.st_mode, seen.st_uid, seen.st_gid, seen.st_mtime), (0o100640, USER, 7, 2)
    )
    expect(seen.st_ino, a.stat("file").st_ino)


@between_mounts
def lent_names_and_attributes_are_taken_back(a, b):
    a.mkdir("dir")
    paths = [f"dir/{name}" for name in ("new", "old", "changed", "moved", "link")]
    for path in paths[1:3]:
        a.put(path, b"text")
    a.symlink("changed", "dir/link")
    eventually(True, b.is_cached, *paths)
    a.put("dir/new", b"x")
    a.unlink("dir/old")
    a.chmod("dir/changed", 0o600)
    changed = (0o600, 4)
    expect(b.look(*paths), [(0o644, 1), "ENOENT", changed, "ENOENT", changed])
    eventually(True, b.is_cached, *paths)
    b.rename("dir/changed", "dir/moved")
    a.rename("dir/new", "dir/moved")
    expect(b.look(*paths), ["ENOENT"] * 3 + [(0o644, 1), "ENOENT"])


@between_mounts
def an_open_file_reads_writes_without_a_close(a, b):
    writer = a.open("file", os.O_CREAT | os.O_WRONLY)
    a.write(writer, b"a" * 2 * PAGE)
    reader = b.open("file", os.O_RDONLY)
    expect(b.pread(reader, 9 * PAGE, 0), b"a" * 2 * PAGE)
    a.pwrite(writer, b"bb", PAGE - 1)
    expect(b.pread(reader, 4, PAGE - 2), b"abba")
    a.write(writer, b"more")
    expect(b.fstat(reader).st_size, 2 * PAGE + 4)
    expect(b.pread(reader, 9, 2 * PAGE), b"more")
    a.write(writer, b"last")
    expect(b.pread(reader, 9, 2 * PAGE), b"morelast")
    a.ftruncate(writer, 3)
    expect(b.pread(reader, 9, 0), b"aaa")
    a.ftruncate(writer, 5)
    expect(b.fstat(reader).st_size, 5)
    expect(b.pread(reader, 9, 0), b"aaa\0\0")


@between_mounts
def a_size_is_right_although_pages_were_dropped(a, b):
    a.put("file", b"a" * 10)
    writer, reader = a.open("file", os.O_WRONLY), b.open("file", os.O_RDONLY)
    for size in (10, 20, 5, PAGE + 1, 0):
        a.pwrite(writer, b"a" * size, 0)
        a.ftruncate(writer, size)
        expect(b.lseek(reader, 0, os.SEEK_END), size)
        expect(b.pread(reader, 2 * PAGE, 0), b"a" * size)


@between_mounts
def a_rewrite_with_the_same_size_and_time_is_seen(a, b):
    for text in (b"one", b"two"):
        a.put("file", text)
        a.utime("file", (1, 1))
        expect(b.get("file"), text)


@between_mounts
def a_large_file_arrives_whole(a, b):
    data = os.urandom((3 << 19) + 5)
    a.put("file", data)
    expect(b.get("file") == data, True)


@between_mounts
def a_replaced_file_stays_intact_while_it_is_open(a, b):
    a.put("file", b"old")
    reader = b.open("file", os.O_RDONLY)
    a.put("next", b"new")
    a.rename("next", "file")
    expect((b.get("file"), b.read(reader, 9)), (b"new", b"old"))


@between_mounts
def appends_take_turns(a, b):
    flags = os.O_CREAT | os.O_WRONLY | os.O_APPEND
    first, second = a.open("log", flags), b.open("log", flags)
    for _ in range(5):
        a.write(first, b"a")
        b.write(second, b"bb")
    expect((a.get("log"), b.get("log")), (b"abb" * 5, b"abb" * 5))


@between_mounts
def flock_excludes(a, b):
    first, second = a.open("lock", os.O_CREAT | os.O_RDWR), b.open("lock", os.O_RDWR)
    a.flock(first, fcntl.LOCK_EX)
    expect(outcome(b.flock, second, fcntl.LOCK_SH), "EAGAIN")
    a.flock(first, fcntl.LOCK_UN)
    a.flock(first, fcntl.LOCK_SH)
    expect(outcome(b.flock, second, fcntl.LOCK_EX), "EAGAIN")
    b.flock(second, fcntl.LOCK_SH)
    a.close(first)
    eventually(None, b.flock, second, fcntl.LOCK_EX)


@between_mounts
def byte_ranges_exclude(a, b):
    a.put("lock", b"old")
    first, second = a.open("lock", os.O_RDWR), b.open("lock", os.O_RDWR)
    expect(b.pread(second, 9, 0), b"old")
    a.lock_range(first, fcntl.LOCK_EX, 0, 10)
    expect(outcome(b.lock_range, second, fcntl.LOCK_SH, 9, 1), "EAGAIN")
    b.lock_range(second, fcntl.LOCK_EX, 10, 10)
    a.write(first, b"guarded")
    a.close(first)
    eventually(None, b.lock_range, second, fcntl.LOCK_EX, 0, 10)
    expect(b.read(second, 9), b"guarded")


@between_mounts
def a_mapping_and_the_other_mount_see_each_other(a, b):
    a.put("file", b"." * PAGE)
    mapped, plain = a.open("file", os.O_RDWR), b.open("file", os.O_RDWR)
    a.map_shared(mapped, PAGE)
    expect(b.pread(plain, 4, 0), b"....")
    a.store_and_sync(mapped, b"one")
    expect(b.pread(plain, 4, 0), b"one.")
    b.pwrite(plain, b"two", 0)
    expect((a.pread(mapped, 4, 0), a.load(mapped, 4)), (b"two.", b"two."))
    b.pwrite(plain, b"six", 0)
    eventually(b"six.", a.load, mapped, 4)
    b.pwrite(plain, b"ten", 0)
    b.fsync(plain)
    expect(a.load(mapped, 4), b"ten.")


@between_mounts
def a_mapped_counter_under_a_lock_loses_no_update(a, b):
    a.put("lock", b"")
    for kind, lock in (("flock", "lock"), ("lockf", "counter")):
        a.put("counter", bytes(PAGE))
        users = []
        for host in (a, b):
            mapped = host.open("counter", os.O_RDWR)
            host.map_shared(mapped, PAGE)
            users.append((host, mapped, host.open(lock, os.O_RDWR)))
        for turn, (host, mapped, locked) in enumerate(3 * users):
            host.wait_for_lock(kind, locked, fcntl.LOCK_EX)
            expect(host.load(mapped, 1), bytes([turn]))
            host.store(mapped, bytes([turn + 1]))
            host.wait_for_lock(kind, locked, fcntl.LOCK_UN)
        for host, mapped, _ in users:
            host.fsync(mapped)
            expect(host.pread(mapped, 1, 0), bytes([6]))
        a.unlink("counter")


@between_mounts
def a_lock_shows_appended_data_to_sendfile(a, b):
    a.put("file", b"old")
    writer, reader = a.open("file", os.O_WRONLY), b.open("file", os.O_RDONLY)
    expect(b.sent(reader), b"old")
    a.flock(writer, fcntl.LOCK_EX)
    a.write(writer, b"n" * (PAGE + 5))
    a.flock(writer, fcntl.LOCK_UN)
    b.wait_for_lock("flock", reader, fcntl.LOCK_SH)
    expect(b.sent(reader), b"n" * (PAGE + 5))


@between_mounts
def a_removed_pipe_works_while_it_is_open(a, b):
    for remover in (a, b):
        a.mkfifo("pipe")
        pipe = b.open("pipe", os.O_RDWR)
        remover.unlink("pipe")
        b.fchmod(pipe, 0o600)
        seen = b.fstat(pipe)
        expect((seen.st_mode, seen.st_nlink), (0o10600, 0))
        b.fstatvfs(pipe)
        b.write(pipe, b"text")
        expect(b.read(pipe, 9), b"text")


@between_mounts
def a_removed_file_stays_for_a_path_descriptor(a, b):
    a.put("file", b"text")
    held = b.open("file", os.O_PATH)
    a.unlink("file")
    # A file that nobody holds is freed after a second.
    time.sleep(5)
    expect((b.fstat(held).st_nlink, b.get(f"/proc/self/fd/{held}")), (0, b"text"))


@between_mounts
def a_working_directory_follows_a_move(a, b):
    top = b.getcwd()
    a.makedirs("run/out")
    a.mkdir("old")
    b.chdir("run/out")
    a.rename("run", "old/run")
    a.makedirs("run/out")
    eventually(f"{top}/old/run/out", b.getcwd)
    a.rename("old/run/out", "old/out")
    eventually(f"{top}/old/out", b.getcwd)
    expect(b.stat("..").st_ino, a.stat("old").st_ino)


@between_mounts
def a_removed_working_directory_is_empty(a, b):
    top = b.getcwd()
    a.mkdir("job")
    b.chdir("job")
    a.rmdir("job")
    a.makedirs("job/new")
    eventually("ENOENT", b.getcwd)
    expect((b.stat(".").st_nlink, b.listdir()), (0, []))
    expect((outcome(b.stat, "new"), outcome(b.mkdir, "new")), ("ENOENT", "ENOENT"))
    b.chdir("..")
    expect(b.getcwd(), top)


@between_mounts
def extended_attributes_change_at_once(a, b):
    a.put("file", b"")
    expect(outcome(b.getxattr, "file", "user.note"), "ENODATA")
    for value in (b"one", b"another"):
        a.setxattr("file", "user.note", value)
        expect(
            (b.getxattr("file", "user.note"), b.listxattr("file")),
            (value, ["user.note"]),
        )
    a.removexattr("file", "user.note")
    expect(outcome(b.getxattr, "file", "user.note"), "ENODATA")


@between_mounts
def an_acl_grants_and_withdraws_at_once(a, b):
    a.put("file", b"secret", 0o600)
    expect(outcome(b.as_user, "get", "file"), "EACCES")
    for rights, result in ((4, None), (0, "EACCES")):
        a.setxattr("file", "system.posix_acl_access", acl_for_user(rights))
        expect(outcome(b.as_user, "get", "file"), result)


@between_mounts
def a_default_acl_is_inherited(a, b):
    a.setxattr(".", "system.posix_acl_default", acl_for_user(4))
    b.open("file", os.O_CREAT | os.O_WRONLY, 0o770)
    expect(a.getxattr("file", "system.posix_acl_access"), acl_for_user(4))


# --- One mount: calls that depend on the kernel's version ---


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def mode_of(path):
    return oct(os.stat(path).st_mode & 0o7777)


@on_one_mount((b"store", b"write"))
def a_mapping_and_its_file_are_one():
    writer = os.open("file", os.O_CREAT | os.O_WRONLY)
    os.write(writer, bytes(PAGE))
    fd = os.open("file", os.O_RDWR)
    with mmap.mmap(fd, PAGE) as mapping:
        mapping[:5] = b"store"
        stored = os.pread(fd, 5, 0)
        os.pwrite(writer, b"write", 0)
        return stored, mapping[:5]


@on_one_mount((b"direct", b"cached"))
def direct_and_cached_io_see_each_other():
    put("file", bytes(PAGE))
    direct, cached = (
        os.open("file", os.O_RDWR | os.O_DIRECT),
        os.open("file", os.O_RDWR),
    )
    os.pread(cached, PAGE, 0)
    with mmap.mmap(-1, PAGE) as block:
        block[:6] = b"direct"
        os.pwrite(direct, block, 0)
        written = os.pread(cached, 6, 0)
        os.pwrite(cached, b"cached", 0)
        os.preadv(direct, [block], 0)
        return written, block[:6]


def mapped_and_direct():
    """A new file: a mapping of it, a descriptor with `O_DIRECT`, and an aligned buffer."""
    put("file", b"a" * 2 * PAGE)
    mapping = mmap.mmap(os.open("file", os.O_RDWR), 2 * PAGE)
    block = mmap.mmap(-1, PAGE)
    block[:] = b"c" * PAGE
    return mapping, os.open("file", os.O_RDWR | os.O_DIRECT), block


@on_one_mount(b"b")
def a_direct_read_sees_a_store():
    mapping, direct, block = mapped_and_direct()
    mapping[:1] = b"b"
    os.preadv(direct, [block], 0)
    return block[:1]


@on_one_mount((b"a", b"c"))
def a_mapping_sees_a_direct_write():
    mapping, direct, block = mapped_and_direct()
    before = mapping[:1]
    os.pwrite(direct, block, 0)
    return before, mapping[:1]


@on_one_mount(PAGE)
def an_earlier_store_does_not_undo_a_direct_write():
    mapping, direct, block = mapped_and_direct()
    mapping[:1] = b"b"
    os.pwrite(direct, block, 0)
    os.fsync(direct)
    mapping.flush()
    mapping.close()
    return get("file").count(b"c")


@on_one_mount([0, 0])
def a_program_starts_while_its_lock_is_closed():
    """`execve` closes the descriptor, and the mount then looks for the process's mappings."""
    program = """
import fcntl, mmap, os, sys
data = open("data", "r+b")
mapping = mmap.mmap(data.fileno(), 0)
mapping[0] = 1
os.set_inheritable(data.fileno(), True)
lock = open("lock", "w")
getattr(fcntl, sys.argv[1])(lock, fcntl.LOCK_EX)
os.waitpid(os.posix_spawn("/bin/true", ["true"], {}), 0)
os.execv("/bin/true", ["true"])
"""
    put("data", bytes(PAGE))
    return [
        subprocess.Popen([sys.executable, "-c", program, kind]).wait(timeout=60)
        for kind in ("flock", "lockf")
    ]


@on_one_mount(b"text")
def a_direct_descriptor_can_be_mapped():
    put("file", b"text")
    direct = os.open("file", os.O_RDONLY | os.O_DIRECT)
    return mmap.mmap(direct, 4, mmap.MAP_SHARED, mmap.PROT_READ)[:]


@on_one_mount(set())
def a_file_that_is_saved_again_is_whole_or_empty():
    put("file", b"text")
    saver = subprocess.Popen(
        ["sh", "-c", "for i in $(seq 50); do printf text >file; done"]
    )
    found = set()
    while saver.poll() is None:
        found.add(get("file"))
    return found - {b"", b"text"}


@on_one_mount([0, 1])
def a_program_runs_as_it_was_just_written():
    return [
        subprocess.call(shutil.copy(f"/bin/{name}", "./program"))
        for name in ("true", "false")
    ]


@on_one_mount(b"text", since=(6, 1), before="EOPNOTSUPP")
def a_file_without_a_name_gets_one():
    fd = os.open(".", os.O_TMPFILE | os.O_WRONLY)
    os.write(fd, b"text")
    os.link(f"/proc/self/fd/{fd}", "file", dst_dir_fd=os.open(".", os.O_RDONLY))
    return get("file")


@on_one_mount(True, since=(6, 6), before=False)
def statx_has_the_creation_time():
    at_cwd, btime = -100, 0x800
    put("file", b"")
    result = ctypes.create_string_buffer(256)
    checked(LIBC.statx(at_cwd, b"file", 0, btime, result))
    return struct.unpack_from("I", result)[0] & btime != 0


def zeros_after_fallocate(mode):
    put("file", b"x" * 3 * PAGE)
    page = ctypes.c_long(PAGE)
    checked(LIBC.fallocate(os.open("file", os.O_WRONLY), mode, page, page))
    return get("file") == b"x" * PAGE + bytes(PAGE) + b"x" * PAGE


@on_one_mount(True)
def a_punched_hole_reads_as_zeros():
    keep_size, punch_hole = 0x01, 0x02
    return zeros_after_fallocate(keep_size | punch_hole)


@on_one_mount(True, since=(5, 14), before="EOPNOTSUPP")
def a_zeroed_range_reads_as_zeros():
    zero_range = 0x10
    return zeros_after_fallocate(zero_range)


@on_one_mount((64 * PAGE, True))
def copy_file_range_copies():
    data = os.urandom(64 * PAGE)
    put("file", data)
    source, target = (
        os.open("file", os.O_RDONLY),
        os.open("copy", os.O_CREAT | os.O_WRONLY),
    )
    return os.copy_file_range(source, target, 1 << 30), get("copy") == data


@on_one_mount(b"text")
def a_handle_opens_its_file():
    put("file", b"text")
    directory = os.open(".", os.O_RDONLY)
    handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0), 136)
    checked(
        LIBC.name_to_handle_at(
            directory, b"file", handle, ctypes.byref(ctypes.c_int()), 0
        )
    )
    return os.read(checked(LIBC.open_by_handle_at(directory, handle, os.O_RDONLY)), 9)


@on_one_mount(("EPERM", "EPERM", None))
def an_immutable_file_refuses_changes():
    put("file", b"text")
    subprocess.check_call(["chattr", "+i", "file"])
    refusals = outcome(put, "file", b"other"), outcome(os.unlink, "file")
    subprocess.check_call(["chattr", "-i", "file"])
    return *refusals, outcome(os.unlink, "file")


def write_page(path, flags):
    os.write(os.open(path, os.O_WRONLY | flags), mmap.mmap(-1, PAGE))


def allocate_pages(path):
    os.posix_fallocate(os.open(path, os.O_WRONLY), 0, 2 * PAGE)


@on_one_mount(["0o777"] * 4 + ["0o666"] * 4)
def a_users_change_clears_the_set_id_bits():
    modes = []
    changes = [
        ("write_page", 0),
        ("write_page", os.O_DIRECT),
        ("truncate", 1),
        ("allocate_pages",),
    ]
    for mode in (0o6777, 0o2666):
        for name, *args in changes:
            put("file", b"text", mode)
            as_user(name, "file", *args)
            modes.append(mode_of("file"))
    return modes


@on_one_mount("0o770", since=(5, 13), before="0o2770")
def an_acl_from_outside_the_group_clears_its_bit():
    put("file", b"text")
    os.chown("file", USER, 0)
    os.chmod("file", 0o2755)
    as_user("setxattr", "file", "system.posix_acl_access", acl_for_user(4))
    return mode_of("file")


# --- The comparison ---


def run(name, hosts, check, *args):
    """Runs a check in a new directory, and prints its line."""
    try:
        hosts[0].mkdir(f"{hosts[0].directory}/{name}")
        for host in hosts:
            host.enter(f"{host.directory}/{name}")
        check(*args)
        print("ok", name, flush=True)
    except FAILURES as error:
        print("FAILED", name, repr(error), flush=True)


def returns(host, check, wanted):
    expect(outcome(getattr(host, check.__name__)), wanted)


def compare(here, there, *command):
    hosts = {
        "here": Host([sys.executable, __file__], here),
        "there": Host(command, there),
    }
    local, remote = hosts.values()
    for check in BETWEEN_MOUNTS:
        run(f"{check.__name__}.from-here", [local, remote], check, local, remote)
        run(f"{check.__name__}.from-there", [remote, local], check, remote, local)
    for check, result, since, before in ON_ONE_MOUNT:
        for place, host in hosts.items():
            wanted = result if host.version >= since else before
            run(f"{check.__name__}.{place}", [host], returns, host, check, wanted)
    for host in hosts.values():
        host.process.communicate()


if __name__ == "__main__":
    {"serve": serve, "compare": compare}[sys.argv[1]](*sys.argv[2:])

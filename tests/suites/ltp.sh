#!/bin/sh
# Runs the tests of LTP, the Linux Test Project, that work on files in a directory, as root.
#
# usage: ltp.sh CHECKOUT DIRECTORY [REPORT [NAME...]]
#
# CHECKOUT   LTP, built there (make autotools && ./configure && make); nothing is fetched
# DIRECTORY  on the filesystem to be tested
# REPORT     file for the whole output
# NAME       only tests whose names begin like this run
#
# Prints "FAILED name" for each test that failed, and then "N passed, N failed, N skipped".
# Exit code: 0 when the tests ran to their end, whatever they found; 2 when they could not run.
set -u
die() { echo "ltp.sh: $*" >&2; exit 2; }

[ $# -ge 2 ] || die "usage: ltp.sh CHECKOUT DIRECTORY [REPORT [NAME...]]"
[ "$(id -u)" = 0 ] || die "must run as root: the tests make devices and change users"
checkout=$(readlink -f "$1") directory=$(readlink -f "$2")
[ -d "$directory" ] || die "$2 is not a directory"
kernel=$checkout/testcases/kernel
[ -x "$kernel/syscalls/open/open01" ] || die "$1 is no LTP that was built: run make there"
work=$(mktemp -d) || die "cannot make a temporary directory"
report=${3:-$work/report}
if [ $# -ge 3 ]; then shift 3; else shift 2; fi
below=$directory/ltp.$$
mkdir "$below" && chmod 777 "$below" || die "cannot make $below"
trap 'rm -rf "$work" "$below"' EXIT
trap 'exit 2' INT TERM
: >"$report" || die "cannot write $report"

# Calls on files, and programs that work on files: directories of LTP's sources.
files='access chdir chmod chown chroot close copy_file_range creat dup execve execveat faccessat
    faccessat2 fadvise fallocate fchdir fchmod fchmodat fchmodat2 fchown fchownat fcntl fdatasync
    fgetxattr flistxattr flock fpathconf fremovexattr fsetxattr fstat fstatat fstatfs fsync ftruncate
    futimesat getcwd getdents getxattr inotify io_submit io_uring lchown lgetxattr link linkat
    listxattr llistxattr llseek lremovexattr lseek lstat madvise mincore mkdir mkdirat mknod mknodat
    mmap msync munmap name_to_handle_at open open_by_handle_at openat openat2 pathconf pread preadv
    preadv2 pwrite pwritev pwritev2 read readahead readdir readlink readlinkat readv realpath
    removexattr rename renameat renameat2 rmdir sendfile setfsuid setxattr splice stat statfs statvfs
    statx symlink symlinkat sync_file_range tee truncate umask unlink unlinkat utime utimensat
    utimes vmsplice write writev
    direct_io doio fs_inod fs_perms ftest inode lftest linktest openfile stream writetest'

# Their sources. Left out is what makes a filesystem of its own on a block device, and calls that
# are tested without any file.
find "$kernel/syscalls" "$kernel/fs" "$kernel/io" -name '*.c' -o -name '*.sh' -o -name fs_inod -o -name rwtest |
    grep -E "/($(echo $files | tr ' ' '|'))/[^/]*$" |
    xargs grep -LE 'needs_device|mount_device|format_device|all_filesystems|tst_acquire_device' >"$work/sources"
{
    grep -v /syscalls/ "$work/sources"
    grep /syscalls/ "$work/sources" | xargs grep -lE 'needs_tmpdir|tst_tmpdir|needs_checkpoints|resource_files'
} >"$work/chosen"

# Lines of a directory, a test's name, and its command. On 64-bit machines name_64 is the same as
# name, and name_16 does not exist. What loops for a given time does so for 5 s.
(cd "$checkout/runtest" && cat syscalls fs fs_perms_simple dio) |
    sed -E '/^[a-z]/!d; /^[^ \t]*_(16|64)[ \t]/d; s/ -L [0-9]+/ -L 5/; s/ -i [0-9]+s/ -i 5s/' |
    awk -v chosen="$work/chosen" '
        BEGIN {
            while ((getline path <chosen) > 0) {
                program = place = path
                sub(/.*\//, "", program); sub(/\.c$/, "", program); sub(/\/[^\/]*$/, "", place)
                places[program] = place
            }
        }
        { for (i = 2; i <= NF; i++) if ($i in places) { print places[$i], $0; break } }' >"$work/tests"
# rwtest looks for its programs where they would be installed.
mkdir -p "$work/testcases/bin" && install "$kernel/fs/doio/doio" "$kernel/fs/doio/iogen" "$kernel/fs/doio/rwtest" "$work/testcases/bin" ||
    die "$1 was not built to its end: run make there"
export LTPROOT=$work
PATH=$PATH:$checkout/testcases/lib:$work/testcases/bin
# In a mount namespace of its own each test works on /mnt, which all users reach. On a slow machine
# LTP's own limits are too short.
export TMPDIR=/mnt LTP_TIMEOUT_MUL=10
passed=0 failed=0 skipped=0
while read -r place name command <&3; do
    if [ $# -gt 0 ]; then
        wanted=
        for start; do case $name in "$start"*) wanted=yes ;; esac; done
        [ -n "$wanted" ] || continue
    fi
    echo "=== $name: $command" >>"$report"
    unshare --mount sh -c 'mount --bind "$1" /mnt && cd "$2" && exec timeout -k 10 300 sh -c "$3"' sh \
        "$below" "$place" "PATH=\$PATH:$place; $command" >>"$report" 2>&1 </dev/null
    code=$?
    echo "=== $name: exit code $code" >>"$report"
    # LTP's codes: 1 failed, 2 broken, 4 warned, 32 not for this system.
    case $code in
        0) passed=$((passed + 1)) ;;
        32) skipped=$((skipped + 1)) ;;
        *) failed=$((failed + 1)); echo "FAILED $name" ;;
    esac
done 3<"$work/tests"
[ $((passed + failed)) -gt 0 ] || die "no test ran"
echo "$passed passed, $failed failed, $skipped skipped"

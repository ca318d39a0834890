#!/usr/bin/python3
"""Answers the calls of systemctl that `brickyard setup` makes in the script `site`.

A service runs the command of its unit file, and gets none of the unit's other settings.
"""

import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

WITHIN_S = 120


def command_of(unit: str) -> list[str]:
    name, at, instance = unit.partition("@")
    files = [Path(f"/usr/local/lib/systemd/system/{name}{at}.service")]
    files += Path(f"/etc/systemd/system/{unit}.service.d").glob("*.conf")
    lines = [line for file in files for line in file.read_text().splitlines()]
    last = [line for line in lines if line.startswith("ExecStart=")][-1]
    words = last.removeprefix("ExecStart=").replace("%i", instance).split()
    if unit == "brickyard-agent":
        words += ["--slots", os.environ.get("SLOTS", "4")]
    if unit == "brickyard-agent" and os.environ.get("AGENT_MOUNT"):
        # A mount ends the session of an earlier one with the same host and path.
        remount = 'umount -li "$0" && mount -o host=agent "$0" && exec "$@"'
        words = ["unshare", "--mount", "sh", "-c", remount, "/srv/cluster", *words]
    return words


def pid_file(unit: str) -> Path:
    return Path(f"/run/{unit}.pid")


def start(unit: str) -> None:
    """Returns when the service has reported that it is ready."""
    address = f"/run/{unit}.notify"
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices,
        open(f"/var/log/{unit}.log", "a") as log,
    ):
        notices.bind(address)
        notices.settimeout(WITHIN_S)
        service = subprocess.Popen(
            command_of(unit),
            env={"PATH": os.environ["PATH"], "NOTIFY_SOCKET": address},
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        pid_file(unit).write_text(str(service.pid))
        notices.recv(512)
    os.unlink(address)


def stop(unit: str) -> None:
    service = os.pidfd_open(int(pid_file(unit).read_text()))
    signal.pidfd_send_signal(service, signal.SIGTERM)
    if not select.select([service], [], [], WITHIN_S)[0]:
        sys.exit(f"{unit} does not stop")
    pid_file(unit).unlink()


def main() -> None:
    verb, *names = [word for word in sys.argv[1:] if not word.startswith("--")]
    for unit in (name.removesuffix(".service") for name in names):
        match verb, pid_file(unit).exists():
            case "start", _ if unit.startswith("/"):
                subprocess.run(["mount", unit], check=True)
            case "enable", False:
                start(unit)
            case "stop", True:
                stop(unit)
            case "is-active" | "is-enabled", False:
                sys.exit(3)


if __name__ == "__main__":
    main()

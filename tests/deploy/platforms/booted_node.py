"""A machine that boots real systemd, in a container of systemd-nspawn.

It has its own disk, RAM filesystems and network, which systemd takes down at a shutdown. Logins go through sshd and
logind. Create nodes only in namespaces that end with the run.
"""

import contextlib
import os
import platform
import shlex
import signal
import subprocess
import uuid
from pathlib import Path

from tests.deploy.platforms import downloads
from tests.support.waiting import wait_until

GATEWAY = "10.99.0.254"
HOSTS = "".join(f"10.99.0.{number} node-{number}\n" for number in range(1, 10))
TIMEOUT_S = 280  # of a command, a boot or a shutdown: less than ckptfs waits for a silent store
ENV = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}
PACKAGES = "systemd-sysv dbus libpam-systemd openssh-server openssh-client iproute2 fuse3 e2fsprogs"
INSTALL = f"""printf '#!/bin/sh\nexit 101' > /usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
apt-get update -qq; apt-get install -y -qq --no-install-recommends {PACKAGES} >/dev/null
useradd -m user
for name in root user; do su $name -c 'cd; mkdir -p .ssh; ssh-keygen -qN "" -t ed25519 -f .ssh/id_ed25519
    cp .ssh/id_ed25519.pub .ssh/authorized_keys; printf "StrictHostKeyChecking no\nLogLevel error\n" > .ssh/config'
done
"""
NETWORK = """[Unit]
Wants=network.target
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
"""
CABLE = """ip netns add $1; ip link add $1 type veth peer name eth0 netns $1; ip link set $1 master switch up
ip -n $1 address add $2/24 dev eth0
"""


def system_root() -> Path:
    """Returns a root of this machine's Debian with systemd and sshd, and without Python."""
    bare = downloads.bare_debian(platform.freedesktop_os_release()["VERSION_CODENAME"])

    def install(root: Path) -> None:
        subprocess.run(["cp", "-a", bare, root], check=True)
        subprocess.run(["cp", "/etc/hosts", "/etc/resolv.conf", root / "etc"], check=True)
        subprocess.run(["chroot", root, "sh", "-ec", INSTALL], env=ENV, check=True)
        (root / "etc/resolv.conf").write_text("")
        (root / "etc/systemd/system/cable.service").write_text(NETWORK)
        (root / "etc/systemd/system/multi-user.target.wants/cable.service").symlink_to(
            "../cable.service"
        )

    return downloads.cached("systemd-root", install, INSTALL + NETWORK)


def create_switch() -> None:
    """Connects later nodes with each other, and with GATEWAY on this side."""
    # Without a hardware address of its own, a bridge has that of a port, and changes it when that node goes.
    script = f"""ip link add switch address 02:00:00:00:00:fe type bridge
        ip address add {GATEWAY}/24 dev switch; ip link set switch up"""
    subprocess.run(["sh", "-ec", script], check=True)


def _own_cgroups() -> list[Path]:
    """Returns this process's cgroups in the hierarchies that systemd uses."""
    paths = dict(
        line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()
    )
    tops = {"systemd": paths.get("name=systemd"), "unified": paths.get(""), "": paths.get("")}
    found = [Path(f"/sys/fs/cgroup/{top}{path}") for top, path in tops.items() if path]
    return [path for path in found if (path / "cgroup.procs").exists()]


class BootedNode:
    """The machine node-*number*, whose disk is in *directory*. It sees the values of *shares* at their keys."""

    def __init__(self, number: int, directory: Path, shares: dict[str, Path]) -> None:
        self.name = f"node-{number}"
        self.root = directory / "root"
        self._console = directory / "console"
        self._shares = shares
        self._nspawn: subprocess.Popen[bytes] | None = None
        cgroup = f"ckptfs-test-{uuid.uuid4().hex}"  # nspawn uses one name in all hierarchies
        self._cgroups = [own / cgroup for own in _own_cgroups()]
        for path in (self.root, directory / "upper", directory / "work", *self._cgroups):
            path.mkdir(parents=True)
        layers = f"lowerdir={system_root()},upperdir={directory}/upper,workdir={directory}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "overlay", self.root], check=True)
        subprocess.run(["sh", "-ec", CABLE, "-", self.name, f"10.99.0.{number}"], check=True)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{HOSTS}")
        (self.root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        # the usual mode, which a container that runs the tests may lack
        subprocess.run(["mknod", "-m", "666", directory / "fuse", "c", "10", "229"], check=True)

    def power_on(self) -> None:
        def enter_cgroups() -> None:
            for cgroup in self._cgroups:
                (cgroup / "cgroup.procs").write_text("0")

        command = [
            *("systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--console=read-only"),
            *("--resolv-conf=off", "--link-journal=no", "--capability=all"),
            f"--directory={self.root}",
            f"--machine={self.name}",
            f"--network-namespace-path=/run/netns/{self.name}",
            f"--bind={self.root.parent}/fuse:/dev/fuse",
            *(f"--bind-ro={source}:{target}" for target, source in self._shares.items()),
        ]
        with self._console.open("ab") as console:
            self._nspawn = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env=ENV,
                preexec_fn=enter_cgroups,
            )

    def wait_for_boot(self) -> None:
        def has_booted() -> bool:
            assert self._nspawn.poll() is None, self._console.read_text()
            return bool(self._init_pid()) and self.run(
                "systemctl is-system-running || true"
            ).strip() in (
                "running",
                "degraded",
            )

        wait_until(has_booted, f"the boot of {self.name}", 0.3, limit_s=TIMEOUT_S)

    def _init_pid(self) -> int:
        pid = self._nspawn.pid
        with contextlib.suppress(OSError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return int(child)
        return 0

    def start(self, script: str) -> subprocess.Popen[str]:
        """Starts a script as root, outside of all units."""
        enter = ["nsenter", f"--target={self._init_pid()}", "--all", "--root", "--wd"]
        return subprocess.Popen(
            [*enter, "sh", "-ec", script],
            env=ENV,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, script: str) -> str:
        """Returns the output and the errors of a script, which must succeed."""
        return output_of(self.start(script))

    def start_login(self, script: str, user: str = "root") -> subprocess.Popen[str]:
        """Like `start`, in a login session."""
        ssh = f"ssh localhost {shlex.quote(f'set -e; {script}')}"
        return self.start(f"setpriv --reuid={user} --regid={user} --init-groups {ssh}")

    def login(self, script: str, user: str = "root") -> str:
        """Like `run`, in a login session."""
        return output_of(self.start_login(script, user))

    def journal(self, boot: int = 0) -> str:
        """Returns the journal of this boot, or with -1 of the one before."""
        return self.run(f"journalctl --no-pager -o short-precise --boot={boot}")

    def begin_reboot(self) -> None:
        os.kill(self._init_pid(), signal.SIGRTMIN + 5)  # starts reboot.target

    @property
    def is_off(self) -> bool:
        return self._nspawn.poll() is not None

    def wait_until_off(self) -> None:
        self._nspawn.wait(TIMEOUT_S)

    def unplug(self) -> None:
        """Cuts the network, so that nobody hears the sockets close at a loss of power."""
        subprocess.run(["ip", "link", "set", self.name, "nomaster"], check=True)

    def close(self) -> None:
        """Cuts the power, frees the address, and prints the journal, which pytest shows after a failure."""
        if not self.root.is_mount():
            return
        if self._nspawn is not None and not self.is_off:
            os.kill(self._init_pid() or self._nspawn.pid, signal.SIGKILL)
            self.wait_until_off()
        journal = [
            "journalctl",
            f"--directory={self.root}/var/log/journal",
            "--no-pager",
            "-o",
            "short-precise",
        ]
        subprocess.run(journal, check=False)
        script = 'ip link delete $1; ip netns delete $1; chattr -i "$2/ckpt" || true; umount "$2"'
        subprocess.run(["sh", "-ec", script, "-", self.name, self.root], check=True)
        for cgroup in self._cgroups:
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)


def output_of(process: subprocess.Popen[str]) -> str:
    output = process.communicate(timeout=TIMEOUT_S)[0]
    assert process.returncode == 0, output
    return output

"""Ordinary jobs at the border between a wait that helps and one that does not."""

import signal
import socketserver
import threading
import time

import pytest

from fs.errors import CkptfsError
from mount.run.meeting import meeting
from tests.mount.run.claiming.test_paused_owner import pause, resume
from tests.mount.run.meeting.test_launchers import board_of, step_of
from tests.mount.run.mounting.test_paused_start import clock
from tests.mount.run.team.test_quorum import REPLICATED, net
from tests.mount.run.test_alone import SAVE
from tests.mount.run.test_cluster import with_etcd
from tests.mount.run.uploading.test_last_upload import slow
from tests.support import harness

__all__ = ["clock", "net", "slow"]
pytestmark = pytest.mark.long


@with_etcd
def test_ignored_sighup_does_not_make_a_link_flap_fatal(site, net):
    script = "trap '' HUP; echo ready; await end"
    a, b = site.start_step({"a": REPLICATED + "await end", "b": script})
    for task in (a, b):
        task.until_printed("ready")
    harness.kill_pid(b.process.pid, signal.SIGHUP)
    net.cut("a")
    time.sleep(40)
    net.heal("a")
    site.flag("end")
    assert (a.wait(), b.wait()) == (0, 0), a.output + b.output


@with_etcd
def test_timeout_of_wait_acts_while_a_lookup_waits(site):
    script = 'await go; ckptfs wait --timeout 3 "$CKPTFS_DIR/step_2" || echo status $?'
    a, b = site.start_step({"a": REPLICATED + "await go", "b": script})
    pause([a])
    site.flag("go")
    b.until_printed("status 5")
    resume([a])
    assert (a.wait(), b.wait()) == (0, 0)


@pytest.mark.mount
def test_https_for_an_endpoint_without_tls_ends_the_start(site):
    def answer(connection, *_):
        connection.recv(9999)
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), answer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        site.config.write_text(
            f'[s3]\nendpoint_url = "https://127.0.0.1:{server.server_address[1]}"'
        )
        keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
        task = site.start("true", "--durable", "s3://bucket/run", **keys)
        status = task.wait()
        server.shutdown()
    assert status and "write http://" in task.output


@with_etcd
@pytest.mark.xfail(strict=True, reason="only the scheduler's SIGTERM tells this from a pause")
def test_save_after_a_power_loss_ends_without_a_signal(site, net):
    """The script catches the error of its collective, saves, and fails."""
    a, b = site.start_step(
        {"a": REPLICATED + "await never", "b": f"await cut; {SAVE.format(3)} exit 9"}
    )
    a.until_printed("ready")
    net.cut("a")
    a.kill_all()
    site.flag("cut")
    time.sleep(150)
    status = b.process.poll()
    b.kill_all()
    assert status == 9


@pytest.mark.xfail(strict=True, reason="it looks like a node that is paused, or late")
def test_node_that_fails_before_the_meeting_ends_the_others(tmp_path, clock):
    with pytest.raises(CkptfsError):
        meeting.gather(step_of(0, 2), [board_of(tmp_path)])


@pytest.mark.mount
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="no thread may run before unshare(2)")
def test_start_on_a_hanging_store_says_so(site, slow):
    with slow.paused():
        task = site.start("true")
        time.sleep(75)
        output = task.whole_output
    task.wait()
    assert "waiting for" in output

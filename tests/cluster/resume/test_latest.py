"""`latest`, `ls` and `verify` use the facts that only the cluster has: rules and open files."""

import json

from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.mount.cli.test_checkpoints import latest, put
from tests.support.waiting import DEADLINE, wait_until


def test_a_file_open_on_another_node_is_not_complete(nodes):
    nodes.settings = "[[rules]]\npath = 'run'\ngroup = 'snap(\\d+)/part'\n"
    a, b = nodes.add("a"), nodes.add("b")
    run = a.path / "run"
    put(run, "snap9/part0.pt", "snap10/part0.pt", "step_99.pt")
    a.cli("wait", str(run), "--until", "replicated", "--timeout", DEADLINE)
    with open(b.path / "run/snap10/part1.pt", "wb") as file:
        file.write(archive())
        wait_until(lambda: a.ask("checkpoints")["writing"], "the mark of the open file")
        assert latest(a, run) == ["snap9"]
        rows = json.loads(a.cli("ls", str(run), "--json").stdout)["entries"]
        assert [row["complete"] for row in rows if row["checkpoint"]] == [True, False]
        drill = a.cli("verify", str(run / "snap10"), "--from", "peers", check=False)
        assert (drill.returncode, "part1.pt: it is being written" in drill.stdout) == (1, True)
    b.cli("wait", str(b.path / "run"), "--until", "replicated", "--timeout", DEADLINE)
    wait_until(lambda: latest(a, run) == ["snap10"], "the end of the mark")

"""The command `ckptfs`, or with `-m MODULE` another program that mounts, for tests.support.forking.warm_python."""

import runpy
import subprocess
import sys

from mount import pending_uploads
from mount.cli import files, main, mount, status
from mount.cli.checkpoints import latest, ls
from mount.daemon import supervisor, worker
from mount.monitoring import metrics_server
from mount.node.cluster import member
from tests.support import daemon_logs, faults
from tests.support.forking import forked_daemons, s3_models

# imported before the fork
_ = (
    files,
    latest,
    ls,
    mount,
    pending_uploads,
    status,
    member,
    metrics_server,
    s3_models,
    supervisor,
    worker,
)

subprocess.Popen = forked_daemons.Popen  # type: ignore[misc]
daemon_logs.copy_before_deletion()
faults.stop_timers()
if sys.argv[1:2] == ["-m"]:
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    main.main()

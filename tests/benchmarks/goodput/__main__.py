"""Measures the time that saves and failures cost a job on three nodes. Needs root and micromamba.

Each of CASES is FAILURE:WAY:INTERVAL, and each field may be a list with commas. docs/benchmarks.md has the method.

\b
FAILURE   rank, node, preemption, or cleared (a node, at a site that clears /dev/shm)
WAY       save or async, straight to the store; or either after run+ (ckptfs run),
          follows+ (with --restart-follows) or other+ (the command of --other)
INTERVAL  equal (30 s), or best (Young's, from the job's first saves; at least a background save)

After the kill of a rank, the next step has the same nodes. A preemption is SIGTERM, a last save, SIGKILL, and a
requeue on the same nodes. A ratio compares the wasted time with that of async.

The report also has the samples of other cases that are already in the directory of --results.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import msgspec

from mount.bench.report import Row
from mount.console.output import print_table
from tests.benchmarks.goodput import model
from tests.benchmarks.goodput.job import Job, Site, Turns
from tests.benchmarks.page import number
from tests.cluster.network.net import Net
from tests.deploy.platforms import building, downloads, slurm

DEFAULT_CASES = (
    "node:save,async,run+save,follows+async:best,equal",
    "cleared:run+save,follows+async:equal",
    "rank,preemption:save,async,run+save,follows+async:equal",
)
# the columns of the table in docs/benchmarks.md
COLUMNS = {
    "node:save:equal": "save",
    "node:run+save:equal": "save, ckptfs",
    "cleared:run+save:equal": "save, ckptfs, cleared",
    "node:async:equal": "async_save",
    "node:run+async:equal": "async_save, ckptfs",
    "cleared:run+async:equal": "async_save, ckptfs, cleared",
}
MAX_CASES = 60  # their nodes share a network of 254 addresses
COMMAND = click.Path(exists=True, dir_okay=False, resolve_path=True)


def open_site(names, scale, ckptfs, other):
    """Its processes and mounts end with the namespaces of this process."""
    base = Path(tempfile.mkdtemp())
    base.chmod(0o755)
    slurm.add_user(base, base)
    for name, directory in {**downloads.python_with_torch(), "job": Path(__file__).parent}.items():
        (base / name).mkdir()
        subprocess.run(["mount", "-o", "bind,ro", directory, base / name], check=True)
    net = Net(names)
    slurm.write_hosts(base / "hosts", net)
    ckptfs = ckptfs or f"{building.unpack_archive(base)}/bin/ckptfs"
    prefixes = {
        "run": [ckptfs, "run"],
        "follows": [ckptfs, "run", "--restart-follows"],
        "other": [other, "run"],
    }
    python, address = f"{base}/python/bin/python3", f"{base}/trainer"
    env = {"PYTHONPATH": f"{base}/libraries", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    trainer = subprocess.Popen(
        [python, base / "job/trainer.py", address], env=env, stdout=subprocess.PIPE
    )
    import_s = float(trainer.stdout.readline())
    task = [python, "-S", f"{base}/job/task.py", address]
    return Site(base, net, scale, prefixes, task, import_s, Turns())


def measure(site, case, names, failures, results):
    """Writes the samples of a case as they come. Returns whether the job has always resumed."""
    samples, file, log = [], results / f"{case}.json", results / f"{case}.log"
    for path in (file, log):
        path.unlink(missing_ok=True)
    try:
        with open(log, "a") as output, contextlib.ExitStack() as stack:
            for sample in Job(site, case, names, output, stack).suffer(failures):
                samples.append(sample)
                file.write_bytes(msgspec.json.encode(samples))
                costs = f"{sample.lost_s} s of steps lost, restart in {sample.restart_s:.1f} s"
                click.echo(f"{case} {len(samples)}: {costs}, {sample.read_bytes} B read", err=True)
    except Exception:
        click.echo(f"{case}: failed; see {log}\n{traceback.format_exc()}", err=True)
    return len(samples) == len(failures)


def page_rows(figures):
    """Returns the table of docs/benchmarks.md, from the *figures* of each case."""
    shown = {column: figures[case] for case, column in COLUMNS.items() if case in figures}
    return [
        Row(name, unit, unit == "%", {column: [pick(one)] for column, one in shown.items()})
        for name, unit, pick in (
            ("stall of a save", "s", lambda one: one["stall_s"]),
            ("lost steps", "s", lambda one: one["lost_s"]),
            ("end and start", "s", lambda one: one["end_s"] + one["start_s"] + one["import_s"]),
            ("load", "s", lambda one: one["load_s"]),
            ("goodput", "%", lambda one: 100 * one["goodput"]),
        )
    ]


def report(results, as_json):
    files = sorted(results.glob("*:*:*.json"))
    lists = [msgspec.json.decode(file.read_bytes(), type=list[model.Sample]) for file in files]
    if not (by_case := {samples[0].case: samples for samples in lists}):
        raise click.ClickException(f"{results}: no samples; measure a case first")
    rows = {}
    for case in sorted(by_case, key=lambda case: (case.failure, case.interval)):
        rival = by_case.get(case._replace(way="async").canonical(), [])
        rows[str(case)] = model.summarise(by_case[case], rival)
    if as_json:
        print(json.dumps(rows | {"rows": msgspec.to_builtins(page_rows(rows))}))
        return
    cells = (
        [case, *("" if value is None else number(value) for value in row.values())]
        for case, row in rows.items()
    )
    print_table(("", *next(iter(rows.values()))), cells)


def choose_cases(texts, other):
    try:
        cases = list(dict.fromkeys(case for text in texts for case in model.parse_cases(text)))
    except ValueError as error:
        raise click.ClickException(str(error)) from None
    if not other and any(case.prefix == "other" for case in cases):
        raise click.ClickException("a way with other+ has no command: pass --other")
    if len(cases) > MAX_CASES:
        raise click.ClickException(f"{len(cases)} cases are too many: choose up to {MAX_CASES}")
    return cases


@click.command(help=__doc__)
@click.argument("cases", nargs=-1)
@click.option("--samples", type=click.IntRange(1), default=5, help="Failures in each case.")
@click.option("--seed", default=0)
@click.option("--parallel", type=click.IntRange(1), default=2, help="Jobs that run at once.")
@click.option("--ckptfs", type=COMMAND, help="Default: the archive of this checkout.")
@click.option("--other", type=COMMAND, help="Like --ckptfs: outside /tmp, and open to all users.")
@click.option("--results", type=click.Path(file_okay=False, path_type=Path))
@click.option("--tiny", is_flag=True, help="Try it with little data and short intervals.")
@click.option("--report-only", is_flag=True, help="Measure nothing; use the samples that exist.")
@click.option("--json", "as_json", is_flag=True)
@click.option("--isolated", is_flag=True, hidden=True)
def main(
    *, cases, samples, seed, parallel, ckptfs, other, results, tiny, report_only, as_json, isolated
):
    cases = choose_cases(cases or DEFAULT_CASES, other)
    results = results or Path("build/goodput-tiny" if tiny else "build/goodput")
    if report_only:
        report(results, as_json)
        return
    if os.geteuid():
        raise click.ClickException("the nodes are namespaces: run this as root")
    if not isolated:
        with contextlib.redirect_stdout(sys.stderr):
            downloads.python_with_torch()
        if not ckptfs:
            build = f"import {building.__name__} as building; building.release()"
            subprocess.run([sys.executable, "-c", build], stdout=sys.stderr, check=True)
        again = sys.executable, "-m", __package__, "--isolated", *sys.argv[1:]
        namespaces = "setpriv", "--pdeathsig=KILL", *slurm.NAMESPACES
        sys.exit(subprocess.call([*namespaces, "sh", "-c", slurm.ISOLATION, "-", *again]))
    results.mkdir(parents=True, exist_ok=True)
    nodes = {case: [f"{name}{number}" for name in "abcd"] for number, case in enumerate(cases)}
    names = [name for own in nodes.values() for name in own]
    site = open_site(names, model.TINY if tiny else model.Scale(), ckptfs, other)
    failures = model.plan_failures(seed, samples)
    with ThreadPoolExecutor(parallel) as pool:
        jobs = [pool.submit(measure, site, case, nodes[case], failures, results) for case in cases]
    report(results, as_json)
    sys.exit(not all(job.result() for job in jobs))


if __name__ == "__main__":
    main()

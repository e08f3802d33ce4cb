"""What the programs in this directory share, with each other and with ../run."""

import argparse
import contextlib
import importlib.machinery
import importlib.util
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time

COMPAT = pathlib.Path(__file__).resolve().parent.parent
WAIT_SECONDS = 180


def argument_parser(description, port):
    def path(text):
        return pathlib.Path(text).resolve()

    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--build", type=path, required=True, help="a cache directory")
    parser.add_argument("--binaries", type=path, required=True, help="the directory of balsa and kvctl")
    parser.add_argument("--etcd", type=path, required=True, help="the directory of etcd, its tools and kubebench")
    parser.add_argument("--port", type=int, default=port, help="the first of twenty ports")
    return parser


def import_runner():
    """Imports ../run, which an import statement cannot find for lack of the extension."""
    loader = importlib.machinery.SourceFileLoader("runner", str(COMPAT / "run"))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader(loader.name, loader))
    loader.exec_module(module)
    return module


@contextlib.contextmanager
def work_directory(build, name):
    """An empty directory, which is kept only after a failure."""
    # A signal must stop the processes too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    work = build / "work" / name
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)
    try:
        yield work
    except BaseException:
        print(f"The logs are in {work}", flush=True)
        raise
    shutil.rmtree(work)


@contextlib.contextmanager
def running(command, log, **options):
    """Runs a command in the background. Kills it at the end, with all that it has started."""
    with open(log, "ab") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def output_of(*command, **options):
    """Runs a command, which must succeed."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=WAIT_SECONDS,
                          **options).stdout.strip()


def wait_for(what, condition, *processes):
    """Polls until the condition returns something true, and returns that. The processes must not end."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        # A server may not listen yet.
        with contextlib.suppress(OSError):
            if result := condition():
                return result
        for process in processes:
            if process.poll() is not None:
                sys.exit(f"FAILED: {process.args[0]} exited with {process.returncode} while waiting for {what}")
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.1)


def parse_metrics(text):
    """Maps each series of a Prometheus page, with its labels, to its value."""
    rows = (line.rpartition(" ") for line in text.splitlines() if line and not line.startswith("#"))
    return {series: float(value) for series, _, value in rows}


def check(holds, finding):
    """Prints a finding or a claim, and exits unless the check holds."""
    if not holds:
        sys.exit(f"FAILED the check: {finding}")
    print(f"ok: {finding}", flush=True)

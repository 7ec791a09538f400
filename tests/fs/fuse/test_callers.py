"""Tests what /proc shows about the caller of a request."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

from fs.fuse.callers import program_of


def test_threads_of_a_process_are_one_program():
    with ThreadPoolExecutor(thread_name_prefix="loader") as pool:
        thread = pool.submit(threading.get_native_id).result()
        assert program_of(thread) == program_of(os.getpid()) is not None
    assert program_of(0) is None

"""Imported by multiprocessing's fork server, which must outlive SIGTERM too: workers exit when their parent dies."""

import os
import sys

from atoll.learner.pytorch.data.workers import load_library

if any("multiprocessing.forkserver" in argument for argument in sys.orig_argv):
    library = load_library()
    if library is not None:
        library.atoll_protect_worker(os.getppid())

"""Trains for ten steps, and then ends in the way that its argument names. A restart trains to the end of the run.

It uses numpy, which starts much faster than a framework.
"""

import contextlib
import gc
import os
import signal
import sys
import time
import traceback
from pathlib import Path

import numpy as np

from atoll.errors import NewPlanError
from atoll.learner.api import BaseLearner
from atoll.learner.arguments import JoinArguments
from atoll.learner.backend import ModelBackend
from atoll.learner.data.file_stream import leased_batches
from atoll.learner.join import join_run
from atoll.tensors.layout import TensorSpec

JOB_STEPS = 10


class Model(ModelBackend):
    def __init__(self):
        self.weights = {name: np.ones(8, np.float32) for name in "ab"}

    def specs(self):
        return tuple(TensorSpec(name, (8,), "float32") for name in self.weights)

    def read(self, part):
        return np.concatenate([self.weights[spec.name] for spec in part.tensors])

    def write(self, part, values):
        for spec, start, stop in part.offsets():
            self.weights[spec.name][:] = values[start:stop]

    def mark_trained(self):
        trained = self.weights["a"].copy()
        return lambda: np.array_equal(trained, self.weights["a"])


model = Model()


def train(steps=JOB_STEPS):
    learner = BaseLearner(model, join_run(model, JoinArguments()))
    return learner, batches(learner, model, steps)


def batches(learner, model, steps):
    while learner.running and learner.steps != steps:
        for weight in model.weights.values():
            weight += 0.125
        time.sleep(0.02)
        yield learner.exchange(tokens=10, loss=1.0)


def main(way):
    learner, steps = train(None if way == "complete" else JOB_STEPS)
    for _ in steps:
        pass
    match way:
        case "exit 0":
            sys.exit(0)
        case "exit 0 in with":
            with learner:
                sys.exit(0)
        case "leave":
            learner.hand_over()
        case "leave and exit 0":
            learner.hand_over()
            sys.exit(0)
        case "break in with":
            with learner:
                pass
        case "caught outside with":
            with learner:
                raise OSError("no data")
        case "close":
            learner.close()
        case "exit 1":
            sys.exit("the disk is full")
        case "return 1":
            return 1
        case "close and exit 1":
            learner.close()
            sys.exit(1)
        case "caught by the caller":
            raise OSError("no data")
        case "caught from Atoll":
            with contextlib.suppress(Exception):
                learner.exchange(tokens=-1)
        case "caught from the data":
            with contextlib.suppress(Exception):
                next(leased_batches(None))  # Any error of a loader passes through here.
        case "caught and printed" | "caught and closed":
            try:
                raise OSError("no data")
            except OSError:
                traceback.print_exc() if way == "caught and printed" else learner.close()
        case "exit 0 after SIGTERM":
            signal.raise_signal(signal.SIGTERM)
            sys.exit(0)
        case "load and break" | "load and close" | "load and leave":
            model.weights["a"][:] = 7
            {"break": list, "close": learner.close, "leave": learner.hand_over}[way.split()[-1]]()
        case "SIGTERM without an agent":
            learner._rank.client.process.kill()
            learner._rank.client.process.wait()
            signal.raise_signal(signal.SIGTERM)
            learner.exchange(tokens=10, loss=1.0)
        case "restart":
            with learner.record_errors():
                raise NewPlanError("start this script again")
        case "vanish":
            os._exit(0)
    return 0


started = Path(f"started-{os.environ['ATOLL_NAME']}")
way = "complete" if started.exists() else sys.argv[1]
started.touch()
with contextlib.suppress(OSError):
    status = main(way)
    gc.collect()  # The script holds no reference to its learner anymore.
    if way.startswith("return"):
        sys.exit(status)

"""Runs at the start of every Python process of a learner, because `atoll run` puts this folder on PYTHONPATH.

It attaches the installed integrations (atoll/plugin/), refuses settings that cannot work, records what a checkpoint
changes in an optimizer, and leaves advice for the launcher if one steps. All this happens when the command itself
imports the library. Most of these processes never train, and their environment may lack Atoll, so this file imports
only modules that Python has already loaded.
"""

import os
import sys

# These names repeat those in common/script_state.py and common/script_events.py, which this file cannot import.
ATTACH = "ATOLL_ATTACH"
OWN_GPUS = "ATOLL_OWN_GPUS"
EVENTS_FILE = "ATOLL_EVENTS_FILE"
SECTION = "[atoll.integrations]"
"""The group of entry points, as a package's entry_points.txt spells it."""
METADATA_SUFFIXES = (".dist-info", ".egg-info")
WRAPPERS = ("torch.", "accelerate.", "lightning.fabric.", "lightning_fabric.", "importlib.", "sitecustomize.")
"""Packages that pass an optimizer's step on, and have no training loop."""
ACCELERATE_PORT = 29500
JOB_STEPS_MAX = 32
"""Steps that an integration's job may make before it joins, as in a dry run, or to create its optimizers' state."""
JAX_ADVICE = "add this line before its loop (docs/guide/jax.md):  learner, params = atoll.jax.join(params, steps=N)"
unattached = []
"""Modules that have an integration, but were imported by a Python without Atoll."""


class AfterImport:
    """An import finder that calls a function with a module, once that module is loaded."""

    def __init__(self, patches):
        self._patches = patches
        self._finding = set()
        """Modules that are being looked up. That lookup calls this finder again, which must then pass."""

    def find_spec(self, name, path=None, target=None):
        if name not in self._patches or name in self._finding:
            return None
        from importlib.util import find_spec

        self._finding.add(name)
        try:
            spec = find_spec(name)
        finally:
            self._finding.remove(name)
        if spec is not None and spec.loader is not None:
            spec.loader = Loader(spec.loader, self._patches[name])
        return spec


class Loader:
    """Loads a module with its own loader, and then patches it."""

    def __init__(self, inner, patch):
        self._inner = inner
        self._patch = patch

    def __getattr__(self, name):
        return getattr(object.__getattribute__(self, "_inner"), name)

    def exec_module(self, module):
        module.__loader__ = self._inner
        module.__spec__.loader = self._inner
        self._inner.exec_module(module)
        package, _, name = module.__name__.rpartition(".")
        if package:  # Python does this only afterward, but the patch may need `package.name`.
            setattr(sys.modules[package], name, module)
        self._patch(module)


def after_call(owner, name, then):
    """Patch `owner.name`, so that `then` runs after each call, with the same positional arguments."""
    import functools

    inner = getattr(owner, name)

    @functools.wraps(inner)
    def wrapper(*args, **kwargs):
        result = inner(*args, **kwargs)
        then(*args)
        return result

    setattr(owner, name, wrapper)


def report(event):
    """Send an event of common/script_events.py to the launcher, if there is one."""
    import json

    try:
        with open(os.environ[EVENTS_FILE], "a") as file:
            file.write(json.dumps(event) + "\n")
    except (KeyError, OSError):
        return


def advise(text):
    """Leave a sentence that the launcher shows unless this learner joins soon."""
    report({"type": "TrainsAlone", "advice": text})


def fail(text):
    """Exit with one line, for a mistake that a restart would only repeat."""
    report({"type": "Ended", "ending": "mistake"})
    raise SystemExit(f"atoll: {text}")


def find_integrations():
    """Return the "module:function" of each installed integration, as a set for each module that it attaches to.

    This reads the packages' metadata itself. `importlib.metadata` would add dozens of imports to every process, and
    fails for all packages if one is malformed. The launcher's packages count too, in case this Python lacks them.
    """
    launcher_packages = os.path.normpath(os.path.join(__file__, "../../../.."))
    files = {}
    for folder in dict.fromkeys([*sys.path, launcher_packages]):
        files = entry_point_files(folder) | files  # As in an import, the first package of a name counts.
    targets = {}
    for file in files.values():
        for module, target in read_entries(file):
            targets.setdefault(module, set()).add(target)
    return targets


def entry_point_files(folder):
    """Return the file of entry points for the name of each package in a folder."""
    try:
        entries = os.listdir(folder)
    except OSError:
        return {}
    files = {}
    for entry in entries:
        stem, suffix = os.path.splitext(entry)
        if suffix in METADATA_SUFFIXES:
            package, _, _version = stem.partition("-")
            files[package.lower()] = os.path.join(folder, entry, "entry_points.txt")
    return files


def read_entries(file):
    """Yield the name and the value of each entry point in SECTION."""
    try:
        with open(file, encoding="utf-8", errors="replace") as lines:
            text = lines.read()
    except OSError:
        return
    _, _, rest = text.partition(SECTION)
    section, _, _ = rest.partition("\n[")
    for line in section.splitlines():
        name, _, value = line.partition("=")
        if value:
            target, _, _extras = value.partition("[")
            yield name.strip(), target.replace(" ", "")


def has_atoll():
    from importlib.util import find_spec

    return getattr(find_spec("atoll"), "origin", None) is not None  # A mere folder named atoll has no origin.


def attach_integration(module):
    """Call the integration of a module that has just been imported. Exits with one line if it is broken."""
    if not os.environ.get(ATTACH):
        return
    if not has_atoll():
        unattached.append(module.__name__)  # This is an error only if the process trains.
        return
    from pkgutil import resolve_name

    target = choose_integration(module.__name__)
    try:
        resolve_name(target)(module)
    except (Exception, SystemExit) as error:
        if is_explained_exit(error):
            raise
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        fail(
            f"the integration {target} for {module.__name__} failed{origin_of(error)} ({reason}); repair or "
            f"uninstall its package for {sys.executable}, or pass --no-attach if your script calls atoll.join"
        )


def is_explained_exit(error):
    """Return whether an exit is a refusal by Atoll, or comes from the script's own handler for SIGTERM."""
    from signal import SIGTERM

    if not isinstance(error, SystemExit):
        return False
    return error.code == 128 + SIGTERM or str(error.code).startswith("atoll: ")


def choose_integration(module_name):
    """Return the one integration of a module. That of another package replaces Atoll's own."""
    targets = sorted(INTEGRATIONS[module_name])
    foreign = [target for target in targets if not target.startswith("atoll.")]
    if len(foreign) > 1:
        fail(f"{' and '.join(foreign)} all attach to {module_name}; keep only one of their packages")
    return foreign[0] if foreign else targets[0]


def origin_of(error):
    """Return " at FILE:LINE" for the code that has raised an error; empty if that is Python's own search."""
    from traceback import extract_tb

    frame = extract_tb(error.__traceback__)[-1]
    is_search = frame.filename.startswith("<") or frame.name in ("resolve_name", "attach_integration")
    return "" if is_search else f" at {frame.filename}:{frame.lineno}"


class StepWatch:
    """Leaves advice once, in case a script that steps an optimizer never joins."""

    def __init__(self):
        self.is_done = False
        self._job_steps = 0

    def record_step(self, advice):
        if unattached:
            fail(f"Atoll is not installed for {sys.executable}; install it there, beside your tool")
        jobs = sys.modules.get("atoll.plugin.job")
        if jobs is not None and jobs.Job.has_begun:
            self._job_steps += 1
            if self._job_steps <= JOB_STEPS_MAX:
                return
            advice = "its integration must call job.join before it trains"
        self.is_done = True
        advise(advice)


def advice_for(frame):
    """Return advice for the training loop that has called an optimizer from this frame."""
    while frame.f_back is not None and f"{frame.f_globals.get('__name__')}.".startswith(WRAPPERS):
        frame = frame.f_back
    file = frame.f_code.co_filename
    call = os.environ.get(ATTACH)
    if call and call != "1":
        return f"with --stage {call}, only call number {call} of train() or fit() joins"
    if {"site-packages", "dist-packages"} & set(file.split(os.sep)):
        return advice_for_library(file)
    if any(type(value).__name__ == "Accelerator" for value in frame.f_locals.values()):
        return f"in {file}, use `for epoch in run_epochs(accelerator, args)`, from atoll.integrations.accelerate"
    return (
        "call `learner = atoll.join(model, optimizer, steps=N)` before your loop, and `learner.step(tokens, loss)` "
        f"after the optimizer's step at {file}:{frame.f_lineno} (docs/guide/tutorial.md)"
    )


def advice_for_library(file):
    """Return advice for a training loop that the user cannot edit."""
    if not os.environ.get(ATTACH):
        return "omit --no-attach, or give its Trainer an AtollCallback"
    if not has_atoll() or not INTEGRATIONS:
        return f"install Atoll with pip for {sys.executable}, which registers its integrations"
    return (
        f"Atoll cannot attach to the training loop in {file}; it needs an integration (docs/guide/integrations.md), or "
        "a call of atoll.join"
    )


def check_launch():
    """Refuse a launcher's settings that cannot work, before the script loads its model."""
    if os.environ.get("ACCELERATE_USE_FSDP") == "true" and os.environ.get("FSDP_VERSION") == "1":
        fail("FSDP1 is not supported; set `fsdp_version: 2` in the fsdp_config of Accelerate")
    variable, _, own = os.environ.get(OWN_GPUS, "").partition("=")
    ranks = os.environ.get("LOCAL_WORLD_SIZE", "")
    gpus = set(own.split(","))
    if own and ranks.isdecimal() and int(ranks) > len(gpus):
        fail(
            f"the command starts {ranks} ranks, but this learner has only {len(gpus)} GPU(s); set num_processes "
            f"(Accelerate, TRL) or --nproc-per-node (torchrun) to {len(gpus)}, or use fewer --learners"
        )
    visible = set(os.environ.get(variable, own).split(","))
    if own and not visible <= gpus | {"", "-1"}:  # The last two hide all GPUs.
        fail(
            f"the command sets {variable}={os.environ[variable]}, but this learner has only the GPUs {own}; "
            "remove that setting (Accelerate: `gpu_ids: all`)"
        )


def separate_ports(module):
    """Give `accelerate launch` the learner's own port, which torchrun reads by itself, or else a free one."""

    def set_port(arguments):
        if arguments.num_machines != 1:
            return
        if OWN_GPUS in os.environ:
            arguments.main_process_port = int(os.environ["PET_MASTER_PORT"])
        elif arguments.main_process_port is None:
            arguments.main_process_port = usable_port(int(os.environ.get("PET_MASTER_PORT", ACCELERATE_PORT)))

    if hasattr(module, "_validate_launch_command"):
        after_call(module, "_validate_launch_command", set_port)


def avoid_busy_port(module):
    """Move a torchrun of one node to a free port if its own is in use, as by another site on this machine."""

    def move_port(config):
        host, _, port = config.rdzv_endpoint.rpartition(":")
        is_local = config.max_nodes == 1 and host in ("localhost", "127.0.0.1")
        if is_local and config.rdzv_backend in ("static", "c10d") and port.isdecimal():
            config.rdzv_endpoint = f"{host}:{usable_port(int(port))}"

    if hasattr(module.LaunchConfig, "__post_init__"):
        after_call(module.LaunchConfig, "__post_init__", move_port)


def usable_port(wanted):
    """Return `wanted` if it is free, or else another port."""
    import socket

    try:
        socket.create_server(("127.0.0.1", wanted)).close()
    except OSError:
        with socket.create_server(("127.0.0.1", 0)) as server:
            return server.getsockname()[1]
    return wanted


def watch_torch(module):
    """Leave advice at the first step of any optimizer, in case the script never joins."""
    check_launch()
    torch = sys.modules["torch"]
    watch = StepWatch()

    def after_step(*_):
        if not torch.compiler.is_compiling() and not watch.is_done:
            watch.record_step(advice_for(sys._getframe()))

    module.register_optimizer_step_post_hook(after_step)


def record_loads(module):
    """Keep the values of optimizers and schedulers from before and after they load a checkpoint.

    A script usually loads before it joins, and only then does Atoll learn whether the config's values must win.
    learner/pytorch/optim/config_values.py reads the records.
    """
    import weakref

    records = weakref.WeakKeyDictionary()
    module.Optimizer._atoll_loads = records
    record_load(module.Optimizer, records, lambda optimizer: [dict(group) for group in optimizer.param_groups])
    for kind in vars(module).values():
        if isinstance(kind, type) and issubclass(kind, module.LRScheduler) and "load_state_dict" in vars(kind):
            record_load(kind, records, lambda scheduler: dict(vars(scheduler)))


def record_load(kind, records, values_of):
    """Patch a class, so that `records` holds an object's values before its first load and after its last."""
    import functools

    inner = kind.load_state_dict

    @functools.wraps(inner)
    def load_state_dict(self, *args, **kwargs):
        before, _ = records.setdefault(self, (values_of(self), None))
        result = inner(self, *args, **kwargs)
        records[self] = before, values_of(self)
        return result

    kind.load_state_dict = load_state_dict


def watch_optax(module):
    """Leave advice at the first update of any parameters, in case the script never joins."""
    watch = StepWatch()

    def after_update(*_):
        if not watch.is_done:
            watch.record_step(JAX_ADVICE)

    after_call(module, "apply_updates", after_update)
    module.apply_updates.__module__ = module.__name__  # pickle looks a function up by its module and name.


def watch_keras(module):
    text = "Keras is not supported; Atoll needs a PyTorch or JAX loop, or the Trainer of Hugging Face or Lightning"
    after_call(module.BaseOptimizer, "__init__", lambda *_: advise(text))


def import_user_sitecustomize():
    """Import the sitecustomize that this one hides, and leave sys.path as it would be without Atoll."""
    here = os.path.dirname(os.path.abspath(__file__))
    ours = sys.modules.pop(__name__)
    sys.path[:] = [path for path in sys.path if os.path.abspath(path) != here]
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, ours)


WATCHERS = {
    "accelerate.commands.launch": separate_ports,
    "torch.distributed.launcher.api": avoid_busy_port,
    "torch.optim.optimizer": watch_torch,
    "torch.optim.lr_scheduler": record_loads,
    "optax": watch_optax,
    "keras.src.optimizers.base_optimizer": watch_keras,
}
"""Patches of the frameworks and launchers that all programs share."""

if __name__ == "sitecustomize":
    INTEGRATIONS = find_integrations() if os.environ.get(ATTACH) else {}
    sys.meta_path.insert(0, AfterImport(WATCHERS))
    sys.meta_path.insert(0, AfterImport(dict.fromkeys(INTEGRATIONS, attach_integration)))
    import_user_sitecustomize()

"""Runs at the start of every Python process of a learner, because `atoll run` puts this folder on PYTHONPATH.

It attaches Atoll to the training programs that it knows, refuses settings that cannot work, and leaves advice
for the launcher if an optimizer steps. All this happens when the command itself imports the library. Most of these
processes never train, and their environment may lack Atoll, so this file imports only modules that Python has already
loaded.
"""

import os
import sys

# These names repeat those in common/script_state.py and common/script_events.py, which this file cannot import.
ATTACH = "ATOLL_ATTACH"
OWN_GPUS = "ATOLL_OWN_GPUS"
EVENTS_FILE = "ATOLL_EVENTS_FILE"
JOIN_LINE = "learner = atoll.join(model, optimizer, epochs=N, steps_per_epoch=len(loader))  # or steps=N"
TRAINERS = {"transformers": "transformers", "lightning": "lightning", "pytorch_lightning": "lightning"}
"""The integration of each package that has a Trainer."""
WRAPPERS = ("torch.", "accelerate.", "lightning.fabric.", "lightning_fabric.", "importlib.", "sitecustomize.")
"""Packages that pass an optimizer's step on, and have no training loop."""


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


def advise(text):
    """Leave a sentence that the launcher shows unless this learner joins soon."""
    import json

    try:
        with open(os.environ[EVENTS_FILE], "a") as file:
            file.write(json.dumps({"type": "TrainsAlone", "advice": text}) + "\n")
    except (KeyError, OSError):
        return


def integration(name):
    """Import a module of atoll.integrations."""
    from importlib import import_module, util

    if getattr(util.find_spec("atoll"), "origin", None) is None:  # A mere folder named atoll has no origin.
        raise SystemExit(f"atoll: Atoll is not installed for {sys.executable}; install it there, beside your tool")
    return import_module(f"atoll.integrations.{name}")


def attach(trainer, *_):
    if os.environ.get(ATTACH) or "atoll.integrations.attach" in sys.modules:
        integration("transformers").attach(trainer)


def attach_torchtitan(module):
    """Attach when `torchtitan.trainer` is imported.

    Old releases lack that module. For them, this attaches when `torchtitan` is imported, which reports the release as
    unsupported.
    """
    from importlib.util import find_spec

    if os.environ.get(ATTACH) and (module.__name__ == "torchtitan.trainer" or not find_spec("torchtitan.trainer")):
        integration("torchtitan").attach()


def make_attach_patch(name):
    """Return a patch that calls the `attach` of an integration, unless `atoll run` has --no-attach."""

    def patch(_):
        if os.environ.get(ATTACH):
            integration(name).attach()

    return patch


def find_own_checkpoints(module):
    """Let `get_last_checkpoint` search the learner's folder, even if a script passes its parent."""
    find = module.get_last_checkpoint

    def get_last_checkpoint(folder):
        own = os.path.join(folder, os.environ.get("ATOLL_NAME", ""))
        return find(own if os.path.isdir(own) else folder)

    module.get_last_checkpoint = get_last_checkpoint


def advice_for(frame):
    """Return advice for the training loop that has called an optimizer from this frame."""
    while frame.f_back is not None and f"{frame.f_globals.get('__name__')}.".startswith(WRAPPERS):
        frame = frame.f_back
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    file = frame.f_code.co_filename
    if package in TRAINERS and not os.environ.get(ATTACH):
        return f"omit --no-attach, or give its Trainer the AtollCallback of atoll.integrations.{TRAINERS[package]}"
    stage = os.environ.get(ATTACH)
    if package in TRAINERS and stage != "1":
        return f"with --stage {stage}, only call number {stage} of train() or fit() joins"
    if package in TRAINERS:
        return f"install Atoll for {sys.executable}, or give its Trainer the AtollCallback"
    if {"site-packages", "dist-packages"} & set(file.split(os.sep)):
        return f"Atoll cannot attach to the training loop in {file}; it needs a Trainer, or a call of atoll.join"
    if any(type(value).__name__ == "Accelerator" for value in frame.f_locals.values()):
        return f"in {file}, use `for epoch in run_epochs(accelerator, args)`, from atoll.integrations.accelerate"
    return f"add this line before the loop at {file}:{frame.f_lineno} (see the README):  {JOIN_LINE}"


def check_launch():
    """Refuse a launcher's settings that cannot work, before the script loads its model."""
    if os.environ.get("ACCELERATE_USE_FSDP") == "true" and os.environ.get("FSDP_VERSION") == "1":
        raise SystemExit("atoll: FSDP1 is not supported; set `fsdp_version: 2` in the fsdp_config of Accelerate")
    variable, _, own = os.environ.get(OWN_GPUS, "").partition("=")
    ranks = os.environ.get("LOCAL_WORLD_SIZE", "")
    gpus = set(own.split(","))
    if own and ranks.isdecimal() and int(ranks) > len(gpus):
        raise SystemExit(
            f"atoll: the command starts {ranks} ranks, but this learner has only {len(gpus)} GPU(s); set num_processes "
            f"(Accelerate, TRL) or --nproc-per-node (torchrun) to {len(gpus)}, or use fewer --learners"
        )
    visible = set(os.environ.get(variable, own).split(","))
    if own and not visible <= gpus | {"", "-1"}:  # The last two hide all GPUs.
        raise SystemExit(
            f"atoll: the command sets {variable}={os.environ[variable]}, but this learner has only the GPUs {own}; "
            "remove that setting (Accelerate: `gpu_ids: all`)"
        )


def adapt_arguments(arguments):
    """Refuse FSDP1, and give the learner its own folder before the script looks for checkpoints."""
    if arguments.fsdp and (getattr(arguments, "fsdp_plugin_args", None) or {}).get("fsdp_version") == 1:
        raise SystemExit("atoll: FSDP1 is not supported; set `version: 2` in the Trainer's fsdp_config")
    if os.environ.get(ATTACH) and "ATOLL_NAME" in os.environ and integration("attach").early_stage() is None:
        integration("attach").separate_output_dir(arguments, os.environ["ATOLL_NAME"])


def separate_ports(module):
    """Give `accelerate launch` the learner's own port, which torchrun reads by itself."""

    def set_port(arguments):
        if arguments.num_machines == 1:
            arguments.main_process_port = int(os.environ["PET_MASTER_PORT"])

    if OWN_GPUS in os.environ and hasattr(module, "_validate_launch_command"):
        after_call(module, "_validate_launch_command", set_port)


def watch_torch(module):
    """Leave advice at the first step of any optimizer, in case the script never joins."""
    check_launch()
    torch = sys.modules["torch"]
    has_advised = False

    def after_step(*_):
        nonlocal has_advised
        if not has_advised and not torch.compiler.is_compiling():
            has_advised = True
            advise(advice_for(sys._getframe()))

    module.register_optimizer_step_post_hook(after_step)


def watch_optax(module):
    """Leave advice at the first update of any parameters, in case the script never joins."""
    has_advised = False

    def after_update(*_):
        nonlocal has_advised
        is_maxtext = "atoll.integrations.maxtext.training" in sys.modules  # It compiles its step before it joins.
        if not has_advised and not is_maxtext:
            has_advised = True
            advise(
                "add this line before its loop (docs/guide/jax.md):  learner, params = atoll.jax.join(params, steps=N)"
            )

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


PATCHES = {
    "transformers.trainer": lambda module: after_call(module.Trainer, "__init__", attach),
    "transformers.training_args": lambda module: after_call(module.TrainingArguments, "__post_init__", adapt_arguments),
    "transformers.trainer_utils": find_own_checkpoints,
    "torchtitan": attach_torchtitan,
    "torchtitan.trainer": attach_torchtitan,
    "megatron.training.training": make_attach_patch("megatron"),
    "maxtext.utils.train_utils": make_attach_patch("maxtext"),
    "accelerate.commands.launch": separate_ports,
    "torch.optim.optimizer": watch_torch,
    "optax": watch_optax,
    "keras.src.optimizers.base_optimizer": watch_keras,
}

if __name__ == "sitecustomize":
    sys.meta_path.insert(0, AfterImport(PATCHES))
    import_user_sitecustomize()

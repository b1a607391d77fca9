"""Reads a SITES.toml."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any

from atoll.common.units import quantity
from atoll.errors import ConfigError, nearest, shown
from atoll.protocol.config import LEARNERS_MAX

FILE_BYTES_MAX = 1_000_000
NAME = re.compile(r"[A-Za-z0-9_-]{1,32}")
FLOPS_PER_PARAMETER = 6
"""Floating-point operations per parameter and token, forward and backward."""


@dataclass(frozen=True, slots=True)
class Key:
    """One key of a table, with its type and a description."""

    name: str
    kind: str
    """A kind of common.units, or number, whole, flag, text."""
    text: str
    default: Any = None
    """Default as written in a file; None: no default."""
    zero: bool = True
    """Whether 0 is allowed."""


MODEL = (
    Key("parameters", "count", "number of parameters; or give `script`", zero=False),
    Key("script", "text", "FILE.py:FUNCTION that returns the torch model"),
    Key("tokens", "count", "total number of training tokens", zero=False),
    Key(
        "batch", "count", "tokens per step over all learners, as in a synchronous job; divided among chips", zero=False
    ),
    Key("layers", "whole", "number of layers; determines how a synchronous job overlaps its transfers", 32, zero=False),
)
SITE = (
    Key("chips", "whole", "number of chips", zero=False),
    Key("tokens_per_s", "count", "training speed of one chip; or give `tflops`", zero=False),
    Key("tflops", "number", "achieved training speed of one chip, in 10^12 operations per second", zero=False),
    Key("price", "number", "price of one chip per hour", 0),
    Key("link", "rate", "bandwidth between site and syncer, in each direction", zero=False),
    Key("delay", "time", "one-way latency to the syncer", "10 ms"),
    Key("traffic_price", "number", "price per GB of outgoing traffic", 0),
    Key("mtbi", "time", "mean time between interruptions of one chip", "1 year", zero=False),
    Key("restart", "time", "time until an interrupted learner has caught up", "5 min"),
    Key("elastic", "flag", "whether a learner can continue without failed chips", False),
    Key("memory", "size", "memory of one chip; not checked if omitted", zero=False),
    Key("learner_chips", "whole", "chips per learner; recommended if omitted", zero=False),
)
SYNCER = (
    Key("link", "rate", "bandwidth of the syncer's machine; unlimited if omitted", zero=False),
    Key(
        "speed",
        "rate",
        "rate at which all its shards merge contributions; grows with the shards if omitted",
        zero=False,
    ),
    Key("price", "number", "price per hour", 0),
    Key("traffic_price", "number", "price per GB of outgoing traffic", 0),
)
RUN = (
    Key("interval", "whole", "H: steps between two merges of a fragment", zero=False),
    Key("fragments", "whole", "P: number of parts of the model", zero=False),
    Key("overlap", "whole", "tau: steps that a transfer may take"),
    Key("quorum", "whole", "K: learners needed for a merge; 0: the fastest ones set the pace"),
    Key("bits", "whole", "bits per parameter on the wire: 16, 4, 3, 2 or 1; 0: as many as the links can carry"),
)
TABLES = {"model": MODEL, "sites": SITE, "syncer": SYNCER, "run": RUN}
REQUIRED = {"model": ("tokens", "batch"), "sites": ("chips", "link")}


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """The model and its training."""

    parameters: float
    tokens: float
    batch: float
    layers: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """A site with chips. Rates in bytes/s, times in seconds."""

    name: str
    chips: int
    tokens_per_s: float
    """Speed of one chip."""
    price: float
    link: float
    delay: float
    traffic_price: float
    mtbi: float
    restart: float
    elastic: bool
    memory: float | None
    learner_chips: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Syncer:
    """The syncer's machine."""

    link: float | None
    speed: float | None
    price: float
    traffic_price: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """Settings chosen by the user; None: to be recommended."""

    interval: int | None = None
    fragments: int | None = None
    overlap: int | None = None
    quorum: int | None = None
    bits: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Sites:
    """Content of a SITES.toml."""

    name: str
    about: str
    model: Model
    sites: tuple[Site, ...]
    syncer: Syncer
    run: RunSettings

    @property
    def chips(self) -> int:
        """Number of chips at all sites."""
        return sum(site.chips for site in self.sites)


# ---------------------------------------------------------------- finding files


def names() -> list[str]:
    """Return the names of the included examples."""
    return sorted(item.name.removesuffix(".toml") for item in _shipped().iterdir() if item.name.endswith(".toml"))


def read(word: str) -> tuple[str, str]:
    """Return (name, text) of a file or an included example."""
    path = Path(word)
    if not word.endswith(".toml") and "/" not in word and not path.is_file():
        if word not in names():
            raise ConfigError(f"plan {word!r} is neither a file nor an example; {nearest(word, names())}")
        return word, _shipped().joinpath(f"{word}.toml").read_text(encoding="utf-8")
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise ConfigError(f"{word}: is larger than {FILE_BYTES_MAX} bytes; expected a short description of sites")
        return word, content.decode("utf-8-sig")
    except FileNotFoundError:
        raise ConfigError(f"{word}: no such file; included examples: {', '.join(names())}") from None
    except OSError as error:
        raise ConfigError(f"{word}: cannot be read: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{word}: byte {error.start} is not UTF-8; save the file as UTF-8") from None


def _shipped() -> Traversable:
    return files("atoll.plan").joinpath("examples")


# ---------------------------------------------------------------- reading


def parse(text: str, name: str, changes: tuple[str, ...], count: Callable[[str, str], float]) -> Sites:
    """Parse a file after applying `changes` (sites.berlin.link=1Gbit/s). count: returns a model script's parameters."""
    try:
        tables = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{name}: is not valid TOML: {' '.join(str(error).split())}; fix the file") from None
    _check_keys(tables, ("about", *TABLES), name)
    for key in TABLES:
        if not isinstance(tables.get(key, {}), dict):
            raise ConfigError(f"{name}: {key}={shown(tables[key])} must be a table; write [{key}] above its keys")
    for change in changes:
        _change(tables, change)
    about = tables.get("about", "")
    if not isinstance(about, str) or "\n" in about:
        raise ConfigError(f"{name}: about={shown(about)} must be one line of text in quotes")
    if not tables.get("sites"):
        raise ConfigError(f"{name}: has no site; add [sites.NAME] with chips and link")
    model = _model(_values(tables.get("model", {}), "model", f"{name}: [model]"), name, count)
    return Sites(
        name=name,
        about=about,
        model=model,
        sites=tuple(_sites(tables["sites"], model, name)),
        syncer=Syncer(**_values(tables.get("syncer", {}), "syncer", f"{name}: [syncer]")),
        run=RunSettings(**_values(tables.get("run", {}), "run", f"{name}: [run]")),
    )


def _check_keys(table: dict[str, Any], allowed: tuple[str, ...], where: str) -> None:
    for key in table:
        if key not in allowed:
            raise ConfigError(f"{where}: key {shown(key)} is unknown; {nearest(key, allowed)}")


def _change(tables: dict[str, Any], change: str) -> None:
    """Apply one --what-if, which sets a single key."""
    path, equals, value = change.partition("=")
    words = path.strip().split(".")
    if not equals or len(words) != (3 if words[0] == "sites" else 2) or words[0] not in TABLES:
        raise ConfigError(f"what_if={change!r} must be like sites.NAME.link=1Gbit/s, or model.tokens=10B")
    table = tables.setdefault(words[0], {})
    if words[0] == "sites":
        if words[1] not in table:
            raise ConfigError(f"what_if={change!r}: site {words[1]!r} is not in the file; {nearest(words[1], table)}")
        table = table[words[1]]
        if not isinstance(table, dict):
            raise ConfigError(f"sites.{words[1]}={shown(table)} must be a table")
    keys = {key.name: key for key in TABLES[words[0]]}
    if words[-1] not in keys:
        raise ConfigError(f"what_if={change!r}: key {words[-1]!r} is unknown; {nearest(words[-1], keys)}")
    table[words[-1]] = _parse_value(value.strip(), keys[words[-1]].kind, change)


def _parse_value(value: str, kind: str, change: str) -> Any:
    """Convert a value from the command line to the type that it has in a file."""
    if kind not in ("number", "whole", "flag"):
        return value
    try:
        return tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        raise ConfigError(f"what_if={change!r}: {value!r} is not valid here; write numbers in digits") from None


def _values(table: Any, kind: str, where: str) -> dict[str, Any]:
    """Return all keys of a table with their values, defaults, or None."""
    if not isinstance(table, dict):
        raise ConfigError(f"{where}={shown(table)} must be a table")
    _check_keys(table, tuple(key.name for key in TABLES[kind]), where)
    for name in REQUIRED.get(kind, ()):
        if name not in table:
            text = next(key.text for key in TABLES[kind] if key.name == name)
            raise ConfigError(f"{where}: {name} is missing ({text})")
    found = {}
    for key in TABLES[kind]:
        value = table.get(key.name, key.default)
        found[key.name] = None if value is None else _value(key, value, f"{where}: {key.name}")
    return found


def _value(key: Key, value: Any, name: str) -> Any:
    if key.kind == "text":
        if not isinstance(value, str):
            raise ConfigError(f"{name}={shown(value)} must be text in quotes")
        return value
    if key.kind == "flag":
        if not isinstance(value, bool):
            raise ConfigError(f"{name}={shown(value)} must be true or false")
        return value
    if key.kind not in ("number", "whole"):
        return quantity(value, key.kind, name, zero=key.zero)
    least = 0 if key.zero else 1 if key.kind == "whole" else None
    kinds = (int,) if key.kind == "whole" else (int, float)
    if isinstance(value, bool) or not isinstance(value, kinds):
        raise ConfigError(f"{name}={shown(value)} must be a {'whole ' if key.kind == 'whole' else ''}number")
    if not (value > 0 if least is None else value >= least) or value > 1e15:
        raise ConfigError(f"{name}={shown(value)} must be {'above 0' if least is None else f'{least} or more'}")
    return value


def _model(found: dict[str, Any], name: str, count: Callable[[str, str], float]) -> Model:
    script = found.pop("script")
    if (script is None) == (found["parameters"] is None):
        raise ConfigError(f'{name}: [model] needs either parameters = "1.3B" or script = "FILE.py:FUNCTION"')
    if script is not None:
        found["parameters"] = count(script, f"{name}: [model]: script")
    return Model(**found)


def _sites(tables: dict[str, Any], model: Model, name: str) -> Iterator[Site]:
    for site_name, table in tables.items():
        where = f"{name}: [sites.{site_name}]"
        if not NAME.fullmatch(site_name):
            raise ConfigError(f"{where}: a site's name must be 1 to 32 of A-Z a-z 0-9 _ -")
        found = _values(table, "sites", where)
        tflops = found.pop("tflops")
        if (tflops is None) == (found["tokens_per_s"] is None):
            raise ConfigError(f"{where} needs either tokens_per_s or tflops, the speed of one chip")
        if tflops is not None:
            found["tokens_per_s"] = tflops * 1e12 / FLOPS_PER_PARAMETER / model.parameters
        size, chips = found["learner_chips"], found["chips"]
        if size is not None and (size > chips or chips % size or chips // size > LEARNERS_MAX):
            raise ConfigError(f"{where}: learner_chips={size} must divide chips={chips} into at most {LEARNERS_MAX}")
        yield Site(name=site_name, **found)


def documented() -> Iterator[str]:
    """Yield a Markdown table row for each key, for docs/guide/planning.md."""
    for table, keys in TABLES.items():
        title = "sites.NAME" if table == "sites" else table
        for key in keys:
            default = "" if key.default is None else "false" if key.default is False else key.default
            yield f"| `{title}.{key.name}` | {default} | {key.text} |"

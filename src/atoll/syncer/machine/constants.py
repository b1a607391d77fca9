"""The present values of the model's integer tensors. They cannot be averaged, so the newest values win (R29)."""

from collections.abc import Iterable

from atoll.protocol.messages import Constant, ConstantPart
from atoll.tensors.layout import Layout


class PresentConstants:
    """Begins with the values of version 0."""

    def __init__(self, layout: Layout) -> None:
        self._first = {spec.name: spec.value for spec in layout.constants}
        self._values = dict(self._first)

    def all(self) -> tuple[Constant, ...]:
        return tuple(self._values.items())

    def changed(self) -> tuple[Constant, ...]:
        """Return those that differ from version 0, as a checkpoint stores them."""
        return tuple((name, value) for name, value in self._values.items() if value != self._first[name])

    def restore(self, changed: Iterable[Constant]) -> None:
        self._values = self._first | dict(changed)

    def fits(self, part: ConstantPart) -> bool:
        return part.name in self._values and part.start + len(part.value) <= len(self._values[part.name])

    def write(self, part: ConstantPart) -> None:
        old = self._values[part.name]
        self._values[part.name] = old[: part.start] + part.value + old[part.start + len(part.value) :]

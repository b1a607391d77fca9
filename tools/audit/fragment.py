"""One fragment on its way from version 0 to the final model, through all terms."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import torch
from blake3 import blake3
from torch import Tensor

from tools.audit.arithmetic import merge, nesterov, next_shadow, shares_of, weighted_sum
from tools.audit.checks import require
from tools.audit.files import Line, payload_hash
from tools.audit.orthogonalization import NORM_MIN, TOLERANCE, bands, clipped, orthogonalized
from tools.audit.run import Run

Version = tuple[int, ...]
"""A term, and a number that grows with each merge."""


class Upload(NamedTuple):
    """The kept values of a contribution."""

    sent: Tensor
    buffers: Tensor
    decays: list[float]
    """The weight decay that it claims for each tensor, or empty."""


class Values(NamedTuple):
    """A version of a fragment. Version 0 has only its hash."""

    hash: str
    merges: int = 0
    thetas: tuple[Tensor, ...] = ()
    """The parameters that the syncer may hold, because a recovery loses what the update has rounded away."""
    shadow: Tensor | None = None
    """The values that learners hold, before their rounding to the payload's format."""
    is_exact: bool = False


class Fragment:
    """Repeats the merges, recoveries and rollbacks of one fragment. `row` is its entry in the first checkpoint."""

    def __init__(self, run: Run, index: int, row: Sequence) -> None:
        self._run = run
        self.index = index
        self._layout = run.layouts[index]
        self._parameter_count = run.parameter_counts[index]
        self._range_ends = run.range_ends[index]
        self._slot = 0
        self.is_lost = False
        """Whether a new term has begun, and has not recovered this fragment yet."""
        self._momentum: Tensor | None = None
        """None until a kept base shows what the syncer has loaded."""
        self._known_momenta = self._range_digests(torch.zeros(self._range_ends[-1]))
        self._sources = {tuple(line["source"]) for line in run.of_kind("recoveredline") if line["fragment"] == index}
        self._sources |= {tuple(line["sources"][index]) for line in run.of_kind("reopenedline")}
        self._earlier: dict[Version, Values] = {}
        """The versions to which the run will return."""
        self.band_count = 0
        self.skipped_bands = 0
        version, _, first_hash, *_ = row
        self._become(version, Values(first_hash))

    def _become(self, version: Sequence[int], values: Values) -> None:
        self.version: Version = tuple(version)
        self.values = values
        if self.version in self._sources:
            self._earlier[self.version] = values

    def _range_digests(self, values: Tensor) -> set[tuple[int, bytes]]:
        """Hash each range by itself, because each shard recovers by itself."""
        ranges = pairwise([0, *self._range_ends])
        return {(start, blake3(values[start:stop].numpy().view("uint8")).digest()) for start, stop in ranges}

    def _payload(self, shadow: Tensor, is_exact: bool) -> tuple[Tensor, Tensor]:
        """Return the parameters in the payload's format, and the buffers in fp32."""
        dtype = torch.float32 if is_exact else self._run.payload_dtype
        return shadow[: self._parameter_count].to(dtype), shadow[self._parameter_count :]

    def _hash_of(self, shadow: Tensor, is_exact: bool) -> str:
        return payload_hash(self._payload(shadow, is_exact), self._range_ends)

    def return_to(self, source: Version, row: Sequence, where: str) -> None:
        """Repeat a recovery or a rollback, in which `row` continues with the values of version `source`."""
        version, _, recorded_hash, is_exact, merges, _ = row
        name = f"{where}: fragment {self.index}"
        require(source in self._earlier, f"{name} returns to version {source}, which it never had")
        has_same_values = source == self.version or (self.values.hash, self.values.merges) == (recorded_hash, merges)
        is_unchanged = tuple(version) == self.version and has_same_values
        is_next = tuple(version) > self.version and version[1] == self.version[1] + 1
        require(is_unchanged or is_next, f"{where}: a version repeats")
        old = self._earlier[source]
        if old.shadow is not None:
            published = torch.cat([part.float() for part in self._payload(old.shadow, old.is_exact)])
            new_hash = self._hash_of(old.shadow, is_exact)
            old = Values(new_hash, old.merges, (old.thetas[0], published), old.shadow, is_exact)
        require((recorded_hash, merges) == (old.hash, old.merges), f"{name} does not continue with version {source}")
        self._become(version, old)
        self._momentum = None
        self.is_lost = False

    def check_theta(self, theta: Tensor, where: str) -> None:
        """Require stored parameters to be those of the current version."""
        if not self.values.thetas:
            require(self._hash_of(theta, is_exact=False) == self.values.hash, f"{where}: version 0 differs")
            return
        allowed = set().union(*(self._range_digests(known) for known in self.values.thetas))
        require(self._range_digests(theta) <= allowed, f"{where} differs from the merges in fragment {self.index}")

    def check_order(self, line: Line, term: int) -> None:
        """Require a slot to be this fragment's turn, and to continue its version."""
        slot = line["slot"]
        result = (term, self.version[1] + 1) if line["merged"] else self.version
        require(self.index == slot % self._run.fragment_count and slot > self._slot, f"slot {slot} is out of order")
        base = tuple(line["base"])
        require(base == self.version, f"slot {slot} starts from version {base}, not {self.version}")
        require(tuple(line["version"]) == result, f"slot {slot} makes version {line['version']}, not {result}")
        self._slot = slot

    def merge(self, line: Line, uploads: Sequence[Upload]) -> None:
        """Repeat the merge of a slot, and require the hash that the tape has for its result."""
        count = self._parameter_count
        weights = [contribution["weight"] for contribution in line["merged"]]
        clips = [contribution["clip"] for contribution in line["merged"]]
        theta, momentum, shadow = self._base(line)
        anchor = shadow[:count].to(self._run.payload_dtype).float()
        rule = "average" if line["adopted"] else self._run.settings["merge"]
        deltas = [-upload.sent for upload in uploads]
        decays = [upload.decays for upload in uploads]
        delta, kept = merge(deltas, weights, self._layout, rule, clips, line["scale"], anchor, decays)
        if rule == "orthogonalize":
            delta = self._check_orthogonalized(line, delta, theta, momentum)

        parameters, new_momentum = nesterov(theta[:count] * kept, momentum[:count], delta, line["lr"], line["momentum"])
        if line["adopted"]:
            new_momentum = torch.zeros_like(new_momentum)
        buffers = weighted_sum([upload.buffers for upload in uploads], shares_of(weights)).float()
        theta = torch.cat((parameters, buffers))
        shadow = next_shadow(shadow, theta, self._layout, count, line["bits"])

        result = self._hash_of(shadow, line["exact"])
        where = f"slot {line['slot']} fragment {self.index}"
        require(result == line["update_hash"], f"{where}: the merge gives {result}, the tape has {line['update_hash']}")
        self._momentum = torch.cat((new_momentum, momentum[count:]))
        self._known_momenta |= self._range_digests(self._momentum)
        self._become(line["version"], Values(result, self.values.merges + 1, (theta,), shadow, line["exact"]))

    def _base(self, line: Line) -> tuple[Tensor, Tensor, Tensor]:
        """Return the parameters, the momentum and the shadow from which a merge starts."""
        slot = line["slot"]
        require(not self.is_lost, f"slot {slot} is merged before its fragment is recovered")
        if self._momentum is not None:
            return self.values.thetas[0], self._momentum, self.values.shadow
        term, _ = line["version"]
        base, _ = self._run.read_kept(slot, f"base-{term}", "base")
        self.check_theta(base["theta"], f"the base of slot {slot}")
        is_known = self._range_digests(base["momentum"]) <= self._known_momenta
        require(is_known, f"slot {slot}: the run never had this momentum")
        shadow = base["theta"] if self.values.shadow is None else self.values.shadow
        return base["theta"], base["momentum"], shadow

    def _check_orthogonalized(self, line: Line, delta: Tensor, theta: Tensor, momentum: Tensor) -> Tensor:
        """Return the syncer's kept delta, if it is `delta` with every band orthogonalized. Overwrites `delta`."""
        slot = line["slot"]
        term, _ = line["version"]
        settings = self._run.settings
        kept = self._run.read_kept(slot, f"orthogonalized-{term}", "orthogonalized")[0]["delta"]
        for band in bands(self._layout, self._run.matrices[self.index], line["band_rows"]):
            plain = delta[band]
            if not plain.any():
                continue
            self.band_count += 1
            power = settings["spectral_power"]
            exact = orthogonalized(plain, theta[band], momentum[band], power, settings["update_ratio_gate"])
            error = (clipped(exact, plain) - kept[band]).norm() / max(float(plain.double().norm()), NORM_MIN)
            if error <= TOLERANCE:
                delta[band] = kept[band]
                continue
            # The syncer leaves a band as it is if its factorization fails.
            message = f"slot {slot}: the band at {int(band[0, 0])} is off by {error:.2g} of its norm"
            require(torch.equal(plain, kept[band]), message)
            self.skipped_bands += 1
        require(torch.equal(delta, kept), f"slot {slot}: the merge does not give the kept delta")
        return kept

"""Redo a run from what it left behind, with plain torch and nothing of atoll: from version 0, the kept contributions,
the tape and the step logs every merge, recovery and rollback up to the hash of model/, every quorum, every book and
every figure of summary.json (docs/internals/numerics.md, docs/reference/summary-json.md). BLAS is not bit-stable, so an
orthogonalized delta must match the kept one within TOLERANCE, and the audit continues from that. What lacks a step
log is named, the rest is checked. Exit: 0 equal, 1 not equal, 2 it cannot be read."""

import json
import math
import os
import re
import sys
import tempfile
import tomllib
from base64 import b64decode
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from statistics import median_high
from struct import iter_unpack
from typing import NamedTuple

import torch
from blake3 import blake3
from safetensors import SafetensorError, safe_open

BLOCK = 65536
RANGE = 1048576
CANCELLED = 2.0**-20
SPACINGS = {4: 0.25, 3: 0.5, 2: 0.95}
TOLERANCE = 1e-3
"""Largest error of an orthogonalized band, as a share of its norm."""
TINY = 1e-12
"""Smaller norms count as this one, because the syncer's Gram matrix underflows in fp32."""


class Differs(Exception): ...


def must(ok, *words):
    if not ok:
        raise Differs(" ".join(map(str, words)))


def close(a, b, *words):
    same = a == b or (isinstance(a, (int, float)) and b is not None and math.isclose(a, b, rel_tol=1e-9, abs_tol=1e-9))
    must(same, *words, f"recounted {a}, recorded {b}")


def read_tensors(path):
    must(path.exists(), path, "is missing")
    with safe_open(path, framework="pt") as file:
        return {name: file.get_tensor(name) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118


def whole(paths, key, trained, size):
    """Tensors of a fragment, and what is said of them, from the files of all shards: each names the values it has."""
    found = {}
    head = {}
    must(paths, "no file of", key)
    for path in paths:
        tensors, meta = read_tensors(path)
        head = json.loads(meta.get(key, "{}"))
        for name, tensor in tensors.items():
            low, high = {"sent": (0, trained), "delta": (0, trained), "buffers": (trained, size)}.get(name, (0, size))
            into = found.setdefault(name, torch.zeros(high - low, dtype=tensor.dtype))
            at = 0
            for a, b in head.get("values") or [(0, size)]:
                a, b = max(a, low), max(a, low, min(b, high))
                into[a - low : b - low] = tensor[at : at + b - a]
                at = at + b - a
            must(at == len(tensor), f"{path}: {name} has {len(tensor)} values, not {at}")
    return found, head


def cuts(sizes, trained):
    """Where the ranges of a fragment end: tensors in order, cut at RANGE values; buffers begin a new one."""
    ends = []
    start = 0
    at = 0
    for size in sizes:
        if at > start and (at + size - start > RANGE or at == trained):
            ends = [*ends, at]
            start = at
        while at + size - start > RANGE:
            start += RANGE
            ends.append(start)
        at += size
    return [*ends, at]


def digest(parts, ends):
    """Of digests of ranges. parts: flat tensors that lie behind one another, each in its own type."""
    found = b""
    at = 0
    start = 0
    for part in parts:
        for end in [end for end in ends if at < end <= at + len(part)]:
            data = part[start - at : end - at].contiguous().view(torch.uint8).numpy()
            found = found + blake3(data).digest(length=16)
            start = end
        at += len(part)
    return blake3(found).digest(length=16).hex()


def squares(x):
    blocks = torch.nn.functional.pad(x.double() * x.double(), (0, -len(x) % BLOCK)).view(-1, BLOCK)
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return add(blocks[:, 0].tolist())


def norm(x):
    return math.sqrt(squares(x))


def follow(shadow, theta, layout, trained, bits):
    """The values that learners hold after an update, before their rounding to the payload's format (section 10)."""
    new = theta.clone()
    start = 0
    for _, size, _ in layout if bits != 16 else ():
        quantized = size if size % RANGE >= 1024 else size - size % RANGE
        for first in range(start, min(start + quantized, trained), BLOCK):
            at = slice(first, min(first + BLOCK, start + size))
            old = shadow[at].bfloat16().float()
            x = theta[at].bfloat16().float() - old
            step = max(SPACINGS[bits] * math.sqrt(squares(x) / len(x)), x.abs().max().item() / 127, 2.0**-100)
            q, fine = ((x * torch.tensor(1 / step) * parts).round().long() for parts in (1, 64))
            new[at] = old + q.float() * torch.tensor(step * (int(q @ fine) / (64 * int(q @ q) or 1)))
        start += size
    return new


def add(floats):
    total = 0.0
    for value in floats:
        total = total + value
    return total


def weighted_sum(deltas, coefficients):
    first, *rest = (delta.double() * c for delta, c in zip(deltas, coefficients))
    return sum(rest, start=first)


def effective(weights):
    return math.fsum(weights) * math.fsum(weights) / math.fsum(w * w for w in weights)


def rda(deltas, shares, clips, scale, least=0.0, anchor=None, claims=()):
    """Return the merged delta of one tensor, and the share of it that weight decay keeps."""
    own = [norm(d) for d in deltas]
    kept = 1.0
    norms = [n * k for n, k in zip(own, clips)]
    factors = [s / n * k if n else 0.0 for s, n, k in zip(shares, norms, clips)]
    if any(claims):
        size = norm(anchor)
        decays = [min(claim, n / size) if size else 0.0 for claim, n in zip(claims, own)]
        kept = max(0.0, 1 - scale * math.fsum(s * (x * k) for s, x, k in zip(shares, decays, clips)))
        deltas = [*deltas, -anchor]
        factors = [*factors, math.fsum(c * x for c, x in zip(factors, decays))]
    d = weighted_sum(deltas, factors)
    m = add(share * n for share, n in zip(shares, norms))
    length = max(norm(d), least)
    return torch.zeros(len(d)) if length < CANCELLED or not m else (d * (m / length * scale)).float(), kept


def merge(deltas, weights, layout, method, clips, scale=1.0, anchor=None, decays=()):
    """Return the merged delta of a fragment's parameters, and the share of each value that weight decay keeps."""
    shares = [w / add(weights) for w in weights]
    parts = []
    start = 0
    for index, (_, size, is_embedding) in enumerate(layout):
        if start == len(deltas[0]):  # the rest are buffers
            break
        at = slice(start, start + size)
        start = start + size
        cut = [d[at] for d in deltas]
        if method == "orthogonalize":
            claims = [each[index] if each else 0.0 for each in decays]
            parts.append(rda(cut, shares, clips, scale, 1 / math.sqrt(effective(shares)), anchor[at], claims))
        elif method == "rda" and not is_embedding:
            parts.append(rda(cut, shares, clips, scale))
        else:
            parts.append(((weighted_sum(cut, [s * k for s, k in zip(shares, clips)]) * scale).float(), 1.0))
    return torch.cat([d for d, _ in parts]), torch.cat([torch.full_like(d, kept) for d, kept in parts])


def bands(layout, matrices, most):
    """Yield the positions [rows, columns] of every band of a fragment (section 6)."""
    start = 0
    for (_, size, _), shape in zip(layout, matrices):
        for x in torch.arange(start, start + size).view(shape).permute(0, 2, 4, 1, 3).flatten(0, 2) if shape else ():
            wide = x if len(x) <= len(x.T) else x.T
            for rows in even(len(wide), most):
                yield wide[rows]
        start += size


def share_of(settings):
    """The run's batch until a learner has set it."""
    return (settings["recipe_batch_tokens"] or settings["declared_batch_tokens"]) / settings["learners"]


def even(size, most):
    count = math.ceil(size / most)
    return [slice(size * i // count, size * (i + 1) // count) for i in range(count)]


def orthogonalized(band, weights, before, power, gate=True):
    ratio = torch.nan_to_num(band.double().norm() / weights.double().norm())
    power *= float(((ratio - 0.003) / (0.02 - 0.003)).clamp(0, 1)) if gate else 1
    cosine = torch.nan_to_num((band.double() * before).sum() / band.double().norm() / before.double().norm())
    power *= 1 - float(((cosine - 0.5) / (0.8 - 0.5)).clamp(0, 1)) * bool(before.norm() > TINY)
    u, s, v = torch.linalg.svd(band.double(), full_matrices=False)
    eigenvalues = s**2 / (s**2).norm()
    root_gain = 50 ** (power / 2)
    center = 0.007 * max(1, 64 / len(s))
    flat = s * (eigenvalues + center * root_gain) / (eigenvalues + center / root_gain)
    mixed = (u * flat) @ v * ((band != 0) | (before != 0))
    return mixed * (s.norm() / mixed.norm())


def clipped(band, before):
    """Shorten each vector along the shorter side to the longest one of `before`."""
    short_side = int(band.shape[0] > band.shape[1])
    longest = before.double().norm(dim=short_side).max()
    return band * (longest / band.norm(dim=short_side, keepdim=True)).clamp(max=1)


def check_orthogonalized(run, line, plain, theta, momentum):
    """Return the kept delta of a merge, if it is `plain` with every band orthogonalized."""
    p = line["fragment"]
    folder = run.dir / f"contributions/slot-{line['slot']:08d}"
    files = sorted(folder.glob(f"orthogonalized-{line['version'][0]}.*"))
    kept = whole(files, "orthogonalized", run.trained[p], run.cuts[p][-1])[0]["delta"]
    for at in bands(run.run["layout"][p], run.run["matrices"][p], line["band_rows"]):
        ours, theirs, *before = (x[at] for x in (plain, kept, theta, momentum))
        if not ours.any():
            continue
        run.bands += 1
        exact = orthogonalized(ours, *before, run.set["spectral_power"], run.set["update_ratio_gate"])
        error = (clipped(exact, ours) - theirs).norm() / max(float(ours.double().norm()), TINY)
        if error <= TOLERANCE:
            plain[at] = theirs
        else:  # the syncer leaves a band as it is if its factorization fails
            off = f"slot {line['slot']}: the band at {int(at[0, 0])} is off by {error:.2g} of its norm"
            must(torch.equal(ours, theirs), off)
            run.skipped_bands += 1
    must(torch.equal(plain, kept), f"slot {line['slot']}: the merge does not give the kept delta")
    return kept


def payload_digest(theta, trained, payload, ends):
    """Parameters in the payload's format, buffers in fp32."""
    return digest((theta[:trained].to(payload), theta[trained:]), ends)


def nesterov(theta, momentum, delta, lr, mu):
    lr, mu = torch.tensor([lr, mu], dtype=torch.float32)
    momentum = momentum * mu + delta
    return theta - (delta + momentum * mu) * lr, momentum


def read_tape(folder):
    """(heads, lines). The head of the newest file names those before it, and how many bytes of each count."""
    heads = []
    lines = []
    last = sorted(folder.glob("*.jsonl"))[-1]
    files = [*json.loads(last.read_text().split("\n")[0])["earlier"], [last.name, None]]
    for name, size in files:
        *whole, _ = (folder / name).read_bytes()[:size].decode().split("\n")  # the last one is empty, or torn
        head, *rest = [json.loads(text) for text in whole]
        must(head["kind"] == "headline" and head["i"] == len(lines), f"{name} does not begin with its head")
        heads.append(head)
        lines += rest
    return heads, lines


class Run:
    def __init__(self, directory):
        self.dir = Path(directory)
        self.heads, self.lines = read_tape(self.dir / "tape")
        must([x["i"] for x in self.lines] == list(range(len(self.lines))), "lines of the tape are missing")
        self.run = self.lines[0]
        self.set = self.lines[0]["settings"]
        must(
            self.run["kind"] == "runline" and self.heads[-1]["schema"] in (15, 16),
            "the tape does not begin a run, in schema 15 or 16",
        )
        self.P = self.set["fragments"]
        self.s = self.set["interval"] // self.set["fragments"]
        self.trained = self.run["fragment_sizes"]
        self.payload = {"bf16": torch.bfloat16, "fp32": torch.float32}[self.set["payload"]]
        self.cuts = [cuts([n for _, n, _ in rows], t) for rows, t in zip(self.run["layout"], self.trained)]
        self.last = next((x["slot"] for x in self.since_reopened() if x.get("phase") == "draining"), None)
        self.regular = {x["slot"] for x in self.kind("quorumline")}  # the slots of a final round have no quorum
        if not self.kind("startline") and any(x["phase"] == "over" for x in self.kind("phaseline")):
            raise OSError("it was stopped before its first slot, and nothing was merged")
        if self.last is None and (self.kind("reopenedline") or not (self.dir / "summary.json").exists()):
            raise OSError("the run broke off, or goes on: only one that came to its finish can be audited")
        must(self.last is not None, "the run did not come to its finish")
        shard_lost = any(not x["there"] for x in self.kind("shardline"))
        self.incomplete = {x["slot"] for x in self.kind("outcomeline") if shard_lost}
        self.outcomes = self.kind("outcomeline") + [x for line in self.kind("recoveredline") for x in line["returned"]]
        self.bands = self.skipped_bands = 0
        self.tuned = [x for x in self.kind("settingsline") if not x["refused"]]
        self.ends = {tuple(x["session"]): x for x in self.kind("sessionendline")}

    def since_reopened(self):
        """Lines since the run was last rolled back, or extended after its end."""
        return self.lines[max((x["i"] for x in self.kind("reopenedline")), default=0) :]

    def at(self, slot):
        """Settings that held when this slot was begun: an operator may have changed some."""
        return self.set | {k: v for x in self.tuned if x["slot"] <= slot for k, v in x["changes"]}

    def kind(self, name):
        return [x for x in self.lines if x["kind"] == name]


def weigh(works, absent, batch):
    """(weights, scale) by section 4. A work is (steps, tokens, rounds, data weight, norm)."""
    count = len(works)
    private = works[0][3]
    everyone = works + [work for work, _ in absent]
    weights = []
    for n, t, a, data, _ in everyone:
        worth = batch / (t / n) if t / n > 100 * batch > 0 else 1.0
        fresh = min(1.0, 6 / a)
        weights.append((data or worth * (t / a)) * (fresh * fresh))
    spans = [work[2] for work in works] + [max(work[2], waited) for work, waited in absent]
    influences = weights if private else [(w / a) * (w / a) for w, a in zip(weights, spans)]
    weights = weights[:count]
    scale = math.fsum(influences[:count]) / math.fsum(influences)
    if not private:
        n, _, a, _, length = works[weights.index(max(weights))]
        steps, usual = (math.fsum(w * work[i] for w, work in zip(weights, works)) / math.fsum(weights) for i in (0, 4))
        scale *= max(1.0, min(n / a / steps, length / usual)) if usual else 1.0
    return weights, scale


def schedule(method, learners, rounds):
    known = method in ("average", "rda", "orthogonalize")
    must(known, f"this audit lacks the merge rule {method}: add it to `schedule` and `merge`")
    warm = min(1.0, rounds / 8)
    warming = 1.1 + warm * (0.6 - 1.1), warm * min(0.8, 1 - (1 - 0.55) / math.sqrt(math.sqrt(learners)))
    return {"rda": (0.7, 0.5), "average": (1.0, 0.0)}.get(method, warming)


def redo_weights(run):
    """Check the weights and rates of every merge against the lines before it."""
    state = {}
    ready = {}
    first = {}
    last = {}
    reached = 0
    undone = set()
    batches = {share_of(run.set)} | {x["batch_tokens"] for x in run.kind("fleetline")} | {run.set["batch_tokens"]}
    batches |= {dict(x["changes"]).get("batch_tokens") for x in run.tuned}
    for x in run.lines:
        if x["kind"] == "memberline":
            state[tuple(x["session"])] = x["state"]
        elif x["kind"] in ("quorumline", "reopenedline"):
            reached = x["slot"]
        elif x["kind"] == "grantline":
            first[tuple(x["session"])] = reached
        elif x["kind"] == "resumedline":
            first = dict.fromkeys(first, x["slot"])
            last = {p: {k: (t, None) for k, (t, _) in row.items() if (k, t) not in undone} for p, row in last.items()}
        elif x["kind"] == "recoveredline":
            undone |= {(tuple(each["id"][0]), each["slot"]) for each in x["returned"]}
        elif x["kind"] == "closedline":
            ready[x["slot"]] = [session for session, now in state.items() if now == "ready"]
        elif x["kind"] == "slotline" and x["merged"]:
            must(x["batch_tokens"] in batches, f"slot {x['slot']}: the run never had a batch of {x['batch_tokens']}")
            check_weights(run, x, ready[x["slot"]], first, last.setdefault(x["fragment"], {}))


def check_weights(run, line, ready, first, last):
    """first: the slot at which each session joined. last: slot and work of its newest merge into this fragment."""
    slot = line["slot"]
    paper = run.set["weighting"] == "paper"
    works = {}

    def rounds(k):
        return max(1.0, (slot - (last[k][0] if k in last else first[k])) / run.P)

    for m in line["merged"]:
        k = tuple(m["id"][0])
        remainder = line["exact"] and rounds(k) == 1 and k in last and last[k][1] and not paper
        work = m["c_steps"], m["c_tokens"], rounds(k), m["data_weight"], m["norm"] * m["clip"]
        works[k] = last[k][1] if remainder else work
    absent = [(last[k][1], rounds(k) + 1) for k in ready if k in last and last[k][1] and k not in works]
    weights, scale = weigh([*works.values()], absent, line["batch_tokens"])
    if paper:
        weights = [t * (t / n) for n, t, *_ in works.values()]
        scale = len(works) / (len(works) + len(absent))
    lr, mu = schedule(run.set["merge"], effective(weights), slot / run.P)
    weights = [w * m["clip"] * m["clip"] for w, m in zip(weights, line["merged"])]
    if line["backlog_weight"]:  # the tape lacks the tokens behind these weights, so only their share is checked
        weights = [m["weight"] for m in line["merged"]]
        scale = min(1.0, line["scale"])
        share = math.fsum(m["weight"] / m["clip"] ** 2 for m in line["merged"]) / line["backlog_weight"]
        close(share, scale, f"slot {slot}: share of the backlog")
    must(line["backlog_weight"] or not line["adopted"], f"slot {slot} adopts a model without an outage")
    given = (1.0, 0.0) if line["adopted"] else (run.at(slot)["outer_lr"], run.at(slot)["outer_momentum"])
    rates = [scale, *(auto if value == -1 else value for auto, value in zip((lr, mu), given))]
    must(weights == [m["weight"] for m in line["merged"]], f"slot {slot}: a weight is wrong, they must be {weights}")
    must(rates == [line["scale"], line["lr"], line["momentum"]], f"slot {slot}: scale and rates must be {rates}")
    last |= {k: (slot, None if line["backlog_weight"] else work) for k, work in works.items()}


def grown(m, a, b):
    return m["c_steps"] ** a * m["c_tokens"] ** b


def redo_clips(run, line):
    """Check and return the factors of deltas that are too long (section 4)."""
    sites = defaultdict(list)
    told = [m["clip"] for m in line["merged"]]
    for m in line["merged"]:
        sites[re.sub(".*@", "@", m["id"][0][0])].append(m)
    bounded = len(sites) >= 3 and (run.set["mode"], run.set["weighting"]) == ("decoupled", "auto")
    bounded = bounded and not line["merged"][0]["data_weight"]
    for site, m in ((site, m) for site, own in sites.items() for m in own):
        others = [own for other, own in sites.items() if other != site]
        expected = 0.0
        for a, b in ((0.5, 0), (2, 0), (0, 0.5), (1, -0.5)) if bounded else ():
            usual = median_high(median_high(x["norm"] / grown(x, a, b) for x in own) for own in others)
            expected = max(expected, usual * grown(m, a, b))
        clip = expected / m["norm"] if m["norm"] > 1.5 * expected > 0 else 1.0
        # After the loss of a shard, a merge may lack a contribution that counted when the lengths were compared.
        close(m["clip"] if line["slot"] in run.incomplete else clip, m["clip"], f"slot {line['slot']}: clip")
    return told


class Values(NamedTuple):
    """A version of a fragment. Without `thetas`, it is version 0, of which only the hash is known."""

    hash: str
    merges: int = 0
    thetas: tuple = ()
    """The parameters that the syncer may hold: a recovery loses what the update has rounded away."""
    shadow: torch.Tensor | None = None
    exact: bool = False


class Fragment:
    """One fragment on its way from version 0 to the final model, through all terms."""

    def __init__(self, run, p, row):
        self.run = run
        self.p = p
        self.trained = run.trained[p]
        self.cuts = run.cuts[p]
        self.version = tuple(row[0])
        self.values = Values(row[2])
        self.slot = 0
        self.lost = False
        self.momentum = None  # until a kept base shows what was loaded
        self.momenta = set(self.ranges(torch.zeros(self.cuts[-1])))
        self.sources = {tuple(x["source"]) for x in run.kind("recoveredline") if x["fragment"] == p}
        self.sources |= {tuple(x["sources"][p]) for x in run.kind("reopenedline")}
        self.earlier = {}
        self.become(self.version, self.values)

    def ranges(self, x):
        """Shards recover by themselves, so values are compared range by range."""
        return [(a, blake3(x[a:b].numpy().view("uint8")).digest()) for a, b in pairwise([0, *self.cuts])]

    def hash_of(self, shadow, exact):
        return payload_digest(shadow, self.trained, torch.float32 if exact else self.run.payload, self.cuts)

    def become(self, version, values):
        self.version = tuple(version)
        self.values = values
        if self.version in self.sources:
            self.earlier[self.version] = values

    def return_to(self, source, row, where):
        """A recovery or a rollback: `row` continues with the values of version `source`."""
        (version, _, told, exact, merges, _) = row
        source = tuple(source)
        must(source in self.earlier, f"{where}: fragment {self.p} returns to version {source}, which it never had")
        same = tuple(version) == self.version and (source == self.version or self.values[:2] == (told, merges))
        must(
            same or (tuple(version) > self.version and version[1] == self.version[1] + 1), f"{where}: a version repeats"
        )
        old = self.earlier[source]
        if old.thetas:
            n = self.trained
            payload = torch.float32 if old.exact else self.run.payload
            published = torch.cat((old.shadow[:n].to(payload).float(), old.shadow[n:]))
            old = Values(self.hash_of(old.shadow, exact), old.merges, (*old.thetas[:1], published), old.shadow, exact)
        must((told, merges) == old[:2], f"{where}: fragment {self.p} does not continue with version {source}")
        self.become(version, old)
        self.momentum = None
        self.lost = False

    def check_theta(self, theta, where):
        if not self.values.thetas:
            must(self.hash_of(theta, False) == self.values.hash, f"{where}: version 0 differs")
            return
        allowed = {each for known in self.values.thetas for each in self.ranges(known)}
        must(allowed.issuperset(self.ranges(theta)), f"{where} differs from the merges in fragment {self.p}")

    def base(self, slot, term):
        """Theta, momentum and shadow from which a merge starts."""
        must(not self.lost, f"slot {slot} is merged before its fragment is recovered")
        if self.momentum is not None:
            return self.values.thetas[0], self.momentum, self.values.shadow
        files = sorted((self.run.dir / f"contributions/slot-{slot:08d}").glob(f"base-{term}.*"))
        kept = whole(files, "base", self.trained, self.cuts[-1])[0]
        self.check_theta(kept["theta"], f"the base of slot {slot}")
        known = self.momenta.issuperset(self.ranges(kept["momentum"]))
        must(known, f"slot {slot}: the run never had this momentum")
        return kept["theta"], kept["momentum"], self.values.shadow if self.values.thetas else kept["theta"]

    def merge(self, line, seen):
        run = self.run
        slot = line["slot"]
        n = self.trained
        layout = self.run.run["layout"][self.p]
        ids = [tuple(m["id"][0]) for m in line["merged"]]
        weights = [m["weight"] for m in line["merged"]]
        must(ids == sorted(set(ids)), f"slot {slot}: inputs are not in id order")
        theta, momentum, shadow = self.base(slot, line["version"][0])
        sent = [check_input(run, slot, self.p, m, self.version[1], seen) for m in line["merged"]]
        deltas = [-flat for flat, _, _ in sent]
        anchor = shadow[:n].to(run.payload).float()
        clips = redo_clips(run, line)
        decays = [decay for _, _, decay in sent]
        rule = "average" if line["adopted"] else run.set["merge"]
        delta, kept = merge(deltas, weights, layout, rule, clips, line["scale"], anchor, decays)
        if rule == "orthogonalize":
            delta = check_orthogonalized(run, line, delta, theta, momentum)
        stepped, buf = nesterov(theta[:n] * kept, momentum[:n], delta, line["lr"], line["momentum"])
        buf = torch.zeros_like(buf) if line["adopted"] else buf
        buffers = weighted_sum([held for _, held, _ in sent], [w / add(weights) for w in weights]).float()
        theta = torch.cat((stepped, buffers))
        self.momentum = torch.cat((buf, momentum[n:]))
        shadow = follow(shadow, theta, layout, n, line["bits"])
        redone = self.hash_of(shadow, line["exact"])
        told = line["update_hash"]
        must(redone == told, f"slot {slot} fragment {self.p}: the merge gives {redone}, the tape says {told}")
        self.momenta.update(self.ranges(self.momentum))
        self.become(line["version"], Values(told, self.values.merges + 1, (theta,), shadow, line["exact"]))

    def check_order(self, line, term):
        slot = line["slot"]
        made = (term, self.version[1] + 1) if line["merged"] else self.version
        must(self.p == slot % self.run.P and slot > self.slot, f"slot {slot} is out of order")
        must(tuple(line["base"]) == self.version, f"slot {slot} starts from version {line['base']}, not {self.version}")
        must(tuple(line["version"]) == made, f"slot {slot} makes version {line['version']}, not {made}")
        self.slot = slot


def check_join(head, term, fragments):
    """A tape file begins where the one before ends. A new term begins without values."""
    told = [tuple(row["versions"][-1][0]) for row in head["committed"]]
    same = told == [each.version for each in fragments]
    must(head["term"] >= term and same, f"line {head['i']}: term {head['term']} does not continue term {term}")
    for each in fragments:
        each.lost |= head["term"] > term
    return head["term"]


def redo_recovery(line, fragment, merged, seen):
    """Contributions that are returned to their learners no longer count as merged."""
    where = f"line {line['i']}"
    before = fragment.values.merges
    fragment.return_to(line["source"], line["continues"], where)
    must(before - fragment.values.merges == line["undone_merges"] >= 0, f"{where}: undone merges are not reported")
    for outcome in line["returned"]:
        key = (*outcome["id"][0], outcome["id"][2])
        must(key in seen and line["undone_merges"], f"{where}: {key} is returned, but was not undone")
        merged[(*outcome["id"][0], fragment.p)] -= outcome["c_tokens"]


def redo_merges(run):
    """Every merge from version 0; returns merged tokens per session and fragment, and the number of merges."""
    redo_weights(run)
    fragments = []
    seen = set()
    merged = defaultdict(int)
    term = 0
    for line in sorted(run.heads + run.lines, key=lambda x: x["i"]):
        if line["kind"] == "headline":
            term = check_join(line, term, fragments)
        elif line["kind"] == "seedline":
            must(not fragments, "version 0 is committed twice")
            fragments = [Fragment(run, p, row) for p, row in enumerate(line["checkpoint"]["fragments"])]
        elif line["kind"] == "recoveredline":
            redo_recovery(line, fragments[line["fragment"]], merged, seen)
        elif line["kind"] == "reopenedline":
            for each, source, row in zip(fragments, line["sources"], line["fragments"], strict=True):
                each.return_to(source, row, f"line {line['i']}")
        elif line["kind"] == "slotline":
            fragments[line["fragment"]].check_order(line, term)
            if line["merged"]:
                fragments[line["fragment"]].merge(line, seen)
            for m in line["merged"]:
                merged[(*m["id"][0], line["fragment"])] += m["c_tokens"]
    outcomes = [(*x["id"][0], x["id"][2]) for x in run.kind("outcomeline")]
    must(len(seen) + len(outcomes) == len(seen.union(outcomes)), "a contribution has two outcomes")
    must(run.skipped_bands <= run.bands / 100, f"{run.skipped_bands} of {run.bands} bands are not orthogonalized")
    check_model(run, fragments)
    return merged, sum(bool(x["merged"]) for x in run.kind("slotline"))


def check_model(run, fragments):
    index = run.dir / "model/model.safetensors.index.json"
    files = set(json.loads(index.read_text())["weight_map"].values()) if index.exists() else ["model.safetensors"]
    tensors = {name: tensor for file in files for name, tensor in read_tensors(run.dir / "model" / file)[0].items()}
    manifest = json.loads((run.dir / "model/manifest.json").read_text())
    floats = sum(tensor.numel() for tensor in tensors.values() if tensor.is_floating_point())
    must(floats == sum(ends[-1] for ends in run.cuts), "model/ has other tensors than the layout")
    for label in {name for rows in run.run["layout"] for name, _, _ in rows} - tensors.keys():
        name, rows = label.rsplit("[", 1)
        tensors[label] = tensors[name][slice(*map(int, rows[:-1].split(":")))]
    for each, rows, row in zip(fragments, run.run["layout"], manifest["fragments"], strict=True):
        flat = torch.cat([tensors[name].reshape(-1) for name, _, _ in rows])
        each.check_theta(flat, "model/")
        same = row["theta_hash"] == digest([flat], each.cuts) and tuple(row["version"]) == each.version
        must(same, f"manifest of fragment {each.p}")


def check_input(run, slot, p, m, base_n, seen):
    path = run.dir / f"contributions/slot-{slot:08d}" / "{}-{}-{}.*".format(*m["id"][0], m["id"][2])
    tensors, head = whole(sorted(path.parent.glob(path.name)), "contribution", run.trained[p], run.cuts[p][-1])
    sent = tensors["sent"]
    held = tensors.get("buffers", torch.zeros(0))
    head = head["announce"]
    same = sent.dtype == run.payload and digest((sent, held), run.cuts[p]) == m["hash"]
    must(same, f"{path}: bytes do not match the tape")
    told = {"fragment": p, "slot": slot, "seq": m["id"][2], "anchor": m["anchor"], "own_step": m["own_step"]}
    told |= {"c_steps": m["c_steps"], "c_tokens": m["c_tokens"]}
    must({k: head[k] for k in told} == told, f"{path}: header {head} does not match the tape")
    private = head.get("counters", {}).get("private") and run.set["weighting"] != "paper"
    must(m["data_weight"] == (head["counters"].get("data_weight") or 1 if private else 0), f"{path}: data weight")
    must(0 <= base_n - m["anchor"][1] <= run.set["stale_max"], f"{path}: anchor {m['anchor']} is stale")
    key = (*m["id"][0], m["id"][2])
    flat = sent.float()
    finite = bool(torch.isfinite(flat).all() and torch.isfinite(held).all())
    must(key not in seen and finite, f"{path}: merged twice or not finite")
    seen.add(key)
    close(norm(flat), m["norm"], f"{path}: norm")
    return flat, held, [share for (share,) in iter_unpack("<f", b64decode(head["decay"]))]


def length(run, settings):
    """The run's length in its own unit. Steps are rounded up to whole slots."""
    return -(-settings["steps"] // run.s) * run.s or settings["tokens"] or settings["epochs"]


def check_pace(run):
    """Clocks from reports, quorums from clocks, waits from the tape (R2, R3, R5)."""
    conf = run.set
    locked = run.set["mode"] != "decoupled"
    clock = {}
    steps = {}
    state = {}
    back = set()
    reached = 0
    quorum = {}
    lead_batch = 0.0
    tuned = dict(conf)
    progress = 0.0
    factor = 1
    covered = 0
    # a restarted syncer begins with the stored clocks
    run_steps = 0
    stored = {}
    passed = {0: 0.0}  # this maps each quorum to the progress, in the run's unit
    for x in run.lines:
        session = tuple(x.get("session", ()))
        ready = [k for k, v in state.items() if v == "ready"]
        received = [session] if x.get("before") == "away" else list(clock) if x["kind"] == "clockjumpline" else []
        back |= set(received)
        left = length(run, tuned) // run.s - covered
        stretch = left if conf["steps"] and left < 2 * factor else factor
        if x["kind"] == "trafficline":
            factor = x["stretch"]
        elif x["kind"] == "resumedline":
            clock = dict(stored)
            back = set()
        elif x["kind"] == "grantline":
            clock[session] = run_steps
            stored[session] = run_steps
            steps[session] = 0
        elif x["kind"] == "memberline":
            must(state.get(session, "joining") == x["before"], f"line {x['i']}: {session} was {state.get(session)}")
            state[session] = x["state"]
        elif x["kind"] == "fleetline":
            lead_batch = x["batch_tokens"]
        elif x["kind"] == "settingsline" and not x["refused"]:
            old = length(run, tuned)
            tuned = tuned | dict(x["changes"])
            must(length(run, tuned) >= old, f"line {x['i']}: the run became shorter")
            if length(run, tuned) > old:
                close(progress * old / length(run, tuned), x["progress"], f"line {x['i']}: progress")
                progress = x["progress"]
        elif x["kind"] == "reopenedline":
            must(set(state.values()) <= {"ended"}, f"line {x['i']}: a session outlives the rollback")
            reached = x["slot"]
            progress = x["progress"]
            done = x["progress"] * length(run, tuned)
            must(any(math.isclose(done, each) for each in passed.values()), f"the run never had progress {progress}")
            covered = round(done / run.s)
        elif x["kind"] == "reportline":
            own = x["steps"] and x["tokens"] / x["steps"]
            batch = tuned["batch_tokens"] or lead_batch or share_of(run.set)
            stride = min(1000, math.ceil(batch / own)) if own and batch >= 1.5 * own and not tuned["quorum"] else 1
            new = x["steps"] // stride - steps[session] // stride
            steps[session] = x["steps"]
            back = back | {session} if x["queued"] else back - {session}
            new = min(new, 0) if clock[session] == 0 < run_steps else new
            clock[session] = stored[session] = max(clock[session] + new, 0 if session in back else run_steps)
            must(new >= 0 and x["clock"] == clock[session], f"line {x['i']}: clock {x['clock']}, not {clock[session]}")
        elif x["kind"] == "quorumline":
            conf = run.at(x["slot"])
            needed = len(ready) if locked else max(1, min(conf["quorum"] or (len(ready) + 1) // 2, len(ready)))
            if not (locked or conf["quorum"]):  # learners that are behind do not count
                needed = min(needed, x["needed"])
            must(
                x["stretch"] == (stretch if x["needed"] else 1) < 2 * conf["stretch_max"], f"length of slot {x['slot']}"
            )
            least_steps = x["stretch"] * run.s if x["needed"] else 0  # nobody has trained for a slot without a quorum
            must(x["steps"] >= run_steps + least_steps, f"steps of slot {x['slot']}")
            covered = covered + (x["steps"] - run_steps) // run.s
            run_steps = x["steps"]
            by_steps = covered * run.s / length(run, tuned) if conf["steps"] else x["progress"]
            must(progress < 1 and progress - 1e-9 <= x["progress"] == by_steps, f"progress of slot {x['slot']}")
            progress = x["progress"]
            passed[x["slot"]] = x["progress"] * length(run, tuned)
            needed *= x["needed"] > 0  # a pause needs no quorum
            must((x["slot"], x["needed"], x["ready"]) == (reached + 1, needed, len(ready)), f"quorum of {x['slot']}")
            votes = sum(clock[k] >= run_steps and k not in back for k in ready)
            clock = {k: (c if k in back else min(c, run_steps)) * (k in ready) for k, c in clock.items()}
            stored = {k: min(c, run_steps) * (k in ready) for k, c in stored.items()}
            must(
                locked or votes >= needed or (not conf["steps"] and progress == 1),
                f"slot {x['slot']} had {votes} of {needed} clocks",
            )
            window = conf["overlap"] * x["step_ns"] - x["quorum_wait_ns"] - x["sync_ns"]
            grace = max(0, min(conf["grace_factor"] * window, x["step_ns"] - 1))
            must(x["grace_ns"] == 0 or abs(grace - x["grace_ns"]) <= 4, f"grace of slot {x['slot']}: {x} {grace}")
            reached = x["slot"]
            quorum[x["slot"]] = x
        elif x["kind"] == "closedline":
            must(x["ready"] == len(ready), f"slot {x['slot']}: {len(ready)} were ready")
            who = {tuple(session) for session, _, _ in x["participants"]}
            over = x["waited_ns"] >= quorum.get(x["slot"], {"grace_ns": 0})["grace_ns"]
            waited = over or x["reason"][0] in ("next_quorum", "pausing")
            pauses = quorum.get(x["slot"], {"needed": 1})["needed"] == 0
            must(pauses == (x["reason"][0] == "pausing"), f"slot {x['slot']} closed for a pause")
            must(set(ready) <= who if x["reason"][0] == "all_announced" else waited, f"slot {x['slot']} closed early")
    passes = sum({tuple(x["session"]): x["passes"] for x in run.kind("reportline")}.values())
    must(progress * tuned["epochs"] <= passes + 1e-6, f"the progress of {progress} needs more than {passes} passes")
    computed = sum(end["tokens"] for end in run.ends.values())
    must(progress * tuned["tokens"] <= computed + 0.5, f"the progress of {progress} needs more than {computed} tokens")
    return reached


def check_counts(run, merged):
    """Check the token counts of every session; return sessions without a step log, and steps that were not reported."""
    unlogged = []
    untold = {}
    for (name, generation), end in run.ends.items():
        log = run.dir / f"steps/{name}-{generation}.jsonl"
        told = [x for x in run.kind("reportline") if x["session"] == [name, generation]] + [end]
        for a, b in zip(told, told[1:]):
            must(a["steps"] <= b["steps"] and a["tokens"] <= b["tokens"], f"{name}: counters run backwards to {b}")
        if log.exists():
            untold[f"{name}-{generation}"] = check_log(log, {x["steps"]: x for x in told})
        elif end["steps"]:
            unlogged.append(f"{name}-{generation}")
        for p, (m, o, lost) in enumerate(zip(end["merged"], end["overwritten"], end["lost"])):
            must(m == merged.pop((name, generation, p), 0), f"{name}: merged tokens of fragment {p}")
            must(m + o + lost == end["tokens"] and lost >= 0, f"{name}: outcomes of fragment {p} do not add up")
    must(not merged, f"merged work of sessions without books: {dict(merged)}")
    return unlogged, {session: steps for session, steps in untold.items() if steps}


def check_log(log, told):
    """What the syncer was told after so many steps is the sum of the rows; returns how many rows came after that."""
    rows = [json.loads(x) for x in log.read_text().splitlines()]
    tokens = 0
    loss = 0.0
    must(max(told) <= len(rows), f"{log} has {len(rows)} steps, the syncer heard of {max(told)}")
    for n, row in enumerate(rows, 1):
        tokens = tokens + row["tokens"]
        loss = loss + row["tokens"] * row["loss"]
        x = told.get(n, {"tokens": tokens, "loss_sum": loss})
        same = tokens == x["tokens"] and math.isclose(loss, x["loss_sum"], rel_tol=1e-5)
        must(row["step"] == n and same, f"{log}: step {n} is not as told: {tokens} tokens, loss sum {loss}")
    return len(rows) - max(told)


def recount(run):
    ends = run.ends.values()
    sizes = run.run["fragment_sizes"]
    out = {}
    ledgers = {f: [sum(e[f][p] for e in ends) for p in range(run.P)] for f in ("merged", "overwritten", "lost")}
    ledgers |= {"computed": [sum(e["tokens"] for e in ends)] * run.P, "pending": [0] * run.P}
    out |= {"mode": run.set["mode"], "seed": run.set["seed"], "expected_learners": run.set["learners"]}
    out["learners"] = len({name for name, _ in run.ends})
    out["slots"] = max((x["slot"] for x in run.kind("closedline") if x["slot"] <= run.last), default=0)
    out["steps"] = max((x["steps"] for x in run.kind("quorumline")), default=0)
    out["work_ratio"] = None
    out["token_fragments"] = {f: sum(row) for f, row in ledgers.items()}
    out["tokens"] = {f: sum(z * n for z, n in zip(sizes, row)) / sum(sizes) for f, row in ledgers.items()}
    out["yield"] = sum(ledgers["merged"]) / sum(ledgers["computed"])
    out["wall_s"] = (run.lines[-1]["now_ns"] - run.lines[0]["now_ns"]) / 1e9
    span = (run.kind("reportline")[-1]["now_ns"] - run.kind("reportline")[0]["now_ns"]) / 1e9
    out["tokens_per_s"] = ledgers["computed"][0] / span
    waits = [(cause, ns) for e in ends for cause, ns in e["blocked_ns"]]
    causes = "parameters", "start", "lock", "finish"
    out["blocked_s"] = {c: sum(ns for w, ns in waits if w == c) / 1e9 for c in causes}
    outcomes = [x["outcome"] for x in run.outcomes]
    out["contributions"] = {"missed": outcomes.count("missed"), "refused": outcomes.count("refused")}
    out["step_max_s"] = max(e["step_ns_max"] for e in ends) / 1e9
    out["train_loss"], out["training_uptime"] = train_loss_and_uptime(run, span)
    return out | {"merge_uptime": merge_uptime(run), "participation": participation(run)}


def participation(run):
    state = {}
    closed = {}
    shares = []
    by_fragment = defaultdict(list)
    by_name = defaultdict(list)
    for x in run.lines:
        if x["kind"] == "memberline":
            state[tuple(x["session"])] = x["state"]
        elif x["kind"] == "closedline":
            closed[x["slot"]] = (x["ready"], {n for (n, _), v in state.items() if v == "ready"})
        elif x["kind"] == "slotline" and x["slot"] in run.regular:
            (ready, names) = closed.get(x["slot"], (0, set()))
            who = {m["id"][0][0] for m in x["merged"]}
            if ready:
                shares.append(min(1.0, len(who) / ready))
                by_fragment[x["fragment"]].append(shares[-1])
            for name in names | who:
                by_name[name].append(float(name in who))
    out = {"mean": sum(shares) / len(shares)}
    for what, rows in (("fragment", by_fragment), ("learner", by_name)):
        value, name = min((sum(row) / len(row), name) for name, row in rows.items())
        out[f"lowest_{what}"] = {what: name, "value": value}
    return out


def train_loss_and_uptime(run, span_s):
    last = {}
    rows = []
    pace = {}
    spans = []
    excluded = ()
    for x in (x for x in run.lines if x["kind"] in ("reportline", "sessionendline", "fleetline")):
        if x["kind"] == "fleetline":
            excluded = x["excluded"]
            continue
        session = tuple(x["session"])
        steps, tokens, loss, at = last.get(session, (0, 0, 0.0, None))
        if x["kind"] == "reportline" and x["steps"] > steps and at is not None:
            new = x["steps"] - steps
            ns = x["now_ns"] - at
            (t, n) = pace.get(session, (0, 0))
            ns = min(ns, max(run.set["liveness_timeout_ns"], 4 * new * t // n)) if n else ns
            pace[session] = (t + ns, n + new)
            spans.append((x["now_ns"] - ns, x["now_ns"]))
        rows += [] if session[0] in excluded else [(x["tokens"] - tokens, x["loss_sum"] - loss)]
        newer = x["kind"] == "reportline" and (at is None or x["steps"] > steps)
        last[session] = (x["steps"], x["tokens"], x["loss_sum"], x["now_ns"] if newer else at)
    total = 0.0
    wanted = 0.1 * sum(t for t, _ in rows)
    left = wanted
    for tokens, loss in reversed([r for r in rows if r[0] > 0]):
        part = min(1.0, max(0.0, left / tokens))
        total = total + part * loss
        left = left - part * tokens
    stepping = 0
    end = -math.inf
    for start, stop in sorted(spans):
        stepping = stepping + max(0, stop - max(start, end))
        end = max(end, stop)
    return total / wanted, stepping / 1e9 / span_s


def merge_uptime(run):
    start = run.kind("startline")[0]["now_ns"]
    marks = [x["now_ns"] for x in run.kind("slotline") if x["merged"] and x["slot"] in run.regular]
    if not marks:
        return 0.0
    stop = max(next(x["now_ns"] for x in run.since_reopened() if x.get("phase") == "draining"), marks[-1])
    limit = 10 * (marks[-1] - start) / len(marks)
    points = [start, *marks, stop]
    return 1 - sum(b - a for a, b in zip(points, points[1:]) if b - a > limit) / (stop - start)


def compare(recounted, recorded, where="summary"):
    for name, value in recounted.items():
        must(name in recorded, f"{where} lacks {name}")
        (compare if isinstance(value, dict) else close)(value, recorded[name], f"{where}.{name}")


def download(url, to):
    """Copy a run from a bucket. A .jsonl file is stored as objects named <start>-<stop>; step logs stay local."""
    from obstore.store import from_url

    store = from_url(url, client_options={"allow_http": True})  # only an endpoint with http:// uses this
    for key in (each["path"] for each in store.list().collect() if not each["path"].startswith("checkpoints/")):
        name, segment, span = key.partition(".jsonl/")
        path = to / (name + segment.rstrip("/"))
        must(path.resolve().is_relative_to(to.resolve()), f"{key} is outside the run")
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("r+b" if path.exists() else "wb") as file:
            file.seek(int(span.partition("-")[0] or 0))
            file.write(store.get(key).bytes())
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    (to / "steps").symlink_to(state / "atoll" / url.replace("://", "/") / "steps")
    return to


def main(directory):
    if "://" in str(directory):
        with tempfile.TemporaryDirectory() as folder:
            return audit(download(directory, Path(folder)))
    return audit(directory)


def audit(directory):
    if not any((Path(directory) / "contributions").glob("slot-*")):
        raise OSError("no contributions in it: it ran without --keep-contributions")
    run = Run(directory)
    settings = tomllib.loads((run.dir / "run.toml").read_text())
    must(settings == run.set, "run.toml is not what the run began with, which is on the tape")
    (merged, merges) = redo_merges(run)
    slots = check_pace(run)
    unlogged, untold = check_counts(run, merged)
    ours = recount(run)
    summary = json.loads((run.dir / "summary.json").read_text())
    if (run.dir / "overview.msgpack").exists() and ours["train_loss"]:  # it keeps old losses in 1,024 sums
        must(math.isclose(ours.pop("train_loss"), summary["train_loss"], rel_tol=0.01), "train_loss")
    compare(ours, summary)
    known = "equal as far as it was logged" if unlogged else "all equal"
    print(f"audit: {known}: {merges} merges redone to the hash of model/, {slots} quorums, {len(run.ends)} sessions,")
    if recovered := run.kind("recoveredline"):
        terms = len({x["term"] for x in run.heads})
        undone = sum(x["undone_merges"] for x in recovered)
        print(f"audit: {terms} terms join, with {len(recovered)} recovered fragments and {undone} undone merges,")
    print(f"audit: yield {summary['yield']:.4f} and all other figures as in summary.json")
    if run.set["merge"] == "orthogonalize":
        print(f"audit: orthogonalized deltas are right within {TOLERANCE:.1%}; {run.skipped_bands} bands were skipped")
    if untold:
        sessions = ", ".join(f"{steps} of {session}" for session, steps in sorted(untold.items()))
        print(f"audit: steps after the last report of a session that was cut off, which are in no figure: {sessions}")
    if unlogged:
        print(f"audit: NOT counted again, but taken as reported: steps, tokens and losses of {', '.join(unlogged)};")
        print(f"audit: {run.dir / 'steps'} lacks their step logs (JoinOptions.step_log_dir, or a learner's own --run)")


if __name__ == "__main__":
    try:
        main(*sys.argv[1:2] or [""])
    except Differs as error:
        sys.exit(f"audit: FAILED: {error}")
    except OSError as error:
        print(f"audit: cannot read the run ({error}); use: audit.py RUN_DIR, of a run with kept contributions")
        sys.exit(2)
    except (IndexError, KeyError, TypeError, ValueError, StopIteration, RecursionError, SafetensorError) as error:
        sys.exit(f"audit: FAILED: a record is damaged: {type(error).__name__} {error}")

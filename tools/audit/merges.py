"""Repeats all merges, recoveries and rollbacks in the order of the tape, up to the final model."""

import json
from base64 import b64decode
from collections import Counter
from struct import iter_unpack
from typing import NamedTuple

import torch

from tools.audit.arithmetic import norm
from tools.audit.checks import require, require_close
from tools.audit.files import Line, payload_hash, read_tensors
from tools.audit.fragment import Fragment, Upload
from tools.audit.run import Run, Session, contribution_key, session_of
from tools.audit.weights import check_clips, check_weights

SKIPPED_BANDS_SHARE_MAX = 0.01


class Merges(NamedTuple):
    """What the repeated merges add up to."""

    merge_count: int
    tokens: Counter[tuple[Session, int]]
    """Merged tokens by session and fragment."""
    skipped_bands: int


def redo_merges(run: Run) -> Merges:
    """Repeat every merge from version 0, and require the result to be the final model."""
    check_weights(run)
    replay = _Replay(run)
    for line in sorted(run.heads + run.lines, key=lambda line: line["i"]):
        replay.read(line)
    unmerged = [contribution_key(line) for line in run.of_kind("outcomeline")]
    outcome_count = len(replay.merged_keys) + len(unmerged)
    require(outcome_count == len(replay.merged_keys.union(unmerged)), "a contribution has two outcomes")
    band_count = sum(fragment.band_count for fragment in replay.fragments)
    skipped = sum(fragment.skipped_bands for fragment in replay.fragments)
    require(skipped <= SKIPPED_BANDS_SHARE_MAX * band_count, f"{skipped} of {band_count} bands are not orthogonalized")
    _check_model(run, replay.fragments)
    merge_count = sum(bool(line["merged"]) for line in run.of_kind("slotline"))
    return Merges(merge_count, replay.merged_tokens, skipped)


class _Replay:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._term = 0
        self.fragments: list[Fragment] = []
        self.merged_keys: set[tuple[str, int, int]] = set()
        self.merged_tokens: Counter[tuple[Session, int]] = Counter()
        has_lost_shard = any(not line["there"] for line in run.of_kind("shardline"))
        self._incomplete_slots = {line["slot"] for line in run.of_kind("outcomeline") if has_lost_shard}
        """After the loss of a shard, a merge may lack a contribution that counted when the norms were compared."""

    def read(self, line: Line) -> None:
        match line["kind"]:
            case "headline":
                self._begin_file(line)
            case "seedline":
                require(not self.fragments, "version 0 is committed twice")
                rows = line["checkpoint"]["fragments"]
                self.fragments = [Fragment(self._run, index, row) for index, row in enumerate(rows)]
            case "recoveredline":
                self._recover(line)
            case "reopenedline":
                for fragment, source, row in zip(self.fragments, line["sources"], line["fragments"], strict=True):
                    fragment.return_to(tuple(source), row, f"line {line['i']}")
            case "slotline":
                self.fragments[line["fragment"]].check_order(line, self._term)
                if line["merged"]:
                    self._merge(line)

    def _begin_file(self, head: Line) -> None:
        """Require a file of the tape to begin where the one before ends. A new term begins without values."""
        recorded = [tuple(row["versions"][-1][0]) for row in head["committed"]]
        is_continued = head["term"] >= self._term and recorded == [fragment.version for fragment in self.fragments]
        require(is_continued, f"line {head['i']}: term {head['term']} does not continue term {self._term}")
        if head["term"] > self._term:
            for fragment in self.fragments:
                fragment.is_lost = True
        self._term = head["term"]

    def _recover(self, line: Line) -> None:
        """Repeat a recovery. Contributions that it returns to their learners no longer count as merged."""
        where = f"line {line['i']}"
        fragment = self.fragments[line["fragment"]]
        merges_before = fragment.values.merges
        fragment.return_to(tuple(line["source"]), line["continues"], where)
        undone = merges_before - fragment.values.merges
        require(undone == line["undone_merges"] >= 0, f"{where}: undone merges are not reported")
        for outcome in line["returned"]:
            key = contribution_key(outcome)
            require(undone and key in self.merged_keys, f"{where}: {key} is returned, but was not undone")
            self.merged_tokens[session_of(outcome), fragment.index] -= outcome["c_tokens"]

    def _merge(self, line: Line) -> None:
        fragment = self.fragments[line["fragment"]]
        sessions = [session_of(contribution) for contribution in line["merged"]]
        require(sessions == sorted(set(sessions)), f"slot {line['slot']}: inputs are not in id order")
        uploads = []
        for contribution in line["merged"]:
            key = contribution_key(contribution)
            require(key not in self.merged_keys, f"slot {line['slot']}: {key} is merged twice")
            self.merged_keys.add(key)
            self.merged_tokens[session_of(contribution), fragment.index] += contribution["c_tokens"]
            uploads.append(_read_upload(self._run, line, contribution))
        if line["slot"] not in self._incomplete_slots:
            check_clips(self._run, line)
        fragment.merge(line, uploads)


def _read_upload(run: Run, line: Line, contribution: Line) -> Upload:
    """Return the kept values of a merged contribution, if they match the tape."""
    stem = "{}-{}-{}".format(*contribution_key(contribution))
    where = f"contribution {stem} of slot {line['slot']}"
    tensors, header = run.read_kept(line["slot"], stem, "contribution")
    sent = tensors["sent"]
    buffers = tensors.get("buffers", torch.zeros(0))
    is_same = payload_hash((sent, buffers), run.range_ends[line["fragment"]]) == contribution["hash"]
    require(is_same and sent.dtype == run.payload_dtype, f"{where}: bytes do not match the tape")
    announce = header["announce"]
    _check_announce(run, line, contribution, announce, where)
    values = sent.float()
    require(torch.isfinite(values).all() and torch.isfinite(buffers).all(), f"{where}: not finite")
    require_close(norm(values), contribution["norm"], f"{where}: norm")
    return Upload(values, buffers, [share for (share,) in iter_unpack("<f", b64decode(announce["decay"]))])


def _check_announce(run: Run, line: Line, contribution: Line, announce: Line, where: str) -> None:
    """Require the learner's own description of a contribution to match the tape."""
    recorded = {name: contribution[name] for name in ("anchor", "own_step", "c_steps", "c_tokens")}
    recorded |= {"fragment": line["fragment"], "slot": line["slot"], "seq": contribution["id"][2]}
    announced = {name: announce[name] for name in recorded}
    require(announced == recorded, f"{where}: header {announce} does not match the tape")
    counters = announce.get("counters", {})
    data_weight = 0
    if counters.get("private") and run.settings["weighting"] != "paper":
        data_weight = counters.get("data_weight") or 1
    require(contribution["data_weight"] == data_weight, f"{where}: data weight")
    anchor_age = line["base"][1] - contribution["anchor"][1]
    require(0 <= anchor_age <= run.settings["stale_max"], f"{where}: anchor {contribution['anchor']} is stale")


def _check_model(run: Run, fragments: list[Fragment]) -> None:
    tensors = _read_model(run)
    manifest = json.loads((run.directory / "model/manifest.json").read_text())
    for fragment, layout, row in zip(fragments, run.layouts, manifest["fragments"], strict=True):
        flat = torch.cat([_tensor_or_slice(tensors, label).reshape(-1) for label, _, _ in layout])
        fragment.check_theta(flat, "model/")
        has_hash = row["theta_hash"] == payload_hash([flat], run.range_ends[fragment.index])
        require(has_hash and tuple(row["version"]) == fragment.version, f"manifest of fragment {fragment.index}")


def _read_model(run: Run) -> dict[str, torch.Tensor]:
    folder = run.directory / "model"
    index = folder / "model.safetensors.index.json"
    files = set(json.loads(index.read_text())["weight_map"].values()) if index.exists() else {"model.safetensors"}
    tensors = {}
    for file in files:
        tensors |= read_tensors(folder / file)[0]
    float_count = sum(tensor.numel() for tensor in tensors.values() if tensor.is_floating_point())
    require(float_count == sum(ends[-1] for ends in run.range_ends), "model/ has other tensors than the layout")
    return tensors


def _tensor_or_slice(tensors: dict[str, torch.Tensor], label: str) -> torch.Tensor:
    """Return the values of a layout's entry, which is a name or `name[first:end]`."""
    if label in tensors:
        return tensors[label]
    name, rows = label.removesuffix("]").rsplit("[", 1)
    first, end = rows.split(":")
    return tensors[name][int(first) : int(end)]

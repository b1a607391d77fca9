"""The parts of all shards together are the fragment (R21)."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from atoll.tensors.layout import BUFFER, PARAMETER, Layout, TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES, Grid
from atoll.tensors.shard_parts import holders_of, layout_of, parts_of, shares_of

SIZES = st.one_of(st.integers(1, 3000), st.integers(RANGE_VALUES // 2, 5 * RANGE_VALUES))


@st.composite
def layouts(draw: st.DrawFn) -> Layout:
    kinds = st.sampled_from([PARAMETER, PARAMETER, PARAMETER, BUFFER])
    rows = draw(st.lists(st.tuples(SIZES, kinds, st.booleans()), min_size=1, max_size=12))
    specs = [
        TensorSpec(f"t{i}", (size,), "float32", embedding, (), kind) for i, (size, kind, embedding) in enumerate(rows)
    ]
    specs[0] = replace(specs[0], kind=PARAMETER)
    trained = sum(spec.kind == PARAMETER for spec in specs)
    return make_layout(specs, draw(st.integers(1, min(3, trained))))


@given(layouts(), st.integers(1, 5))
def test_parts__together_are_the_fragment__and_a_direction_is_never_cut(layout: Layout, shards: int) -> None:
    parts = parts_of(layout, shards)
    for fragment in layout.fragments:
        whole = Grid(fragment, "fp32").ranges
        own = [row[fragment.index] for row in parts]
        assert sorted(place for part in own for place in part.range_indices) == list(range(len(whole)))
        assert sum(part.size for part in own) == fragment.size
        at: dict[str, set[int]] = {}
        for shard, part in enumerate(own):
            grid = Grid(part, "bf16")
            assert grid.cuts[-1] == part.payload_bytes("bf16")
            for mine, place in zip(grid.ranges, part.range_indices, strict=True):
                assert mine.stop - mine.start == whole[place].stop - whole[place].start
                assert mine.trained == whole[place].trained
                for here, there in zip(mine.segments, whole[place].segments, strict=True):
                    assert here.start - mine.start == there.start - whole[place].start
                    spec = fragment.tensors[there.tensor]
                    assert part.tensors[here.tensor].name == spec.name
                    at.setdefault(spec.label, set()).add(shard)
            for spec, start, stop in part.offsets():
                covered = [s for r in grid.ranges for s in r.segments if part.tensors[s.tensor] is spec]
                assert (covered[0].start, covered[-1].stop) == (start, stop)
        for spec in fragment.tensors:
            assert len(at[spec.label]) == 1 or spec.kind == BUFFER
    assert abs(sum(shares_of(parts)) - 1) < 1e-9


def test_one_shard__has_all__as_it_lies_in_the_fragment() -> None:
    layout = make_layout([TensorSpec("a", (RANGE_VALUES + 5,), "float32"), TensorSpec("b", (7, 3), "float32")], 1)
    [[part]] = parts_of(layout, 1)
    assert part.tensors == layout.fragments[0].tensors
    assert part.ranges == Grid(layout.fragments[0], "fp32").ranges
    assert layout_of(layout, [part]).size == layout.size


def test_a_fragment_that_cannot_be_divided__lies_on_one_shard__and_they_take_turns() -> None:
    layout = make_layout([TensorSpec(f"t{i}", (100,), "float32") for i in range(6)], 6)
    parts = parts_of(layout, 2)
    assert [holders_of(parts, index) for index in range(6)] == [(0,), (1,)] * 3
    assert shares_of(parts) == (0.5, 0.5)


def test_large_fragments__are_spread_evenly() -> None:
    layout = make_layout([TensorSpec(f"t{i}", (RANGE_VALUES * (1 + i % 3),), "float32") for i in range(24)], 2)
    assert all(abs(share - 0.25) < 0.02 for share in shares_of(parts_of(layout, 4)))
    assert all(len(holders_of(parts_of(layout, 4), index)) == 4 for index in range(2))

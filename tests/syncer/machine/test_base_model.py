"""A site with another frozen base model gets no session, so none of its work is merged."""

import pytest

from atoll.protocol.base_model import Signature
from atoll.protocol.messages import RefusalKind, Welcome
from atoll.syncer.machine.events import StreamClosed
from tests.support.syncer_bench import Bench, restarted

BASE = (Signature("tower", 1.0),)


@pytest.mark.parametrize(
    ("base", "is_refused"),
    [
        ((Signature("tower", 1.02),), False),
        ((Signature("tower", 1.5),), True),
        ((Signature("tower", 1.5, is_quantized=True),), False),
        ((Signature("tower", -1.0, is_quantized=True),), True),
        ((), False),
    ],
)
def test_a_second_site__is_compared_in_its_hello(base, is_refused: bool) -> None:
    bench = Bench(learners=2)
    bench.hello("a", base=BASE)
    answer = bench.hello("b", base=base)
    assert isinstance(answer, Welcome) != is_refused
    assert not is_refused or (answer.kind is RefusalKind.LAYOUT and "load the run's base model" in answer.message)


def test_a_lone_site__that_restarts_with_another_base__is_refused__also_by_the_next_syncer() -> None:
    bench = Bench()
    bench.hello("a", base=BASE)
    bench.report("a", 0)
    announce = bench.announce("a", 1, 1, steps=2)
    bench.report("a", 2)
    bench.arrive("a", announce)
    bench.feed(StreamClosed(bench.streams["a"]))
    restarted(bench)
    assert "other frozen parameters" in bench.hello("a", base=(Signature("tower", -1.0),)).message


def test_a_site_that_has_left_before_any_merge__binds_nobody() -> None:
    bench = Bench(learners=3)
    bench.hello("a", base=BASE)
    bench.feed(StreamClosed(bench.streams["a"]))
    assert isinstance(bench.hello("b", base=(Signature("tower", -1.0),)), Welcome)
    assert "other frozen parameters" in bench.hello("c", base=BASE).message


def test_a_first_site_that_waives_the_check__does_not_waive_it_for_the_others() -> None:
    bench = Bench(learners=3)
    bench.hello("a")
    bench.hello("b", base=BASE)
    assert "other frozen parameters" in bench.hello("c", base=(Signature("tower", -1.0),)).message


def test_frozen_parameters_that_the_run_exchanges__may_differ() -> None:
    bench = Bench(learners=2)
    name = bench.layout.tensors()[0].name
    bench.hello("a", base=(*BASE, Signature(name, 1.0)))
    assert isinstance(bench.hello("b", base=(*BASE, Signature(name, -1.0))), Welcome)

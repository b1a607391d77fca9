"""A random plan from a seed."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from atoll.protocol.recipe import Recipe
from simulator.specs import MS, LearnerSpec, S, Site
from tests.simulation.plan import CHANGES, FAULTS, SYNCER_FAULTS, Fault, Plan
from tests.simulation.rogue_peers import LIES, STRANGERS

SLOTS_MIN = 110
SLOTS_MAX = 140
FRAGMENT_VALUES = 10_000
HEAL_AT = 0.6
"""Share of the run's expected time after which nothing breaks any more by the clock."""
CHANGING_LINKS = 0.3
"""Share of the plans whose links slow down and recover, in runs that are long enough to adapt their interval."""
CHANGING_LINKS_FROM = 1_000_000
"""From this seed on, all plans are of that kind."""
FAULTY_SEEDS = range(500_000, 600_000)
"""Seeds whose plans all have learners that disagree with the others (R42)."""
FAULTY = 0.3
FAULTY_FROM = 2_000_000
"""Share of such plans from this seed on. Earlier seeds keep their plans, because tests name them."""
STANDBY_SEEDS = range(600_000, 700_000)
STANDBYS = 0.2
"""Seeds whose plans have two standbys, SIGTERMs, a pause and often a slow syncer; their share from FAULTY_FROM on."""
USUAL_CHANGES = 4
"""Entries of CHANGES that are not about exclusion."""
LIMIT_FACTOR = 12
LOSSES = ("machine lost", "second syncer", "all lost", "pause", "checkpoint damaged", "rollback", "lies")
STAGES = ("new recipe", "fork")
STAGE_SEEDS = range(700_000, 800_000)
STAGED = 0.25
STAGED_FROM = 1_798_950_000
"""Seeds whose plans change their recipe or fork, amid crashes; and their share from this seed on."""
SPENDING_SEEDS = range(800_000, 900_000)
SPENDING = 0.1
SPENDING_FROM = 1_799_500_000
"""Seeds whose plans have only outages and pauses, which must keep the budget; and their share from this seed on."""
DRAWN_APART = ("shard dies", "syncer dies", "set", "disagrees", "operator pauses", *LOSSES, *STAGES)
ANYWHERE = tuple(kind for kind in FAULTS if kind not in DRAWN_APART)
"""Faults that can happen in every run."""
AIMED = 0.85
"""Share of faults that wait for a state of a slot."""
EARLY = 0.16
"""Share of faults that strike while learners join."""
OUTAGE = 0.03
"""Share of plans in which all learners lose their bulk connections for some rounds, and nothing else happens."""
THIN = 0.1
"""Share of plans that are only about one thin or long link."""
COPIES = 0.2
"""Share of plans in which copying to and from a model takes time, as with accelerators."""
NARROW = 0.3
"""Share of plans whose syncer has hardly more memory than a slot needs."""
MORTAL = 0.3
"""Share of plans whose syncer dies now and then."""
LOST = 0.4
"""Share of plans with LOSSES."""
TUNED = 0.3
"""Share of plans in which an operator changes settings."""
SPREAD = 0.35
"""Share of plans with several shards, which die now and then."""
BUDGET = 0.4
"""Share of plans that end by a token budget."""
CALM = 0.2
"""Share of plans with hardly any fault, in which learners are held to R4's bound."""


def draw(seed: int) -> Plan:
    """Everything, from the seed."""
    if seed in SPENDING_SEEDS or (seed >= SPENDING_FROM and random.Random(f"spending/{seed}").random() < SPENDING):
        return _spending(random.Random(seed), seed)
    plan = _draw(seed)
    chance = random.Random(f"standbys/{seed}")
    if plan.settings.get("epochs"):
        plan = replace(plan, learners=tuple(replace(spec, script=Recipe(scales_lr=True)) for spec in plan.learners))
    elif plan.settings.get("tokens", 0) >= 4096:
        plan = replace(plan, settings=plan.settings | {"recipe_batch_tokens": 4096 * (seed % 2)})
    stages = random.Random(f"stages/{seed}")
    if seed in STAGE_SEEDS or (seed >= STAGED_FROM and stages.random() < STAGED):
        plan = replace(plan, faults=(*plan.faults, *_stages(stages, plan)), limit_ns=2 * plan.limit_ns)
    if seed not in STANDBY_SEEDS and (seed < FAULTY_FROM or chance.random() > STANDBYS):
        return plan
    sigterms = [Fault(kind="pause", at_ns=chance.randrange(plan.heal_at_ns), for_ns=for_ns) for for_ns in (S, 30 * S)]
    pauses = random.Random(f"pauses/{seed}")
    pause = Fault(kind="operator pauses", at_ns=pauses.randrange(plan.heal_at_ns), for_ns=pauses.choice((S, 20 * S)))
    slot_ns = plan.learners[0].step_ns * plan.settings["interval"] // plan.settings["fragments"]
    merge_ns = chance.choice((plan.merge_ns, min(3 * slot_ns, plan.settings.get("liveness_timeout_ns", S))))
    plan = replace(plan, settings=plan.settings | {"hang_timeout_ns": chance.choice((0, 10 * S))})
    if "stretch_max" in plan.settings and chance.random() < 0.5:  # as if Atoll had shortened the interval
        plan = replace(plan, settings=plan.settings | {"stretch_max": 64})
    return replace(
        plan, standbys=2, faults=(*plan.faults, *sigterms, pause), merge_ns=merge_ns, limit_ns=3 * plan.limit_ns
    )


def _spending(chance: random.Random, seed: int) -> Plan:
    """Unequal sites meet a pause or an outage, and then an outage in which some die. It often outlasts the budget."""
    steps = chance.randint(300, 500)
    count = chance.randint(2, 4)
    specs = [(chance.choice((50, 100, 100, 200)) * MS, chance.choice((1000, 1000, 2000))) for _ in range(count)]
    expected_ns = steps * 100 * MS
    tokens = sum(batch * expected_ns // step_ns for step_ns, batch in specs)
    learners = tuple(
        LearnerSpec(name=f"l{index}", step_ns=step_ns, tokens=batch, batches=tokens // batch)
        for index, (step_ns, batch) in enumerate(specs)
    )
    fragments = chance.choice((2, 4, 8))
    settings = {"fragments": fragments, "interval": fragments * chance.choice((1, 2, 3)), "learners": count}
    settings |= chance.choice(({"steps": 0, "tokens": tokens}, {"steps": 0, "epochs": 1.0}))
    settings |= {"stretch_max": chance.choice((1, 16))}
    outages = ("disk full", "disk slow", "syncer sleeps", "syncer dies")
    first_kind = chance.choice(("operator pauses", "operator pauses", *outages))
    first = Fault(kind=first_kind, at_ns=int(chance.uniform(0.1, 0.2) * expected_ns), for_ns=4 * S, factor=100)
    at_ns = first.at_ns + first.for_ns + int(chance.uniform(0.2, 0.6) * expected_ns)
    second = Fault(kind=chance.choice(outages), at_ns=at_ns, for_ns=chance.randint(2, 24) * S, factor=2000)
    crashes = [
        Fault(kind="crash", learner=spec.name, at_ns=at_ns + chance.randrange(second.for_ns))
        for spec in learners[1:]
        if chance.random() < 0.3
    ]
    return Plan(
        seed=seed,
        settings=settings,
        learners=learners,
        faults=(first, second, *crashes),
        outages_only=True,
        heal_at_ns=at_ns + second.for_ns,
        limit_ns=LIMIT_FACTOR * expected_ns + 600 * S,
    )


def _stages(chance: random.Random, plan: Plan) -> list[Fault]:
    """Return new recipes and forks, each with crashes while its learners restart."""
    faults = []
    for _ in range(chance.randint(1, 3)):
        at_ns = chance.randrange(plan.heal_at_ns)
        for_ns = chance.choice((MS, 300 * MS, 3 * S))
        kind = chance.choice(("new recipe", "new recipe", "fork"))
        faults.append(Fault(kind=kind, at_ns=at_ns, for_ns=for_ns, factor=chance.choice((1.0, 1.0, 1.0, 2.0))))
        for _ in range(chance.randint(0, 3)):
            kind = chance.choice(("syncer dies", "machine lost", "all lost", "rollback", "crash", "shard dies"))
            learner = chance.choice(plan.learners).name if kind == "crash" else ""
            later_ns = for_ns + chance.randint(0, 2000) * MS
            faults.append(Fault(kind=kind, at_ns=at_ns + later_ns, for_ns=chance.choice((MS, S)), learner=learner))
    return faults


def _draw(seed: int) -> Plan:
    chance = random.Random(seed)
    changing = seed >= CHANGING_LINKS_FROM
    # A separate generator keeps other seeds the same.
    faulty = seed in FAULTY_SEEDS or (seed >= FAULTY_FROM and random.Random(f"faulty/{seed}").random() < FAULTY)
    if random.Random(f"outage/{seed}").random() < OUTAGE and not changing and not faulty:
        return _outage(chance, seed)
    if chance.random() < THIN and not changing and not faulty:
        return _thin(chance, seed)
    settings = _settings(chance)
    links = random.Random(f"links/{seed}")
    changing |= links.random() < CHANGING_LINKS
    if changing:
        settings |= {"mode": "decoupled", "apply": "rebase", "stretch_max": 16, "bits": links.choice((0, 0, 0, 2))}
        settings |= {"stale_max": links.choice((1, 6, 6)), "steps": links.randint(16, 32) * settings["interval"]}
    if faulty:
        settings |= _for_comparisons(chance, settings)
    slot_steps = settings["interval"] // settings["fragments"]
    base_ns = chance.choice((250, 500) if faulty else (20, 50, 100, 250)) * MS
    sites = tuple(_site(chance, slot_steps, base_ns)) if chance.random() < 0.2 else ()
    count = chance.choice((3, 4, 4, 5) if faulty else (1, 2, 2, 3, 3, 4, 5))
    learners = tuple(_learner(chance, f"l{i}", slot_steps, base_ns, sites) for i in range(count))
    if faulty:  # three learners must share slots
        learners = (*(LearnerSpec(name=f"l{i}", step_ns=base_ns) for i in range(3)), *learners[3:])
    settings["learners"] = count
    settings["quorum"] = chance.choice((0, 0, 1, count))
    expected_ns = _expected_ns(settings, learners)
    calm = chance.random() < CALM
    faults = _faults(
        chance,
        learners,
        expected_ns,
        settings,
        chance.randint(0, 2) if calm else chance.randint(4, 10) if faulty else None,
    )
    learners_max = count + chance.choice((0, 1)) if not calm and chance.random() < 0.25 else 0
    if learners_max:
        faults += [_at(chance, "join", learners, expected_ns) for _ in range(2)]
    shards, link_ns, deaths = _shards(random.Random(f"shards/{seed}"), settings, expected_ns)
    if not calm:
        faults += deaths + _deaths(random.Random(f"deaths/{seed}"), settings, expected_ns)
        faults += _losses(random.Random(f"lost/{seed}"), settings, learners, expected_ns)
        faults += _changes(random.Random(f"set/{seed}"), settings, expected_ns)
    if changing:
        faults += _link_changes(links, learners, expected_ns)
    if random.Random(f"copies/{seed}").random() < COPIES:
        learners = tuple(replace(spec, copy_ns=int(spec.step_ns * chance.uniform(0.1, 2.5))) for spec in learners)
    learners = _unequal(random.Random(f"fleet/{seed}"), settings, learners, expected_ns)
    if faulty:
        learners = tuple(replace(spec, private=False, data_weight=0.0) for spec in learners)
        faults += _disagreements(random.Random(f"disagree/{seed}"), settings, learners, expected_ns)
    faults.sort(key=lambda fault: fault.at_ns)
    narrow = random.Random(f"room/{seed}")  # a separate generator keeps the seed's other draws the same
    return Plan(
        seed=seed,
        settings=settings,
        learners=learners,
        sites=sites,
        faults=tuple(faults),
        fragment_values=FRAGMENT_VALUES,
        dataset_rows=random.Random(f"rows/{seed}").choice((0, 0, 7, 100, 1000, 10_000)),
        lossy=chance.random() < 0.5,
        linger_ns=chance.choice((0, 0, 300, 3000)) * MS,
        bad_share=0.0 if calm else chance.choice((0.0, 0.02, 0.2)),
        norms_rise=0.0 if calm else chance.choice((0.0, 0.0, 30.0, 0.02)),
        merge_ns=chance.choice((1, 2, 40, 200)) * MS,
        commit_ns=chance.choice((1, 1, 30)) * MS,
        learners_max=learners_max,
        memory=count + narrow.choice((1, 1, 2)) if narrow.random() < NARROW else 0,
        shards=shards,
        shard_link_ns=link_ns,
        heal_at_ns=int(HEAL_AT * expected_ns),
        limit_ns=LIMIT_FACTOR * expected_ns + 600 * S,
    )


def _unequal(
    chance: random.Random, settings: dict[str, Any], learners: tuple[LearnerSpec, ...], expected_ns: int
) -> tuple[LearnerSpec, ...]:
    """Draw batches, units and kinds of data; change `settings` to a token budget or the paper's weights at times."""
    batch = learners[0].tokens
    learners = tuple(replace(spec, tokens=batch * chance.choice((1, 2, 2, 2, 2, 8))) for spec in learners)
    if chance.random() < BUDGET:
        tokens = sum(spec.tokens * expected_ns // spec.step_ns for spec in learners)
        # Any one learner may have to finish the run.
        most = 2 * settings["steps"] * min(spec.tokens for spec in learners)
        settings |= {"steps": 0, "tokens": min(tokens, most)}
    elif random.Random(f"epochs/{expected_ns}").random() < BUDGET:
        # In a lock mode, all go at the pace of the slowest.
        least_ns = max(spec.step_ns for spec in learners) * (settings.get("mode", "decoupled") != "decoupled")
        learners = tuple(
            replace(spec, batches=max(1, expected_ns // max(spec.step_ns, least_ns) // 3)) for spec in learners
        )
        settings |= {"steps": 0, "epochs": 4.5}
    # A run in tokens may refuse a learner with another unit, so it must not be the only one.
    if chance.random() < 0.1 and (len(learners) > 1 or "tokens" not in settings):
        learners = (*learners[:-1], replace(learners[-1], tokens=500 * batch))
    kind = chance.choice(("shared",) * 5 + ("paper", "private", "weighted"))
    if kind == "paper":
        settings["weighting"] = "paper"
    elif kind != "shared":
        weights = [chance.choice((0.5, 1.0, 4e4)) if kind == "weighted" else 0.0 for _ in learners]
        learners = tuple(replace(s, private=True, data_weight=w) for s, w in zip(learners, weights, strict=True))
    return learners


def _link_changes(chance: random.Random, learners: tuple[LearnerSpec, ...], expected_ns: int) -> list[Fault]:
    """Make each link 3 to 100 times slower for a part of the run."""
    return [
        Fault(
            at_ns=int(chance.uniform(0, 0.4) * HEAL_AT * expected_ns),
            kind="thin link",
            learner=spec.name,
            for_ns=int(chance.uniform(0.2, 0.6) * HEAL_AT * expected_ns),
            factor=chance.choice((3.0, 10.0, 30.0, 100.0)),
        )
        for spec in learners
    ]


def _for_comparisons(chance: random.Random, settings: dict[str, Any]) -> dict[str, Any]:
    """Return settings with many short rounds, in which learners are often merged together."""
    fragments = chance.choice((1, 2, 3))
    slot_steps = chance.choice((2, 3))
    shape = {"fragments": fragments, "interval": fragments * slot_steps, "steps": chance.randint(50, 80) * slot_steps}
    return shape | {"mode": "decoupled", "stale_max": 6, "overlap": max(2, settings["overlap"]), "grace_factor": 0.8}


def _disagreements(
    chance: random.Random, settings: dict[str, Any], learners: tuple[LearnerSpec, ...], expected_ns: int
) -> list[Fault]:
    """Make one or two learners faulty for a while, and sometimes let an operator turn exclusion off and on."""

    def at(kind: str, latest: float, **more: Any) -> Fault:
        when = chance.choice((*_states(settings), "open")) if chance.random() < 0.3 else ""
        return Fault(kind=kind, at_ns=int(chance.uniform(0, latest) * expected_ns), when=when, **more)

    weakest = min(learners[:3], key=lambda spec: spec.tokens)
    faults = [
        at("disagrees", latest, learner=spec.name, for_ns=int(chance.uniform(0.2, 0.6) * expected_ns))
        for spec, latest in zip((weakest, *learners[3:]), (0.02, 0.4), strict=False)
    ]
    factors = range(USUAL_CHANGES + 1, len(CHANGES) + 1) if chance.random() < TUNED else ()
    return faults + [at("set", HEAL_AT, factor=float(factor)) for factor in factors]


def _outage(chance: random.Random, seed: int) -> Plan:
    """Every slot is empty for a while; then all must be merged as before, also where no anchor may be old."""
    fragments = chance.choice((2, 4))
    slot_steps = chance.choice((1, 3, 6))
    step_ns = chance.choice((50, 100)) * MS
    learners = tuple(LearnerSpec(name=f"l{i}", step_ns=step_ns) for i in range(chance.randint(1, 3)))
    settings: dict[str, Any] = {
        "fragments": fragments,
        "interval": fragments * slot_steps,
        "steps": chance.randint(SLOTS_MIN, 2 * SLOTS_MIN) * slot_steps,
        "apply": chance.choice(("rebase", "overwrite")),
        "stale_max": chance.choice((0, 0, 1)),
        "learners": len(learners),
    }
    expected_ns = settings["steps"] * step_ns
    round_ns = fragments * slot_steps * step_ns
    at_ns = int(chance.uniform(0.1, 0.3) * expected_ns)
    for_ns = int(chance.uniform(1.5, 5) * round_ns)
    return Plan(
        seed=seed,
        settings=settings,
        learners=learners,
        faults=tuple(Fault(kind="cut bulk", at_ns=at_ns, for_ns=for_ns, learner=spec.name) for spec in learners),
        fragment_values=FRAGMENT_VALUES,
        heal_at_ns=at_ns + for_ns,
        limit_ns=LIMIT_FACTOR * expected_ns + 600 * S,
    )


def _thin(chance: random.Random, seed: int) -> Plan:
    """Equal learners without a fault; one is far away, or behind a link that carries a part of its load."""
    fragments = chance.choice((4, 8))
    slot_steps = chance.choice((1, 2, 3))
    step_ns = chance.choice((50, 100)) * MS
    share = chance.uniform(0.2, 0.95)
    rate = _need(slot_steps, step_ns) * share
    jitter = chance.choice((0.0, 0.02, 0.2))
    usual = [LearnerSpec(name=f"l{i}", step_ns=step_ns, jitter=jitter) for i in range(chance.randint(1, 3))]
    what = chance.choice(("up", "up", "down", "down", "far"))
    thin = replace(
        usual[0],
        name=what,
        latency_ns=chance.randint(40, 150) * MS if what == "far" else chance.choice((1, 20)) * MS,
        up_bytes_per_s=rate if what == "up" else 0.0,
        down_bytes_per_s=rate if what == "down" else 0.0,
    )
    settings: dict[str, Any] = {
        "fragments": fragments,
        "interval": fragments * slot_steps,
        "overlap": chance.choice((1, 2, 4)),
        "steps": chance.randint(2 * SLOTS_MIN, 3 * SLOTS_MIN) * slot_steps,
        "apply": chance.choice(("rebase", "overwrite")),
        "learners": len(usual) + 1,
    }
    expected_ns = settings["steps"] * step_ns + 2 * S
    return Plan(
        seed=seed,
        settings=settings,
        learners=(*usual, thin),
        fragment_values=FRAGMENT_VALUES,
        heal_at_ns=expected_ns // 8,
        limit_ns=LIMIT_FACTOR * expected_ns + 600 * S,
    )


def _settings(chance: random.Random) -> dict[str, Any]:
    mode = chance.choice(("decoupled",) * 5 + ("streaming", "diloco"))
    fragments = 1 if mode == "diloco" else chance.choice((1, 2, 3, 4, 8))
    slot_steps = chance.choice((1, 1, 2, 3, 6))
    overlap = 0 if mode == "diloco" else chance.choice((0, 1, 2, 2, 4, 4))
    if mode == "streaming":
        overlap = min(overlap, fragments * slot_steps - 1)
    timeout_ns = chance.choice((1, 2, 5)) * S
    return {
        "mode": mode,
        "fragments": fragments,
        "interval": fragments * slot_steps,
        "overlap": overlap,
        "steps": chance.randint(SLOTS_MIN, SLOTS_MAX) * slot_steps - chance.choice((0, slot_steps - 1)),
        "apply": chance.choice(("rebase", "overwrite")),
        "stale_max": chance.choice((0, 1, 1, 2)),
        "grace_factor": chance.choice((0.0, 0.8, 0.8, 0.8)),
        "heartbeat_interval_ns": timeout_ns // chance.choice((4, 6, 10)),
        "liveness_timeout_ns": timeout_ns,
        "start_wait_ns": chance.choice((0, 1, 5)) * S,
    }


def _need(slot_steps: int, step_ns: int) -> float:
    """Bytes a second that one direction must carry: a fragment per slot."""
    return 2 * FRAGMENT_VALUES / (slot_steps * step_ns / S)


def _deaths(chance: random.Random, settings: dict[str, Any], expected_ns: int) -> list[Fault]:
    """Of the syncer; often none."""
    if chance.random() >= MORTAL:
        return []
    timeout_ns = settings["liveness_timeout_ns"]
    states = (*_states(settings), "open")
    return [
        Fault(
            kind="syncer dies",
            at_ns=chance.choice((chance.randint(0, 400) * MS, int(chance.uniform(0, HEAL_AT) * expected_ns))),
            for_ns=chance.choice((1 * MS, 300 * MS, timeout_ns // 2, timeout_ns * 13 // 10, 3 * timeout_ns)),
            when=chance.choice(states) if chance.random() < AIMED else "",
        )
        for _ in range(chance.randint(1, 4))
    ]


def _losses(
    chance: random.Random, settings: dict[str, Any], learners: tuple[LearnerSpec, ...], expected_ns: int
) -> list[Fault]:
    """Of the syncer's values, each with further faults during its recovery; often none."""
    if chance.random() >= LOST:
        return []
    timeout_ns = settings["liveness_timeout_ns"]
    states = (*_states(settings), "open")
    faults = []
    for _ in range(chance.randint(1, 4)):
        at_ns = int(chance.uniform(0, HEAL_AT) * expected_ns)
        when = chance.choice(states)
        for_ns = chance.choice((1 * MS, 300 * MS, timeout_ns // 2, timeout_ns * 13 // 10, 3 * timeout_ns))
        first = Fault(
            kind=chance.choice((*LOSSES[:4], "rollback", "syncer dies")), at_ns=at_ns, for_ns=for_ns, when=when
        )
        if chance.random() < 0.3:
            faults.append(replace(first, kind="checkpoint damaged"))
        if chance.random() < 0.3:
            lie = {"learner": chance.choice(learners).name, "factor": chance.choice((1.0, 2.0))}
            faults.append(replace(first, kind="lies", for_ns=20 * timeout_ns, **lie))
        faults.append(first)
        for _ in range(chance.randint(0, 3)):
            then = _fault(chance, learners, expected_ns, settings)
            if chance.random() < 0.4:
                then = replace(first, kind=chance.choice((*LOSSES[:-1], "syncer dies", "shard dies")))
            faults.append(replace(then, at_ns=at_ns, when="recovering"))
    return faults


def _changes(chance: random.Random, settings: dict[str, Any], expected_ns: int) -> list[Fault]:
    """By an operator; often none."""
    if chance.random() >= TUNED:
        return []
    return [
        Fault(
            kind="set",
            at_ns=int(chance.uniform(0, HEAL_AT) * expected_ns),
            factor=float(chance.randint(1, USUAL_CHANGES)),
            when=chance.choice((*_states(settings), "open")) if chance.random() < AIMED else "",
        )
        for _ in range(chance.randint(1, 4))
    ]


def _shards(chance: random.Random, settings: dict[str, Any], expected_ns: int) -> tuple[int, int, list[Fault]]:
    """How many, how far from the syncer, and when which of them dies."""
    if chance.random() >= SPREAD:
        return 1, 0, []
    count = chance.choice((2, 2, 3, 4))
    timeout_ns = settings["liveness_timeout_ns"]
    states = (*_states(settings), "open")
    deaths = [
        Fault(
            kind="shard dies",
            at_ns=chance.choice((chance.randint(0, 400) * MS, int(chance.uniform(0, HEAL_AT) * expected_ns))),
            for_ns=chance.choice((1 * MS, 50 * MS, 300 * MS, timeout_ns * 13 // 10, 3 * timeout_ns)),
            factor=float(chance.randint(1, count)),
            when=chance.choice(states) if chance.random() < AIMED else "",
        )
        for _ in range(chance.randint(1, 6))
    ]
    return count, chance.choice((0, 1, 20, 80)) * MS, deaths


def _site(chance: random.Random, slot_steps: int, base_ns: int) -> list[Site]:
    need = _need(slot_steps, base_ns)
    return [
        Site(name="s", up_bytes_per_s=need * chance.uniform(0.3, 4), down_bytes_per_s=need * chance.uniform(0.3, 4))
    ]


def _learner(chance: random.Random, name: str, slot_steps: int, base_ns: int, sites: tuple[Site, ...]) -> LearnerSpec:
    step_ns = int(base_ns * chance.choice((1, 1, 1, 1.5, 2, 4, 8)))
    need = _need(slot_steps, step_ns)
    return LearnerSpec(
        name=name,
        step_ns=step_ns,
        jitter=chance.choice((0.0, 0.02, 0.2, 0.6)),
        tail=chance.choice((0.0, 0.0, 0.0, 0.05)),
        tokens=chance.randint(1, 2000),
        latency_ns=chance.choice((0, 1, 20, 80)) * MS,
        up_bytes_per_s=chance.choice((0.0, 0.0, need * chance.uniform(0.15, 3))),
        down_bytes_per_s=chance.choice((0.0, 0.0, need * chance.uniform(0.15, 3))),
        site=sites[0].name if sites and chance.random() < 0.7 else "",
        joins_at_ns=chance.choice((0, 0, 0, 3 * S)),
    )


def _expected_ns(settings: dict[str, Any], learners: tuple[LearnerSpec, ...]) -> int:
    """At the pace of the K-th fastest."""
    steps_ns = sorted(spec.step_ns for spec in learners)
    half = -(-len(learners) // 2)
    needed = len(learners) if settings["mode"] != "decoupled" else settings["quorum"] or half
    return int(settings["steps"] * steps_ns[needed - 1] + 2 * S)


def _faults(
    chance: random.Random,
    learners: tuple[LearnerSpec, ...],
    expected_ns: int,
    settings: dict[str, Any],
    count: int | None,
) -> list[Fault]:
    faults = []
    for _ in range(chance.choice((6, 10, 14, 18, 22)) if count is None else count):
        fault = _fault(chance, learners, expected_ns, settings)
        faults.append(fault)
        if fault.when == "stalled":
            faults.append(Fault(kind="disk full", at_ns=fault.at_ns, for_ns=chance.randint(500, 4000) * MS))
        if fault.kind == "join" and chance.random() < 0.5:
            faults.append(_on_newcomer(chance, fault))
    return faults


def _fault(
    chance: random.Random, learners: tuple[LearnerSpec, ...], expected_ns: int, settings: dict[str, Any]
) -> Fault:
    kind = chance.choice([*ANYWHERE, "rogue", "rogue"])
    timeout_ns = settings["liveness_timeout_ns"]
    at_ns = int(chance.uniform(0, HEAL_AT) * expected_ns)
    when = ""
    if kind == "stop":
        at_ns = int(chance.uniform(0.5, 0.9) * expected_ns)
    if chance.random() < EARLY:
        at_ns = chance.randint(0, 400) * MS
    elif chance.random() < AIMED:
        when = chance.choice(_states(settings))
    if when == "finished":
        kind = chance.choice(("sleep", "partition", "partition up", "partition down", "cut control", "terminate"))
    for_ns = chance.choice((50 * MS, 300 * MS, timeout_ns * 4 // 10, timeout_ns * 13 // 10, 3 * timeout_ns))
    if kind == "syncer sleeps" and chance.random() < 0.1:
        for_ns = 20 * timeout_ns
    if when == "finished":
        for_ns = chance.choice((300 * MS, 8 * timeout_ns))
    elif kind in ("crash", "terminate"):
        for_ns = chance.choice((0, 50 * MS, 50 * MS, for_ns))
    return Fault(
        kind=kind,
        at_ns=at_ns,
        for_ns=for_ns,
        learner="" if kind in SYNCER_FAULTS else chance.choice(learners).name,
        factor=_factor(chance, kind),
        when=when,
    )


def _states(settings: dict[str, Any]) -> list[str]:
    """What a fault may wait for in such a run. The rarer it is, the more often it is aimed at; `open` is common."""
    graceful = settings["mode"] == "decoupled" and settings["grace_factor"] and settings["overlap"]
    weights = {"final": 4, "collecting": 2, "merging": 3, "saving": 3, "committing": 3, "stalled": 3, "finished": 2}
    if graceful:
        weights["grace"] = 14
    return [state for state, weight in weights.items() for _ in range(weight)]


def _at(chance: random.Random, kind: str, learners: tuple[LearnerSpec, ...], expected_ns: int) -> Fault:
    return Fault(kind=kind, at_ns=int(chance.uniform(0, HEAL_AT) * expected_ns), learner=chance.choice(learners).name)


def _on_newcomer(chance: random.Random, join: Fault) -> Fault:
    """Something happens to a newcomer while it joins."""
    kind = chance.choice(("crash", "terminate", "cut control", "partition", "sleep", "partition up"))
    return Fault(
        kind=kind,
        at_ns=join.at_ns + chance.randint(0, 200) * MS,
        for_ns=chance.choice((300, 1500, 6000)) * MS,
        learner="n1",
        when="" if not join.when else join.when,
    )


def _factor(chance: random.Random, kind: str) -> float:
    match kind:
        case "stranger":
            return float(chance.randint(1, len(STRANGERS)))
        case "rogue":
            return float(chance.randint(1, len(LIES)))
        case "straggle" | "thin link" | "disk slow":
            return chance.choice((2.0, 5.0, 20.0))
    return 1.0

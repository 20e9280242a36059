"""Copies are spread evenly over other failure domains, and the newest complete set is chosen."""

import random
from collections import Counter
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.state.zero.snapshot_ring import (
    LostState,
    RestorePlan,
    ShardOffer,
    at_risk,
    choose,
    holders,
    is_swap,
    most_copies,
    with_owners,
)


def check_shares(domains, copies, found):
    """Everybody keeps equally many copies, unless one domain has more than half of all members."""
    each = min(copies, len(domains) - 1)
    assert all(len(set(row)) == each and owner not in row for owner, row in enumerate(found))
    load = set(Counter(holder for row in found for holder in row).values())
    if 2 * max(Counter(domains).values()) <= len(domains):
        assert load <= {each}
    else:
        assert max(load, default=0) <= max(each, most_copies(copies))


domain_lists = st.lists(st.sampled_from("abcd"), min_size=1, max_size=12)


@given(domain_lists, st.integers(0, 4))
def test_everybody_keeps_the_same_number_of_copies_of_others(domains, copies):
    found = holders(domains, copies)
    check_shares(domains, copies, found)
    assert found == holders(domains, copies)


@given(domain_lists)
def test_one_copy_leaves_its_domain_wherever_it_can(domains):
    """Others take more than one where a domain has more than half of all, up to a limit."""
    inside = len(at_risk(domains, holders(domains, 1)))
    largest = max(Counter(domains).values())
    assert inside == max(0, largest - most_copies(1) * (len(domains) - largest))


def check_every_machine_may_die(domains, copies, stages):
    """What the others have is the whole state, where there are others."""
    table = holders(domains, copies, stages)
    for dead in set(domains):
        left = [member for member, machine in enumerate(domains) if machine != dead]
        offers = {
            f"w{member}": [
                holding(shard, 4, num_shards=len(domains), owner=member == shard)
                for shard, keepers in enumerate(table)
                if member in (shard, *keepers)
            ]
            for member in left
        }
        assert isinstance(choose(offers), RestorePlan if left else LostState), (domains, copies, stages, dead)


@pytest.mark.parametrize("copies", [1, 2, 3])
@pytest.mark.parametrize("num_stages", [1, 2, 4])
def test_eight_pods_survive_the_death_of_a_machine_wherever_they_are(copies, num_stages):
    """All ways to place them on two machines, also seven on one; all eight on one die with it."""
    for domains in product("ab", repeat=8):
        check_every_machine_may_die(domains, copies, [rank % num_stages for rank in range(8)])


@given(st.integers(9, 40), st.integers(2, 6), st.integers(1, 4), st.integers(0, 2**32))
def test_pods_placed_at_random_survive_the_death_of_a_machine(members, machines, copies, seed):
    domains = random.Random(seed).choices("abcdef"[:machines], k=members)
    if max(Counter(domains).values()) * (1 + 1 / most_copies(copies)) <= members:
        check_every_machine_may_die(domains, copies, [0] * members)


@given(st.integers(2, 5), st.integers(1, 5), st.data())
def test_equal_nodes_get_every_copy_on_another_node(nodes, workers, data):
    copies = data.draw(st.integers(1, nodes - 1))
    domains = data.draw(st.permutations([f"n{i}" for i in range(nodes) for _ in range(workers)]))
    for owner, row in enumerate(holders(domains, copies)):
        assert len({domains[owner], *(domains[holder] for holder in row)}) == copies + 1


@pytest.mark.parametrize("domains", [["one"] * 5, ["a", "b", "c", "d", "e"]])
def test_neighbours_in_rank_keep_the_copies_where_domains_do_not_matter(domains):
    assert holders(domains, 2) == tuple(((i + 1) % 5, (i - 1) % 5) for i in range(5))


def test_thousands_of_members():
    domains = [f"n{i // 8}" for i in range(10_000)]
    for owner, row in enumerate(holders(domains, 2)):
        assert len({domains[owner], domains[row[0]], domains[row[1]]}) == 3


def test_a_single_member_has_no_holder():
    assert holders(["a"], 2) == ((),)
    assert holders([], 2) == ()


@st.composite
def staged(draw: st.DrawFn) -> tuple[list[str], list[int]]:
    """Any members with domains and stages."""
    domains = draw(domain_lists)
    return domains, draw(st.lists(st.integers(0, 3), min_size=len(domains), max_size=len(domains)))


@given(staged(), st.integers(0, 4))
def test_stages_leave_everybody_the_same_number_of_copies_of_others(members, copies):
    domains, stages = members
    found = holders(domains, copies, stages)
    check_shares(domains, copies, found)
    assert found == holders(domains, copies, stages)


@given(staged())
def test_stages_keep_no_copy_in_its_domain(members):
    domains, stages = members
    inside = [
        sum(domains[owner] == domains[row[0]] for owner, row in enumerate(table) if row)
        for table in (holders(domains, 1), holders(domains, 1, stages))
    ]
    assert inside[0] == inside[1]


@given(st.lists(st.integers(0, 3), min_size=2, max_size=12))
def test_one_copy_leaves_its_stage_wherever_it_can(stages):
    inside = sum(stages[owner] == stages[row[0]] for owner, row in enumerate(holders(["one"] * len(stages), 1, stages)))
    assert inside == max(0, 2 * max(Counter(stages).values()) - len(stages))


@pytest.mark.parametrize("num_nodes", [1, 2, 3])
@pytest.mark.parametrize("num_stages", [1, 2, 3, 4])
@pytest.mark.parametrize("num_pipelines", [1, 2, 3, 4])
def test_no_copy_of_whole_pipelines_lies_on_its_node_or_in_its_stage(num_nodes, num_stages, num_pipelines):
    each = num_stages * num_pipelines
    domains = [f"n{node}" for node in range(num_nodes) for _ in range(each)]
    stages = [rank % num_stages for rank in range(len(domains))]
    for owner, row in enumerate(holders(domains, 1, stages)):
        for holder in row:
            assert num_nodes == 1 or domains[holder] != domains[owner]
            assert num_stages == 1 or stages[holder] != stages[owner]


@given(staged(), st.integers(1, 3))
def test_a_stage_may_be_lost_whole_as_long_as_another_can_hold_its_copies(members, copies):
    stages = members[1]
    if 2 * max(Counter(stages).values()) > len(stages):
        return
    table = holders(["one"] * len(stages), copies, stages)
    assert all(any(stages[holder] != stages[owner] for holder in row) for owner, row in enumerate(table))


def test_thousands_of_members_in_stages():
    domains, stages = [f"n{i // 8}" for i in range(10_000)], [i % 8 for i in range(10_000)]
    for owner, row in enumerate(holders(domains, 2, stages)):
        assert len({domains[owner], domains[row[0]], domains[row[1]]}) == 3
        assert stages[owner] not in (stages[row[0]], stages[row[1]])


def holding(shard, version, *, epoch=1, num_shards=3, owner=True) -> ShardOffer:
    return ShardOffer(layout_epoch=epoch, num_shards=num_shards, shard=shard, version=version, owner=owner)


def test_the_newest_complete_version_is_chosen_and_owners_serve():
    offers = {
        "a": [holding(0, 7), holding(0, 6), holding(1, 6, owner=False), holding(1, 5, owner=False)],
        "c": [holding(2, 7), holding(2, 6), holding(0, 6, owner=False)],
    }
    assert choose(offers) == RestorePlan(
        layout_epoch=1, version=6, holders=(("a", "c"), ("a",), ("c",)), servers=("a", "a", "c")
    )


def test_a_copy_of_the_newest_version_saves_the_step():
    offers = {
        "a": [holding(0, 7), holding(0, 6), holding(1, 7, owner=False), holding(1, 6, owner=False)],
        "c": [holding(2, 7), holding(2, 6)],
    }
    decision = choose(offers)
    assert isinstance(decision, RestorePlan)
    assert (decision.version, decision.servers) == (7, ("a", "a", "c"))


def test_of_two_layouts_at_the_same_version_the_newer_is_chosen_if_it_is_complete():
    old = {"a": [holding(0, 7), holding(1, 7, owner=False)], "c": [holding(2, 7)]}
    half = {"a": [*old["a"], holding(0, 7, epoch=2, num_shards=2)], "c": old["c"]}
    assert choose(half).layout_epoch == 1
    both = {"a": half["a"], "c": [*old["c"], holding(1, 7, epoch=2, num_shards=2)]}
    assert choose(both).layout_epoch == 2


def test_orphans_are_spread_over_their_holders():
    offers = {
        "a": [holding(0, 1, num_shards=4), *(holding(i, 1, num_shards=4, owner=False) for i in (2, 3))],
        "b": [holding(1, 1, num_shards=4), *(holding(i, 1, num_shards=4, owner=False) for i in (2, 3))],
    }
    decision = choose(offers)
    assert isinstance(decision, RestorePlan)
    assert sorted(decision.servers[2:]) == ["a", "b"]


def test_what_nobody_has_is_named():
    offers = {"a": [holding(0, 7), holding(0, 6)], "b": [holding(1, 7), holding(1, 6)]}
    assert choose(offers) == LostState(layout_epoch=1, version=7, shards=(2,))
    assert choose({}) == LostState(layout_epoch=None, version=None, shards=())


@given(domain_lists, st.integers(1, 3), st.data())
def test_as_many_members_as_there_are_copies_may_be_lost(domains, copies, data):
    size = len(domains)
    table = holders(domains, copies)
    lost = data.draw(st.sets(st.integers(0, size - 1), max_size=min(copies, size - 1)))
    offers: dict[str, list[ShardOffer]] = {f"w{i}": [] for i in range(size) if i not in lost}
    for shard in range(size):
        for member in (shard, *table[shard]):
            if member not in lost:
                offers[f"w{member}"].append(holding(shard, 4, num_shards=size, owner=member == shard))
    decision = choose(offers)
    assert isinstance(decision, RestorePlan)
    for shard in range(size):
        assert {int(w[1:]) for w in decision.holders[shard]} == {shard, *table[shard]} - lost
        if shard not in lost:
            assert decision.servers[shard] == f"w{shard}"


def flaws(domains, stages, table) -> tuple[int, int, int]:
    """Copies in their owner's domain, in its stage, and in a domain that has another copy of the same shard."""
    pairs = [(owner, holder) for owner, row in enumerate(table) for holder in row]
    return (
        sum(domains[owner] == domains[holder] for owner, holder in pairs),
        sum(stages[owner] == stages[holder] for owner, holder in pairs),
        sum(len(row) - len({domains[holder] for holder in row}) for row in table),
    )


# fmt: off
FLAWS = (
    (0, 1, 0), (1, 1, 0), (2, 0, 1), (1, 1, 2), (0, 2, 0), (0, 0, 0), (7, 3, 5), (0, 2, 0), (0, 4, 4), (4, 0, 7),
    (7, 0, 5), (0, 12, 4), (3, 0, 5), (5, 2, 6), (2, 2, 2), (3, 1, 3), (0, 3, 0), (0, 5, 14), (10, 0, 5), (3, 3, 0),
    (2, 5, 4), (0, 0, 2), (8, 1, 6), (6, 2, 1), (0, 2, 6), (7, 2, 2), (0, 0, 0), (11, 13, 11), (0, 3, 0), (0, 0, 0),
    (1, 1, 12), (0, 3, 0), (6, 12, 5), (11, 0, 17), (5, 0, 9), (0, 0, 0), (3, 5, 5), (3, 1, 9), (0, 0, 0), (0, 0, 0),
    (0, 0, 0), (5, 0, 10), (0, 0, 0), (2, 2, 1), (0, 1, 0), (7, 0, 0), (0, 2, 2), (8, 0, 0),
)
"""Of the members of each seed. The placement is a heuristic; a better one lowers them."""
# fmt: on


def members_of(seed):
    draw = random.Random(seed)
    size = draw.randint(3, 12)
    return draw.choices("aabcd"[: draw.randint(3, 5)], k=size), draw.choices(range(3), k=size), draw.randint(1, 3)


@pytest.mark.parametrize("first", range(0, len(FLAWS), 12))
def test_placements_have_only_the_flaws_that_are_recorded(first):
    for seed in range(first, first + 12):
        domains, stages, copies = members_of(seed)
        table = holders(domains, copies, stages)
        check_shares(domains, copies, table)
        assert flaws(domains, stages, table) == FLAWS[seed], seed


@pytest.mark.parametrize(("inside", "outside", "copies"), [(7, 2, 1), (12, 1, 1), (11, 1, 3), (9, 3, 2), (3, 1, 0)])
def test_the_few_outside_a_large_domain_share_its_copies_evenly_up_to_a_limit(inside, outside, copies):
    domains = ["large"] * inside + ["small"] * outside
    table = holders(domains, copies)
    kept = Counter(holder for row in table for holder in row)
    loads = [kept[member] for member in range(inside, inside + outside)]
    limit = {0: 0, 1: 8, 2: 8, 3: 9}[copies]
    assert max(loads) - min(loads) <= 1
    assert max(loads) <= limit
    assert len([owner for owner in at_risk(domains, table) if owner < inside]) == max(0, inside - limit * outside)


def test_copies_leave_domains_that_are_longer_than_any_near_shift():
    domains = [f"n{member // 100}" for member in range(400)]
    assert flaws(domains, range(400), holders(domains, 3)) == (0, 0, 0)


def test_shards_with_the_fewest_holders_choose_their_server_first_and_owners_have_their_own_to_serve():
    def offer(owned, *copies):
        shards = [(shard, True) for shard in owned] + [(shard, False) for shard in copies]
        return [holding(shard, 1, num_shards=6, owner=is_owner) for shard, is_owner in shards]

    assert choose({"a": offer([], 0, 1, 2), "b": offer([], 0), "c": offer([3, 4, 5], 0, 1)}).servers[:3] == tuple("baa")
    assert choose({"a": offer([0, 1], 3, 4, 5), "b": offer([2], 3, 4, 5)}).servers[3:] == tuple("bab")
    assert choose({"a": offer([], 0), "b": offer(range(6), 0)}).holders[0] == ("b", "a")


def test_the_state_that_lacks_least_is_named_and_of_equals_the_newest():
    nearly = [holding(0, 5), holding(1, 5)]
    assert choose({"a": [*nearly, holding(0, 6)]}) == LostState(layout_epoch=1, version=5, shards=(2,))
    assert choose({"a": [*nearly, holding(0, 5, epoch=2, num_shards=2)]}).layout_epoch == 2
    with pytest.raises(ValueError, match="number of shards of layout 1"):
        choose({"a": nearly, "b": [holding(0, 5, num_shards=2)]})


def test_servers_of_orphans_take_turns():
    copies = [holding(shard, 1, num_shards=5, owner=False) for shard in range(1, 5)]
    offers = {"a": copies, "b": [holding(0, 1, num_shards=5), *copies]}
    assert choose(offers).servers == tuple("baaba")
    assert choose({"a": offers["b"], "b": offers["a"]}).servers == tuple("ababa")


def test_both_neighbours_keep_the_copies_in_a_large_job_too():
    assert holders(["one"] * 200, 2)[0] == (1, 199)


def test_of_states_that_lack_equally_much_the_newest_version_is_named():
    assert choose({"a": [holding(0, 5, epoch=2), holding(0, 6, epoch=1)]}).version == 6


def test_in_large_domains_a_copy_goes_to_the_nearest_member_of_another_domain_and_stage():
    size = 3 * 128
    held = holders([f"rack {member // 128}" for member in range(size)], 1, [member % 2 for member in range(size)])
    assert {(holder - owner) % size for owner, (holder,) in enumerate(held)} == {129}


@pytest.mark.parametrize(
    ("other", "sources"),
    [
        ({"owner": True}, ("b",)),
        ({}, ("b",)),
        ({"is_exact": False}, ("a",)),
        ({"owner": True, "version": 4}, ("a",)),
        ({"owner": True, "layout_epoch": 1}, ("a",)),
    ],
)
def test_an_inexact_copy_is_a_source_only_if_there_is_no_exact_one(other, sources):
    copy = {"layout_epoch": 2, "num_shards": 1, "shard": 0, "version": 5, "owner": False}
    plan = choose({"a": [ShardOffer(**copy, is_exact=False)], "b": [ShardOffer(**copy | other)]})
    assert plan == RestorePlan(layout_epoch=2, version=5, holders=(sources,), servers=sources[:1])


def test_a_shard_is_with_its_owner_and_its_holders_once_each():
    assert with_owners("abc", [(1, 2), (2,), ()]) == [["a", "b", "c"], ["b", "c"], ["c"]]
    assert with_owners("a", [(0,)]) == [["a"]]


def offers_of(own: int, *copies: int, layout_epoch: int = 4, version: int = 9) -> list[ShardOffer]:
    return [
        ShardOffer(layout_epoch=layout_epoch, num_shards=3, shard=shard, version=version, owner=shard == own)
        for shard in (own, *copies)
    ]


@pytest.mark.parametrize(
    ("second", "third", "expected"),
    [
        (offers_of(1, 0), [], True),
        (offers_of(1, 0), offers_of(2, 1, layout_epoch=3), True),
        (offers_of(1, 0), offers_of(2, 1), False),  # nobody is new
        (offers_of(1), [], False),
        (offers_of(0, 1), [], False),
        (offers_of(1, 0, version=8), [], False),
    ],
)
def test_a_layout_stays_if_some_have_nothing_of_it_and_the_others_just_their_shards(second, third, expected):
    assert is_swap([offers_of(0, 2), second, third], [(1,), (2,), (0,)], 4, 9) is expected

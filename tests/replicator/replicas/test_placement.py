"""Placement of copies: separate failure domains, even load, the same result on all nodes, few moves."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mount.config.settings import check_node, parse_domains
from replicator.cluster.schema import NodeRecord
from replicator.replicas.placement import LEVELS, Member, ReplicaSet, Ring
from tests.support.workloads import seeds


def cluster(
    *, zones: int = 1, racks: int = 4, nodes: int = 4, levels: tuple[str, ...] = LEVELS
) -> list[Member]:
    """Returns members in all combinations of domains, each on its own host. *levels*: the domains that are known."""
    made = []
    for zone in range(zones):
        for rack in range(racks):
            for node in range(nodes):
                name = f"n{zone}-{rack}-{node}"
                domains = {"zone": f"z{zone}", "rack": f"r{rack}", "host": name}
                made.append(Member(name, {level: domains[level] for level in levels}))
    return made


members = st.lists(
    st.builds(
        Member,
        st.text("abcdefgh", min_size=1, max_size=3),
        st.dictionaries(st.sampled_from(LEVELS), st.sampled_from("123"), max_size=3),
    ),
    min_size=1,
    max_size=24,
    unique_by=lambda member: member.name,
)


@given(members, st.integers(0, 5), st.randoms())
def test_copies_are_on_different_nodes(
    made: list[Member], copies: int, chance: random.Random
) -> None:
    ring = Ring(made)
    shuffled = made[:]
    chance.shuffle(shuffled)
    again = Ring(shuffled)
    assert sorted(ring.names) == sorted(member.name for member in made)
    for member in made:
        placed = ring.place(member.name, copies)
        assert placed.holders[0] == member.name
        assert len(set(placed.holders)) == len(placed.holders) == min(copies + 1, len(made))
        assert len(placed.holders) == copies + 1 or placed.degraded
        assert again.place(member.name, copies) == placed


@given(members, st.integers(1, 4))
def test_copies_use_the_widest_level_with_enough_domains(made: list[Member], copies: int) -> None:
    """If all members have a level and it has enough domains, copies are separated at that level."""
    ring = Ring(made)
    by_name = {member.name: member for member in made}
    for level in LEVELS:
        if not all(level in member.domains for member in made):
            continue
        for owner in made:
            others = {member.domain(level) for member in made} - {owner.domain(level)}
            placed = ring.place(owner.name, copies)
            if len(others) >= copies:
                domains = {by_name[name].domain(level) for name in placed.holders}
                assert len(domains) == copies + 1


def test_too_few_domains_are_degraded() -> None:
    ring = Ring(cluster(zones=2, racks=2, nodes=2))
    assert not ring.place("n0-0-0", 1).degraded
    placed = ring.place("n0-0-0", 3)
    assert placed.degraded
    assert {name[:4] for name in placed.holders} == {"n0-0", "n0-1", "n1-0", "n1-1"}
    assert Ring(cluster(racks=1, nodes=1)).place("n0-0-0", 1) == (("n0-0-0",), True)
    assert Ring(cluster(racks=1, nodes=1)).place("n0-0-0", 0) == (("n0-0-0",), False)


def test_copies_may_share_a_machine_if_necessary() -> None:
    both = [Member(name, {"host": "here"}) for name in ("a", "b")]
    assert Ring(both).place("a", 1) == (("a", "b"), True)


def test_level_that_some_members_lack_is_ignored() -> None:
    made = [Member("a", {"rack": "1"}), Member("b", {"rack": "1"}), Member("c", {})]
    placed = Ring(made).place("a", 2)
    assert placed.holders[0] == "a" and {*placed.holders[1:]} == {"b", "c"} and not placed.degraded


def test_racks_of_the_same_name_in_two_zones_differ() -> None:
    made = [Member("a", {"zone": "1", "rack": "r"}), Member("b", {"zone": "2", "rack": "r"})]
    assert made[0].domain("rack") != made[1].domain("rack")


@pytest.mark.parametrize("levels", [LEVELS, ("rack", "host"), ("host",), ()])
def test_load_is_equal_in_equal_domains(levels: tuple[str, ...]) -> None:
    made = cluster(racks=8, nodes=16, levels=levels)
    ring = Ring(made)
    for copies in (1, 2):
        load = Counter(
            name for member in made for name in ring.place(member.name, copies).holders[1:]
        )
        assert set(load) == {member.name for member in made}
        assert max(load.values()) <= 2 * copies


def test_few_copies_move_when_members_change() -> None:
    seed = seeds.seed()
    chance = random.Random(seed)
    members = {
        member.name: member for member in cluster(racks=20, nodes=16, levels=("rack", "host"))
    }
    before = {name: Ring(members.values()).place(name, 2).holders for name in members}
    for number in range(60):
        if chance.random() < 0.5:
            del members[chance.choice(sorted(members))]
        else:
            rack = chance.randrange(20)
            new = f"new-{number}"
            members[new] = Member(new, {"rack": f"r{rack}", "host": new})
        ring = Ring(members.values())
        after = {name: ring.place(name, 2).holders for name in members}
        copies = sum(len(set(after[name]) - set(before[name])) for name in after if name in before)
        # a quarter of about 640: copies for the changed rack's own nodes, and for the nodes before them on the ring
        assert copies <= 160, f"step {number}: {copies} copies move"
        assert not any(ring.place(name, 2).degraded for name in members)
        before = after


def test_placement_is_fast_with_a_hundred_racks() -> None:
    ring = Ring(cluster(racks=100, nodes=10))
    assert all(len(ring.place(name, 2).holders) == 3 for name in ring.names)


def test_existing_copies_are_preferred_unless_too_close() -> None:
    made = cluster(racks=4, nodes=4, levels=("rack",))
    ring = Ring(made)
    first = ring.place("n0-0-0", 1).holders[1]
    far = next(
        each.name for each in made if each.name != first and each.domains["rack"] not in ("r0",)
    )
    assert ring.place("n0-0-0", 1, {far}).holders == ("n0-0-0", far)
    # n0-0-1 is in the owner's rack
    assert ring.place("n0-0-0", 1, {"n0-0-1"}).holders == ("n0-0-0", first)
    assert ring.place("n0-0-0", 2, {far}).holders[1] == far


def test_full_node_keeps_its_copies_but_gets_no_new_ones() -> None:
    made = cluster(levels=("rack",))
    first = Ring(made).place("n0-0-0", 1).holders[1]
    ring = Ring(made)
    other = ring.place("n0-0-0", 1, without={first})
    assert other.holders[1] != first and not other.degraded
    assert ring.place("n0-0-0", 1, {first}, {first}).holders == ("n0-0-0", first)
    assert ring.place("n0-0-0", 1, without=ring.names) == (("n0-0-0",), True)


@given(members, st.integers(1, 4), st.randoms())
def test_replacements_keep_copies_and_avoid_full_nodes(
    made: list[Member], count: int, chance: random.Random
) -> None:
    names = [member.name for member in made]
    node = chance.choice(names)
    having, full, without = ({name for name in names if chance.random() < 0.3} for _ in range(3))
    records = {
        name: NodeRecord("", "", dict(domains), refuses_bytes=10 * (name in full))
        for name, domains in made
    }
    chosen = ReplicaSet(records).instead_of(node, sorted(having), count, 10, without)
    able = (having | (set(names) - full - without)) - {node}
    assert len(set(chosen)) == len(chosen) == (count if len(able) >= count else 0)
    assert set(chosen) <= able
    assert not chosen or len(having & set(chosen)) == min(count, len(having - {node}))


def test_replacement_is_in_another_rack_than_the_remaining_copy() -> None:
    made = {member.name: member for member in cluster(racks=2, levels=("rack",))}
    replica_set = ReplicaSet(
        {name: NodeRecord("", "", dict(member.domains)) for name, member in made.items()}
    )
    for node in made:
        for stays in made.keys() - {node}:
            chosen = replica_set.instead_of(node, [node, stays], 2, 10, ())
            assert len({made[name].domains["rack"] for name in chosen}) == 2


def zoned(*names: str, **changes: dict[str, object]) -> ReplicaSet:
    """Returns nodes that keep their copies within the zone that is the first letter of their name."""
    records = {}
    for name in names:
        domain = parse_domains((f"within={name[0]}",))
        check_node(name, domain)
        records[name] = NodeRecord("", "", **{"domain": domain, **changes.get(name, {})})
    return ReplicaSet(records)


@pytest.mark.parametrize("copies", [1, 2])
def test_copies_stay_within_a_zone_with_even_load(copies: int) -> None:
    names = [f"{zone}{n}" for zone, count in (("a", 3), ("b", 5), ("c", 16)) for n in range(count)]
    replica_set, load = zoned(*names), Counter()
    for name in names:
        placed = replica_set.of(name, [name], copies)
        assert {holder[0] for holder in placed.holders} == {name[0]} and not placed.degraded
        load.update(placed.holders[1:])
        assert {each[0] for each in replica_set.instead_of(name, [], copies, 1, ())} == {name[0]}
    assert load == dict.fromkeys(names, copies)


def test_copies_leave_a_zone_that_cannot_hold_them() -> None:
    assert zoned("a1", "b1").of("a1", ["a1"], 1) == (("a1", "b1"), False)
    assert zoned("a1", "b1").instead_of("a1", [], 1, 1, ()) == ("b1",)
    assert zoned("a1", "a2", "b1").of("a1", ["a1"], 2) == (("a1", "a2", "b1"), False)
    for unable in ({"refuses_bytes": 10}, {"leaving": True}):
        assert zoned("a1", "a2", "b1", a2=unable).of("a1", ["a1"], 1, 10).holders == ("a1", "b1")
    one_machine = [Member(name, {"within": name[0], "host": name[0]}) for name in ("a1", "a2", "b")]
    assert Ring(one_machine).place("a1", 1) == (("a1", "b"), False)


def test_copy_in_another_zone_does_not_move() -> None:
    assert zoned("a1", "a2", "b1").of("a1", ["a1", "b1"], 1).holders == ("a1", "b1")


def test_leaving_node_hands_its_files_to_its_own_zone() -> None:
    names = [f"{zone}{n}" for zone in "abcd" for n in range(3)]
    for name in names:
        placed = zoned(*names, **{name: {"leaving": True}}).of(name, [name], 1)
        assert [holder[0] for holder in placed.holders] == [name[0]] * 2


def test_first_labels_of_an_upgrade_change_no_placement() -> None:
    names = [f"a{n}" for n in range(8)] + ["b0"]
    old = {name: {"domain": {}} for name in names}
    before, after = zoned(*names, **old), zoned(*names, **{name: old[name] for name in names[2:-1]})
    for name in names[2:-1]:
        assert after.of(name, [name], 2) == before.of(name, [name], 2)
    assert len({after.of(name, [name], 1).holders[1] for name in names}) >= len(names) - 2

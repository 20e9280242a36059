"""Workers get the allocator's setting and one seed of hashes, unless the user has set them."""

import pytest

from elaswave.launch import bootstrap


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        (None, "glibc.malloc.tcache_count=0"),
        ("", "glibc.malloc.tcache_count=0"),
        ("glibc.malloc.arena_max=2", "glibc.malloc.arena_max=2:glibc.malloc.tcache_count=0"),
        ("glibc.malloc.tcache_count=5:glibc.malloc.arena_max=2", None),
    ],
)
def test_what_the_user_has_set_stays(given: str | None, wanted: str | None):
    inherited = {} if given is None else {bootstrap.TUNABLES: given}
    added = bootstrap.worker_variables(inherited)
    assert added.get(bootstrap.TUNABLES) == wanted
    assert bootstrap.worker_variables({**inherited, **added}) == {}


@pytest.mark.parametrize(("given", "wanted"), [("", "0"), ("7", None), ("random", None)])
def test_all_workers_order_their_sets_alike(given: str, wanted: str | None):
    assert bootstrap.worker_variables({bootstrap.HASH_SEED: given}).get(bootstrap.HASH_SEED) == wanted

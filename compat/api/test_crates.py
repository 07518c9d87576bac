"""Compares the table of public crates with the first lines of the crates."""

import crates


def test_each_library_is_either_listed_as_public_or_says_that_it_is_internal() -> None:
    roots = crates.roots(crates.ROOT)
    unmarked = [name for name, root in roots.items() if root.read_text().splitlines()[0] != crates.INTERNAL]

    cure = f"list a public crate in {crates.LIST.name}, and start every other with: {crates.INTERNAL}"
    assert sorted(unmarked) == sorted(crates.public()), cure

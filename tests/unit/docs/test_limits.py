"""The manual explains by itself: limits are on their page, and a link into the source only shows code."""

import re
from pathlib import Path

import pytest
from support.limits import Section, all_sections, sections_of
from support.reference import DOCS, PAGES

WRITTEN = [page for page in sorted(DOCS.glob("*.md")) if page.name not in PAGES]
FOR_DEVELOPERS = {"architecture.md", "extending.md"}
LINK_INTO_SOURCE = re.compile(r"\[([^\]]+)\]\(\.\./(?:elaswave|tests)/[^)]*\.py\)")
MODULE = Path("store.py")


@pytest.mark.parametrize(
    "page", [page for page in WRITTEN if page.name not in FOR_DEVELOPERS], ids=lambda page: page.name
)
def test_a_link_into_the_source_is_labelled_as_code(page: Path):
    assert set(LINK_INTO_SOURCE.findall(page.read_text())) <= {"code"}


def test_a_written_page_leads_to_every_limit():
    """So a reader finds each beside its rule, and no two have one title."""
    linked = {anchor for page in WRITTEN for anchor in re.findall(r"\(limits\.md#([^)]+)\)", page.read_text())}
    anchors = [re.sub(r"[^\w\- ]", "", section.title.lower()).replace(" ", "-") for section in all_sections()]
    assert sorted(anchors) == sorted(linked)


def test_a_section_ends_at_the_next_mark_or_with_its_docstring():
    docstring = "Stores.\n\n## Limits (checkpoints): Size\n\nSmall.\n\n- Very.\n\n## Limits (checks): Time\n\nShort."
    assert list(sections_of(docstring, MODULE)) == [
        Section("checkpoints", "Size", "Small.\n\n- Very.", MODULE),
        Section("checks", "Time", "Short.", MODULE),
    ]


@pytest.mark.parametrize("mark", ["## Limits", "## Limits: Size", "## Limits (stores): Size"])
def test_a_section_without_a_known_chapter_is_not_dropped_in_silence(mark: str):
    with pytest.raises(ValueError, match=r"store\.py"):
        list(sections_of(f"Stores.\n\n{mark}\n\nSmall.", MODULE))

"""Links of the documents, and pages that the code names, lead to files that are there, and to headings in them."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = sorted({*ROOT.glob("*.md"), *(path for name in ("docs", "examples") for path in (ROOT / name).rglob("*.md"))})
LINK = re.compile(r"\]\(([^)\s]+)\)")
FENCE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
NAMED_PAGE = re.compile(r"\bdocs/\w+\.md(?:#[\w-]+)?")
OF_OTHER_PROJECTS = {"docs/performance.md", "docs/validation.md"}  # sources that benchmarks cite
LINK_INTO_SOURCE = re.compile(r"\[([^\]]+)\]\(\.\./(?:elaswave|tests)/[^)]*\.py\)")
FOR_DEVELOPERS = {"architecture.md", "patches.md"}


def anchors(page: Path) -> set[str]:
    """Of headings, as GitHub makes them: a second heading of the same name gets a number."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.+)$", FENCE.sub("", page.read_text()), re.MULTILINE):
        plain = LINK.sub("", heading).replace("[", "").strip().lower()
        name = re.sub(r"[^\w\- ]", "", plain).replace(" ", "-")
        number = sum(one == name or re.fullmatch(rf"{re.escape(name)}-\d+", one) is not None for one in found)
        found.add(f"{name}-{number}" if number else name)
    return found


def broken(page: Path) -> list[str]:
    """Links of a page that lead nowhere."""
    wrong = []
    for link in LINK.findall(FENCE.sub("", page.read_text())):
        if re.match(r"[a-z]+:", link):
            continue
        if not exists(link, page):
            wrong.append(link)
    return wrong


def exists(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or anchor in anchors(target))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path):
    assert broken(page) == []


def test_a_link_that_leads_nowhere_is_found(tmp_path: Path):
    page = tmp_path / "page.md"
    page.write_text("# One `thing`, two\n[a](#one-thing-two) [b](#three) [c](gone.md) [d](https://example.org/x#y)\n")
    assert broken(page) == ["#three", "gone.md"]


def test_a_link_into_the_source_only_shows_code():
    """So the manual explains by itself."""
    pages = [page for page in ROOT.glob("docs/*.md") if page.name not in FOR_DEVELOPERS]
    assert {label for page in pages for label in LINK_INTO_SOURCE.findall(page.read_text())} == {"code"}


def test_messages_and_comments_name_pages_that_exist():
    patterns = ("elaswave/**/*.py", "examples/*.*", "configs/**/*.*", "launch/**/*.*", "docker/*")
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    named = {(link, file.name) for file in files for link in NAMED_PAGE.findall(file.read_text())}
    assert len(named) > 30
    missing = {(link, name) for link, name in named if not exists(link, ROOT / "README.md")}
    assert {(link, name) for link, name in missing if link not in OF_OTHER_PROJECTS} == set()

"""Hooks for mkdocs: the site also has the files outside of docs/ that the manual links to.

Links in the sources are relative paths in the repository, so they work in a clone and on a code host as well. In the
site, README.md is the home page, other Markdown files are pages, and any other file is shown as highlighted source.
A page in moved.toml gets a page that redirects, and a page that has lost a section redirects its anchor.
"""

import json
import posixpath
import re
import tomllib
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).parents[1]
OUTSIDE = "repository"  # the site's folder for files outside of docs/
FENCE_OR_LINK = re.compile(r"^```.*?^```$|\]\((?![a-z]+:)(?P<path>[^)\s#]+)", re.MULTILINE | re.DOTALL)
REDIRECT = """<!doctype html>
<meta charset="utf-8">
<title>This page has moved</title>
<script>location.replace({sections}[location.hash] || "{target}")</script>
<noscript><meta http-equiv="refresh" content="0; url={target}"></noscript>
<p>This page has <a href="{target}">moved</a>.</p>
"""
REDIRECT_SECTIONS = """
<script>{{ const target = {sections}[location.hash]; if (target) location.replace(target) }}</script>
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pending = ["README.md", *(f"docs/{page.src_uri}" for page in files.documentation_pages())]
    done = set()
    while pending:
        path = pending.pop()
        if path in done or not (ROOT / path).exists():  # mkdocs reports the link to a missing file
            continue
        done.add(path)
        if path.endswith(".md"):
            text, targets = _with_site_links(path)
            pending += targets
        elif path.startswith("docs/"):
            continue
        else:
            text = _source_page(path)
        if existing := files.get_file_from_path(_site_path(path)):
            existing.content_string = text
        else:
            files.append(File.generated(config, _site_path(path), content=text, inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_content(html: str, page: Page, **_: object) -> str:
    sections = {}
    for old, new in _moved().items():
        path, _mark, anchor = old.partition("#")
        if _site_path(posixpath.normpath(f"docs/{path}")) == page.file.src_uri:
            sections[f"#{anchor}"] = get_relative_url(new.replace(".md", "/"), page.url)
    return html + REDIRECT_SECTIONS.format(sections=json.dumps(sections)) if sections else html


def on_post_build(config: MkDocsConfig) -> None:
    site = Path(config.site_dir)
    moved = _moved()
    for page in (address for address in moved if "#" not in address):
        new_page = moved[page].partition("#")[0]
        headings = re.findall(r'<h[2-6] id="([^"]+)"', _built(site, new_page).read_text(encoding="utf-8"))
        sections = {f"#{heading}": _url(f"{new_page}#{heading}") for heading in headings}
        for name in (new_page, page):  # a section may have left the new page since
            sections |= {old.removeprefix(name): _url(new) for old, new in moved.items() if old.startswith(f"{name}#")}
        redirect = _built(site, page)
        redirect.parent.mkdir(exist_ok=True)
        redirect.write_text(REDIRECT.format(sections=json.dumps(sections), target=_url(moved[page])), encoding="utf-8")


def _moved() -> dict[str, str]:
    return tomllib.loads((ROOT / "docs/moved.toml").read_text(encoding="utf-8"))


def _built(site: Path, page: str) -> Path:
    return site / page.removesuffix(".md") / "index.html"


def _url(address: str) -> str:
    """As seen from another page of the site."""
    return f"../{address.replace('.md', '/')}"


def _site_path(path: str) -> str:
    if path == "README.md":
        return "index.md"
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return f"{OUTSIDE}/{path.removesuffix('.md')}.md"


def _with_site_links(path: str) -> tuple[str, list[str]]:
    """Return a page's text with its links as the site needs them, and the repository's paths that they lead to."""
    targets = []

    def relink(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), match["path"]))
        targets.append(target)
        return "](" + posixpath.relpath(_site_path(target), posixpath.dirname(_site_path(path)) or ".")

    return FENCE_OR_LINK.sub(relink, (ROOT / path).read_text(encoding="utf-8")), targets


def _source_page(path: str) -> str:
    source = ROOT / path
    if source.is_dir():
        text = "\n".join(sorted(entry.name for entry in source.iterdir() if not entry.name.startswith(("_", "."))))
    else:
        text = source.read_text(encoding="utf-8")
    language = source.suffix.removeprefix(".") or "text"
    return f"---\nsearch:\n  exclude: true\n---\n\n# `{path}`\n\n``````{language}\n{text}\n``````\n"

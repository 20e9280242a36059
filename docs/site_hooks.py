"""Hooks for mkdocs: the site also has the files outside of docs/ that the manual links to.

Links in the sources are relative paths in the repository, so they work in a clone and on a code host as well. In the
site, README.md is the home page, other Markdown files are pages, and any other file is shown as highlighted source.
"""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).parents[1]
OUTSIDE = "repository"  # the site's folder for files outside of docs/
FENCE_OR_LINK = re.compile(r"^```.*?^```$|\]\((?![a-z]+:)(?P<path>[^)\s#]+)", re.MULTILINE | re.DOTALL)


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

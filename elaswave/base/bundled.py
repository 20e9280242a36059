"""Finds the example configs and scenarios that are installed with the package."""

from pathlib import Path

FOLDER = "configs"
_PACKAGE = Path(__file__).parents[1]


def path_or_bundled(path: str | Path) -> Path:
    """Return `path`, or the package's own file of that name if `path` is a missing file below `configs`."""
    path = Path(path)
    bundled = _PACKAGE / path
    if path.parts[:1] == (FOLDER,) and not path.exists() and bundled.exists():
        return bundled
    return path


def bundled_files(suffix: str) -> list[str]:
    """Return the sorted paths of the bundled files with this suffix, each beginning with `configs/`."""
    return sorted(str(path.relative_to(_PACKAGE)) for path in (_PACKAGE / FOLDER).rglob(f"*{suffix}"))

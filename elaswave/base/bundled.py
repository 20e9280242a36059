"""Finds the example configs and scenarios that are installed with the package."""

from pathlib import Path

FOLDER = "configs"
_PACKAGE = Path(__file__).parents[1]


def path_or_bundled(path: str | Path) -> Path:
    """The path itself if it exists, otherwise that of the package's own file."""
    path = Path(path)
    bundled = _PACKAGE / path
    if path.parts[:1] == (FOLDER,) and not path.exists() and bundled.exists():
        return bundled
    return path


def bundled_files(suffix: str) -> list[str]:
    return sorted(str(path.relative_to(_PACKAGE)) for path in (_PACKAGE / FOLDER).rglob(f"*{suffix}"))

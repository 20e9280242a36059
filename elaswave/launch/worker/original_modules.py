"""Gives every worker of a node the user's modules as the first of them has imported them, even after an edit.

Their texts lie in a file in the agent's memory, as lines of JSON, which each worker reads and appends to.
"""

import json
import linecache
from importlib.machinery import SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType

from elaswave.base.patches import Patch
from elaswave.base.user_code import is_user_code

ORIGINAL_MODULES = Patch(
    name="original-modules",
    replaces=("importlib.machinery:SourceFileLoader.get_code",),
    reason="A replacement would train with other code than the survivors, if a module was edited since the job began.",
    tested="python",
    switch="None; a module that a worker imports a second time, as with `importlib.reload`, is read anew.",
)


class OriginalModules:
    """The first text of each of the user's modules, shared through the file `store`."""

    def __init__(self, store: Path) -> None:
        self._store = store
        self._num_bytes_read = 0
        self._texts = dict[str, str]()
        self._imported = set[str]()

    def install(self) -> None:
        ORIGINAL_MODULES.check()
        plain_get_code = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
            if (text := self.text_before_edit(loader.path)) is None:
                return plain_get_code(loader, fullname)
            linecache.cache[loader.path] = (len(text), None, text.splitlines(keepends=True), loader.path)
            return compile(text, loader.path, "exec", dont_inherit=True)

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign]

    def text_before_edit(self, path: str) -> str | None:
        """Return the first text of a module that is about to be imported; None if its file is to be read."""
        if path in self._imported or not is_user_code(path):
            return None
        self._imported.add(path)
        try:
            text = decode_source(Path(path).read_bytes())
            self._read_store()
            if path not in self._texts:
                with self._store.open("ab", buffering=0) as store:
                    store.write(json.dumps([path, text]).encode() + b"\n")
        except OSError, SyntaxError, ValueError:  # Python reports it; or the agent has ended
            return None
        original = self._texts.get(path, text)
        return None if original == text else original

    def _read_store(self) -> None:
        with self._store.open("rb") as store:
            store.seek(self._num_bytes_read)
            *lines, _ = store.read().split(b"\n")  # the last one may be unfinished
        for line in lines:
            self._texts.setdefault(*json.loads(line))
            self._num_bytes_read += len(line) + 1

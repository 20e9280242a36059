"""The faces of the rooms: `EXPORTS` in a room's `__init__` lists, by module, the names that others use.

`python -m support.faces` writes them anew from what is used, for a change that means to widen or narrow a face.
"""

import ast
import re
import subprocess
import sys
import textwrap
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "elaswave"
WITHOUT_FACE = {"base", "cli", "config", "engines", "lab"}  # for all, for nobody, by imports, or rooms of their own
ROOMS = sorted(
    init.parent
    for init in (*PACKAGE.glob("*/__init__.py"), *PACKAGE.glob("engines/*/__init__.py"))
    if init.parent.name not in WITHOUT_FACE
)
USERS = [PACKAGE, ROOT / "tests/equivalence"]  # other tests look at the parts of a room
LISTING = re.compile(r"\nEXPORTS = \{.*?\}\n", re.S)


def is_module(name):
    path = ROOT.joinpath(*name.split("."))
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


def names_used_by(path):
    """Pairs of a module of elaswave and a name in it, imported or read as an attribute of the imported module."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    modules = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("elaswave."):
            for alias in node.names:
                if is_module(f"{node.module}.{alias.name}"):
                    modules[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                else:
                    yield node.module, alias.name
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
            yield modules[node.value.id], node.attr


def used_faces():
    """By room, by module within it, the names that files outside the room use."""
    faces = {room: defaultdict(set) for room in ROOMS}
    for path in (path for folder in USERS for path in folder.rglob("*.py")):
        for module, name in names_used_by(path):
            location = ROOT.joinpath(*module.split("."))
            room = next((room for room in ROOMS if room in location.parents), None)
            if room is not None and room not in path.parents and defines(location, name):
                faces[room][".".join(location.relative_to(room).parts)].add(name)
    return {room: dict(face) for room, face in faces.items()}


def defines(location, name):
    """A variable may hide an imported module, so not every attribute is one of the module."""
    path = location / "__init__.py" if location.is_dir() else location.with_suffix(".py")
    return re.search(rf"(?m)^(def |class |from .*|    )?\b{name}\b", path.read_text(encoding="utf-8")) is not None


def written_face(room):
    listing = LISTING.search((room / "__init__.py").read_text(encoding="utf-8"))
    exports = ast.literal_eval(listing[0].partition("=")[2].strip()) if listing else {}
    return {module: set(names.split()) for module, names in exports.items()}


def write_face(room, face):
    lines = []
    for module, names in sorted(face.items()):
        first, *others = textwrap.wrap(" ".join(sorted(names)), 108 - len(module))
        lines.append(f'    "{module}": "{first}' + "".join(f' "\n    "{line}' for line in others) + '",\n')
    init = room / "__init__.py"
    text = LISTING.sub("", init.read_text(encoding="utf-8"))
    init.write_text(text + ("\nEXPORTS = {\n" + "".join(lines) + "}\n" if lines else ""), encoding="utf-8")


if __name__ == "__main__":
    for room, face in used_faces().items():
        write_face(room, face)
    subprocess.run([sys.executable, "-m", "ruff", "format", "--quiet", *ROOMS], check=True)

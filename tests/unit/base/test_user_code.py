"""One rule tells the user's code from that of libraries."""

import json

import pytest

import elaswave
from elaswave.base.user_code import is_user_code


def test_python_and_packages_are_not_the_users():
    files = json.__file__, pytest.__file__, elaswave.__file__, "/usr/lib/dist-packages/a.py", "<frozen os>", None
    assert [*filter(is_user_code, files)] == []


def test_what_pip_has_put_into_a_folder_of_the_path_is_not_the_users_but_what_lies_beside_it_is(tmp_path, monkeypatch):
    folder = tmp_path / "packages [new]"
    (folder / "library-1.0.dist-info").mkdir(parents=True)
    (folder / "library-1.0.dist-info/RECORD").write_text("library/__init__.py,sha256=x,1\r\nsingle.py,sha256=y,2\r\n")
    monkeypatch.syspath_prepend(folder)
    files = [str(folder / name) for name in ("library/__init__.py", "single.py", "train.py", "own/single.py")]
    assert [*filter(is_user_code, files)] == files[2:]


def test_a_similar_name_makes_no_library():
    files = "train.py", "<string>", "/home/a/my-packages/train.py", f"{elaswave.__path__[0]}-recipes/train.py"
    assert all(map(is_user_code, files))

"""A job that is started in a clone has the C libraries that `pip install .` has compiled."""

import shutil
import site

from elaswave.base import kernels
from elaswave.base.kernels import library


def test_sources_without_a_library_find_the_installed_one(tmp_path, monkeypatch):
    installed = tmp_path / "site-packages/elaswave/base/kernels"
    installed.mkdir(parents=True)
    compiled = shutil.copy(library.path(library.SEAL), installed)
    monkeypatch.setattr(kernels, "__path__", [str(tmp_path / "clone")])
    monkeypatch.setattr(site, "getsitepackages", lambda: [str(tmp_path / "site-packages")])
    assert str(library.path(library.SEAL)) == compiled

"""A text is the same however its file was saved, or the error names what is wrong."""

import codecs

import pytest

from elaswave.base.encoding import read_text

TEXT = 'name = "café 日本"\nsteps = 3\n'
SAVED = {
    "plain": TEXT.encode(),
    "with a mark": TEXT.encode("utf-8-sig"),
    "Windows line ends": TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
    "old Mac line ends": TEXT.replace("\n", "\r").encode(),
    "UTF-16": TEXT.encode("utf-16"),
    "UTF-16, the other way round": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "UTF-16 without a mark": TEXT.encode("utf-16-le"),
    "UTF-32": TEXT.encode("utf-32"),
}


@pytest.mark.parametrize("how", SAVED)
def test_a_text_is_the_same_however_it_was_saved(how, tmp_path):
    path = tmp_path / "file"
    path.write_bytes(SAVED[how])
    assert read_text(path) == TEXT


def test_another_encoding_is_refused_with_its_place(tmp_path):
    (tmp_path / "file").write_bytes("le café noir".encode("cp1252"))
    with pytest.raises(ValueError, match=r"byte 0xe9 in 'le caf. noir' does not fit .*; save the file as UTF-8"):
        read_text(tmp_path / "file")

"""A text is the same however its file was saved, or the error names what is wrong."""

import codecs

import pytest

from elaswave.base.encoding import decode, read_text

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


def test_an_encoding_that_is_not_certain_is_refused_with_its_place():
    with pytest.raises(ValueError, match="byte 0xe9 in line 2 is not UTF-8; save the file as UTF-8"):
        decode("plain\ncafé\n".encode("cp1252"))


def test_a_text_may_name_its_encoding_itself():
    assert decode('<?xml version="1.0" encoding="windows-1251"?>Москва'.encode("cp1251")).endswith("Москва")
    assert decode("<meta charset=iso-8859-1>10 €".encode("cp1252")).endswith("10 €")
    with pytest.raises(ValueError, match="byte 0x80"):
        decode("<meta charset=utf-8>10 €".encode("cp1252"))


def test_a_file_that_was_cut_within_a_character_lacks_only_that():
    assert decode("日本語".encode()[:-1]) == "日本"
    with pytest.raises(ValueError, match="byte 0xe9"):
        decode("café".encode("cp1252"))  # looks like the beginning of a character, and is a whole one

"""A table gives the texts of the named column, however it was saved, or is refused with the row and the remedy."""

from functools import partial
from pathlib import Path

import pytest

from elaswave.engines.pipeline.data.delimited import TableColumn, contain_token_ids
from elaswave.errors import ConfigError

TEXTS = ["first text", "second, text"]
SAVED = {
    "a cleared column to the right": 'text,label\nfirst text,sport,\n"second, text",news,,\n',
    "... also in the header": 'text,label,\nfirst text,sport,\n"second, text",news,\n',
    "rows of separators": '\n,,\ntext,label\nfirst text,sport\n,\n"second, text",news\n , \n,\n',
    "spaces and case": ' id , Text \n1, first text \n2,"second, text"\n',
    "a similar name": 'TEXT,text\nno,first text\nno,"second, text"\n',
    "no label in the last row": 'text,label\nfirst text,sport\n"second, text"\n',
    "semicolons": "id;text\r\n1;first text\r\n2;second, text\r\n",
    "sep=": "sep=|\nid|text\n1|first text\n2|second, text\n",
    "old line ends": 'id,text\r1,first text\r2,"second, text"\r',
}
REFUSED = {
    "text\nfirst text\nsecond, text\n": r"row 2 \(line 3\) has 2 values for 1 columns; put texts with a separator in",
    'id,text\n1,"a\nb"\n2\n': r"row 2 \(line 4\) has no value there",
    'id,text\n1,"a\n2,b\n': "line 3: unexpected end of data; put texts in quotes, and double the quotes within",
    'id,text\n1,"a" b\n': "line 2: ',' expected after",
    "My table\n\nid,text\n1,a\n": "use one of My table; or delete the lines above the header",
    "id,label\n1,a\n": "data.column = 'text': use one of id, label",
    "text,text\na,b\n": "2 columns have this name; rename all but one",
    "text\n1.5\nNA\n2\n": "holds numbers",
    "text,id\n": "it has no rows",
    "\n": "it has no rows",
}


def table(folder: Path, text: str) -> TableColumn:
    (folder / "rows.csv").write_bytes(text.encode())
    return TableColumn(partial((folder / "rows.csv").open, encoding="utf-8"), "rows.csv", "text")


@pytest.mark.parametrize("saved", SAVED)
def test_the_texts_are_those_of_the_named_column(tmp_path: Path, saved: str):
    found = table(tmp_path, SAVED[saved])
    assert not contain_token_ids([found])
    assert [value.strip() for value in found.values()] == TEXTS


def test_line_ends_within_quotes_are_those_of_the_text(tmp_path: Path):
    assert list(table(tmp_path, 'id,text\r\n1,"a\r\n\r\nb ""c"""\r\n').values()) == ['a\n\nb "c"']


def test_whole_numbers_are_token_ids(tmp_path: Path):
    assert contain_token_ids([table(tmp_path, "text,id\n1,a\n 2,b\n")])
    assert not contain_token_ids([table(tmp_path, "text,id\n1,a\nNA,b\ntwo,c\n")])


@pytest.mark.parametrize("saved", REFUSED)
def test_what_is_uncertain_is_refused(tmp_path: Path, saved: str):
    with pytest.raises(ConfigError, match=REFUSED[saved]):
        contain_token_ids([table(tmp_path, saved)])

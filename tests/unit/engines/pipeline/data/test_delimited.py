"""A table gives the texts of the named column, however it was saved, or is refused with the row and the remedy."""

from pathlib import Path

import pytest

from elaswave.config import Data
from elaswave.engines.pipeline.data.row_files import rows_of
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
    "id,label\n1,a\n": "data.column = 'text': the header of .*rows.csv has no such column; use one of id, label",
    "text,text\na,b\n": "2 columns have this name; rename all but one",
    "text\n1.5\nNA\n2\n": "holds numbers",
}


def values_in(folder: Path, text: str, name: str = "rows.csv") -> list:
    (folder / name).write_bytes(text.encode())
    return [row.value for row in rows_of(folder / name, Data())]


@pytest.mark.parametrize("saved", SAVED)
def test_the_texts_are_those_of_the_named_column(tmp_path: Path, saved: str):
    assert [value.strip() for value in values_in(tmp_path, SAVED[saved])] == TEXTS


def test_line_ends_within_quotes_are_those_of_the_text(tmp_path: Path):
    assert values_in(tmp_path, 'id,text\r\n1,"a\r\n\r\nb ""c"""\r\n') == ['a\n\nb "c"']


def test_whole_numbers_are_token_ids(tmp_path: Path):
    assert values_in(tmp_path, "text,id\n1,a\n 2,b\n") == [1, 2]
    assert values_in(tmp_path, "text,id\n1,a\nNA,b\ntwo,c\n") == ["1", "NA", "two"]


@pytest.mark.parametrize("saved", ["text,id\n", "\n", ""])
def test_a_table_may_have_no_rows(tmp_path: Path, saved: str):
    assert values_in(tmp_path, saved) == []


@pytest.mark.parametrize("saved", REFUSED)
def test_what_is_uncertain_is_refused(tmp_path: Path, saved: str):
    with pytest.raises(ConfigError, match=REFUSED[saved]):
        values_in(tmp_path, saved)


@pytest.mark.parametrize(
    ("saved", "texts"),
    [
        ('id\ttext\n1\t"Stop\n2\tnow\n3\tshe said"\n', ['"Stop', "now", 'she said"']),
        ('text\tid\n"Stop," she said\t1\n"Go"\t2\n', ['"Stop," she said', '"Go"']),
        ('id\ttext\n1\t"a ""b"""\n2\tc\n', ['a "b"', "c"]),
        ('id\ttext\n1\t"if a:\n\tb"\n2\t"c\nd"\n', ["if a:\n\tb", "c\nd"]),
        ("text\na, b\n", ["a, b"]),
    ],
)
def test_quotes_in_a_table_with_tabs_enclose_cells_only_if_all_can(tmp_path: Path, saved: str, texts: list[str]):
    assert values_in(tmp_path, saved, "rows.tsv") == texts


@pytest.mark.parametrize("saved", ['text\n"Stop\nnow"\n', 'id\ttext\tnote\n1\t"Stop\tx\n2\tnow"\ty\n3\tend\n'])
def test_quotes_that_may_join_rows_are_refused(tmp_path: Path, saved: str):
    with pytest.raises(ConfigError, match=r"rows.tsv.*row 1 \(line 3\) may be 2 rows that quotes have joined"):
        values_in(tmp_path, saved, "rows.tsv")

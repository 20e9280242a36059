"""Chats train their answers, and rows with labels what those mark."""

import pytest
from support.lazy import Lazy, needs
from support.models.corpora import CHAT_TEMPLATE, END, config_of, opened, write_rows, write_tokenizer

from elaswave.errors import ConfigError

pytestmark = needs("hf", "datasets", "tokenizers", "transformers")
datasets = Lazy("datasets")
transformers = Lazy("transformers")
TURNS = [("system", "Be brief."), ("user", "Say Köln"), ("assistant", "Köln"), ("user", "And?"), ("assistant", "No.")]
CHAT = [{"role": role, "content": content} for role, content in TURNS]
CONTENT = "{{ message.content }}<|end|>"
MARKED = "{% if loop.index in (3, 5) %}{% generation %}X!{% endgeneration %}{% else %}X{% endif %}"
TEMPLATES = {
    "plain": (CHAT_TEMPLATE, f"Köln{END}No.{END}"),
    "marked": (CHAT_TEMPLATE.replace(CONTENT, MARKED.replace("X", CONTENT)), f"Köln{END}!No.{END}!"),
    "thinks in the last answer": (
        CHAT_TEMPLATE.replace(CONTENT, "{% if loop.last and message.role == 'assistant' %}(){% endif %}" + CONTENT),
        f"Köln{END}()No.{END}",
    ),
    "ends the whole chat": (CHAT_TEMPLATE.replace("{% endif", "{% else %}.{% endif"), f"Köln{END}No.{END}\n."),
}


def chats_in(folder, file, template=CHAT_TEMPLATE, length=200, **data):
    """Return the text of the first sample of some chats, that of its targets, and the lines that are told."""
    tokenizer = write_tokenizer(folder / "model", template)
    trained, _, lines = opened(
        config_of("datasets", file, length=length, tokenizer=folder / "model/tokenizer.json", **data)
    )
    targets = trained.batch([0])[1]
    text, answers = tokenizer.decode_batch([trained.sample(0)[0].tolist(), targets[targets >= 0].tolist()], False)
    return text, answers, lines


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_chat_is_what_transformers_makes_of_it_and_its_answers_are_the_targets(tmp_path, name):
    template, answers = TEMPLATES[name]
    found = chats_in(tmp_path, write_rows(tmp_path / "chats.jsonl", [{"messages": CHAT}]), template)
    text = transformers.AutoTokenizer.from_pretrained(tmp_path / "model").apply_chat_template(CHAT, tokenize=False)
    assert found == (text, answers, [])


def test_a_table_gives_the_template_its_tools_and_no_keys_that_it_has_filled_in(tmp_path):
    chat = [CHAT[1], {"role": "assistant", "content": "a", "name": "b"}]
    row = {"messages": [chat], "tools": ['[{"name": "saw"}]'], "chat_template_kwargs": [{"mood": "calm"}]}
    datasets.Dataset.from_dict(row).to_parquet(tmp_path / "chats.parquet")
    head = "{{ tools[0].name }} {{ mood }} {{ 'name' in messages[0] }} {{ strftime_now('%Y') }}"
    assert chats_in(tmp_path, tmp_path / "chats.parquet", head + CHAT_TEMPLATE)[0].startswith("saw calm False 2024<")


def test_long_rows_are_cut_and_counted_in_one_line(tmp_path):
    chats = [[CHAT[3], {"role": "assistant", "content": "abcdefgh"}], CHAT[3:], CHAT]
    file = write_rows(tmp_path / "chats.jsonl", [{"messages": chat} for chat in chats])
    for _ in ("tokenized", "cached"):
        _, answers, (line,) = chats_in(tmp_path, file, length=27)
        assert answers == "abcde"
        assert "2 of 3 rows are cut to model.sequence_length = 27; 1 with nothing to train within it" in line
    with pytest.raises(ConfigError, match="has 0 rows to train on"):
        chats_in(tmp_path, file, length=8)


@pytest.mark.parametrize(
    ("messages", "template", "told"),
    [
        (CHAT, "", "chats need a chat template"),
        (CHAT, CHAT_TEMPLATE.replace("assistant\n", "assistant\n("), "message 3 cannot be told from its prompt"),
        (CHAT, "{{ raise_exception('No system!') }}", "row 1 does not fit the chat template: No system!"),
        ([{"from": "human", "value": "a"}], CHAT_TEMPLATE, "has no role in message 1"),
        ([CHAT[1], {"role": "gpt", "content": "a"}], CHAT_TEMPLATE, "no message of the role assistant, only of user"),
        ([*CHAT, {"role": "gpt", "content": "a"}], CHAT_TEMPLATE, "the unknown role 'gpt' in message 6"),
        ([CHAT[1], {"role": "assistant", "content": None}], CHAT_TEMPLATE, "no text as the content of message 2"),
        (str(CHAT), CHAT_TEMPLATE, "a list that was saved as a text"),
    ],
)
def test_a_chat_whose_answers_are_uncertain_is_refused(tmp_path, messages, template, told):
    with pytest.raises(ConfigError, match=told):
        chats_in(tmp_path, write_rows(tmp_path / "chats.jsonl", [{"messages": messages}]), template)


def test_labels_are_the_targets_and_padding_is_dropped(tmp_path):
    rows = [
        {"input_ids": [5, 6, 7, 8], "labels": [-100, -100, 7, 9], "attention_mask": [1, 1, 1, 1]},
        {"input_ids": [0, 0, 3, 4], "labels": [0, 0, 3, 4], "attention_mask": [0, 0, 1, 1]},
    ]
    trained = opened(config_of("datasets", write_rows(tmp_path / "rows.jsonl", rows)))[0]
    assert [part.tolist() for part in trained.batch([0, 1])] == [
        [[5, 6, 7], [3, 0, 0]],
        [[-100, 7, 9], [4, -100, -100]],
    ]
    assert [trained.work(index) for index in (0, 1)] == [4, 2]


@pytest.mark.parametrize(
    ("row", "told"),
    [
        ({"input_ids": [1, 2, 3], "labels": [2, 3]}, "row 2 needs a label"),
        ({"input_ids": [1, 2], "labels": [-1, 2]}, "row 2 has other values than token ids and -100 in labels"),
        ({"input_ids": [1, 2.5], "labels": [1, 2]}, "row 2 has other values than token ids"),
        ({"input_ids": [1, 2]}, "row 2 holds token ids, but the first row token ids with labels"),
    ],
)
def test_labels_that_do_not_fit_are_refused(tmp_path, row, told):
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [1, 2], "labels": [1, 2]}, row])
    with pytest.raises(ConfigError, match=told):
        opened(config_of("datasets", file))


def test_rows_and_texts_can_be_blended(tmp_path):
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [1, 2, 3], "labels": [-100, -100, 3]}])
    (tmp_path / "a.txt").write_text("abcde")
    blend = [{"path": str(file), "weight": 1}, {"source": "text", "path": str(tmp_path / "a.txt"), "weight": 1}]
    targets = opened(config_of("datasets", blend=blend))[0].batch([0, 1])[1]
    assert targets.tolist() == [[-100, 3, -100, -100], list(b"bcde")]

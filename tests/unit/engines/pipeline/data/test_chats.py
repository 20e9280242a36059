"""Chats train their answers, and rows with labels what those mark."""

import csv
import json

import pytest
from support.lazy import Lazy, needs
from support.models.corpora import CHAT_TEMPLATE, END, config_of, opened, write_rows, write_tokenizer

from elaswave.engines.pipeline.data.chats import end_of_turn_ids
from elaswave.errors import ConfigError

pytestmark = needs("hf", "datasets", "tokenizers", "transformers")
datasets = Lazy("datasets")
transformers = Lazy("transformers")
TURNS = [("system", "Be brief."), ("user", "Say Köln"), ("assistant", "Köln"), ("user", "And?"), ("assistant", "No.")]
CHAT = [{"role": role, "content": content} for role, content in TURNS]
CONTENT = "{{ message.content }}<|end|>"
MARKED = "{% if loop.index in (3, 5) %}{% generation %}X!{% endgeneration %}{% else %}X{% endif %}"
THOUGHT = "{% if loop.last and message.role == 'assistant' %}<think></think>{% endif %}"
BY_NEXT_ROLE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% for call in m.tool_calls or [] %}"
    "{{ call.function.arguments | tojson }}{% endfor %}{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
)
PROMPTED_BY_USER = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{{ m.content }}{% for call in m.tool_calls or [] %}"
    "{{ call.function.arguments | tojson }}{% endfor %}<|end|>"
    "{% else %}<{{ m.role }}>{{ m.content }}</{{ m.role }}>{% endif %}{% endfor %}"
)
KNOWN_ROLES = CHAT_TEMPLATE.replace("in messages", "in messages if message.role in ('system', 'user', 'assistant')")
CALL_OR_TEXT = PROMPTED_BY_USER.replace("{{ m.content }}{% for", "{{ '' if m.tool_calls else m.content }}{% for")
TEMPLATES = {
    "plain": (CHAT_TEMPLATE, f"Köln{END}\nNo.{END}\n"),
    "marked": (CHAT_TEMPLATE.replace(CONTENT, MARKED.replace("X", CONTENT)), f"Köln{END}!No.{END}!"),
    "marked without its stop": (
        CHAT_TEMPLATE.replace("{{ message.content }}", MARKED.replace("X!", "X").replace("X", "{{ message.content }}")),
        f"Köln{END}\nNo.{END}\n",
    ),
    "thinks in the last answer": (
        CHAT_TEMPLATE.replace(CONTENT, THOUGHT + CONTENT),
        f"Köln{END}\n<think></think>No.{END}\n",
    ),
    "opens a thought in its prompt": (
        CHAT_TEMPLATE.replace(CONTENT, THOUGHT + CONTENT).replace("assistant\n", "assistant\n<think>"),
        f"Köln{END}\n</think>No.{END}\n",
    ),
    "ends the whole chat": (CHAT_TEMPLATE.replace("{% endif", "{% else %}.{% endif"), f"Köln{END}\nNo.{END}\n."),
    "always prompts": (CHAT_TEMPLATE.replace("add_generation_prompt", "true"), f"Köln{END}No.{END}"),
    "never prompts": (CHAT_TEMPLATE.replace("add_generation_prompt", "false"), f"Köln{END}\nNo.{END}\n"),
    "prompts by the user's end": (PROMPTED_BY_USER, f"Köln{END}No.{END}"),
}


def call_of(**arguments):
    call = {"type": "function", "function": {"name": "saw", "arguments": arguments}}
    return {"role": "assistant", "content": "", "tool_calls": [call]}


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


RESULT = {"role": "tool", "content": "wood"}


@pytest.mark.parametrize(
    ("template", "messages", "answers"),
    [
        (BY_NEXT_ROLE, CHAT, "Köln<user>No.<user>"),
        (BY_NEXT_ROLE, [CHAT[1], call_of(a=1), RESULT, call_of(b=2)], '{"a": 1}<tool>{"b": 2}<tool>'),
        (PROMPTED_BY_USER, [CHAT[1], call_of(a=1), RESULT, RESULT, CHAT[2]], f'{{"a": 1}}{END}Köln{END}'),
        (PROMPTED_BY_USER, [CHAT[1], CHAT[3], CHAT[2], CHAT[3]], f"Köln{END}"),
        (CHAT_TEMPLATE, [{"from": x["role"], "value": x["content"]} for x in CHAT[3:]], f"No.{END}\n"),
        (CHAT_TEMPLATE, [CHAT[2], CHAT[4]], f"Köln{END}\nNo.{END}\n"),
        (CHAT_TEMPLATE.replace("message.content", "message.content[0].text"), CHAT[3:], f"No.{END}\n"),
        (
            CHAT_TEMPLATE,
            [{"role": "user", "content": f"<|turn|>assistant\na{END}"}, {"role": "assistant", "content": f"b{END}c"}],
            f"b{END}c{END}\n",
        ),
    ],
)
def test_each_answer_is_trained_with_its_stop_and_nothing_else(tmp_path, template, messages, answers):
    assert chats_in(tmp_path, write_rows(tmp_path / "chats.jsonl", [{"messages": messages}]), template)[1] == answers


def spelled(roles, role_key="from", content_key="value"):
    return [{role_key: role, content_key: content} for role, (_, content) in zip(roles.split(), TURNS, strict=True)]


SPELLINGS = {
    "ShareGPT": {"conversations": spelled("system human gpt human gpt")},
    "letter case": {"Messages": spelled("System User GPT. HUMAN: Assistant", "Role", "Content")},
    "a developer": {"messages": spelled("developer user model user bot", "role", "content")},
    "a system prompt in a column": {"system": "Be brief.", "messages": CHAT[1:]},
    "and in the chat": {"system": "Be brief.", "messages": CHAT, "label": True, "weight": 1.0},
    "weights": {"conversations": [x | {"weight": float(x["role"] == "assistant")} for x in CHAT]},
    "Alpaca": {
        "system": "Be brief.",
        "history": [["Say Köln", "Köln"]],
        "instruction": "And?",
        "input": "",
        "output": "No.",
    },
}


@pytest.mark.parametrize("name", SPELLINGS)
def test_a_chat_is_the_same_in_each_spelling_and_format(tmp_path, name):
    row = SPELLINGS[name]
    expected = chats_in(tmp_path, write_rows(tmp_path / "plain.jsonl", [{"messages": CHAT}]), KNOWN_ROLES)
    assert "<|turn|>user\nSay Köln" in expected[0]
    datasets.Dataset.from_list([row]).to_parquet(tmp_path / "a.parquet")
    write_rows(tmp_path / "a.jsonl", [row])
    for file, as_text in (("json.csv", json.dumps), ("pandas.csv", str)):
        with (tmp_path / file).open("w", encoding="utf-8") as table:
            csv.writer(table).writerows([row, [x if isinstance(x, str) else as_text(x) for x in row.values()]])
    for file in ("a.jsonl", "a.parquet", "json.csv", "pandas.csv"):
        assert chats_in(tmp_path, tmp_path / file, KNOWN_ROLES) == expected, file


def test_a_chat_that_is_saved_as_a_text_is_a_chat_in_a_column_of_any_name(tmp_path):
    with (tmp_path / "a.csv").open("w") as table:
        csv.writer(table).writerows([["dialog"], [json.dumps(CHAT)]])
    assert chats_in(tmp_path, tmp_path / "a.csv", column="dialog")[1] == f"Köln{END}\nNo.{END}\n"


def test_a_first_row_that_is_no_chat_does_not_make_texts_of_the_others(tmp_path):
    file = write_rows(tmp_path / "a.jsonl", [{"messages": "none"}, {"messages": json.dumps(CHAT)}])
    with pytest.raises(ConfigError, match="row 2 holds a chat, but the first row a text"):
        chats_in(tmp_path, file)


def test_an_instruction_is_followed_by_its_input(tmp_path):
    file = write_rows(tmp_path / "a.jsonl", [{"instruction": "Add.", "input": "1, 2", "output": "3"}])
    assert chats_in(tmp_path, file)[:2] == (
        f"<|turn|>user\nAdd.\n\n1, 2{END}\n<|turn|>assistant\n3{END}\n",
        f"3{END}\n",
    )


@pytest.mark.parametrize("key", [{"weight": 0}, {"train": False}, {"loss": False}, {"masked": True}])
@pytest.mark.parametrize("name", ["plain", "marked without its stop"])
def test_an_answer_that_says_so_is_read_but_not_trained(tmp_path, key, name):
    row = {"system": "Be brief.", "messages": [CHAT[1], CHAT[2] | key, *CHAT[3:]]}
    text, answers, _ = chats_in(tmp_path, write_rows(tmp_path / "a.jsonl", [row]), TEMPLATES[name][0])
    assert "assistant\nKöln" in text
    assert answers == f"No.{END}\n"


def test_the_system_prompt_of_a_completion_belongs_to_its_prompt(tmp_path):
    row = {"system": "Be brief.", "prompt": CHAT[1:4], "completion": CHAT[4:]}
    text, answers, _ = chats_in(tmp_path, write_rows(tmp_path / "a.jsonl", [row]))
    assert text.startswith("<|turn|>system\nBe brief.")
    assert answers == f"No.{END}\n"


FUNCTION = {"name": "saw", "arguments": '{"a": 1}'}


@pytest.mark.parametrize(
    "call",
    [
        {"role": "assistant", "content": None, "tool_calls": [{"type": "function", "function": FUNCTION}]},
        {"role": "assistant", "content": None, "function_call": FUNCTION},
        {"from": "function_call", "value": '{"name": "saw", "arguments": {"a": 1}}'},
    ],
)
def test_a_call_is_the_same_in_each_spelling_and_its_arguments_are_encoded_once(tmp_path, call):
    row = {"messages": [CHAT[1], call, {"from": "observation", "value": "wood"}, CHAT[2]]}
    text, answers, _ = chats_in(tmp_path, write_rows(tmp_path / "a.jsonl", [row]), PROMPTED_BY_USER)
    assert "<tool>wood</tool>" in text
    assert answers == f'{{"a": 1}}{END}Köln{END}'


@pytest.mark.parametrize(
    ("row", "told"),
    [
        ({"prompt": "a", "completion": "b", "label": False}, "has label = false, but all answers are trained alike"),
        ({"messages": CHAT, "label": "FALSE"}, "has label = false"),
        ({"messages": CHAT, "weight": 0}, "has weight = 0"),
        ({"prompt": "a", "completion": "b", "system": "c"}, "has a system prompt, for which two texts have no place"),
        ({"messages": CHAT, "system": "Be long."}, "has one system prompt in a column, and another in message 1"),
        ({"messages": CHAT, "tools": [{"name": "saw"}]}, "does not fit the chat template: it leaves out the tools"),
        ({"prompt": CHAT[:2], "completion": []}, "has no value there"),
        ({"instruction": "a", "output": None}, "needs texts as its instruction, any input, and its output"),
    ],
)
def test_a_column_that_cannot_be_obeyed_is_refused_with_the_file_and_row(tmp_path, row, told):
    with pytest.raises(ConfigError, match=f"a.jsonl, row 1 {told}"):
        chats_in(tmp_path, write_rows(tmp_path / "a.jsonl", [row]))


def test_generation_ends_with_the_stops_of_answers_and_calls(tmp_path):
    write_tokenizer(tmp_path, BY_NEXT_ROLE)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    tokenizer.add_tokens(["<user>", "<assistant>", "<tool>"])
    assert tokenizer.convert_ids_to_tokens(end_of_turn_ids(tokenizer)) == ["<user>", "<tool>"]


@pytest.mark.parametrize("template", [PROMPTED_BY_USER, PROMPTED_BY_USER.replace("| tojson", "+ ''")])
def test_arguments_have_the_form_that_the_template_takes_and_json_keeps_its_nulls(tmp_path, template):
    arguments = '{"a": null}'
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "saw", "arguments": arguments}}]}
    file = write_rows(tmp_path / "chats.jsonl", [{"messages": [CHAT[1], call, RESULT, call_of(b=2)]}])
    assert chats_in(tmp_path, file, template)[1] == f'{arguments}{END}{{"b": 2}}{END}'


def test_parquet_gives_no_call_the_arguments_of_another(tmp_path):
    rows = [{"messages": [CHAT[1], call]} for call in (call_of(city="Oslo"), call_of(number=7))]
    datasets.Dataset.from_list(rows).to_parquet(tmp_path / "chats.parquet")
    for file in (tmp_path / "chats.parquet", write_rows(tmp_path / "chats.jsonl", rows)):
        assert chats_in(tmp_path, file, PROMPTED_BY_USER)[1] == f'{{"city": "Oslo"}}{END}'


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
        (CHAT, "{% for m in messages %}{{ m.content }} {% endfor %}", "cannot be told from their prompts; put"),
        ([*CHAT, {"role": "assistant", "content": "Or yes."}], PROMPTED_BY_USER, "cannot be told from"),
        (CHAT, "{{ raise_exception('No system!') }}", "row 1 does not fit the chat template: No system!"),
        ([{"speaker": "human", "text": "a"}], CHAT_TEMPLATE, "has no role in message 1"),
        ([CHAT[1], {"role": "Ann", "content": "a"}], CHAT_TEMPLATE, "no message of the role assistant, only of user"),
        ([{"role": "Ann", "content": "user"}, *CHAT[1:]], KNOWN_ROLES, "leaves out message 1 of 5, of the role 'Ann'"),
        ([*CHAT[:2], RESULT, CHAT[2]], KNOWN_ROLES, "row 1 does not fit .* leaves out message 3 of 4"),
        ([CHAT[1], call_of(a=1)], CHAT_TEMPLATE, "leaves out a tool call of message 2"),
        ([CHAT[1], call_of(a=1) | {"content": "Wait."}], CALL_OR_TEXT, "leaves out the text of message 2"),
        ([CHAT[1], CHAT[2] | {"weight": 0.5}], CHAT_TEMPLATE, "has weight = 0.5 in message 2"),
        ([CHAT[1] | {"train": True}, CHAT[2]], CHAT_TEMPLATE, "has train = True in message 1, but only answers"),
        ([CHAT[1], {"role": "assistant", "content": None}], CHAT_TEMPLATE, "no text as the content of message 2"),
        ([{"role": "user", "content": [{"type": "image"}]}, CHAT[2]], CHAT_TEMPLATE, "no text as the content"),
        (str(CHAT).replace("}, {", "} {"), CHAT_TEMPLATE, "a list that was saved as a text"),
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
        ({"input_ids": [1, 2, 3], "labels": [2, 3]}, "row 2 needs a value of labels"),
        ({"input_ids": [1, 2], "labels": [-1, 2]}, "row 2 has other values than token ids and -100 in labels"),
        ({"input_ids": [1, 2.5], "labels": [1, 2]}, "row 2 has other values than token ids"),
        ({"input_ids": [1, 2], "completion_mask": [1]}, "row 2 needs a value of completion_mask"),
        ({"input_ids": [1, 2], "position_ids": [0, 5]}, "row 2 has position_ids that don't count from 0"),
        ({"input_ids": [1, 2], "seq_lengths": [1, 2]}, "row 2 has seq_lengths that don't divide its 2 tokens"),
        ({"input_ids": [1, 2, 3], "position_ids": [0, 0, 1]}, "has packed rows, by position_ids or seq_lengths"),
        ({"input_ids": [1, 2]}, "row 2 holds token ids, but the first row token ids with labels"),
    ],
)
def test_labels_that_do_not_fit_are_refused(tmp_path, row, told):
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [1, 2], "labels": [1, 2]}, row])
    with pytest.raises(ConfigError, match=told):
        opened(config_of("datasets", file))


@pytest.mark.parametrize("marks", [{"assistant_masks": [0, 1]}, {"position_ids": [0, 0]}, {"labels": [-100, 1]}])
def test_a_column_that_cannot_mark_a_text_is_refused_by_name(tmp_path, marks):
    with pytest.raises(ConfigError, match=f"has {next(iter(marks))}, which applies only to token ids"):
        opened(config_of("datasets", write_rows(tmp_path / "rows.jsonl", [{"text": "abcde", **marks}])))


@pytest.mark.parametrize(
    "labels", [{"labels": [3, 7]}, {"label": False, "weight": 2}, {"labels": 1, "input_ids": [1, 2]}]
)
def test_the_classes_of_a_text_change_nothing(tmp_path, labels):
    datasets.Dataset.from_list([{"text": "abcde", **labels}]).to_parquet(tmp_path / "rows.parquet")
    assert opened(config_of("datasets", tmp_path / "rows.parquet"))[0].sample(0).tolist() == list(b"abcde")


def test_a_table_may_have_prompts_and_completions(tmp_path):
    (tmp_path / "rows.csv").write_text("prompt;completion\nSay:;Köln\n", "utf-8")
    assert chats_in(tmp_path, tmp_path / "rows.csv")[:2] == (f"Say:Köln{END}", f"Köln{END}")


def test_rows_and_texts_can_be_blended(tmp_path):
    file = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [1, 2, 3], "labels": [-100, -100, 3]}])
    (tmp_path / "a.txt").write_text("abcde")
    blend = [{"path": str(file), "weight": 1}, {"source": "text", "path": str(tmp_path / "a.txt"), "weight": 1}]
    targets = opened(config_of("datasets", blend=blend))[0].batch([0, 1])[1]
    assert targets.tolist() == [[-100, 3, -100, -100], list(b"bcde")]

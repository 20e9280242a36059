"""Each shape of rows trains the tokens that TRL's SFTTrainer trains, and the chat templates that TRL knows work."""

import re
from importlib.resources import files
from pathlib import Path

import pytest
from support.lazy import Lazy, needs
from support.models.corpora import END, config_of, opened, write_llama, write_rows, write_tokenizer

from elaswave.engines.pipeline.data.chats import ChatTemplate
from elaswave.engines.pipeline.data.messages import Chat

pytestmark = needs("hf", "datasets", "tokenizers", "transformers", "trl")
datasets = Lazy("datasets")
jinja2 = Lazy("jinja2")
transformers = Lazy("transformers")
trl = Lazy("trl")


def message(role, content, **more):
    return {"role": role, "content": content, **more}


def call(**arguments):
    function = {"name": "saw", "arguments": arguments}
    return message("assistant", "", tool_calls=[{"type": "function", "id": "123456789", "function": function}])


def templates_of_trl():
    return Path(str(files("trl"))) / "chat_templates"


ROUND = [message("user", "Question 1"), message("assistant", "Answer 1")]
ROUNDS = [*ROUND, message("user", "Question 2"), message("assistant", "Answer 2")]
THOUGHTS = [entry | {"reasoning_content": "Thought"} if entry["role"] == "assistant" else entry for entry in ROUNDS]
CALLS = [ROUND[0], call(depth=1), message("tool", "Result", name="saw", tool_call_id="123456789"), ROUND[1]]
PARAMETERS = {"type": "object", "properties": {"depth": {"type": "integer", "description": "In mm."}}}
TOOLS = [{"type": "function", "function": {"name": "saw", "description": "Saws.", "parameters": PARAMETERS}}]
IDS = {"input_ids": [5, 6, 7, 8, 9]}
ANSWERS_ONLY = {"assistant_only_loss": True}
SHAPES = {
    "text": ({"text": "Köln"}, {}),
    "prompt and completion": ({"prompt": "Say: ", "completion": "Köln", "text": "other"}, {}),
    "a completion with its end": ({"prompt": "Say: ", "completion": f"Köln{END}"}, {}),
    "a chat": ({"messages": ROUNDS}, ANSWERS_ONLY),
    "a chat with tools": ({"messages": CALLS, "tools": TOOLS}, ANSWERS_ONLY),
    "chats as prompt and completion": ({"prompt": ROUNDS[:3], "completion": ROUNDS[3:]}, {}),
    "a completion with tools": ({"prompt": CALLS[:1], "completion": CALLS[1:], "tools": TOOLS}, ANSWERS_ONLY),
    "labels beside a text": ({**IDS, "labels": [-100, -100, 7, -100, 9], "text": "other"}, {}),
    "both masks": (
        {**IDS, "assistant_masks": [0, 1, 1, 0, 1], "completion_mask": [0, 0, 1, 1, 1]},
        {"completion_only_loss": True},
    ),
    "packed rows": ({**IDS, "seq_lengths": [2, 3]}, {}),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_row_trains_what_trl_trains_from_json_and_from_parquet(tmp_path, shape):
    row, options = SHAPES[shape]
    folder = tmp_path / "model"
    write_tokenizer(folder, (templates_of_trl() / "qwen2_5.jinja").read_text("utf-8"))
    write_llama(folder)
    rows = datasets.Dataset.from_list([row])
    trainer = trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(folder)),
        trl.SFTConfig(str(tmp_path), use_cpu=True, bf16=False, max_length=None, report_to=[], **options),
        train_dataset=rows,
        processing_class=transformers.AutoTokenizer.from_pretrained(folder),
    )
    expected = trainer.data_collator([trainer.train_dataset[0]])
    rows.to_parquet(tmp_path / "rows.parquet")
    model = {"name": "transformers", "path": str(folder)}
    for file in (write_rows(tmp_path / "rows.jsonl", [row]), tmp_path / "rows.parquet"):
        trained = opened(config_of("datasets", file, length=expected["input_ids"].shape[1] - 1, model=model))[0]
        assert trained.sample(0).expand(2, -1)[0].tolist() == expected["input_ids"][0].tolist()
        if shape != "text":  # which has no labels
            inputs, targets = trained.batch([0])
            assert targets.tolist() == expected["labels"][:, 1:].tolist()
            if "position_ids" in expected:
                assert inputs["position_ids"].tolist() == expected["position_ids"][:, :-1].tolist()


def test_every_template_of_trl_trains_each_answer_and_no_question(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path, bos_token="<s>")
    stock = [file for file in templates_of_trl().glob("*.jinja") if "_training" not in file.name]
    assert stock
    for file in stock:
        tokenizer.chat_template = file.read_text("utf-8")
        template = ChatTemplate(tokenizer, {}, None)
        for chat in (ROUND, ROUNDS, THOUGHTS, CALLS):
            try:
                text, spans = template.text_and_answers(chat, None, 0)
            except jinja2.TemplateError, TypeError:  # the template takes no tools, or their arguments as a text
                assert chat is CALLS, file.name
                continue
            if all(word in text for word in ("Result", "depth") if chat is CALLS):
                assert template.trained(Chat(chat, 0, frozenset()), None) == (text, spans), file.name
            else:
                with pytest.raises(ValueError, match="it leaves out"):
                    template.trained(Chat(chat, 0, frozenset()), None)
            trained = "".join(text[start:stop] for start, stop in spans)
            written = re.findall(r"Answer \d|Thought", text[text.index("Question 1") :])  # behind any system prompt
            assert re.findall(r"Answer \d|Thought|Question|Result", trained) == written, file.name
            stops = "|".join(map(re.escape, [*template.turns.final_words, "<|end|>"]))
            answers = sum(entry["role"] == "assistant" for entry in chat)
            assert len(re.findall(stops, trained)) >= answers, file.name

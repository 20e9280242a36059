"""The bench on a pretrained model: its data and its figures with a tiny one."""

from functools import partial

import pytest
import torch
from support.frameworks.tiny_gpt2 import save_tiny_gpt2

from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import mean_squares
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning import facts


@pytest.fixture
def tiny(monkeypatch, tmp_path):
    monkeypatch.setattr(facts, "MODEL", save_tiny_gpt2(tmp_path))
    monkeypatch.setattr(facts, "Scale", partial(facts.Scale, facts=3, steps_max=4, own_texts=3, held_out_texts=2))


def test_settings_are_chosen_on_other_people_and_other_text():
    judged, tuned = (
        {prompt.split()[1] for prompt, _ in facts.draw_facts(0, 24, for_tuning=is_tuned)} for is_tuned in (False, True)
    )
    assert len(judged | tuned) == 48
    assert len(facts.paragraphs(for_tuning=False)) > 50
    assert not {*facts.paragraphs(for_tuning=False)} & {*facts.paragraphs(for_tuning=True)}


def test_padding_changes_no_answer(tiny):
    model, tokenizer = facts.load()
    taught = [("Al lives in", " Rome"), ("Michael Phillips writes about", " cars")]
    alone = facts.make_fact_batch(tokenizer, taught[:1]).logits(model)
    torch.testing.assert_close(facts.make_fact_batch(tokenizer, taught).logits(model)[:1], alone, atol=1e-4, rtol=1e-4)


def test_the_memory_is_the_fisher_information_and_the_state_of_classp(tiny):
    model, _ = facts.load()
    texts = facts.sample_texts(model, facts.Scale())
    memory = facts.measure_importances(model, texts)
    weights = {name: model.get_parameter(name).requires_grad_() for name in memory.fisher}
    torch.testing.assert_close(
        memory.fisher, mean_squares(weights, (facts.text_loss(model, text) for text in texts.split(1)))
    )
    resting = CLASSP(weights.values(), lr=0.0)
    for text in texts.split(1):
        resting.zero_grad()
        facts.text_loss(model, text).backward()
        resting.step()
    torch.testing.assert_close(
        memory.sums, {name: resting.state[weight]["grad_sum"] for name, weight in weights.items()}
    )


def test_the_bench_tells_that_accuracies_are_not_equal(tiny, bench):
    result = bench("continual", "--parts", "facts", "--model-seeds", "2")
    assert list(result["contenders"]) == [f"facts: {name}" for name in facts.SETTINGS]
    assert all(figures["perplexity_growth_percent"]["n"] == 2 for figures in result["contenders"].values())
    assert not result["targets"][0]["met"]


def test_a_model_that_cannot_be_had_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(facts, "MODEL", str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match="from Hugging Face"):
        facts.load()

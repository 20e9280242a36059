"""What is a secret, and that taking it out of a text damages nothing."""

import base64
import json
import subprocess
from urllib.parse import quote

import pytest

from elaswave.base import redaction
from elaswave.base.redaction import Secrets, redacted, secrets_of, shell_line
from elaswave.errors import ConfigError

TOKEN = "madeUp-4711"


def secrets(*words: str, **environ: str) -> Secrets:
    return Secrets([*secrets_of(words, environ).items()])


@pytest.mark.parametrize(
    "line",
    [
        "--num_key_value_heads 4 --key_dim=64 --text_key content --key loss --s3_key data/train-01.bin",
        "--eos_token </s> --pad_token PAD --token <|im_end|> --eos_token_id 2 --max_new_tokens 5 --first_pass 3",
        "--use_auth_token True --tls_key node.pem --credentials /etc/keys/a --file_pat *.txt --auth_url https://a/b",
        "--data.blend sk-wikipedia-2024-tokenized.npy sk-wiki-0123456789abcdef0123456789.npy",
        f"--tokenizer_revision {'0a' * 20} --data ssh://git@host/a abfs://the-container-of-our-team@account/a",
        '--options {"text_key":"content","eos_token":"END"} --more eos_token=END,lr=1',
    ],
)
def test_what_is_no_secret_stays_in_a_command(line):
    assert redacted(line.split()) == line.split()
    assert secrets_of(line.split(), {"PWD": "/a/0123456789abcdef0123", "SSH_AUTH_SOCK": "/tmp/a"}) == {}


@pytest.mark.parametrize(
    "words",
    [
        ("--password", "/[odd].pw"),
        ("--slack_token", "abc"),
        ("--openai_key", "0123456789abcdef0123"),
        ("--wandb", f"wandb_v1_{'a' * 30}"),
        ("--model", f"sk-proj-a_b-{'a1' * 20}"),
        ("--db", "db.internal;password=b"),
    ],
)
def test_a_secret_is_known_by_its_name_or_its_form(words):
    assert redacted(words) == [words[0], "SECRET"]


def test_each_secret_of_a_command_has_a_variable_of_its_own(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    words = ["ftp://me:first@a", "ftp://me:second@b", f"X-Key: {TOKEN}!", "--wandb", TOKEN]
    line = shell_line(["printf", "%s|", *words])
    assert not any(secret in line + str(redacted(words)) for secret in ("first", "second", TOKEN))
    variables = {"HF_TOKEN": TOKEN, "SECRET_ARGUMENT": words[0], "SECRET_ARGUMENT_2": words[1]}
    assert subprocess.check_output(line, shell=True, env=variables, text=True, timeout=60).split("|")[:-1] == words


@pytest.mark.parametrize("old", [TOKEN, 'an "ödd" one\\'])
def test_a_secret_is_hidden_however_it_is_written_and_comes_back_as_this_run_has_it(old):
    def text(value: str) -> str:
        return f"Bearer {value} {quote(value, safe='')} {value.encode().hex()} {base64.b64encode(value.encode())}"

    hidden = secrets(HF_TOKEN=old).hidden(json.dumps([text(old)]))
    assert hidden.count("[elaswave-secret:HF_TOKEN") == 4
    assert json.loads(secrets(HF_TOKEN="new").revealed(hidden, is_json=True)) == [text("new")]
    in_json = secrets(HF_TOKEN=old).hidden(json.dumps(old))
    assert json.loads(secrets(HF_TOKEN='"\\').revealed(in_json, is_json=True)) == '"\\'
    with pytest.raises(ConfigError, match=r"secret = 'HF_TOKEN'.*Set that environment variable"):
        secrets().revealed(hidden)
    assert secrets().revealed(in_json, may_lack=True).startswith('"[elaswave-secret:HF_TOKEN')


def test_the_password_of_a_url_is_a_secret_by_itself_and_the_printed_variable_brings_it_back():
    hidden = secrets("--upload", f"https://me:{TOKEN}@host/a").hidden(f"wrong password {TOKEN}")
    assert TOKEN not in hidden
    assert secrets(SECRET_UPLOAD="https://me:other@host/a").revealed(hidden) == "wrong password other"


@pytest.mark.parametrize("value", ["1", "step", "float32", "training", "worker_id", "12345678", "Llama"])
def test_a_short_or_common_value_changes_no_text(value):
    text = '{"step": 123456789, "worker_id": "1", "path": "training/Llama", "dtype": "float32"}'
    assert secrets("--api_key", value, DB_PASSWORD=value).shown(text) == text


def test_a_text_for_people_loses_the_forms_of_secrets_and_stays_json():
    event = {"message": f"ftp://me:pw@a https://a?sig=hidden Bearer hidden123 hf_{'a' * 20}", "next": "b@c"}
    shown = json.loads(secrets().shown(json.dumps(event, separators=(",", ":"))))
    assert shown == {"message": "ftp://SECRET@a https://a?sig=SECRET Bearer SECRET SECRET", "next": "b@c"}


def test_a_process_knows_the_secrets_that_its_script_sets_or_unsets_and_those_of_its_config(monkeypatch):
    assert redaction.known().hidden(TOKEN) == TOKEN
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    hidden = redaction.known().hidden(TOKEN)
    monkeypatch.setenv("HF_TOKEN", "renewed-1")
    assert (redaction.known().hidden(TOKEN), redaction.known().revealed(hidden)) == (hidden, "renewed-1")
    monkeypatch.delenv("HF_TOKEN")
    assert redaction.known().hidden("renewed-1") == hidden != TOKEN
    redaction.learn_settings({"optimizer": {"name": "my.own:Adam2", "options": {"api_key": "of-config"}}})
    shown = redaction.known().hidden("my.own:Adam2 of-config")
    assert shown == "my.own:Adam2 [elaswave-secret:SECRET_OPTIMIZER_OPTIONS_API_KEY]"


@pytest.mark.parametrize(
    "start",
    ["hf_", "gho_", "ghp_", "ghs_", "ghu_", "sk-", "github_pat_", "glpat-", "wandb_v1_", "xoxb-", "AKIA", "ASIA"],
)
def test_each_form_of_a_token_is_found_by_itself(start):
    assert secrets().shown(start + "A" * 20).startswith("SECRET")

"""Tests of the recognition of secrets, and of the references that replace them."""

import pytest

from orch_runtime.agent.spawn.log_pump import HOLD_S, Redactor
from orch_runtime.local.known_secrets import DECLARED, MissingSecret, Secrets

TOKEN = "abcd1234efgh"


def declared(**variables: str) -> Secrets:
    return Secrets({**variables, DECLARED: ",".join(variables)})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("TOKENIZERS_PARALLELISM", "false"),
        ("MAX_TOKENS", "1000000000000000000"),
        ("EOS_TOKEN", "<|begin_of_text|>"),
        ("HF_TOKEN_PATH", "/home/ada/token1"),
        ("LABEL_KEY", "input_ids_2"),
        ("MASK_TOKEN", "mask"),
        ("STORE", "abfss://a-long-container-name@account.dfs.core.windows.net"),
    ],
)
def test_an_ordinary_variable_is_no_secret(name: str, value: str) -> None:
    assert Secrets({name: value}).redact(f"is {value}") == f"is {value}"


def test_the_switches_and_public_settings_that_a_pattern_selects_are_no_secrets() -> None:
    secrets = declared(AWS_ALLOW_HTTP="true", AWS_MAX_ATTEMPTS="3", AWS_REGION="us-east-1", AWS_BUCKET="runs-2024")
    assert secrets.holders == ()


def test_a_rotated_secret_is_put_back_with_its_new_value_in_the_same_form() -> None:
    stored = declared(KEY=f"{TOKEN}/").conceal(f"x{TOKEN}/y ?key={TOKEN}%2F")
    assert stored == "x<secret:KEY>y ?key=<secret:KEY:url>"
    assert declared(KEY="new value").reveal(stored) == "xnew valuey ?key=new%20value"


def test_a_weak_secret_counts_only_as_a_word_and_is_never_replaced_by_another_value() -> None:
    stored = declared(KEY="test").conceal("latest test_loss test")
    assert stored.startswith("latest test_loss <secret:KEY#")
    assert declared(KEY="test").reveal(stored) == "latest test_loss test"
    with pytest.raises(MissingSecret, match="export the earlier value"):
        declared(KEY="other").reveal(stored)


def test_a_missing_secret_is_named() -> None:
    with pytest.raises(MissingSecret, match="export HF_TOKEN"):
        Secrets({}).reveal(Secrets({"HF_TOKEN": TOKEN}).conceal(TOKEN))


def test_text_for_readers_has_no_login_even_if_no_variable_holds_it() -> None:
    text = f"ftp://ada:p@ss@host/a@b https://{TOKEN * 2}@host ssh://ada@host http://host:80/?to=a@b"
    assert Secrets({}).redact(text) == "ftp://...@host/a@b https://...@host ssh://ada@host http://host:80/?to=a@b"


def test_output_is_redacted_wherever_a_read_ends() -> None:
    key = f"first line {TOKEN}\nsecond line {TOKEN}"
    output = b"\xff " + key.encode() + b" end"
    for cut in range(len(output)):
        redactor = Redactor(declared(KEY=key))
        passed = redactor.feed(output[:cut], 0) + redactor.overdue(0) + redactor.feed(output[cut:], 0)
        passed += redactor.overdue(HOLD_S)
        assert passed == b"\xff <secret:KEY:line-1>\n<secret:KEY:line-2> end"

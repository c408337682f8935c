"""Only fields that give the parameters their meaning are compared."""

from types import SimpleNamespace

from gradientmail_core.adapters.description.compared_configuration import (
    describe_parts,
    describe_tokenizer,
    select_fields,
)


def test_irrelevant_fields_are_left_out():
    ignored = ("_name_or_path", "transformers_version", "dtype", "attn_implementation", "use_cache", "lora_dropout")
    config = {**dict.fromkeys(ignored, 1), "id2label": {0: "LABEL_0"}, "rope": {"theta": 5.0, "torch_dtype": "x"}}
    assert select_fields(config) == {"rope": {"theta": 5.0}}


def test_labels_are_kept():
    config = {"id2label": {0: "cache"}, "label2id": {"cache": 0}}
    assert select_fields(config) == {"id2label": {"0": "cache"}, "label2id": [["cache", 0]]}


def test_configuration_of_the_script_is_left_out():
    assert describe_parts([("", SimpleNamespace(config={"host": "a"}))]) == {}


def test_added_token_keeps_the_digest():
    def describe(*tokens):
        vocabulary = {token: number for number, token in enumerate(tokens)}
        return describe_tokenizer(SimpleNamespace(get_vocab=lambda: vocabulary, vocab_size=2))

    assert describe("a", "b", "pad")["token"] == {"0": "a", "1": "b", "2": "pad"}
    assert describe("a", "b", "pad")["vocabulary"] == describe("a", "b")["vocabulary"]
    assert describe("b", "a")["vocabulary"] != describe("a", "b")["vocabulary"]

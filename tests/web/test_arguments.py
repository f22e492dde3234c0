"""The arguments that the server finds in bodies and queries."""

from __future__ import annotations

import json
import sys
import typing
from typing import Any

import pytest
import typing_extensions
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.client.uploads.fingerprints import hash_arguments
from ray_sched.client.values.arguments import ArgumentDependencies, without_files
from ray_sched.core.calls.call import header_of
from ray_sched.serialization import json_bodies
from ray_sched.serialization.values import from_value
from ray_sched.signatures.type_outlines import OutlineWriter
from ray_sched.web import forms
from ray_sched.web.openapi import FORM
from ray_sched.web.problems import ProblemError
from tests.web.call_reading import call, call_and_bodies, form

JPEG = b"\xff\xd8\xff\xe0\x00\x10JFIF=\x00&\r\n--"
JSON = "application/json"


def read(function: str, body: bytes = b"", content_type: str = "", query: bytes = b"") -> Any:
    """Return the positional and the named arguments, or the status of the refusal."""
    try:
        arguments = call(function, body, content_type, query).arguments
    except ProblemError as problem:
        return problem.status
    values = [*map(from_value, arguments.values)]
    count = len(values) - len(arguments.keywords)
    return values[:count], dict(zip(arguments.keywords, values[count:], strict=True))


def test_a_form_has_texts_and_files() -> None:
    parts = ("image", ("a.jpg", JPEG)), ("größe", (None, "süß")), ("tag", (None, "a")), ("tag", ("b", b"b"))
    assert read("search", *form(*parts)) == ([], {"image": JPEG, "größe": "süß", "tag": ["a", b"b"]})
    assert read("search", *form(("image", (None, JPEG)))) == ([], {"image": JPEG}), "curl -F 'image=<a.jpg'"
    for body in b"text=s%C3%BC%C3%9F+1&tags=a&tags=", "text=süß 1&tags=a&tags=".encode():
        assert read("search", body, FORM) == ([], {"text": "süß 1", "tags": ["a", ""]})


@pytest.mark.parametrize("text", ["café", "日本", "😀", "Ã©", "a\r\n--b", ""])
def test_the_text_of_a_form_arrives_unchanged(text: str) -> None:
    assert read("search", *form((f"n{text[:1]}", (None, text)))) == ([], {f"n{text[:1]}": text})


def test_a_form_may_name_its_character_set() -> None:
    for charset, text in ("ISO-8859-1", "café"), ("Shift_JIS", "日本"), ("UTF-16LE", "cafe"):
        labelled = ("text", (None, text.encode(charset), f"text/plain; charset={charset}"))
        assert read("rank", *form(labelled)) == ([], {"text": text})
        unlabelled = ("text", (None, text.encode(charset)))
        assert read("rank", *form(unlabelled, ("_charset_", (None, charset)))) == ([], {"text": text})
        body, content_type = form(unlabelled)
        assert read("rank", body, f"{content_type}; charset={charset}") == ([], {"text": text})
    for wrong in "ISO-8859-1", "US-ASCII", "punycode", "cp0":
        labelled = ("text", (None, "日本", f"text/plain; charset={wrong}"))
        assert read("rank", *form(labelled)) == ([], {"text": "日本"})


def test_a_plain_text_may_name_its_character_set() -> None:
    for charset in "UTF-16LE", "ISO-8859-1", "UTF-8":
        body, content_type = "café".encode(charset), f"text/plain; charset={charset}"
        assert read("rank", body, content_type) == (["café".encode()], {})
        assert read("classify", body, content_type) == ([body], {})


def test_a_form_may_have_fields_that_are_no_parameters() -> None:
    csrf = ("csrfmiddlewaretoken", (None, "abc"))
    assert read("rank", *form(csrf, ("text", (None, "hi")))) == ([], {"text": "hi"})
    assert read("rank", b"csrfmiddlewaretoken=abc&text=hi&send=", FORM) == ([], {"text": "hi"})
    assert read("classify", b"csrfmiddlewaretoken=abc&image=hi", FORM) == ([], {"image": "hi"})
    assert read("guarded", b"csrf=abc&text=hi&key=1", FORM) == ([], {"text": "hi", "key": "1"})
    for takes_all in "search", "unknown":
        assert read(takes_all, b"csrf=abc", FORM) == ([], {"csrf": "abc"})


@pytest.mark.parametrize("has_pydantic", [True, False])
def test_a_plain_text_is_json_only_if_it_fits_the_parameters(
    has_pydantic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_pydantic:
        pytest.importorskip("pydantic")
    else:
        monkeypatch.delitem(sys.modules, "pydantic", raising=False)
    from_fetch = "text/plain;charset=UTF-8"
    assert read("rank", b'{"text": "hi", "top": 1}', from_fetch) == ([], {"text": "hi", "top": 1})
    assert read("rank", b'["hi", 1]', from_fetch) == (["hi", 1], {})
    assert read("square", b"[12]", from_fetch) == ([12], {})
    assert read("search", b'{"text": "hi", "any": 1}', from_fetch) == ([], {"text": "hi", "any": 1})
    for text in b"hi", b'"hi"', b"[1]", b"[sic]", b'["a", "b", "c"]', b"{}", b'{"text": "hi", "author": "X"}':
        assert read("rank", text, from_fetch) == ([text], {})
    for function, text in ("search", b'{"any": 1}'), ("classify", b'["a"]'), ("unknown", b'{"x": 1}'):
        assert read(function, text, from_fetch) == ([text], {})
    assert read("rank", b'{"text": "hi"}', "application/octet-stream") == ([b'{"text": "hi"}'], {})


def test_a_file_that_was_not_chosen_is_no_argument() -> None:
    body, content_type = form(("image", ("none", b"")), ("empty", ("a.txt", b"")))
    assert read("search", body.replace(b'"none"', b'""'), content_type) == ([], {"empty": b""})


def test_a_broken_form_is_refused() -> None:
    body, content_type = form(("text", (None, "whole")), ("image", ("a.jpg", JPEG)))
    for end in range(len(body) - 2):
        assert read("search", body[:end], content_type) == 400, end
    assert read("search", body, "multipart/form-data") == 400
    assert read("search", body.replace(b"name=", b"x="), content_type) == 400
    assert read("search", b"no form", content_type) == read("search", b"text=%ff", FORM) == 400
    assert read("search", body, content_type.replace("form-data", "mixed")) == 415


def test_forms_have_limits() -> None:
    most = [(f"f{number}", (None, "")) for number in range(forms.MAX_FIELDS)]
    assert len(read("search", *form(*most))[1]) == forms.MAX_FIELDS
    assert read("search", *form(*most, most[0])) == read("search", b"a=&" * forms.MAX_FIELDS, FORM) == 400
    long = "x" * forms.MAX_TEXT_BYTES
    assert read("search", *form(("a", (None, long)))) == read("search", f"a={long}".encode(), FORM) == 413
    assert read("search", *form(("a", ("a.txt", long * 2)))) == ([], {"a": long.encode() * 2})


@pytest.mark.parametrize("has_pydantic", [True, False])
def test_a_body_that_is_not_json_goes_to_a_function_that_takes_bytes(
    has_pydantic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_pydantic:
        pytest.importorskip("pydantic")
    else:
        monkeypatch.delitem(sys.modules, "pydantic", raising=False)
    for content_type in "", FORM, "image/jpeg":
        for body in JPEG, b"[not JSON", b"12", b"a=b":
            assert read("classify", body, content_type, b"top_k=3") == ([body], {"top_k": "3"})
    assert read("classify", b'["text", 3]') == (["text", 3], {})
    assert read("classify", b"top_k=3&image=text", FORM) == ([], {"top_k": "3", "image": "text"})
    assert read("classify", JPEG, JSON) == read("search", JPEG) == read("search", JPEG, FORM) == 400
    assert read("search", b'{"text": "a=b"', FORM) == 400 and read("search", b"12", FORM) == 422


def test_a_type_statement_names_its_value() -> None:
    alias = getattr(typing, "TypeAliasType", typing_extensions.TypeAliasType)("Image", bytes)
    assert OutlineWriter({}).outline(alias) == OutlineWriter({}).outline(bytes)


def test_a_query_has_arguments_beside_our_own_parameters() -> None:
    assert read("classify", b'["a"]', JSON, b"top_k=3&limit=mail&wait=false") == (["a"], {"top_k": "3"})
    assert read("classify", b"limit=3&image=", FORM, b"limit=mail") == ([], {"limit": "3", "image": ""})
    assert read("search", query=b"any=1&tags=a&tags=b") == ([], {"any": "1", "tags": ["a", "b"]})
    assert read("classify", query=b"topk=3") == read("unknown", query=b"a=1") == 400
    assert read("classify", b'{"top_k": 1}', JSON, b"top_k=3") == 422


TEXTS = st.text(st.sampled_from('a"\\,[]{}:é😀 \n'), max_size=4)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)


@settings(max_examples=200, deadline=None, derandomize=True, database=None)
@given(VALUES, st.sampled_from([None, 1]), st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]), st.data())
def test_a_body_is_read_as_python_reads_it(value: Any, indent: Any, encoding: str, data: Any) -> None:
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    place = data.draw(st.integers(0, len(text)))
    for each in text, text[:place] + data.draw(st.sampled_from(',:"]} ')) + text[place + 1 :]:
        try:
            parsed = json.loads(each)
            expected = {list: (parsed, {}), dict: ([], parsed)}.get(type(parsed), 422)
        except ValueError:
            expected = 400
        assert not each.strip() or read("f", each.encode(encoding), JSON) == expected


def test_a_dag_has_a_list_for_each_function() -> None:
    found = call("d", '{"f": ["é", [2]], "g": []}'.encode(), "text/plain", is_dag=True).function_args
    assert {name: [*map(from_value, each.values)] for name, each in found.items()} == {
        "f": ["é", [2]],
        "g": [],
    }


def test_a_large_body_gets_the_answers_of_a_small_one() -> None:
    numbers = [*range(100_000)]
    body = json.dumps({"é": "😀", "x": numbers, "y": {"a": 1}}, ensure_ascii=False).encode()
    assert not json_bodies.are_small([body])
    assert read("f", body) == ([], {"é": "😀", "x": numbers, "y": {"a": 1}})
    assert read("f", body[:-1]) == read("f", body.replace(b'"a": 1', b'"a": 1, "a": 2')) == 400


@pytest.mark.slow
def test_json_has_limits() -> None:
    assert (
        len(read("f", json.dumps([0] * json_bodies.MAX_ARGUMENTS).encode())[0]) == json_bodies.MAX_ARGUMENTS
    )
    assert read("f", b"[" + b"0," * 1_000_000 + b"0]") == 422
    assert read("f", b"[[" + b"{}," * 3_000_000 + b"{}]]") == 413
    assert len(read("f", b"[[" + b"0," * 3_000_000 + b"0]]")[0][0]) == 3_000_001


def test_large_arguments_are_compared_without_parsing_them(monkeypatch: pytest.MonkeyPatch) -> None:
    def hash_of(last: bytes) -> bytes:
        arguments = call("f", b"[[" + b"0," * 100_000 + last + b"]]", JSON).arguments
        with monkeypatch.context() as patch:
            patch.setattr(json, "loads", lambda *given: pytest.fail("it was parsed"))
            hash_arguments(arguments)
        return arguments.hash

    assert hash_of(b"0") == hash_of(b"0") != hash_of(b"1")


@pytest.mark.parametrize("for_store", [False, True])
@pytest.mark.parametrize("shape", ["bytes", "JSON", "file", "files"])
def test_large_arguments_stay_out_of_the_message(shape: str, for_store: bool) -> None:
    def request(last: bytes) -> tuple[bytes, str]:
        content = b"x" * json_bodies.SMALL_BYTES + last
        if shape.startswith("file"):
            return form(*[("x", ("a.txt", content))] * (1 if shape == "file" else 2))
        return (b'["%s", 1]' % content, JSON) if shape == "JSON" else (content, "image/png")

    def in_files(last: bytes) -> Any:
        message, bodies = call_and_bodies("f", *request(last))
        needs.add_bodies(bodies, for_store=for_store)
        return message.arguments

    needs = ArgumentDependencies()
    apart, whole = in_files(b"a"), call("f", *request(b"a")).arguments
    assert apart.ByteSize() < 200
    assert without_files(header_of(b""), apart.SerializeToString()) == whole.SerializeToString()
    assert hash_arguments(apart) == hash_arguments(in_files(b"a")) != hash_arguments(in_files(b"b"))
    assert shape == "files" or hash_arguments(apart) == hash_arguments(whole), "stored keys stay valid"

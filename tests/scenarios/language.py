"""Converts the words of transcripts to messages, and back. `README.md` explains them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ray_sched.client.request_builders import check_consistency
from ray_sched.core.executors.executor import Address
from ray_sched.serialization.values import CloudburstReference, from_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from tests import dags

_OPTION = re.compile(r"(\w+)=(.*)")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Words:
    """The words of one command."""

    def __init__(self, words: Iterable[str]) -> None:
        self.plain: list[str] = []
        self.options: dict[str, str] = {}
        for word in words:
            if match := _OPTION.fullmatch(word):
                self.options[match[1]] = match[2]
            else:
                self.plain.append(word)

    def take(self, option: str, default: str = "") -> str:
        return self.options.pop(option, default)

    def listed(self, option: str) -> list[str]:
        return [name for name in self.take(option).split(",") if name]

    def flag(self, word: str) -> bool:
        if word in self.plain:
            self.plain.remove(word)
            return True
        return False

    def finish(self) -> None:
        """Raise ValueError if there are further words."""
        if self.plain or self.options:
            raise ValueError(f"not understood: {' '.join([*self.plain, *self.options])}")


class Ids:
    """Replaces random ids by #1, #2 ..., in the order in which they appear."""

    def __init__(self) -> None:
        self._numbers: dict[str, str] = {}

    def shorten(self, text: str) -> str:
        return _UUID.sub(lambda found: self._numbers.setdefault(found[0], f"#{len(self._numbers) + 1}"), text)


class _Names(dict[str, Any]):
    """A bare word is a text, ref(k) a reference to the key k."""

    def __missing__(self, name: str) -> Any:
        return CloudburstReference if name == "ref" else name


def values(text: str) -> list[cb.Value]:
    """Parse arguments like `1,word,ref(k1),(ref(k2),3)`."""
    if not text:
        return []
    return [to_value(item) for item in eval(f"({text},)", {"__builtins__": {}}, _Names())]


def values_text(given: Iterable[cb.Value]) -> str:
    return ",".join(_object_text(from_value(value)) for value in given)


def _object_text(item: Any) -> str:
    if isinstance(item, CloudburstReference):
        return f"ref({item.key})"
    return f"({','.join(map(_object_text, item))})" if isinstance(item, tuple) else str(item)


def address(text: str) -> Address:
    ip, _, tid = text.rpartition(":")
    return ip, int(tid)


def address_text(executor: Address) -> str:
    return f"{executor[0]}:{executor[1]}"


def dag(words: Words) -> cb.Dag:
    """Parse `pipeline f->g f->h gpu=f`."""
    message = dags.dag(*words.plain, gpu=words.listed("gpu"))
    words.plain.clear()
    message.colocated.extend(words.listed("colocated"))
    batching, multiexec = words.listed("batching"), words.listed("multiexec")
    invalid_results = [value.SerializeToString(deterministic=True) for value in values(words.take("invalid"))]
    for function in message.functions:
        function.batching = function.name in batching
        if function.name in multiexec:
            function.type = cb.MULTIEXEC
            function.invalid_results.extend(invalid_results)
    return message


def dag_call(words: Sequence[str]) -> cb.DagCall:
    """Parse `pipeline f=1 key=out then next g=2`."""
    here, following = list(words), []
    if "then" in here:
        here, following = here[: here.index("then")], here[here.index("then") + 1 :]
    given = Words(here)
    call = cb.DagCall(
        name=given.plain.pop(0),
        response_address=given.take("response"),
        output_key=given.take("key"),
        client_id=given.take("client"),
        consistency=check_consistency(given.take("consistency", "normal")),
    )
    for function in list(given.options):
        call.function_args[function].values.extend(values(given.take(function)))
    given.finish()
    if following:
        call.continuation.call.CopyFrom(dag_call(following))
        call.continuation.name = call.continuation.call.name
    return call


def arguments_text(arguments: Mapping[str, cb.Arguments]) -> list[str]:
    return [f"{function}={values_text(arguments[function].values)}" for function in sorted(arguments)]


def result_text(message: cb.DagSchedule | cb.DagCall) -> list[str]:
    """Return where the result goes, and which DAG is next."""
    given = {
        "key": message.output_key,
        "response": message.response_address,
        "client": message.client_id,
        "consistency": cb.ConsistencyType.Name(message.consistency).lower() if message.consistency else "",
    }
    words = [f"{option}={value}" for option, value in given.items() if value]
    if message.continuation.name:
        following = message.continuation.call
        words += ["then", message.continuation.name]
        words += [*arguments_text(following.function_args), *result_text(following)]
    return words


def schedule_text(message: cb.DagSchedule) -> str:
    """Return what the schedules of one call have in common."""
    places = [f"{function}@{message.locations[function]}" for function in sorted(message.locations)]
    words = [message.dag.name, message.id, *places, *arguments_text(message.arguments)]
    return " ".join([*words, *result_text(message), f"start={message.start_time:g}"])


def call_text(call: cb.FunctionCall) -> str:
    words = ["call", call.name, values_text(call.arguments.values), f"key={call.response_key}"]
    words += [f"consistency={cb.ConsistencyType.Name(call.consistency).lower()}"] if call.consistency else []
    return " ".join(word for word in words if word)

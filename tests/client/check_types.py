"""The types of the Python API. `make check` checks this file; it is not run."""

# mypy: warn-unused-ignores

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any, assert_type

import ray_sched
from ray_sched import conect  # type: ignore[attr-defined]  # pyright: ignore  # this name does not exist


async def check(client: ray_sched.Client) -> None:
    @client.function
    def square(x: int, scale: int = 1) -> int:
        return x * x * scale

    @client.dag
    def squares(x: int) -> ray_sched.Future[int]:
        first: Any = square(x)
        return square(first)

    assert_type(square(12, scale=2).result(), int)
    assert_type(square.options(retries=3)(12).get(timeout_s=1), int)
    assert_type(await square(12), int)
    assert_type(client.submit(square, 12).result(), int)
    assert_type(list(client.map(square, range(3))), list[int])
    assert_type(client.submit(str, 12).result(), str)
    assert_type(list(client.map(len, ["a"])), list[int])
    assert_type(squares(3).result(), int)
    assert_type(client.counter("hits").value, int)
    square("12")  # type: ignore[arg-type]  # pyright: ignore
    square(12, sclae=2)  # type: ignore[call-arg]  # pyright: ignore
    square.options(retry=3)  # type: ignore[call-arg]  # pyright: ignore
    squares.options(retries="3")  # type: ignore[arg-type]  # pyright: ignore
    assert conect


@ray_sched.function
def send_mail(order: int, urgent: bool = False) -> str:
    return f"{order} {urgent}"


@ray_sched.function(retries=5, delay_s=1, name="fetch", executor="gpu")
async def fetch_page(url: str) -> bytes:
    return url.encode()


async def check_async_jobs() -> None:
    assert_type(await send_mail.aenqueue(17), ray_sched.Future[str])
    assert_type(send_mail.options(threads=8).function(17), str)
    assert_type(await fetch_page.options(retries=1).function("url"), bytes)
    await send_mail.aenqueue("17")  # type: ignore[arg-type]  # pyright: ignore
    send_mail.function("17")  # type: ignore[arg-type]  # pyright: ignore


def check_jobs(client: ray_sched.Client) -> None:
    assert_type(send_mail(17).result(), str)
    assert_type(send_mail.enqueue(17, urgent=True), ray_sched.Future[str])
    assert_type(fetch_page.options(lock="a", limit="b").enqueue("url").result(), bytes)
    assert_type(client.dag(lambda: send_mail(1)).enqueue(), ray_sched.Future[str])
    assert_type(client.jobs(state="failed")[0].attempts, int)
    assert_type(client.schedules(), list[ray_sched.Schedule])
    client.schedule("nightly", send_mail, "30 2 * * *", args=(17,), timezone="Europe/Berlin")
    send_mail.enqueue("17")  # type: ignore[arg-type]  # pyright: ignore
    send_mail.options(at="noon")  # type: ignore[arg-type]  # pyright: ignore
    ray_sched.function(retry=3)  # type: ignore[call-overload]  # pyright: ignore


async def check_generators(client: ray_sched.Client) -> None:
    @client.function
    def tokens(prompt: str) -> Iterator[str]:
        yield prompt

    @client.function(executor="gpu")
    async def sizes(prompt: str) -> AsyncIterator[int]:
        yield len(prompt)

    async def fetch(url: str) -> bytes:
        return url.encode()

    assert_type(next(tokens.stream("hello")), str)
    assert_type([size async for size in sizes.stream("hello")], list[int])
    assert_type(tokens(client.share("hello")).result(), list[str])
    assert_type(await client.function(fetch)("url"), bytes)
    assert_type(client.submit(fetch, "url").result(), bytes)
    assert_type(list(client.map(fetch, ["url"])), list[bytes])
    tokens.stream(1)  # type: ignore[arg-type]  # pyright: ignore


def check_batches(client: ray_sched.Client) -> None:
    @client.function(batch_size=32)
    def embed(texts: list[str]) -> list[list[float]]:
        return [[0.0] for _ in texts]

    @client.function(batch_size=8, batch_wait_s=0.1, setup=print, replicas=2)
    async def parse(texts: list[str]) -> list[int]:
        return [*map(int, texts)]

    @client.function(batch_size=8)
    def repeat(texts: list[str], times: list[int]) -> list[str]:
        return texts

    @client.function(setup=print)
    def predict(text: str) -> str:
        return text

    def sizes(texts: list[str]) -> list[int]:
        return [*map(len, texts)]

    assert_type(embed("one text").result(), list[float])
    assert_type(list(client.map(embed, ["a", "b"])), list[list[float]])
    assert_type(parse("1").result(), int)
    assert_type(repeat("a", times=2).result(), str)
    assert_type(predict(text="a").result(), str)
    assert_type(client.function(sizes, batch_size=2)("a").result(), int)
    embed(["one text"])  # type: ignore[arg-type]  # pyright: ignore

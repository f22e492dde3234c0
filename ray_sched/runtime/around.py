"""The setting `around`: each attempt at a function runs within a context manager.

The function gets a wrapper of the same sort (ordinary, async or generator), as from a decorator. So
everything else, such as batches, DAGs and the pickles of functions, treats it as it treats the function. The
context of an async function or a generator begins with its first step and ends with its last, in the same
task or thread.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    aclosing,
)
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, TypeVar

from ray_sched.errors import InvalidArgumentError
from ray_sched.runtime import nesting
from ray_sched.runtime.served import Served, check_takes_no_arguments, is_generator_function

Around = Callable[[], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]
A = TypeVar("A", bound=Around)


def outermost(around: A) -> A:
    """Mark an `around` that must also enclose those that are added later, such as that of an app.

    For example, a connection cannot be renewed inside a transaction. The context is then entered twice.
    """
    around.is_outermost = True  # type: ignore[attr-defined]
    return around


def with_around(function: Any, around: Around | None) -> Any:
    """Return a function whose calls run within `around()`. Raises InvalidArgumentError."""
    if around is None:
        return function
    if not callable(function):
        raise InvalidArgumentError("around requires the Python function, not its registered name")
    _check(around)
    if isinstance(function, Served):
        return Served(with_around(function.__wrapped__, around), function.setup, function.settings)
    outer = around if getattr(around, "is_outermost", False) else getattr(function, "ray_sched_outer", None)
    wrapper = _within(function, around)
    if outer is not None:
        wrapper = wrapper if outer is around else _within(wrapper, outer)
        wrapper.ray_sched_outer = outer
    return wrapper


def without_settings(function: Any) -> Any:
    """Return a function as it was before `with_around` and `with_settings`."""

    def is_users(each: Any) -> bool:
        code_name = getattr(getattr(each, "__code__", None), "co_name", "")
        return not isinstance(each, Served) and code_name != "ray_sched_around"

    return inspect.unwrap(function, stop=is_users)


def _within(function: Any, around: Around) -> Any:
    if inspect.iscoroutinefunction(function):
        wrapper = _of_coroutine(function, around)
    elif inspect.isasyncgenfunction(function):
        wrapper = _of_async_generator(function, around)
    elif inspect.isgeneratorfunction(function):
        wrapper = _of_generator(function, around)
    else:
        wrapper = _of_function(function, around)
    return functools.update_wrapper(wrapper, function, updated=())


def _check(around: Any) -> None:
    if is_generator_function(around):
        raise InvalidArgumentError(
            "around is a generator: decorate it with contextmanager or asynccontextmanager"
        )
    if inspect.iscoroutinefunction(around):
        raise InvalidArgumentError(
            "around must not be an async function: pass a function that returns a context manager"
        )
    check_takes_no_arguments("around", around, example="transaction.atomic")


# Tracebacks leave out the functions whose names begin with `ray_sched_`.


def _of_function(function: Callable[..., Any], around: Around) -> Callable[..., Any]:
    def ray_sched_around(*args: Any, **keywords: Any) -> Any:
        with ExitStack() as stack:
            _enter(stack, around())
            return _finished(function(*args, **keywords), stack)

    return ray_sched_around


def _of_generator(function: Callable[..., Any], around: Around) -> Callable[..., Any]:
    def ray_sched_around(*args: Any, **keywords: Any) -> Generator[Any, None, Any]:
        with ExitStack() as stack:
            _enter(stack, around())
            return (yield from function(*args, **keywords))

    return ray_sched_around


def _of_coroutine(function: Callable[..., Any], around: Around) -> Callable[..., Any]:
    async def ray_sched_around(*args: Any, **keywords: Any) -> Any:
        async with AsyncExitStack() as stack:
            await _enter_async(stack, around())
            return await function(*args, **keywords)

    return ray_sched_around


def _of_async_generator(function: Callable[..., Any], around: Around) -> Callable[..., Any]:
    async def ray_sched_around(*args: Any, **keywords: Any) -> AsyncGenerator[Any, None]:
        async with AsyncExitStack() as stack:
            await _enter_async(stack, around())
            async with aclosing(function(*args, **keywords)) as items:
                async for item in items:
                    yield item

    return ray_sched_around


def _finished(result: Any, stack: ExitStack[Any]) -> Any:
    """Keep the context for a result that has yet to run. A decorator may hide the sort of its function."""
    if type(result) is CoroutineType:
        return nesting.library().completed(result)
    if type(result) not in (GeneratorType, AsyncGeneratorType):
        return result
    entered = stack.pop_all()
    wrap = _of_generator if type(result) is GeneratorType else _of_async_generator
    return wrap(lambda: result, lambda: entered)()


def _enter(stack: ExitStack[Any] | AsyncExitStack[Any], manager: Any) -> None:
    if isinstance(manager, AbstractContextManager):
        stack.enter_context(manager)
    elif isinstance(manager, AbstractAsyncContextManager):
        raise TypeError("around returned an async context manager, but the function is not async")
    else:
        raise TypeError(f"around must return a context manager, got {type(manager).__name__}")


async def _enter_async(stack: AsyncExitStack[Any], manager: Any) -> None:
    if isinstance(manager, AbstractAsyncContextManager):
        await stack.enter_async_context(manager)
    else:
        _enter(stack, manager)

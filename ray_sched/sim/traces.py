"""Reads recorded calls from a table, as programs and spreadsheets save it.

Cells are separated by commas, semicolons or tabs. Lines above the names of the columns are skipped.
"""

from __future__ import annotations

import codecs
import csv
import functools
import itertools
import logging
import math
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from ray_sched.errors import ConfigError

log = logging.getLogger(__name__)

COLUMNS: Final = ("time_s", "dag", "keys", "service_ms")
MOST_ABOVE: Final = 50
"""The most lines that may precede the header line."""


class TraceRow(NamedTuple):
    """A call. What is None is drawn at random."""

    time_s: float
    dag: int | None = None
    keys: tuple[str, ...] | None = None
    service_s: float | None = None
    """The run time of each function."""


@functools.cache  # all policies get the same calls
def read_trace(path: str, dags: int) -> tuple[TraceRow, ...]:
    """Return the calls of a file (see docs/simulation.md) by time. Raises ConfigError with file and line."""
    try:
        with Path(path).open("rb") as file:
            is_utf16 = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with Path(path).open(newline="", encoding="utf-16" if is_utf16 else "utf-8-sig") as lines:
            rows = sorted(_rows(path, lines, dags), key=lambda row: row.time_s)
    except UnicodeError:
        raise ConfigError(f"{path}: cannot be read as text: save it as UTF-8") from None
    except (OSError, ValueError, csv.Error) as error:
        raise ConfigError(f"{path}: {getattr(error, 'strerror', None) or error}") from None
    if not rows:
        raise ConfigError(f"{path}: there are no calls below the header row")
    return tuple(rows)


def _rows(path: str, lines: Iterable[str], dags: int) -> Iterator[TraceRow]:
    above, separator, names = _columns(lines)
    if ignored := [name for name in names if name and name not in COLUMNS]:
        log.warning("%s: only %s are read, not %s", path, ", ".join(COLUMNS), ", ".join(ignored))
    # Spreadsheets separate cells by semicolons where the comma is the decimal mark.
    marks = set() if separator == ";" else {"."}
    reader = csv.reader(lines, delimiter=separator, strict=True)
    for cells in reader:
        given = [cell.strip() for cell in cells]
        if not any(given):
            continue
        try:
            if len(given) < len(names) or any(given[len(names) :]):
                raise ValueError(f"the numbers of cells ({len(given)}) and columns ({len(names)}) differ")
            yield _row(dict(zip(names, given, strict=False)), dags, marks)
        except ValueError as error:
            raise ConfigError(f"line {above + reader.line_num}: {error}") from None


def _columns(lines: Iterable[str]) -> tuple[int, str, list[str]]:
    """Return the number of the line that names the columns, the separator, and the names."""
    for number, line in enumerate(itertools.islice(lines, MOST_ABOVE), 1):
        for separator in ",;\t":
            cells = next(csv.reader([line], delimiter=separator), [])
            names = [re.sub(r"\W+", "_", cell.strip().casefold()).strip("_") for cell in cells]
            if "time_s" in names:  # also as "Time (s)"
                if twice := [name for name in COLUMNS if names.count(name) > 1]:
                    raise ConfigError(f"line {number}: two columns have the name {twice[0]}")
                while not names[-1]:
                    names.pop()
                return number, separator, names
    raise ConfigError(
        "the header row is missing: expected time_s (the time of a call in seconds), and optionally "
        f"{', '.join(COLUMNS[1:])}"
    )


def _row(given: dict[str, str], dags: int, marks: set[str]) -> TraceRow:
    def number(name: str) -> float:
        text = given[name]
        marks.update({",", "."}.intersection(text))
        try:
            value = float(text.replace(",", ".")) if len(marks) < 2 else math.nan
        except ValueError:
            value = math.nan
        if not 0 <= value < math.inf:
            raise ValueError(
                f"{name} must be a number >= 0, got {text!r}: use the same decimal mark everywhere, "
                "and no thousands separator"
            )
        return value

    dag = number("dag") if given.get("dag") else None
    if dag is not None and (dag >= dags or dag % 1):
        allowed = f"an integer below --dags ({dags})"
        raise ValueError(f"dag must be {allowed}, got {given['dag']}")
    return TraceRow(
        number("time_s"),
        None if dag is None else int(dag),
        tuple(dict.fromkeys(given["keys"].split())) if "keys" in given else None,
        number("service_ms") / 1e3 if given.get("service_ms") else None,
    )

from collections.abc import Iterator

import pytest

from tests.code.machine import Machine


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    made = Machine(tmp_path_factory.mktemp("variables"))
    with made.executor:
        yield made

"""The time of a deployment with changed and with unchanged requirements.

    python -m benchmarks.apps.requirements

The requirements are Django and requests, in the group's versions, and a version of tomli that changes in each
round. They come from pip's index. The first round fills pip's cache, and does not count.
"""

from __future__ import annotations

import statistics
import time
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import ray_sched

VERSIONS: Final = ("2.0.0", "2.0.1", "2.0.2", "2.1.0")
APP: Final = """
import ray_sched

@ray_sched.function
def version():
    from importlib import metadata

    return metadata.version("tomli")
"""


def main() -> None:
    pins = [f"{name}=={metadata.version(name)}" for name in ("django", "requests")]
    times: dict[str, list[float]] = {"changed": [], "unchanged": []}
    with TemporaryDirectory() as folder, ray_sched.start(executors=1) as client:
        Path(folder, "service.py").write_text(APP)
        requirements = Path(folder, "requirements.txt")
        for version in VERSIONS:
            requirements.write_text("\n".join([*pins, f"tomli=={version}"]))
            for seconds in times.values():
                began = time.perf_counter()
                client.deploy("service", folder=folder, requirements=requirements)
                seconds.append(time.perf_counter() - began)
                assert client.function("service.version")().result() == version
    for case, (_, *seconds) in times.items():
        print(f"{case}: {statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})")


if __name__ == "__main__":
    main()

"""The job of `benchmarks/jobs/io_jobs.py`. It imports neither rival, so that their memory can be compared."""

import os
from urllib.request import urlopen


def fetch(url: str) -> int:
    with urlopen(url):
        return os.getpid()

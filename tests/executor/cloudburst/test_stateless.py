"""Which functions of Cloudburst clients may run on any executor."""

from __future__ import annotations

import pickle
from typing import Any

import cloudpickle
import pytest

from ray_sched.executor.cloudburst.stateless import is_stateless

STATELESS = {
    "arithmetic": "def f(library, x): return x * x",
    "constants": "K = (1, 'a', frozenset([2]))\ndef f(library, x, y=3, *, z=None): return K[x] + y",
    "a closure of constants": "f = (lambda n: lambda library, x: x + n)(2)",
    "an import": "def f(library, x):\n import time\n time.sleep(0.05)\n return x",
    "numpy": "import numpy as np\ndef f(library, x): return np.average(np.add(x, np.linalg.inv(x)))",
    "imported names": "from math import sqrt\nfrom numpy import add\nfrom collections import Counter\n"
    "def f(library, x): return Counter(add(x, sqrt(2)))",
    "helpers": "def g(n): return n and g(n - 1)\ndef f(library, x): return g(x)",
    "its own objects": "def f(library, x):\n seen = {}\n seen[x] = [each for each in x]\n return seen",
    "its own cells": "def f(library):\n n = 0\n def g():\n  nonlocal n\n  n += 1\n g()\n return n",
}
STATEFUL = {
    "a list in a closure": "f = (lambda seen: lambda library, x: seen.append(x))([])",
    "a list in a tuple": "K = (1, [])\ndef f(library): K[1].append(1)",
    "a default": "def f(library, x, seen=[]): seen.append(x)",
    "a keyword default": "def f(library, *, seen={}): seen[1] = 1",
    "a global": "n = 0\ndef f(library):\n global n\n n += 1",
    "nonlocal": "def make(n=0):\n def f(library):\n  nonlocal n\n  n += 1\n return f\nf = make()",
    "nonlocal further in": "def make(n=0):\n def f(library):\n  def g():\n   nonlocal n\n   n += 1\n  g()\n"
    " return f\nf = make()",
    "its attribute": "def f(library): f.calls = 1",
    "an attribute that it has": "def f(library): f.seen.append(1)\nf.seen = []",
    "a module's attribute": "import math\ndef f(library): math.calls = 1",
    "a module's dictionary": "import math\ndef f(library): math.__dict__['calls'] = 1",
    "a table of a module": "import numpy as np\ndef f(library): np.sctypeDict['calls'] = 1",
    "its import in the call": "def f(library):\n from json.encoder import ESCAPE_DCT as d\n d.update(n=1)",
    "globals()": "def f(library): globals()['n'] = 1",
    "setattr under another name": "keep = setattr\ndef f(library): keep(f, 'n', 1)",
    "a helper with state": "seen = []\ndef g(): seen.append(1)\ndef f(library): g()",
    "a cache": "import functools\ng = functools.partial(print)\ndef f(library): g()",
    "a class": "class C: seen = []\ndef f(library): C.seen.append(1)",
    "an iterator": "import itertools\nn = iter(range(9))\ndef f(library): return next(n)",
    "an array": "import numpy\nsums = numpy.zeros(2)\ndef f(library): sums[0] += 1",
    "random": "def f(library):\n import random\n return random.getrandbits(8)",
    "numpy's generator": "import numpy as np\ndef f(library): return np.random.rand()",
    "its function": "from numpy.random import rand\ndef f(library): return rand()",
    "its import": "def f(library):\n from numpy.random import rand\n return rand()",
    "another module": "import logging\ndef f(library): logging.disable()",
    "a function of a module": "from logging import disable as f",
    "a file": "def f(library): open('calls', 'a').write('1')",
    "the store": "def f(library): library.put('n', library.get('n') + 1)",
    "its place": "def f(library): return [library.getid() for _ in 'a']",
    "the library, passed on": "def g(a, b): return b.recv()\ndef f(library, x): return g(x, library)",
    "the library in *args": "def f(*args): return args[0].recv()",
    "an object": "class C:\n def run(self, library): return 1\nf = C().run",
}


def loaded(source: str) -> Any:
    """Return the function `f` as an executor gets it."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(source, variables)
    return pickle.loads(cloudpickle.dumps(variables["f"]))


@pytest.mark.parametrize("name", STATELESS)
def test_a_function_without_state_is_recognized(name: str) -> None:
    assert is_stateless(loaded(STATELESS[name]))


@pytest.mark.parametrize("name", STATEFUL)
def test_whatever_could_keep_state_counts_as_state(name: str) -> None:
    assert not is_stateless(loaded(STATEFUL[name]))

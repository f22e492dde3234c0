"""A notebook with `%autoreload 2`, whose module is edited. Each call must return what the notebook does."""

import os
import pathlib
import time

from IPython.core.interactiveshell import InteractiveShell

MODULE = pathlib.Path("prices.py")
FIRST = """
RATE = 1
def net(x, offset=0):
    return x * 2 * RATE + offset
class Cart:
    @property
    def total(self):
        return 10
"""
shell = InteractiveShell.instance()


def run(cell):
    shell.run_cell(cell).raise_error()


def edit(old, new):
    before = MODULE.stat().st_mtime
    MODULE.write_text(MODULE.read_text().replace(old, new))
    os.utime(MODULE, (time.time(), before + 2))


def check(net, total=10):
    run(f"assert prices.net(1) == {net} and prices.Cart().total == {total}")
    # Code that only an argument has comes first, while the group still has the old files.
    run(f"assert client.submit(use, prices.net, prices.Cart()).result() == {net, total}")
    run(f"assert client.submit(prices.net, 1).result() == remote(1).result() == {net}")
    run(f"assert client.submit(lambda: client.submit(prices.net, 1).result()).result() == {net}")
    run(f"assert client.submit(lambda: prices.Cart().total).result() == {total}")


MODULE.write_text(FIRST)
run("%load_ext autoreload\n%autoreload 2")
run(
    "import prices, ray_sched\nclient = ray_sched.connect(timeout_s=60)\nremote = client.function(prices.net)"
)
run("def use(function, cart): return function(1), cart.total")
check(2)
edit("x * 2", "x * 300")
check(300)
edit(
    "RATE = 1\ndef net(x, offset=0):\n    return x * 300", "RATE = 2\ndef net(x, offset=0):\n    return x * 5"
)
check(10)
edit("return 10", "return 20")
check(10, 20)
edit(
    "def net(x, offset=0):\n    return x * 5",
    "def half(x):\n    return x / 2\ndef net(x, offset=0):\n    return half(x)",
)
check(1, 20)

# Without a reload, the notebook keeps its code, also when its files are collected again.
run("%autoreload 0")
edit("def net(x, offset=0):\n    return half(x)", "def net(x, offset=9):\n    return 77 * x")
pathlib.Path("other.py").write_text("")
run("import importlib; importlib.invalidate_caches(); import other")
check(1, 20)
run("prices.half.__code__ = (lambda x: x * 4).__code__")
check(8, 20)

"""Errors, crashes and settings of the process, as programs see them. Their rules have tests without a
group."""

from __future__ import annotations

from tests.programs.conftest import Program

CONNECT = "import os, ray_sched\nclient = ray_sched.connect()\n"
SET = """
def set_and_get(_): return os.environ.setdefault("TEA", os.path.basename(__file__))
print(*{future.result() for future in [client.submit(set_and_get, number) for number in range(30)]})
"""
ERRORS = """
import ctypes, resource, numpy, pydantic

class Order(pydantic.BaseModel):
    count: int

def odd(_): raise ValueError(os.fsdecode(b"file\\xff"))
def crash(): resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); ctypes.string_at(0)

for error in (client.submit(odd, 1).exception(), *client.map(odd, range(50), errors="return")):
    assert isinstance(error, ValueError) and error.args == ("file\\udcff",), error
error = client.submit(lambda: Order(count="many")).exception()
assert isinstance(error, pydantic.ValidationError) and isinstance(error, ray_sched.ExecutionError), error
assert error.errors()[0]["loc"] == ("count",)

assert client.submit(lambda array: array.fill(1), numpy.frombuffer(bytes(800_000))).result() is None

add = client.function(lambda x, y: x + y)
dag = client.dag(lambda x, y=None: add(x, 1) if y is None else add(x, y))
assert dag(1, 2).result() == 3
assert "the argument y is None" in str(dag(1).exception())

error = client.submit(crash).exception()
assert isinstance(error, ray_sched.ExecutorDiedError) and "SIGSEGV" in str(error), error
assert f'File "{__file__}", line 10, in crash' in str(error.__cause__), error.__cause__
"""


def test_a_program_does_not_see_the_environment_of_another(program: Program) -> None:
    program.write({"first.py": CONNECT + SET, "second.py": CONNECT + SET})
    assert [program.run("first.py"), program.run("second.py")] == ["first.py\n", "second.py\n"]


def test_errors_arrive_with_their_details(program: Program) -> None:
    program.write({"main.py": CONNECT + ERRORS})
    program.run()

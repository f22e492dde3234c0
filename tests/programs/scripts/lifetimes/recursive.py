"""Unnamed functions that call themselves get each new value of a variable. A fork keeps its handles."""

import os
import time

import ray_sched

client = ray_sched.connect()
rate = 0


@client.function(batch_size=2)
def even(numbers):
    return [odd(number - 1).result() if number else rate for number in numbers]


@client.function(batch_size=2)
def odd(numbers):
    return [even(number - 1).result() if number else rate for number in numbers]


@client.function(batch_size=2)
def alone(numbers):
    return [alone(number - 1).result() if number else rate for number in numbers]


for rate in 1, 2, 3:
    first, second = (even, odd) if rate % 2 else (odd, even)
    got = [function(number).result() for function in (first, second, alone) for number in (0, 1)]
    assert got == [rate] * 6, got

inherited, clock = client.share("inherited"), client.share("clock")
key = clock.key
del clock
reader, writer = os.pipe()
if not (child := os.fork()):
    client.put("the fork has connected", True)
    os.write(writer, b".")
    while client.kvs.existing([key]):
        time.sleep(0.1)
    time.sleep(3)
    os._exit(client.submit(len, inherited).result() != 9)
os.read(reader, 1)
del inherited
assert os.waitpid(child, 0)[1] == 0

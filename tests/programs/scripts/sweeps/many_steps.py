"""Runs a long DAG and a wide one, whose steps change their arguments."""

import ray_sched

client = ray_sched.connect()


@client.function
def append(numbers, number):
    numbers.append(number)
    return numbers


@client.function
def lengths(*all_numbers):
    return [len(numbers) for numbers in all_numbers]


@client.dag
def chain(numbers):
    for number in range(500):
        numbers = append(numbers, number)
    return numbers


@client.dag
def wide(numbers):
    return lengths(*(append(append(numbers, 0), number) for number in range(20)), numbers)


print(chain([]).result(timeout=200) == [*range(500)], wide([1]).result(timeout=200) == [3] * 20 + [1])
